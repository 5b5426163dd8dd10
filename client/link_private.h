/* The inside of link.h: link.c (the trainer's calls) and link_rounds.c (the shell of core.h, in the
 * loop's thread). The membership's lock guards all of it. The inbox is written only while the
 * trainer waits, and the outbox is read only between a contribution and the version after it. */
#ifndef VIADUCT_CLIENT_LINK_PRIVATE_H
#define VIADUCT_CLIENT_LINK_PRIVATE_H

#include "client/boxes.h"
#include "client/link.h"
#include "client/membership.h"

struct viaduct_link {
    struct membership *member;
    const struct standing *is;
    struct declaration declaration;
    struct boxes *boxes;
    uint32_t generation; /* 0: the run has not begun; then constant */

    struct rank_core core;
    struct rank_out out;
    uint64_t *held;
    uint64_t version;     /* in the inbox */
    struct totals totals; /* of the newest contribution */
    /* For the grace, if `contributed`. lanes: 1 if the site trains; steps: 1 at a merge. */
    struct msg_progress given;
    bool is_given_told;
    bool is_filling; /* the trainer still writes a part of the contribution */
    /* Contributions go out as fast as each link takes them, so no queue holds a copy of them. */
    struct {
        uint32_t shards;             /* bits: those that are not yet out whole */
        uint32_t sent[SHARDS_LIMIT]; /* blocks */
    } owed[SLOTS_LIMIT];
    struct parcel parcel;
    uint64_t posted_bytes; /* to other sites, beside the rounds */

    struct msg_keep keep; /* the newest order; generation 0: none */
    bool keep_taken;
    bool acknowledged; /* the site's last checkpoint */
    bool finished, left;
};

extern const struct membership_ops link_membership_ops;
void link_go_on(void *arg);     /* by loop_post: the trainer waits, or has contributed */
void link_send_more(void *arg); /* by loop_post: it holds less of its contribution */

#endif
