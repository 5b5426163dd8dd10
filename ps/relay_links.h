/* The connections of the relay: the shell of relay.h. */
#ifndef VIADUCT_PS_RELAY_LINKS_H
#define VIADUCT_PS_RELAY_LINKS_H

#include "lib/net/net.h"

struct relay_links;
int relay_links_open(struct loop *loop, struct log *log, struct process_id who,
                     struct relay_links **out, struct err *err);
/* Takes over an opened link with FEATURE_MAIL. The caller has checked the site of its HELLO. */
void relay_links_adopt(struct relay_links *r, struct link *link);
void relay_links_tick(struct relay_links *r);
/* Sent to other sites, without what ranks of this site have sent: they count that. */
uint64_t relay_links_wan_bytes(const struct relay_links *r);
void relay_links_close(struct relay_links *r); /* after loop_free; NULL is none */

#endif
