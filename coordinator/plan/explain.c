/* Why the plan is as it is, and what limits it: the reasons below its numbers. */
#include <inttypes.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/text/size_text.h"
#include "coordinator/plan/plan_private.h"

#define S(n) ((n) == 1 ? "" : "s")

static void reason(struct run_plan *p, const char *fmt, ...) __attribute__((format(printf, 2, 3)));
static void reason(struct run_plan *p, const char *fmt, ...)
{
    va_list ap;
    char text[1024];
    if (p->reason_count == PLAN_REASONS_MAX)
        return;
    va_start(ap, fmt);
    vsnprintf(text, sizeof text, fmt, ap);
    va_end(ap);
    text_shorten(p->reason[p->reason_count++], PLAN_REASON_TEXT, text);
}

static uint32_t sites_there(const struct run_plan *p)
{
    uint32_t n = 0;
    for (uint32_t i = 0; i < p->site_count; i++)
        n += !p->site[i].later;
    return n;
}

static void explain_time(struct run_plan *p)
{
    const struct plan_probe *b = &p->probe;
    unsigned most = 0, widest = 0;
    for (uint32_t i = 0; i < p->site_count; i++)
        if (plan_waves(p, &p->site[i]) > most)
            most = plan_waves(p, &p->site[widest = i]);
    reason(p,
           "a lane has %u sample%s (%u samples per step, %u lane%s) and took %.2f ms in a short "
           "test here, with %u lane%s in parallel%s",
           b->lane_samples, S(b->lane_samples), ledger_step_max(p->ledger), p->lanes, S(p->lanes),
           b->lane_ms, b->at_once, S(b->at_once),
           b->measured_samples < b->lane_samples ? "; measured on fewer samples and scaled" : "");
    if (most * b->lane_ms < p->compute_ms)
        reason(p,
               "computing takes %.2f ms: %u lane%s on %u core%s, which all sites of this machine "
               "share",
               p->compute_ms, p->lanes, S(p->lanes), p->machine.cores, S(p->machine.cores));
    else
        reason(p, "computing takes %.2f ms: a rank of %s computes %u lane%s in sequence",
               p->compute_ms, p->site[widest].name, most, S(most));
    reason(p,
           "synchronization takes %.2f ms: %.2f ms transfer (%s/s through a local socket, "
           "measured), %.2f ms optimizer at every replica (measured), %.1f ms for %d messages in "
           "sequence (%.1f ms each, assumed)",
           p->step_ms - p->compute_ms, p->link_ms, SIZE_TEXT(b->link_bytes_per_second), p->apply_ms,
           p->hops_ms, PLAN_HOPS, PLAN_HOP_MS);
}

static void explain_bytes(struct run_plan *p)
{
    uint32_t without_copy = 0;
    if (p->embedded) {
        reason(p, "one site: each rank stores the optimizer state of the blocks that it sums; no "
                  "data leaves the site");
        return;
    }
    for (uint32_t i = 0; i < p->site_count; i++)
        without_copy += p->site[i].names > 1;
    if (sites_there(p) > 1)
        reason(p,
               "%s per %s between sites: %s sums to primaries, %s copies "
               "to replicas, %s weights from other sites; %s",
               SIZE_TEXT(plan_wan_bytes(p)), pace_is_local(p->pace) ? "round" : "step",
               SIZE_TEXT(p->wan.contributed), SIZE_TEXT(p->wan.replicated),
               SIZE_TEXT(p->wan.pulled),
               p->encoding || p->own.top_k
                   ? "gradients are compressed (sync.between.codec)"
                   : "`sync: {between: {codec: int8}}` compresses the sums 4 times");
    if (p->wan.pulled == 0 && sites_there(p) > 1)
        reason(p, "every site has a replica of every shard, so ranks load weights from their own "
                  "site, and the run survives the loss of any one site");
    if (without_copy)
        reason(p, "some sites send several sums per step, because of how the lanes are divided; "
                  "sites with equal numbers of ranks would send fewer bytes");
}

