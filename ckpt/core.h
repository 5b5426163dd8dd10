/* What a site decides about a checkpoint that the coordinator has decided: how it is published,
 * which copy is loaded and how long a reader waits for it, and which folders are deleted. No files,
 * clocks, threads or allocations: the shells are agent/publish.c, ps/host_disk.c and folders.c, and
 * tests/sim runs the same code over disks that are slow or fail. */
#ifndef VIADUCT_CKPT_CORE_H
#define VIADUCT_CKPT_CORE_H

#include <stdint.h>

#include "lib/base/err.h"

/* ---- core_folders.c: ROOT/<site>/step-NNNNNNNN/ ---- */
struct ckpt_found {
    char site[64];
    uint64_t step;
    uint32_t generation;
    uint64_t sequence; /* these two as in ckpt_meta */
    uint32_t site_index;
    char dir[1024];
    bool published;
    bool damaged;             /* it has a manifest that cannot be opened */
    uint32_t part_generation; /* the newest among its parts; only listed for pruning */
};
void ckpt_sort(struct ckpt_found *all, uint32_t count); /* newest first */
/* Void, as far as the folders show: a newer generation has checkpoints, all of them below it. */
bool ckpt_superseded(const struct ckpt_found *f, const struct ckpt_found *all, uint32_t count);

struct ckpt_keep {
    uint32_t count;  /* at least one stays */
    uint64_t always; /* a step that stays beside these */
    /* The checkpoint that replaces the older ones. generation 0: the newest in the folder. */
    uint64_t step;
    uint32_t generation;
};
/* all: the sorted folders of one site. Moves those that are to be deleted to the front, and returns
 * their number. The rest of the list is undefined then. */
uint32_t ckpt_to_prune(struct ckpt_found *all, uint32_t count, struct ckpt_keep keep);
/* A part's folder is gone. True: it was pruned for a newer checkpoint, so nobody needs the part. */
bool ckpt_overtaken(const struct ckpt_found *all, uint32_t count, const char *site, uint64_t step,
                    uint32_t generation);

/* ---- core_load.c: reading a decided checkpoint, which may have no manifest yet ----
 * Each attempt: list the folders, load_listed(), read each load_next() and tell load_read(), then
 * load_verdict(). */
struct load_core {
    const char *site; /* the reader's */
    uint64_t step;
    uint32_t generation;
    uint64_t until_ms;
    const struct ckpt_found *found;
    uint32_t count, cursor;
    bool own_may_come; /* the own folder is there, without a manifest of this checkpoint */
    int rc;            /* of the attempt */
};
enum load_verdict { LOAD_DONE, LOAD_AGAIN, LOAD_FAILED };
uint64_t load_wait_ms(uint64_t checkpoint_bytes);
void load_init(struct load_core *l, const char *site, uint64_t step, uint32_t generation,
               uint64_t until_ms);
/* rc: of the listing. `found` must live until load_next() has returned NULL. */
void load_listed(struct load_core *l, const struct ckpt_found *found, uint32_t count, int rc);
const struct ckpt_found *load_next(struct load_core *l); /* NULL: the attempt is over */
/* Asked with the manifest open, because it may have been replaced since the listing. If not, the
 * read ends with ERR_NOT_FOUND. */
bool load_accepts(const struct load_core *l, uint32_t generation);
bool load_read(struct load_core *l, int rc); /* true: this result is now the attempt's */
enum load_verdict load_verdict(const struct load_core *l, uint64_t now_ms);

/* ---- core_publish.c: publishing a site's copy ----
 * Asks are served in order. After publish_begin(), the shell executes `op` and calls
 * publish_done(), until `op` is PUBLISH_ANSWER. */
enum { PUBLISH_ASKS_MAX = 16, PUBLISH_FETCH_MS = 5000, PUBLISH_PAUSE_MS = 100 };
struct publish_ask {
    uint64_t step;
    uint32_t generation;
    uint64_t site_mask; /* the sites that have it, as the coordinator's log says */
    void *manifest;     /* the shell's */
};
struct publish_queue {
    struct publish_ask ask[PUBLISH_ASKS_MAX];
    unsigned head, count;
};
/* True: the queue was full, and *skipped has left it. */
bool publish_push(struct publish_queue *q, struct publish_ask ask, struct publish_ask *skipped);
bool publish_pop(struct publish_queue *q, struct publish_ask *ask); /* false: it is empty */

enum publish_op {
    PUBLISH_LOOK,     /* open the manifest in the folder of site `at`; tell its generation */
    PUBLISH_COPY,     /* copy the folder of site `at` into the own one, its manifest last */
    PUBLISH_WRITE,    /* verify the own parts, and put the ask's manifest in place */
    PUBLISH_WITHDRAW, /* remove the manifest from the own folder */
    PUBLISH_PRUNE,    /* delete what ckpt_to_prune() names for the ask's checkpoint */
    PUBLISH_PAUSE,    /* for PUBLISH_PAUSE_MS */
    PUBLISH_ANSWER,   /* tell the coordinator `result`, whose code is 0 if the copy is readable */
};
struct publish_site {
    unsigned index, site_count;
    bool visiting;
};
struct publish_core {
    struct publish_site site;
    struct publish_ask ask;
    enum publish_op op;
    unsigned at;
    struct err result;
    uint64_t tried; /* sites whose copy is not to be had */
    uint64_t until_ms;
    bool made_room;
};
void publish_begin(struct publish_core *c, struct publish_site site, struct publish_ask ask,
                   uint64_t now_ms);
/* Before publish_done(), with the asks that wait: own parts end the wait for another site. */
void publish_hurry(struct publish_core *c, const struct publish_queue *q);
/* outcome: of `op`, with code 0 if it succeeded. generation: what PUBLISH_LOOK has found. */
void publish_done(struct publish_core *c, uint64_t now_ms, const struct err *outcome,
                  uint32_t generation);

#endif
