/* At a joined site of an unchanged program: sends the ranks' output to the coordinator. It reads
 * their files, so no rank waits for it, and it leaves output out rather than fill the link. */
#ifndef VIADUCT_AGENT_SENDER_H
#define VIADUCT_AGENT_SENDER_H

#include "lib/net/msg.h"

struct agent;

void sender_open(struct agent *a); /* before any rank starts */
void sender_close(struct agent *a);
void sender_accepted(struct agent *a); /* a view has come */
void sender_heard(struct agent *a, const struct msg_printed *m);
void sender_lost(struct agent *a); /* the link */
/* Sends its last lines at once, so that they arrive before the news of its end. */
void sender_rank_ended(struct agent *a, unsigned rank);

#endif
