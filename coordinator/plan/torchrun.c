/* The step of an unchanged program on GPUs, from the size of its model and its time alone.
 *
 * The costs are those that `bench/gpu_estimate.py --parallel torchrun` has counted, each in one
 * run on a Xeon with 2 GHz. Nothing here was measured on a GPU. */
#include <math.h>

#include "lib/base/base.h"
#include "lib/base/text/size_text.h"
#include "coordinator/plan/plan_private.h"

#define LINK_RATIO 1.1    /* an exchange's time over what the link needs for its bytes */
#define COUNTED_RANKS 8.0 /* of each of the benchmark's two sites */
#define COUNTED_SERVERS 16.0

/* As `Costs` of the benchmark. */
struct costs {
    double link_bytes, step_s, round_s, rank_s, server_s, gpu_s, ahead_bytes;
};

static const struct counted {
    double parameters;
    struct costs sync, local; /* the first without a codec, the second with int4 */
} ddp = {1235814400,
         {4.94e9, 0.0431, 0, 0.677, 0.435, 0.223, 1.6e9},
         {6.58e8, 0.0225, 0.424, 0.143, 0.0852, 0, 6.58e8}},
  fsdp = {8030261248,
          {3.21e10, 0.219, 0, 5.97, 3.48, 0.322, 2.28e9},
          {4.27e9, 0.0503, 0.534, 0.882, 0.64, 0, 4.27e9}};

void plan_torchrun_shapes(struct run_plan *p, const struct job_spec *spec,
                          const struct plan_shapes *m)
{
    p->parameters = m->parameters;
    p->probe.lane_ms = m->step_ms;
    p->encoding = spec->codec;
    p->torchrun.sites = job_training_sites(spec);
    p->torchrun.ranks = SITE_RANKS_MAX;
    for (const struct job_site *site = spec->sites; site < spec->sites + spec->site_count; site++) {
        if (site->ranks)
            p->torchrun.ranks = MIN(p->torchrun.ranks, site->ranks);
        if (site->ranks && site->via != VIA_JOIN)
            p->torchrun.servers += site->ps_shards;
    }
    if (!p->torchrun.servers) /* only then does a hub relay */
        p->torchrun.servers = MAX(spec->sites[0].ps_shards, 1U);
    p->torchrun.shard = m->shard ? MIN(m->shard, p->torchrun.ranks) : p->torchrun.ranks;
    plan_own_endless(p);
}

/* Returns what a site receives in an exchange. Only plain sums are divided among the sites. */
static double link_bytes(const struct run_plan *p, enum encoding encoding)
{
    const double others = p->torchrun.sites - 1.0;
    return (double)encoding_bytes(encoding, p->parameters) *
           (encoding == ENCODING_FLOAT32 ? 2 * others / p->torchrun.sites : others);
}

/* Scales the benchmark's costs to this model, these sites and this setting. */
static struct costs costs_of(const struct run_plan *p, const struct plan_way *w)
{
    const struct counted *model = p->torchrun.shard > 1 ? &fsdp : &ddp;
    const bool local = w->every > 1, coded = w->encoding != ENCODING_FLOAT32;
    const struct costs *steps = local ? &model->local : &model->sync,
                       *sums = coded ? &model->local : &model->sync;
    const double size = (double)p->parameters / model->parameters,
                 held = size * (p->torchrun.shard > 1 ? COUNTED_RANKS / p->torchrun.shard : 1),
                 bytes = link_bytes(p, w->encoding), plain = bytes / model->sync.link_bytes;
    return (struct costs){.link_bytes = bytes,
                          .step_s = size * steps->step_s,
                          .round_s = held * steps->round_s,
                          .rank_s = fmax(size * sums->rank_s, plain * model->sync.rank_s) *
                                    COUNTED_RANKS / p->torchrun.ranks,
                          .server_s = bytes / sums->link_bytes * sums->server_s *
                                      p->torchrun.sites / 2 * COUNTED_SERVERS / p->torchrun.servers,
                          .gpu_s = held * steps->gpu_s,
                          .ahead_bytes = local ? bytes : steps->ahead_bytes * plain / size};
}

struct plan_way plan_torchrun_way(const struct run_plan *p, struct plan_way w)
{
    const struct costs c = costs_of(p, &w);
    const double alone_s = p->probe.lane_ms / 1e3, round_trip_s = 2 * p->link.delay_ms / 1e3;
    const struct stage {
        double seconds;
        const char *name;
    } stages[] = {{LINK_RATIO * c.link_bytes / p->link.bytes_per_second, "the link"},
                  {c.rank_s, "a rank"},
                  {c.server_s, "a server"},
                  {c.gpu_s, "a GPU"},
                  {c.link_bytes / c.ahead_bytes * round_trip_s / 2, "the wait for answers"}};
    const struct stage *slowest = stages;
    for (unsigned i = 1; i < ARRAY_LEN(stages); i++)
        slowest = stages[i].seconds > slowest->seconds ? &stages[i] : slowest;
    const double step_s = alone_s + c.step_s, exchange_s = slowest->seconds + round_trip_s,
                 standing_s = (c.round_s + fmax(exchange_s - w.overlap * step_s, 0)) / w.every;
    w.slowest = slowest->name;
    w.exchange_ms = 1e3 * exchange_s;
    w.step_ms = 1e3 * (step_s + standing_s);
    w.hiding_steps = (uint32_t)fmin(ceil(exchange_s / step_s), UINT32_MAX);
    w.share = standing_s / (step_s + standing_s);
    return w;
}

static struct plan_way way_of_spec(const struct run_plan *p)
{
    return plan_torchrun_way(p, (struct plan_way){.every = MAX(p->pace.every, 1U),
                                                  .encoding = p->encoding,
                                                  .overlap = p->own.overlap});
}

void plan_torchrun_print(const struct run_plan *p, FILE *out)
{
    const struct plan_way w = way_of_spec(p);
    fprintf(out, "  step: an estimated %.3f s with %s, against %g s alone\n", w.step_ms / 1e3,
            p->torchrun.shard > 1 ? "FSDP2 inside each site" : "DDP", p->probe.lane_ms / 1e3);
    fprintf(out, "  exchange: %s each way in %.2f s; its slowest stage is %s\n",
            SIZE_TEXT(link_bytes(p, w.encoding)), w.exchange_ms / 1e3, w.slowest);
}

void plan_torchrun_json(const struct run_plan *p, FILE *out)
{
    const struct plan_way w = way_of_spec(p);
    fprintf(out,
            ",\"parameters\":%.0f,\"step_seconds_predicted\":%.6g,\"wan_bytes_per_step\":%.0f,"
            "\"slowest_stage\":\"%s\"",
            (double)p->parameters, w.step_ms / 1e3,
            link_bytes(p, w.encoding) * p->torchrun.sites / w.every, w.slowest);
}
