/* plan: who gets what, and what that costs. Public face: the placement that a spec gives, which the
 * coordinator carries out, and the plan that a person reads. */
#ifndef VIADUCT_PLAN_PLAN_H
#define VIADUCT_PLAN_PLAN_H

#include <stdio.h>
#include "lib/base/training/layout.h"
#include "lib/net/msg.h"

struct job_spec;

/* ---- who gets what ---- */
struct placement {
    struct msg_plan plan;               /* all but layout, rounds and samples */
    struct view_gang gang[SITES_LIMIT]; /* lanes and ranks a site; incarnation ignored */
    /* of each of its ranks: lanes that one computes at the same time; 0 counts as 1 */
    uint32_t threads[SITES_LIMIT];
    uint32_t model_ranks; /* ranks that hold one model together; 0 counts as 1 */
    /* Every rank gets a lane: a script's loop sets the optimizer, and does not turn without one. */
    bool all_ranks_work;
    /* bit per site: comes and goes (`viaduct join`): no lanes and no copies until its agent is
     * there */
    uint8_t visiting;
    bool hub;                       /* site 0 has no ranks, and all others visit */
    uint8_t copies;                 /* wanted of each shard: min(replica sites, COPIES_LIMIT) */
    uint8_t slot_node[SLOTS_LIMIT]; /* of its site; that node's agent starts it */
    /* If the model decides how many servers work: so many consecutive shards lie in the first
     * server of each site, as many in the second, and so on. Else 0. */
    uint8_t shards_per_server;
};
static inline bool placement_visits(const struct placement *p, unsigned site)
{
    return p->visiting >> site & 1;
}
/* From the spec, and from --worker (VIADUCT_WORKER), so that `plan`, `run` and a restarted
 * coordinator agree. Lanes go to sites in proportion to ranks * threads. */
void placement_of(const struct job_spec *spec, struct placement *p);
/* The first view of a run: counts, sites of slots, gangs, and where the copies of each shard begin.
 * Number, generation, base and instances are the coordinator's. */
void placement_view(const struct placement *p, struct view *v);

struct layout;
uint64_t placement_model_bytes(const struct layout *l); /* of its parameters in fp32 */
/* How many leading shards of that view stay in use. 0 bytes: the model is not known. */
uint8_t placement_shards(const struct placement *p, uint64_t model_bytes);

/* The newest division of the lanes among sites that were not planned so; all zero: none yet. */
struct lane_cut {
    /* measured: what a site takes for as many lanes as it computes at the same time, in LANE_TURN
     * for the quickest; all zero: not measured */
    uint32_t turn[SITES_LIMIT];
    uint32_t units[SITES_LIMIT], units_turn[SITES_LIMIT]; /* that `lanes` were made for */
    struct lane_range lanes[SITES_LIMIT];
};
/* The lanes of each site when those in `works` (bit per site) compute: as planned, while all sites
 * that belong to the run work with the ranks they were planned with, and as quickly as each other;
 * else those that work share all lanes. It is asked after every event, so `cut` is kept between
 * calls. In an own-loop run, site i has lane i if it is in `works`, and else none. */
void placement_lanes(const struct placement *p, const struct view *v, uint64_t works,
                     struct lane_cut *cut, struct lane_range lanes[SITES_LIMIT]);
/* After a restart, when nobody knows how quick the sites are: those in `works` keep the lanes that
 * the view gives them, until other sites work or the speeds are known. */
void placement_keep(const struct placement *p, const struct view *v, uint64_t works,
                    struct lane_cut *cut);
/* One after the other, how many lanes a working site computes when it has so many. */
unsigned placement_turns(const struct placement *p, const struct view *v, uint64_t works,
                         unsigned site, struct lane_range lanes);

struct job_site;
/* The node of a site's parameter server; both count from 0 in that site. */
unsigned placement_server_node(const struct job_site *site, unsigned server);
/* Where the ranks of a gang lie: node n of `nodes` holds ranks first[n] to first[n + 1] - 1.
 * Contiguous, as even as possible, and among those the cut that keeps models of `together` ranks on
 * the fewest nodes, then the one of the fewest sums. nodes <= ranks; `first` has nodes + 1. */
void placement_nodes(unsigned lanes, const struct view_gang *gang, unsigned together,
                     unsigned nodes, uint16_t *first);
