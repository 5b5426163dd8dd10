/* The inside of the plan that people see: plan.c (who gets what, bytes, times), explain.c
 * (reasons), probe.c (this machine, measured), print.c (text and JSON). */
#ifndef VIADUCT_PLAN_PLAN_PRIVATE_H
#define VIADUCT_PLAN_PLAN_PRIVATE_H

#include "lib/base/training/layout.h"
#include "lib/device/device.h"
#include "jobs/jobs.h"
#include "worker/model/model.h"
#include "coordinator/plan/plan.h"

/* What lanes_over takes for sites with so many threads, and with so many models (ranks that hold
 * one together count as one). A thread may stay without a lane when there are more threads than
 * lanes; of a script each rank must have one. */
const uint32_t *lane_units(const struct placement *p, const uint32_t threads[SITES_LIMIT],
                           const uint32_t models[SITES_LIMIT]);

enum { PLAN_ENCODINGS = ENCODING_BFLOAT16 + 1 };

#define PLAN_REASONS_MAX 40
#define PLAN_REASON_TEXT 320

struct plan_probe {   /* measured in the call */
    unsigned at_once; /* lanes that ran side by side, as they will in the run */
    /* measured: fewer than a lane holds when a whole one would take too long */
    uint32_t lane_samples, measured_samples;
    double lane_ms;  /* of lane_samples samples */
    double apply_ms; /* the optimizer once over the whole model, one core */
    /* through a local socket, both ends and both checksums on one core */
    double link_bytes_per_second;
    uint64_t engine_bytes, engine_bytes_per_slot; /* with one slot, and each further one */
    uint64_t gpu_bytes; /* of a script that was measured on a GPU; else 0 */
};
/* lane_samples: of the largest lane. */
int plan_probe(const struct job_spec *spec, const struct graph *g, const struct layout *l,
               unsigned threads, uint32_t lane_samples, struct plan_probe *out, struct err *err);

int plan_probe_link(struct plan_probe *out, struct err *err); /* only link_bytes_per_second */

struct plan_gpus {
    unsigned count;           /* per node; 0: none, or `auto` on another machine */
    bool missing;             /* the site is local, and this machine has too few */
    uint64_t needed_bytes;    /* of the fullest GPU; 0: not measured */
    uint64_t optimizer_bytes; /* more, where there is room: the largest embedded shard */
    uint64_t sums_bytes;      /* more, where there is room: NCCL's buffers, and a script's sums */
    struct gpu_info smallest; /* zero: unknown */
};

/* Out of the site, into it, and inside it in both directions. */
enum plan_flow { FLOW_SENT, FLOW_RECEIVED, FLOW_INSIDE, FLOWS };
/* Of a plan from shapes. Seals and the journal are in shared memory. */
struct plan_node {
    uint64_t seal_bytes, box_bytes, journal_bytes, server_bytes, table_bytes;
    uint64_t flow_bytes[FLOWS];            /* of a round */
    double seal_seconds, exchange_seconds; /* of its slowest process */
};

struct plan_site {
    char name[64];
    const char *via; /* static */
    /* it joins: at the start it has no lanes, no copies, and its memory is another machine's */
    bool later;
    uint32_t ranks, threads, nodes;
    uint16_t first_rank[NODES_LIMIT + 1]; /* of each node, and the end */
    unsigned node_sums[NODES_LIMIT];      /* that it sends to each other one */
    uint64_t node_memory_bytes[NODES_LIMIT];
    struct plan_node node[NODES_LIMIT];
    uint64_t beside_weights_bytes; /* from shapes: of a rank, on the device of its weights */
    uint32_t server_nodes;         /* the first so many have parameter servers */
    struct lane_range lanes, rank_lanes[SITE_RANKS_MAX];
    /* contributions that its lanes make: maximal nodes of the lane tree */
    unsigned names;
    uint64_t memory_per_rank_bytes;
    struct plan_gpus gpus;
    /* Of a script with its own loop: its largest rank, and shared memory of its fullest node. */
    struct plan_loop_memory largest;
    uint64_t shared_memory_bytes;
    uint32_t measured_ranks;
};
struct plan_shard {
    uint32_t blocks;
    /* fp32 values; what one copy needs: weights, optimizer slots, contributions */
    uint64_t bytes, memory_bytes;
    /* of one contribution, and of the weights that a step changes: without frozen tensors */
    uint64_t sum_bytes, moving_bytes;
    uint64_t state_bytes; /* weights and optimizer slots: what a checkpoint has of it */
    uint8_t copy_count, slot[COPIES_LIMIT]; /* the first is the primary */
};

/* A setting of sync.between, and what an exchange takes over the link that was given. */
struct plan_way {
    bool span_epochs;
    uint32_t every; /* 1: synchronous */
    enum encoding encoding;
    bool top_k;                /* at its default density, instead of `encoding` */
    uint32_t overlap;          /* steps */
    uint32_t hiding_steps;     /* the overlap that would hide an exchange */
    double exchange_ms, share; /* share: of the time, once rounds have their full length */
    double above_sync_percent; /* of the loss; with overlap only */
    double step_ms;            /* of an unchanged program only, as is the next */
    const char *slowest;       /* stage of an exchange; static */
};