static void explain_pruning(struct run_plan *p, const struct job_spec *spec)
{
    struct phases phases = {
        2, {{PHASE_TRAIN, p->train_steps}, {PHASE_PRUNE, p->steps}}, p->sparsity, true};
    uint64_t points = 0, last = p->train_steps;
    for (uint64_t r = p->train_steps; r < p->steps; r++)
        if (phases_ramp(&phases, r) > 0) {
            points++;
            last = r;
        }
    if (p->prune_steps)
        reason(
            p,
            "pruning: sets the smallest weights to zero, except in embeddings and the head, in "
            "%" PRIu64 " cubic steps up to step %" PRIu64
            "; then fine-tunes the remaining weights while the learning rate falls from %g to %g",
            points, last + 1, job_prune_lr(&spec->optimizer, 0, p->prune_steps),
            job_prune_lr(&spec->optimizer, p->prune_steps - 1, p->prune_steps));
}

static void explain_nodes(struct run_plan *p)
{
    for (uint32_t i = 0; i < p->site_count; i++) {
        const struct plan_site *s = &p->site[i];
        unsigned most = 0, spread = 0, together = p->model_ranks;
        for (uint32_t n = 0; n < s->nodes; n++)
            most = MAX(most, s->node_sums[n]);
        for (uint32_t r = 0; r < s->ranks; r += together)
            spread += plan_node_of(s, r) != plan_node_of(s, r + together - 1);
        if (s->nodes > 1)
            reason(p,
                   "%s: the ranks run on %u nodes, which exchange at most %u sum%s and the new "
                   "weights of each block per step, over TLS",
                   s->name, s->nodes, most, most == 1 ? "" : "s");
        if (spread)
            reason(
                p,
                "limit: %s splits %u of its %u models over several nodes, so their ranks wait for "
                "the network in every layer; use a multiple of %u ranks per node to avoid that",
                s->name, spread, s->ranks / together, together);
    }
}

static void explain_joins(struct run_plan *p)
{
    if (p->site[0].ranks == 0)
        reason(p,
               "%s is a hub: it adds up the sums, and gets the last checkpoint. The other sites "
               "join it, and this plan has all of them",
               p->site[0].name);
    for (uint32_t i = 0; i < p->site_count; i++)
        if (p->site[i].later && p->mode == MODE_TORCHRUN)
            reason(p, "%s joins with %u rank%s", p->site[i].name, p->site[i].ranks,
                   S(p->site[i].ranks));
        else if (p->site[i].later)
            reason(p,
                   "%s joins later, with %u rank%s, and is not in this plan; when it joins, it "
                   "gets %s, then replicas of the shards",
                   p->site[i].name, p->site[i].ranks, S(p->site[i].ranks),
                   p->mode != MODE_LANES ? "the state of another site" : "a share of the lanes");
}

/* "200M", "64G": what sbatch is asked for; a plain number is in megabytes. 0: nothing that says
 * it. */
static uint64_t slurm_memory(const struct job_slurm *s)
{
    for (uint32_t i = 0; i < s->option_count; i++) {
        char *unit;
        if (strcmp(s->option[i].name, "mem") != 0)
            continue;
        uint64_t n = strtoull(s->option[i].value, &unit, 10);
        unsigned shift = *unit == 'K' || *unit == 'k'   ? 10
                         : *unit == 'G' || *unit == 'g' ? 30
                         : *unit == 'T' || *unit == 't' ? 40
                                                        : 20;
        return n << shift;
    }
    return 0;
}

