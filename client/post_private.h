/* The inside of post.h: post.c (the program's calls) and post_lines.c (the loop's thread). Bodies
 * are copied and encrypted outside the lock. Only the loop's thread frees an item of a spool. */
#ifndef VIADUCT_CLIENT_POST_PRIVATE_H
#define VIADUCT_CLIENT_POST_PRIVATE_H

#include <pthread.h>

#include "client/mailbox.h"
#include "client/post.h"

#define POST_LINES (SLOTS_LIMIT + SITES_LIMIT)
#define POST_BELLS 64 /* an arrival wakes few of the threads that wait for other keys */

struct post_line {
    /* constant */
    struct viaduct_post *post;
    struct process_id server;
    char address[ADDRESS_LIMIT];
    bool urgent;
    /* of the loop's thread */
    struct link *link;
    int fd;            /* of an open link, or -1 */
    bool flows, known; /* the server has welcomed this link; any link */
    uint64_t until_ms; /* while it does not flow: when to give up */
    uint64_t broke_ms; /* when it last ceased to flow, or began to dial */
    /* locked */
    struct spool spool;
    uint64_t spent_bytes, credit_bytes;
};

struct post_sender {
    uint64_t lines; /* constant: a bit for each line that brings its messages */
    uint64_t ended; /* likewise, for each that brings nothing more from it */
    bool watched, died;
};

struct viaduct_post {
    /* constant */
    struct rundir run;
    struct identity *identity;
    struct msg_hello hello;
    struct mail_open open;
    uint32_t rank, size, line_count;
    struct post_line line[POST_LINES];
    pthread_t thread;
    /* of the loop's thread */
    bool acknowledges_soon;
    uint64_t told_ms; /* when the user last heard of a line that does not flow */

    pthread_rwlock_t loop_lives; /* for a kick without `lock`, under which it is taken */
    pthread_mutex_t lock;
    pthread_cond_t changed, bell[POST_BELLS];
    struct loop *loop; /* the thread frees it once `ending` is set */
    bool kicked, closing, ending, ended;
    uint32_t known_lines, turn;
    uint64_t kept_bytes; /* in all spools */
    struct mailbox mailbox;
    struct post_sender *sender;
    int first_dead, lost_line; /* or -1 */
    struct err loss;
};

int post_start(struct viaduct_post *p, struct err *err);
/* As viaduct_post_take. Unless it `takes` the message, only the size and the sender are valid. */
int post_find(struct viaduct_post *p, int32_t sender, const struct mail_key *key, bool takes,
              struct viaduct_post_taken *out, uint32_t wait_ms);
/* ---- locked ---- */
void post_kick(struct viaduct_post *p); /* the loop has something to do */
void post_unlock_and_kick(struct viaduct_post *p);
void post_wake_all(struct viaduct_post *p);
void post_arrive(struct viaduct_post *p, struct mail_item *item);
void post_lose(struct viaduct_post *p, int line, const struct err *why); /* the first one stays */

#endif
