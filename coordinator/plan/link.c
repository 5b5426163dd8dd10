/* What the link between the sites allows: which setting of sync.between keeps the exchange to a
 * small part of the time. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

#include "lib/base/base.h"
#include "coordinator/plan/plan_private.h"

/* The goal is 5 %. Real exchanges take up to twice the predicted time, because TCP starts slowly
 * after a pause and repeats lost packets. */
#define SHARE_MAX 0.025
/* messages from site to site that a round waits for: contribute, replicate, acknowledge, and the
 * record to the replica */
#define HOPS 4
#define OVERLAP_RESERVE 2 /* for the same reason */
#define ENTRY_ROUNDS 3    /* in which a site asks for a checkpoint, and for its meeting */

/* ---- "100Mbit/s,50ms" ---- */
static bool rate_of(const char *text, const char *end, double *bytes_per_second)
{
    static const struct {
        const char *unit;
        double bytes;
    } units[] = {{"kbit", 125},   {"Mbit", 125e3}, {"Gbit", 125e6}, {"kbps", 125},
                 {"Mbps", 125e3}, {"Gbps", 125e6}, {"kb", 125},     {"Mb", 125e3},
                 {"Gb", 125e6},   {"kB", 1e3},     {"MB", 1e6},     {"GB", 1e9}};
    char *unit;
    double n = strtod(text, &unit);
    size_t left = (size_t)(end - unit);
    if (left > 2 && strncasecmp(end - 2, "/s", 2) == 0)
        left -= 2;
    /* Unless "bit" is written out, the case of the b tells bits from bytes. */
    bool bit = left == 4 && strncasecmp(unit + 1, "bit", 3) == 0;
    for (unsigned i = 0; i < ARRAY_LEN(units); i++)
        if (left == strlen(units[i].unit) && strncasecmp(unit, units[i].unit, left) == 0 &&
            (bit || unit[1] == units[i].unit[1])) {
            *bytes_per_second = n * units[i].bytes;
            return n > 0 && n < 1e9;
        }
    return false;
}

static bool read_link(struct run_plan *p, const char *text)
{
    const char *comma = strchr(text, ','), *end = comma ? comma : text + strlen(text);
    char *unit = NULL;
    p->link.delay_ms = comma ? strtod(comma + 1, &unit) : 0;
    bool delay = !comma || (unit > comma + 1 && strcmp(unit, "ms") == 0);
    return delay && p->link.delay_ms >= 0 && p->link.delay_ms < 1e5 &&
           rate_of(text, end, &p->link.bytes_per_second);
}

/* ---- what an exchange takes ---- */
/* Each site computes on its own machine, whatever this one runs at the same time. */
static double compute_ms(const struct run_plan *p)
{
    double most = 0;
    for (uint32_t i = 0; i < p->site_count; i++)
        most = MAX(most, plan_waves(p, &p->site[i]) * p->probe.lane_ms);
    return most;
}

static double bytes_of(const struct run_plan *p, const struct plan_way *w)
{
    bool local = w->every > 1;
    double size = p->size_as[w->encoding] + (local ? p->moments_as[w->encoding] : 0),
           pulled =
               (local ? 1.0 + p->moments : 1) / (pace_is_local(p->pace) ? 1.0 + p->moments : 1);
    if (w->top_k) {
        size *= plan_top_k_share(TOP_K_DENSITY);
        pulled *= plan_top_k_share(TOP_K_DENSITY) * p->own.codes;
    }
    if (p->mode != MODE_LANES)
        return (double)p->own.dense_sent_bytes * size + (double)p->own.dense_pulled_bytes * pulled;
    return (double)(p->wan.contributed + p->wan.replicated) * size + (double)p->wan.pulled * pulled;
}

/* Sites send at the same time. With a large model, a server can be slower than the link. */
static double transfer_ms(const struct run_plan *p, const struct plan_way *w)
{
    const struct plan_variant *v = &p->with_codec[w->top_k ? CODEC_TOP_K : w->encoding];
    return 1e3 * MAX(bytes_of(p, w) / 2 / p->link.bytes_per_second, v->exchange_seconds);
}