/* Sums of maximal lane-tree nodes that a node with ranks [first, first + count) sends to others. Of
 * a model that lies on other nodes too it has a part, and makes sums of that model's lanes alone
 * (collectives/hosts.c). */
unsigned placement_sums(unsigned lanes, const struct view_gang *gang, unsigned together,
                        unsigned first, unsigned count);
/* Bytes of shared memory that the ranks of a site's host take; host from 0. */
int placement_shared_memory(const struct job_spec *spec, unsigned site, unsigned host,
                            uint64_t *bytes, struct err *err);

/* ---- the plan as people see it ---- */
struct run_plan;
/* Of a rank of a script with its own loop. start: its most memory before the loop; plain: in the
 * loop, without Viaduct. The others add to `plain`; seals and journal are in shared memory. */
struct plan_loop_memory {
    uint64_t start_bytes, plain_bytes, seal_bytes, box_bytes, journal_bytes, gpu_bytes;
};
/* By the clock for the slowest rank, and of the cores for all ranks together. */
struct plan_loop_time {
    double ms, cpu_ms;
};
#define PLAN_RANKS_MAX 64
/* One site's ranks of such a script, measured here. */
struct plan_loop_site {
    uint32_t ranks, data_ranks; /* that were started: those of the site, or 1 */
    struct plan_loop_memory rank[PLAN_RANKS_MAX];
    /* the script's step alone; a seal, per step; filling and emptying the boxes, per round */
    struct plan_loop_time step, seal, exchange;
    double sums_share; /* of the step: sums inside the site, mean over the ranks */
};
struct plan_loop {
    struct plan_loop_site site[SITES_LIMIT];
    uint64_t steps, epochs;  /* of the script's first loop; 0: it does not count these */
    uint32_t reader_samples; /* of one data rank in a step; 0: Viaduct does not count them */
    uint32_t measured_steps, exchanges;                    /* exchanges: of a round */
    uint64_t parameters, exchanged_elements, buffer_bytes; /* the last two: of a round */
};
/* What a script with its own loop told when it was started for the plan (`viaduct plan`). */
struct plan_script {
    uint64_t samples; /* of a pass; 0: not known */
    /* The layout of its exchanges. What stays off the link is frozen. */
    const struct tensor_desc *tensors;
    uint32_t tensor_count;
    const struct plan_loop *loop;
};
/* Topology by hwloc, placement, memory per rank, bytes between sites per step, and the step time
 * predicted from a probe of this machine made in the call (lanes of synthetic samples through the
 * real engine; well under a second). Reads no data but the header of data.train. */
int run_plan_make(const struct job_spec *spec, struct run_plan **out, struct err *err);
/* Of a spec with `worker`. script NULL: its script was not measured, so only who gets what is
 * known; why: says so, NULL: nobody tried. */
int run_plan_make_script(const struct job_spec *spec, const struct plan_script *script,
                         const char *why, struct run_plan **out, struct err *err);
/* The model of an own loop, known by its shapes only. */
struct plan_shapes {
    uint64_t parameters, tensors;
    double state_bytes; /* per parameter: the weight and its optimizer state */
    uint32_t shard;     /* ranks that hold one copy of the state together; 0: all of a site */
    double step_ms;     /* 0: unknown */
};
/* Viaduct's costs for each node, with all joined sites there. Starts and measures nothing.
 * ERR_USAGE: the model is too large for a run. */
int run_plan_make_shapes(const struct job_spec *spec, const struct plan_shapes *shapes,
                         struct run_plan **out, struct err *err);
void run_plan_free(struct run_plan *p);
/* Adds what the link between the sites allows, and the setting of sync.between that fits it. text:
 * "100Mbit/s" or "100Mbit/s,50ms", the delay of one way. ERR_USAGE: it is something else; or
 * nothing was measured, or crosses. */
int run_plan_link(struct run_plan *p, const char *text, struct err *err);
/* Plans for GPUs with this much memory each. ERR_USAGE: no site has GPUs.
 * ERR_FAILED: the program was not measured. */
int run_plan_gpu_memory(struct run_plan *p, uint64_t bytes, struct err *err);
/* for a person, with reasons */
void run_plan_print(const struct run_plan *p, FILE *out);
int run_plan_print_json(const struct run_plan *p, FILE *out); /* plan.json */

#endif