/* Sites of Slurm have their memory on other machines: the job asks for it. */
static void explain_memory(struct run_plan *p, const struct job_spec *spec)
{
    uint64_t here = 0;
    for (uint32_t i = 0; i < p->site_count; i++) {
        const struct plan_site *s = &p->site[i];
        uint64_t most = 0,
                 asked = spec->sites[i].via == VIA_SLURM ? slurm_memory(&spec->sites[i].slurm) : 0;
        for (uint32_t n = 0; n < s->nodes && !s->later; n++) {
            most = MAX(most, s->node_memory_bytes[n]);
            here += job_site_is_local(&spec->sites[i]) ? s->node_memory_bytes[n] : 0;
        }
        if (asked && most > asked)
            reason(p,
                   "limit: does NOT fit: a node of %s needs about %.0f MB, but sites[].slurm.mem "
                   "requests %.0f MB",
                   s->name, (double)most / 1048576, (double)asked / 1048576);
    }
    if (here > p->machine.memory_bytes && p->shapes.parameters) /* it may be planned elsewhere */
        reason(p,
               "the machine that starts the run needs %s for %s; %s has only %s, which "
               "is enough to plan",
               SIZE_TEXT(here), job_has_hub(spec) ? "the hub" : "the sites with `via: local`",
               p->machine.memory_of, SIZE_TEXT(p->machine.memory_bytes));
    else if (here > p->machine.memory_bytes)
        reason(p,
               "limit: does NOT fit: the run needs about %.0f MB, but the limit of %s is %.0f MB; "
               "lower %s, ranks or threads, or allow more memory",
               (double)here / 1048576, p->machine.memory_of,
               (double)p->machine.memory_bytes / 1048576,
               p->mode != MODE_LANES ? "the script's batch size" : "train.batch");
}

static void explain_limits(struct run_plan *p)
{
    uint32_t idle = 0;
    for (uint32_t i = 0; i < p->site_count; i++)
        for (uint32_t r = 0; r < p->site[i].ranks && !p->site[i].later; r++)
            idle += p->site[i].rank_lanes[r].lo == p->site[i].rank_lanes[r].hi;
    if (p->threads > p->machine.cores)
        reason(p,
               "limit: %u compute threads share %u cores; on this machine, fewer ranks or threads "
               "would be as fast",
               p->threads, p->machine.cores);
    if (p->threads > p->lanes)
        reason(p,
               "limit: %u compute threads, but only %u lane%s: raise train.lanes to use them all",
               p->threads, p->lanes, S(p->lanes));
    if (p->warmup >= p->train_steps && p->warmup > 1)
        reason(p,
               "limit: the warm-up takes %" PRIu64 " steps, but the training has only %" PRIu64
               ", so the learning rate never reaches train.optimizer.lr: use "
               "train.optimizer.warmup=%" PRIu64 " or train longer",
               p->warmup, p->train_steps, p->train_steps / 10);
    if (idle)
        reason(p, "limit: %u rank%s no lane", idle, idle == 1 ? " gets" : "s get");
    for (uint32_t i = 0; i < p->site_count; i++)
        if (p->site[i].memory_per_rank_bytes > p->machine.process_bytes && !p->site[i].later) {
            reason(p,
                   "limit: does NOT fit: a rank of %s needs about %s, but the limit per "
                   "process is %s here; raise ulimit -v and ulimit -d",
                   p->site[i].name, SIZE_TEXT(p->site[i].memory_per_rank_bytes),
                   SIZE_TEXT(p->machine.process_bytes));
            return;
        }
}

static void explain_rank_memory(struct run_plan *p)
{
    reason(p,
           "memory per rank: activations of one lane per thread, the data set (%s), and "
           "its share of the site's gradients and weights in shared memory",
           SIZE_TEXT(p->data_bytes));
}