static struct plan_way way_of(const struct run_plan *p, uint32_t every, enum encoding encoding)
{
    struct plan_way w = {.every = every, .encoding = encoding};
    if (p->mode == MODE_TORCHRUN)
        return plan_torchrun_way(p, w);
    w.exchange_ms =
        transfer_ms(p, &w) +
        HOPS * p->link.delay_ms * (p->mode != MODE_LANES && every == 1 ? p->own.exchanges : 1);
    /* Rounds end with their epoch if that is enough, because scripts may rely on it. */
    uint64_t epoch = ledger_epoch_steps(p->ledger), rounds = (epoch + every - 1) / every;
    w.span_epochs = every > epoch && p->mode == MODE_LANES;
    double steps = w.span_epochs || !rounds ? every : (double)epoch / (double)rounds;
    w.share = w.exchange_ms / (w.exchange_ms + steps * compute_ms(p));
    return w;
}

/* Short rounds with few bits learn better than long ones with many, so all codecs come first. */
static struct plan_way best_of(const struct run_plan *p)
{
    static const enum encoding codecs[] = {ENCODING_FLOAT32, ENCODING_BFLOAT16, ENCODING_INT8,
                                           ENCODING_INT4};
    for (unsigned i = 0; i < ARRAY_LEN(codecs); i++) {
        struct plan_way w = way_of(p, 1, codecs[i]);
        if (w.share <= SHARE_MAX && (p->mode != MODE_LANES || codecs[i] != ENCODING_BFLOAT16))
            return w;
    }
    uint32_t lo = 2, hi = PACE_EVERY_MAX;
    while (lo < hi) {
        uint32_t every = (lo + hi) / 2;
        if (way_of(p, every, ENCODING_INT4).share <= SHARE_MAX)
            hi = every;
        else
            lo = every + 1;
    }
    return way_of(p, lo, ENCODING_INT4);
}

/* ---- an own loop that trains on while its change crosses ---- */
/* What the next round, of `steps` steps, does not hide of an exchange. */
static double unhidden_ms(const struct run_plan *p, const struct plan_way *w, uint64_t steps)
{
    uint64_t delay = MIN((uint64_t)w->overlap, (uint64_t)pace_overlap_max((uint32_t)steps));
    return MAX(w->exchange_ms - (double)delay * compute_ms(p), 0.0);
}

/* Nothing hides the exchange at the end of an epoch. */
static struct plan_way overlapped(const struct run_plan *p, struct plan_way w)
{
    if (p->mode == MODE_TORCHRUN)
        return plan_torchrun_way(p, w);
    w.exchange_ms = transfer_ms(p, &w) + HOPS * p->link.delay_ms;
    w.hiding_steps = (uint32_t)MIN(ceil(w.exchange_ms / compute_ms(p)), (double)UINT32_MAX);
    uint64_t epoch = ledger_epoch_steps(p->ledger), rounds = (epoch + w.every - 1) / w.every;
    double standing_ms =
        w.exchange_ms + (double)(MAX(rounds, (uint64_t)1) - 1) * unhidden_ms(p, &w, w.every);
    w.share = standing_ms / (standing_ms + (double)epoch * compute_ms(p));
    return w;
}

/* The measured setting with the lowest loss that hides an exchange, or else the fastest. */
static struct plan_way with_overlap(const struct run_plan *p)
{
    struct plan_way w = overlapped(p, plan_measured[0]);
    for (unsigned i = 1; i + 1 < PLAN_MEASURED && w.hiding_steps > w.overlap / OVERLAP_RESERVE &&
                         w.every < ledger_epoch_steps(p->ledger);
         i++)
        w = overlapped(p, plan_measured[i]);
    /* Top-k does not make up for short epochs, whose ends no overlap hides. */
    if (w.hiding_steps <= plan_measured[PLAN_MEASURED - 2].overlap ||
        p->with_codec[CODEC_TOP_K].too_large || p->mode == MODE_TORCHRUN)
        return w;
    struct plan_way sparse = overlapped(p, plan_measured[PLAN_MEASURED - 1]);
    /* Otherwise the delay is to blame. */
    return sparse.exchange_ms < w.exchange_ms / 2 ? sparse : w;
}

