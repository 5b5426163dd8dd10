/* Machines that ask with the token of a site. */
#ifndef VIADUCT_COORDINATOR_SHELL_ENROL_H
#define VIADUCT_COORDINATOR_SHELL_ENROL_H

#include "coordinator/shell/shell.h"

void shell_enrol(struct shell *s, struct link *link, const struct msg_enrol *m,
                 struct bytes request);
/* Whether the certificate is of that site. A token stays valid if its site moves. */
bool shell_names_site(const struct shell *s, const struct link *link, struct process_id who);
/* Tells those that wait for their turn that the run has ended. */
void shell_dismiss_applicants(struct shell *s);
/* Sends one piece of the teacher to a new machine in a recovery run. */
void shell_send_teacher(struct shell *s, const struct member *to, const struct msg_fetch *m);

/* ---- shell_kept_tokens.c ---- */
void shell_kept_tokens_open(struct shell *s, const struct door_place *place);
void shell_kept_tokens_free(struct shell *s); /* after the loop */

/* Checks the visit of an agent that joins (shell_visits.c). False: the link is closed, because a
 * copy of that agent's folder is the site. */
bool shell_admits_visit(struct shell *s, const struct member *me, const struct msg_join *m);

/* ---- shell_drains.c ---- */
void shell_drain_visit(struct shell *s, const struct msg_drain *m, bool by_person);
/* Checks a JOIN for a drain. True: that agent has missed its drain, and does not join. */
bool shell_ends_visit(struct shell *s, struct member *me, const struct msg_join *m);
/* Drops the drain of a site that begins another visit, for which no earlier drain was meant. */
void shell_forget_drain(struct shell *s, unsigned site, bool is_same_machine);
/* Carries out due drains, after the core has handled a JOIN or a heartbeat of `heard`. */
void shell_follow_drains(struct shell *s, struct process_id heard);

#endif
