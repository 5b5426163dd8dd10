/* The inside of membership.h: membership_open.c (who the rank is; its end), membership.c (the
 * loop's thread) and letters.c (what the trainer tells the coordinator). */
#ifndef VIADUCT_CLIENT_MEMBERSHIP_PRIVATE_H
#define VIADUCT_CLIENT_MEMBERSHIP_PRIVATE_H

#include <pthread.h>
#include <stdatomic.h>

#include "client/membership.h"

struct letter;

struct membership {
    struct standing is;
    struct membership_offer offer;
    struct shm_hold shm;
    struct log log;
    struct msg_hello hello;
    void *declaration_bytes;
    size_t declaration_size;
    uint64_t layout_hash;

    pthread_t thread;
    bool running, finished;
    pthread_mutex_t lock;
    pthread_cond_t wake;
    struct ps_member *member;
    struct ps_peers *peers;
    atomic_ullong progress;

    pthread_mutex_t letters_lock; /* an embedded shard fails with or without `lock` */
    struct letter *letters;       /* oldest first */
    struct msg_times times;       /* not yet told; also under letters_lock */
    /* values that are not yet told; and the names that the trainer has used */
    struct given_value *given;
    unsigned given_count, given_room, value_names;
    char value_name[VALUE_NAMES_LIMIT][VALUE_NAME_BYTES];
};

/* In the loop's thread. again: also those that went over an earlier link. */
void letters_send(struct membership *m, bool again);
void letters_free(struct membership *m);

#endif