enum { PLAN_MEASURED = 4 };
extern const struct plan_way plan_measured[PLAN_MEASURED]; /* by rising length; top-k is the last */

/* What a plan from shapes would be with local steps and another codec. */
struct plan_variant {
    bool too_large;                          /* then the rest is zero */
    uint64_t node_memory_bytes[SITES_LIMIT]; /* of the fullest node */
    double exchange_seconds;                 /* of the slowest process */
};

#define PLAN_SENT_KINDS 4
struct run_plan {
    char name[64];
    struct machine machine;
    const char *script;  /* that the ranks run; NULL: a model of ours */
    bool recovers_saved; /* the recovery run of an unchanged program */
    bool measured;       /* else model, memory, bytes and times are not known */
    enum run_mode mode;  /* without lanes, steps and batch are 0 where they are not known */
    struct {
        uint32_t measured_steps, exchanges;
        uint64_t trained_parameters;
        double seal_ms, sums_ms;      /* per step, on average; the sums are a part of compute_ms */
        uint32_t seal_every, overlap; /* steps */
        bool paced;                   /* seals come by time */
        uint32_t wait_s, quorum;
        uint64_t dense_sent_bytes, dense_pulled_bytes; /* of `wan`, as they are without top-k */
        bool top_k, auto_outer;
        double density; /* of top-k; 0: another codec */
        unsigned codes; /* that a rank without a replica fetches: one of each site with ranks */
    } own;
    /* Of an unchanged program with --model; else zero. `ranks` are those of its smallest site, and
     * `servers` those that relay between sites. */
    struct {
        uint32_t sites, ranks, shard, servers;
    } torchrun;
    struct plan_shapes shapes;                      /* parameters 0: it is no plan from shapes */
    struct plan_variant with_codec[PLAN_ENCODINGS]; /* by sync.between.codec */
    unsigned optimizer_slots;
    bool embedded;
    enum encoding encoding; /* of contributions */
    struct pace pace;
    bool snapshots;  /* of lanes, also where memory is short: the spec asks for them */
    uint64_t rounds; /* of the run; synchronous: steps */
    /* Tensors as large as the model that local steps exchange beside it: moments. Of a synchronous
     * run, those that it would have. */
    unsigned moments;
    /* Of all contributions together, by codec, relative to those of the plan: without moments, and
     * the moments alone. */
    double size_as[PLAN_ENCODINGS], moments_as[PLAN_ENCODINGS];
    uint32_t batch, lanes, site_count, shard_count;
    /* ranks that hold one model together, 1: each has a whole one; and how they divide it */
    uint32_t model_ranks;
    struct {
        uint32_t shard, tensor;
    } parallel;
    struct ledger ledger;
    struct plan_site site[SITES_LIMIT];
    struct plan_shard shard[SHARDS_LIMIT];
    uint8_t slot_site[SLOTS_LIMIT], slot_node[SLOTS_LIMIT];
    uint64_t warmup;
    uint64_t train_steps, prune_steps; /* of the phases; steps: both */
    uint64_t prunable;                 /* weights that pruning may make zero */
    double sparsity;
    uint64_t samples_per_pass, steps, parameters, model_bytes, data_bytes;
    /* of all ranks and shards, and while checkpoints are written */
    uint64_t memory_bytes;
    uint64_t checkpoint_memory_bytes; /* the part of it that checkpoints need */
    unsigned threads;                 /* of all ranks */
    /* bytes per round between sites, and inside them */
    struct {
        uint64_t contributed, replicated, pulled;
    } wan, inside;
    struct plan_probe probe;
    double compute_ms, link_ms, apply_ms, hops_ms, step_ms;
    struct {
        char text[64];                     /* as it was given; "": none was */
        double bytes_per_second, delay_ms; /* between two sites, one way */
        struct plan_way sync, best;
        uint32_t growth; /* of the spec, also if it is synchronous */
        uint64_t rounds; /* of the whole run with `best`, including the short first ones */
        double run_ms, standing_ms;
        double step_ms; /* that an own loop stands still per step, with the spec's settings */
        double follow_ms, kept_bytes; /* of a site that comes without the state, with `best` */
    } link;
    /* the names of the code, of the other files, and of those that stay; NULL: no site gets them */
    char *sent[PLAN_SENT_KINDS];
    struct err sent_error;
    struct {
        uint32_t count; /* 0: nothing to tell */
        char site[64], text[CONNECTIONS_TEXT_BYTES];
    } connections[SITES_MAX];
    unsigned disk_saves; /* that a site holds beside its folder and one copy; 0: nothing to tell */
    unsigned reason_count, first_gpu_reason;
    char reason[PLAN_REASONS_MAX][PLAN_REASON_TEXT];
};

/* One round waits for this many messages, one after the other: contribute, replicate, acknowledge,
 * prepared, commit, record to the copies, pull. */