static void explain_own_sites(struct run_plan *p, const struct job_spec *spec)
{
    uint64_t shared_here = 0, room = shm_room(shm_dir());
    for (uint32_t i = 0; i < p->site_count; i++) {
        const struct plan_site *s = &p->site[i];
        const struct plan_loop_memory *m = &s->largest;
        if (s->ranks == 0)
            continue;
        reason(p,
               "memory of a rank of %s: %s for the script in plain PyTorch (measured), %s "
               "for two seals of its state, %s for sums that it sends and receives, and "
               "at times %s for sums that it keeps for a restart",
               s->name, SIZE_TEXT(m->plain_bytes), SIZE_TEXT(m->seal_bytes),
               SIZE_TEXT(m->box_bytes), SIZE_TEXT(m->journal_bytes));
        if (s->measured_ranks != s->ranks)
            reason(p,
                   "limit: %s has %u ranks, but one was measured alone, with the whole state. "
                   "Ranks that share the state need less memory, and more time to communicate",
                   s->name, s->ranks);
        shared_here += job_site_is_local(&spec->sites[i]) ? s->shared_memory_bytes : 0;
    }
    if (shared_here > room)
        reason(p,
               "limit: does NOT fit: the sites of this machine need %s in %s, which has %s "
               "free; enlarge it (docker: --shm-size), or set VIADUCT_SHM_DIR",
               SIZE_TEXT(shared_here), shm_dir(), SIZE_TEXT(room));
}

static void explain_own(struct run_plan *p, const struct job_spec *spec)
{
    reason(p,
           "the script made %u step%s here. A step takes %.2f ms to compute, %.2f ms to seal, "
           "%.2f ms to move sums (%s/s through a local socket), and %.2f ms for messages in "
           "sequence (assumed). Evaluations and checkpoints are not included",
           p->own.measured_steps, S(p->own.measured_steps), p->compute_ms, p->own.seal_ms,
           p->link_ms, SIZE_TEXT(p->probe.link_bytes_per_second), p->hops_ms);
    if (sites_there(p) > 1) {
        reason(p,
               "%" PRIu64 " of the %" PRIu64 " parameters had gradients, and only those cross the "
               "link. Layers that thaw later add to traffic and memory",
               p->own.trained_parameters, p->parameters);
        explain_bytes(p);
    }
    explain_own_sites(p, spec);
    if (p->threads > p->machine.cores)
        reason(p, "limit: %u compute threads share %u cores if all sites run on this machine",
               p->threads, p->machine.cores);
}

static void explain_shapes_site(struct run_plan *p, const struct job_site *from,
                                const struct plan_site *s)
{
    const struct plan_node *first = &s->node[0];
    if (s->nodes > 1 && s->server_nodes == 1 && first->server_bytes > first->seal_bytes)
        reason(p,
               "limit: the first node of %s has all its parameter servers; spread them with "
               "sites[].ps_nodes",
               s->name);
    if (s->server_nodes > 1 && from->door && from->via != VIA_JOIN)
        reason(p, "limit: what other sites send to %s also passes the gateway on its first node",
               s->name);
    if (s->beside_weights_bytes)
        reason(p,
               "local steps also take %s per rank of %s beside its weights, so on its GPU if "
               "it has one",
               SIZE_TEXT(s->beside_weights_bytes), s->name);
}

static void explain_shapes(struct run_plan *p, const struct job_spec *spec)
{
    char sharing[40] = "all ranks of a site";
    if (p->shapes.shard)
        snprintf(sharing, sizeof sharing, "%u rank%s", p->shapes.shard, S(p->shapes.shard));
    reason(p,
           "nothing was measured. Assumed: all parameters are trained, each has %g bytes of "
           "weight and optimizer state (--state), and one copy of that is divided among %s "
           "(--shard). The script's own memory is not included",
           p->shapes.state_bytes, sharing);
    reason(p, "seals (snapshots of a rank's state) and journal (sums kept for a restart) are in "
              "shared memory, which must be that large. Set the gradients "
              "to None after the optimizer's step, or the first seals hold them too");
    reason(p,
           "out and in: to and from other sites; inside: between ranks and parameter servers. "
           "Seconds are those of the slowest process, at an assumed %g GB/s for a seal from a GPU "
           "(%g GB/s with `gpus: 0`) and %g GB/s "
           "for its connections; the link may be slower (--link)",
           PLAN_PINNED_BYTES_PER_SECOND / 1e9, PLAN_SEAL_BYTES_PER_SECOND / 1e9,
           TLS_BYTES_PER_SECOND / 1e9);
    if (spec->has_export && job_export_starts_script(spec))
        reason(p,
               "the export starts the script as one process with the whole model, at least %s "
               "in fp32; `export: {to: [safetensors], script: skip}` avoids that",
               SIZE_TEXT(p->parameters * sizeof(float)));
    for (uint32_t i = 0; i < p->site_count; i++)
        explain_shapes_site(p, &spec->sites[i], &p->site[i]);
}