/* Of the whole run. Its first rounds are too short to hide much. */
static double standing_ms(const struct run_plan *p, const struct plan_way *w)
{
    if (!w->overlap)
        return (double)p->link.rounds * w->exchange_ms;
    uint64_t epoch = MAX(ledger_epoch_steps(p->ledger), (uint64_t)1),
             ends = MIN((p->steps + epoch - 1) / epoch, p->link.rounds),
             left = p->link.rounds - ends, step = 1;
    double ms = (double)ends * w->exchange_ms;
    for (; left > 0 && p->link.growth && step / p->link.growth < w->every; left--) {
        uint64_t steps = MAX(step / p->link.growth, (uint64_t)1);
        ms += unhidden_ms(p, w, steps);
        step += steps;
    }
    return ms + (double)left * unhidden_ms(p, w, w->every);
}

/* Once the rounds have their full length. */
static double step_ms_of_spec(const struct run_plan *p)
{
    struct plan_variant own = {0};
    const uint32_t every = MAX(p->pace.every, 1U);
    plan_shapes_variant(p, &own);
    double wire_s = (double)plan_wan_bytes(p) / 2 / p->link.bytes_per_second,
           delay_ms = HOPS * p->link.delay_ms * (every == 1 ? p->own.exchanges : 1);
    const struct plan_way w = {.overlap = p->own.overlap,
                               .exchange_ms = 1e3 * MAX(wire_s, own.exchange_seconds) + delay_ms};
    return unhidden_ms(p, &w, every) / every;
}

/* The checkpoint gets what the rounds leave of the link. Beside each trained weight it has two
 * moments, the common weight and its momentum. */
static void plan_following(struct run_plan *p, const struct plan_way *w)
{
    const uint64_t trained = p->shapes.parameters ? p->parameters : p->own.trained_parameters;
    const double trained_bytes = (double)(trained * sizeof(float)),
                 base_bytes = (double)(p->parameters * sizeof(float)) + 4 * trained_bytes,
                 round_ms = w->every * compute_ms(p) + unhidden_ms(p, w, w->every),
                 free_ms = MAX(round_ms - transfer_ms(p, w), compute_ms(p)),
                 rounds = ceil(1e3 * base_bytes / p->link.bytes_per_second / free_ms);
    p->link.follow_ms = (rounds + ENTRY_ROUNDS) * round_ms;
    p->link.kept_bytes = (rounds + 1) * trained_bytes *
                         (w->top_k ? plan_top_k_share(TOP_K_DENSITY) * p->own.codes : 1);
}

int run_plan_link(struct run_plan *p, const char *text, struct err *err)
{
    if (!read_link(p, text))
        return err_set(err, ERR_USAGE,
                       "--link %s: expected a rate and the delay of one way, such as "
                       "100Mbit/s,50ms",
                       text);
    if (p->mode == MODE_TORCHRUN && !p->torchrun.sites)
        return err_set(err, ERR_USAGE,
                       "--link needs the time of a step, but plan starts no unchanged program. "
                       "Give --model and --step-time. For a slow link, begin "
                       "with `sync: {between: {mode: local, every: 50, codec: int4}}`");
    if (!p->measured && !(p->probe.lane_ms > 0))
        return err_set(err, ERR_USAGE,
                       "--link needs the time of a step, and the script could not be measured. "
                       "The plan without --link says why");
    if (p->mode == MODE_TORCHRUN ? p->torchrun.sites < 2 : plan_wan_bytes(p) == 0)
        return err_set(err, ERR_USAGE, "--link: no data of this run crosses between sites");
    snprintf(p->link.text, sizeof p->link.text, "%s", text);
    p->link.step_ms = step_ms_of_spec(p);
    p->link.sync = way_of(p, 1, ENCODING_FLOAT32);
    p->link.best = best_of(p);
    if (p->mode != MODE_LANES && p->link.best.every > 1)
        p->link.best = with_overlap(p);
    if (p->mode == MODE_TORCHRUN) /* its length is not known, and no site follows it */
        return 0;
    const struct plan_way *best = &p->link.best;
    struct pace pace = {
        .every = best->every, .growth = p->link.growth, .span_epochs = best->span_epochs};
    p->link.rounds = pace_rounds(pace, p->ledger, p->steps);
    plan_following(p, best);
    p->link.standing_ms = standing_ms(p, best);
    p->link.run_ms = p->link.standing_ms + (double)p->steps * (compute_ms(p) + p->own.seal_ms);
    return 0;
}
