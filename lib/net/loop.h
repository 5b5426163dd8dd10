/* What the rest of net asks of the loop beyond net.h: readiness of a socket, names into addresses,
 * and an orderly end. */
#ifndef VIADUCT_NET_LOOP_H
#define VIADUCT_NET_LOOP_H

#include <sys/socket.h>

#include "lib/base/breaker.h"
#include "lib/net/net.h"
#include "lib/net/paths.h"
#include "lib/net/rdma_choice.h"

/* Calls fn while the descriptor is ready for what was asked. An error or hangup counts as ready for
 * both: the next call on the descriptor tells. */
struct watch;
typedef void (*watch_fn)(void *arg, bool readable, bool writable);
/* asks for nothing yet */
int watch_start(struct loop *l, int fd, watch_fn fn, void *arg, struct watch **out,
                struct err *err);
void watch_set(struct watch *w, bool read, bool write);
/* before the descriptor is closed; NULL is none */
void watch_stop(struct watch *w);

/* For a timer that repeats. Unlike a stop and a start, it needs no memory. */
void timer_pause(struct timer *t, bool paused);

/* Lists of things that end with their owner: drop is called once for each, and must leave the
 * list. */
struct owned {
    struct owned *prev, *next;
    void (*drop)(struct owned *o);
};
void owned_init(struct owned *list);
void owned_add(struct owned *list, struct owned *o, void (*drop)(struct owned *o));
void owned_remove(struct owned *o); /* harmless when it is in no list */
void owned_drop_all(struct owned *list);
/* until loop_free */
void loop_own(struct loop *l, struct owned *o, void (*drop)(struct owned *o));
struct owned *loop_owned(struct loop *l);
struct paths *loop_paths(struct loop *l); /* what the links of this loop have learned */

/* What the links of a loop share for RDMA. */
struct loop_rdma {
    char site[64];                          /* "": they do not use it */
    char failures_path[BREAKER_PATH_BYTES]; /* "": failures are not counted */
    struct log *log;
    unsigned warnings;
    uint64_t settled_ms; /* how long loop_free has waited for sends */
    struct rdma_choice choice;
};
struct loop_rdma *loop_rdma(struct loop *l);

#define RESOLVED_MAX 4
struct resolved {
    unsigned count;
    const char *why; /* when count is 0 */
    struct sockaddr_storage list[RESOLVED_MAX];
    socklen_t size[RESOLVED_MAX];
};
struct resolving;
struct resolving *loop_resolve(struct loop *l, const char *host, const char *port,
                               void (*fn)(void *arg, const struct resolved *r), void *arg,
                               struct err *err); /* NULL: err */
void resolving_drop(struct resolving *r);        /* fn is not called any more */

#endif