void plan_explain_gpus(struct run_plan *p)
{
    bool any = false;
    p->reason_count = p->first_gpu_reason;
    for (uint32_t i = 0; i < p->site_count; i++) {
        const struct plan_site *s = &p->site[i];
        const struct plan_gpus *g = &s->gpus;
        any = any || g->needed_bytes;
        if (g->smallest.memory_bytes && g->needed_bytes > g->smallest.memory_bytes)
            reason(p,
                   "limit: does NOT fit: a GPU of %s needs about %s and has %s; use "
                   "fewer ranks per GPU, or %s",
                   s->name, SIZE_TEXT(g->needed_bytes), SIZE_TEXT(g->smallest.memory_bytes),
                   p->mode != MODE_LANES ? "a smaller batch_size in the script, or FSDP2"
                                         : "more train.lanes");
        if (g->missing)
            reason(p, "limit: %s needs %u GPU%s, so it cannot start on this machine", s->name,
                   g->count, S(g->count));
        if (!p->script && s->ranks < g->count * s->nodes)
            reason(
                p,
                "limit: %s uses only %u of its %u GPUs; raise `ranks`, which counts over all nodes",
                s->name, s->ranks, g->count * s->nodes);
        if (p->mode == MODE_LANES && g->count && s->ranks > g->count * s->nodes)
            reason(p, "limit: ranks of %s share a GPU, so they sum in host memory, without NCCL",
                   s->name);
    }
    if (any && !p->probe.gpu_bytes)
        reason(p, "the model was measured on a CPU: the GPU memory is an estimate, and the times "
                  "do not apply to GPUs");
}

void plan_explain(struct run_plan *p, const struct job_spec *spec, const char *why)
{
    if (p->shapes.parameters) {
        explain_shapes(p, spec);
    } else if (p->measured && p->mode != MODE_LANES) {
        explain_own(p, spec);
    } else if (p->measured) {
        explain_time(p);
        explain_bytes(p);
        explain_pruning(p, spec);
        explain_rank_memory(p);
        reason(p,
               "memory of checkpoints: %s more while a checkpoint is written, for copies of "
               "weights and optimizer state",
               SIZE_TEXT(p->checkpoint_memory_bytes));
    } else if (why)
        reason(p, "limit: could not measure %s: %s", p->script, why);
    else if (spec->recovery.teacher)
        reason(p, "the student trains in a loop of Viaduct, which `viaduct plan` cannot measure");
    else if (spec->mode == MODE_TORCHRUN)
        reason(p, "the program starts when all sites are there; %s",
               spec->worker.resume_args ? "after a failure it starts again from its newest save"
                                        : "any failure ends the run, because a restart needs "
                                          "checkpoint.folder and worker.resume_args");
    else if (spec->mode == MODE_LANES || !job_worker_is_python(&spec->worker))
        reason(p, "the program's memory, transfer and time per step are unknown, because Viaduct "
                  "measures only Python scripts with `parallel: script`");
    else
        reason(p, "the script was not measured; to see its memory, transfer and time per step, run "
                  "`viaduct plan SPEC`");
    if (p->mode == MODE_LANES)
        explain_nodes(p);
    explain_joins(p);
    explain_memory(p, spec);
    if (p->measured && p->mode == MODE_LANES)
        explain_limits(p);
    p->first_gpu_reason = p->reason_count;
    plan_explain_gpus(p);
}