#define PLAN_HOPS 7
#define TLS_BYTES_PER_SECOND 1.5e9 /* AES-GCM at both ends on one core */
#define PLAN_HOP_MS 0.1            /* a message between two processes that have to be woken */
/* libviaduct with its buffers for messages, and the threads that write a checkpoint
 * (bench/own_memory.py) */
#define PLAN_LIBRARY_BYTES 20000000ULL
#define PLAN_SEAL_BYTES_PER_SECOND 5e9    /* a rank copies its state to shared memory; assumed */
#define PLAN_PINNED_BYTES_PER_SECOND 25e9 /* likewise from a GPU */

/* own.c: of the bytes of fp32, those that top-k sends */
double plan_top_k_share(double density);

void plan_own_settings(struct run_plan *p, const struct job_spec *spec); /* copies them */

/* plan.c */
uint64_t plan_wan_bytes(const struct run_plan *p); /* a round */
/* steps that a round has on average */
static inline double plan_round_steps(const struct run_plan *p)
{
    return p->steps ? (double)p->steps / (double)MAX(p->rounds, 1u) : MAX(p->pace.every, 1u);
}
unsigned plan_node_of(const struct plan_site *s, unsigned rank);
/* lanes that a rank of the site computes one after the other, at most */
unsigned plan_waves(const struct run_plan *p, const struct plan_site *s);
/* own.c: the steps, and then the memory and the times of a script with its own loop */
void plan_own_steps(struct run_plan *p, const struct plan_script *script);
void plan_own_endless(struct run_plan *p); /* instead, if nothing is known of the steps */
void plan_own_costs(struct run_plan *p, const struct job_spec *spec, const struct plan_loop *loop);
void plan_own_servers(struct run_plan *p);               /* the memory of each shard */
void plan_own_top_k(struct run_plan *p, double density); /* corrects the bytes of a round */
/* losses.c: what the benchmark has measured for the proposal, which has an overlap */
void plan_print_loss(const struct run_plan *p, FILE *out);
/* seals.c: fills seal_every, paced and seal_ms, from the busiest rank of each site */
struct plan_sealer {
    bool on_gpu;
    double seal_s, seal_bytes, sum_bytes; /* sum_bytes: what a step adds to the journal */
};
void plan_seals(struct run_plan *p, const struct job_spec *spec, const struct plan_sealer *sealers,
                unsigned count);
/* parts.c: nothing, unless it is an own loop whose step is known */
void plan_parts_print(const struct run_plan *p, FILE *out);
void plan_parts_json(const struct run_plan *p, FILE *out); /* a member, after a comma */
/* connections.c */
void plan_connections(struct run_plan *p, const struct job_spec *spec);
void plan_connections_print(const struct run_plan *p, FILE *out);
void plan_connections_json(const struct run_plan *p, FILE *out); /* a member, after a comma */

/* disk.c */
void plan_disk(struct run_plan *p, const struct job_spec *spec);
void plan_disk_print(const struct run_plan *p, FILE *out);
void plan_disk_json(const struct run_plan *p, FILE *out); /* members, each after a comma */

/* sent_files.c */
void plan_sent_files(struct run_plan *p, const struct job_spec *spec);
void plan_sent_files_print(const struct run_plan *p, FILE *out);
void plan_sent_files_json(const struct run_plan *p, FILE *out); /* a member, after a comma */
/* shapes.c */
int plan_shapes_check(const struct plan_shapes *m, const struct job_spec *spec, struct err *err);
int plan_shapes_layout(const struct plan_shapes *m, unsigned sites, struct layout *out,
                       struct err *err);
void plan_shapes_costs(struct run_plan *p, const struct job_spec *spec);
uint64_t plan_fullest_node_bytes(const struct plan_site *s);
void plan_shapes_variant(const struct run_plan *p, struct plan_variant *out);
/* shapes_print.c */
void plan_shapes_print_proposal(const struct run_plan *p, FILE *out); /* its memory, if more */
void plan_shapes_print(const struct run_plan *p, FILE *out);
void plan_shapes_json(const struct run_plan *p, FILE *out); /* members, each after a comma */
/* world.c: an unchanged program. All but the first need the link. */
void plan_torchrun_shapes(struct run_plan *p, const struct job_spec *spec,
                          const struct plan_shapes *m);
struct plan_way plan_torchrun_way(const struct run_plan *p, struct plan_way w); /* adds the times */
void plan_torchrun_print(const struct run_plan *p, FILE *out);
void plan_torchrun_json(const struct run_plan *p, FILE *out); /* members, each after a comma */
/* explain.c: fills the reasons. why: a script was not measured; NULL: nobody tried */
void plan_explain(struct run_plan *p, const struct job_spec *spec, const char *why);
void plan_explain_gpus(struct run_plan *p); /* replaces the reasons about GPUs */
/* gpus.c: fills `gpus` of each site */
void plan_gpus(struct run_plan *p, const struct job_spec *spec);

/* ---- shards.c ---- */
unsigned plan_names_of_round(const struct run_plan *p);
int plan_shards(struct run_plan *p, const struct view *v, const struct layout *l, struct err *err);

#endif
