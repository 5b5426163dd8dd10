/* Who leads a run. The first coordinator is leader 0, and each `viaduct takeover` makes a hub with
 * a higher number. See docs/design/sites.md#takeover. */
#ifndef VIADUCT_BASE_LEADER_H
#define VIADUCT_BASE_LEADER_H

#include <stdint.h>

#include "lib/base/err.h"
#include "lib/base/host.h"

/* A leader counts its generations, views and instances from number * LEADER_SPAN. */
enum { LEADER_SPAN = 1 << 20, LEADER_MAX = 2047, LEADER_SITES = 8 };
/* In totals.offered: that state was made under the present leader, which is not the first. */
#define LEADER_OFFERS_OWN (1ULL << 62)

/* Returns a leader above `seen`, which differs for each site that takes over at the same time. */
static inline uint32_t leader_next(uint32_t seen, unsigned site)
{
    return (((seen / LEADER_SITES) + 1) * LEADER_SITES) + site;
}

/* Each reader gives zeros if there is no file, and ERR_CORRUPT for a damaged one. */

/* RUN/state/takeover: what a hub has inherited. Sets of sites have a bit for each. */
struct takeover {
    uint32_t leader;
    uint8_t needed;   /* any of them may have the newest state */
    uint8_t optional; /* needed only while the sites that are there lack `step` */
    uint64_t step;    /* committed, as far as the sites that have joined have heard */
};
int takeover_read(const char *run_dir, struct takeover *out, struct err *err);
int takeover_write(const char *run_dir, const struct takeover *t, struct err *err);

/* DIR/state/leader: a joined site follows this leader, and never again a lower one. */
struct promise {
    uint32_t leader;
    char address[ADDRESS_BYTES]; /* empty while the site's files are being replaced */
};
static inline bool promise_is_pending(const struct promise *p)
{
    return p->leader && !p->address[0];
}
int promise_read(const char *dir, struct promise *out, struct err *err);
int promise_write(const char *dir, const struct promise *p, struct err *err);

/* DIR/state/mirror: where the decision log stood when a joined site last heard of it. */
struct mirror {
    uint32_t generation;
    uint64_t step; /* committed */
};
int mirror_read(const char *dir, struct mirror *out, struct err *err);
int mirror_write(const char *dir, const struct mirror *m, struct err *err);

/* Reads DIR/state/last-takeover: the highest hub that this site made, or that `--from` left. */
int leader_read_made(const char *dir, uint32_t *leader, struct err *err);
int leader_write_made(const char *dir, uint32_t leader, struct err *err);

#endif
