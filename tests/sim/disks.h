/* The checkpoint folders of runs with lanes, and the shells of ckpt/core*.c over them. Permanent
 * sites see each other's folders, also while one is down. A visitor sees only its own. */
#ifndef VIADUCT_TESTS_SIM_DISKS_H
#define VIADUCT_TESTS_SIM_DISKS_H

#include "ckpt/core.h"
#include "coordinator/core/core.h"
#include "lib/net/msg.h"

struct world;
struct proc;
struct host;

enum { FOLDER_GENERATIONS = 64 };

struct folder {
    bool there, published;
    uint32_t generation, view;         /* of its manifest */
    uint32_t removals;                 /* a part that was begun before one is lost */
    uint32_t part_generation;          /* the newest of which a part was begun here */
    uint8_t parts[FOLDER_GENERATIONS]; /* bit per shard */
    uint64_t ever;                     /* bit per generation that was ever published here */
};

enum disk_fault {
    DISK_WELL,
    DISK_SLOW,       /* to verify, copy or read takes seconds */
    DISK_FULL,       /* it takes parts, but no manifest, and deletes nothing */
    DISK_UNREADABLE, /* its parts cannot be read */
};
/* From from_us on, until the job fails for it: then it is repaired, and the run resumed. */
struct disk_knobs {
    enum disk_fault fault;
    unsigned site;
    uint64_t from_us;
    uint32_t keep;
};

struct publisher {
    struct publish_queue queue;
    struct publish_core core;
    bool busy;
    unsigned ops; /* of this ask */
};

struct loader {
    struct load_core core;
    bool active;
    uint64_t since_us;
};

/* disks.c */
void disks_choose(struct world *w, uint64_t span_us);
void disks_plant_void(struct world *w); /* once the log has its first view */
bool disk_has(const struct world *w, unsigned site, enum disk_fault fault);
/* of one operation that reads or writes whole parts; `salt` varies it */
uint64_t disk_delay_us(const struct world *w, unsigned site, uint64_t salt);
bool disk_is_shared(const struct world *w, unsigned site);
bool disk_has_parts(const struct world *w, unsigned site, uint64_t step, uint32_t generation);
/* Sorted. out has room for all folders; site_index is the site. */
uint32_t disks_list(const struct world *w, uint64_t site_mask, struct ckpt_found *out);
uint64_t disks_seen_from(const struct world *w, unsigned site);
const char *disk_site_name(unsigned site);
uint32_t disk_part_begins(struct world *w, const struct msg_part *m); /* returns a token */
bool disk_part_ends(struct world *w, const struct msg_part *m, uint32_t token); /* false: dropped */
void disk_prune(struct world *w, unsigned site, const struct publish_ask *ask);
void disks_check_base(struct world *w);
void disks_find_base(struct world *w, struct core_config *c);
void disks_go_back(struct world *w); /* `--resume --from`, while nothing runs */
/* The job fails for want of that checkpoint, which must be the fault of a disk or a lost site. */
void disks_fail_job(struct world *w, uint64_t step, uint32_t generation, bool loading);

/* publisher.c: run/agent/publish.c */
void publisher_ask(struct world *w, struct proc *p, const struct msg_manifest *m);
void publisher_step(struct world *w, struct proc *p);

/* loader.c: ps/host_disk.c */
void loader_begin(struct world *w, struct proc *p, struct host *h, uint64_t version);
/* One attempt. False: another one follows, or the load has failed. */
bool loader_try(struct world *w, struct proc *p, unsigned host);

#endif
