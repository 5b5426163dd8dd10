/* What the link between the sites allows: which setting of sync.between keeps the exchange to a
 * small part of the time. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

#include "base/base.h"
#include "plan/plan_private.h"

/* The goal is 5 %. Real exchanges take up to twice the predicted time, because TCP starts slowly
 * after a pause and repeats lost packets (bench/link.sh). */
#define SHARE_MAX 0.025
/* messages from site to site that a round waits for: contribute, replicate, acknowledge, and the
 * record to the replica */
#define HOPS 4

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

static struct plan_way way_of(const struct run_plan *p, uint32_t every, enum encoding encoding)
{
    struct plan_way w = {.every = every, .encoding = encoding};
    double size = p->size_as[encoding] + (every > 1 ? p->moments_as[encoding] : 0),
           pulled =
               (every > 1 ? 1.0 + p->moments : 1) / (pace_is_local(p->pace) ? 1.0 + p->moments : 1),
           /* sites send at the same time */
        bytes = ((double)(p->wan.contributed + p->wan.replicated) * size +
                 (double)p->wan.pulled * pulled) /
                2;
    w.exchange_ms = 1e3 * bytes / p->link.bytes_per_second +
                    HOPS * p->link.delay_ms * (p->own.on && every == 1 ? p->own.exchanges : 1);
    /* Rounds end with their epoch if that is enough, because scripts may rely on it. */
    uint64_t epoch = ledger_epoch_steps(p->ledger), rounds = (epoch + every - 1) / every;
    w.span_epochs = every > epoch && !p->own.on;
    double steps = w.span_epochs || !rounds ? every : (double)epoch / (double)rounds;
    w.share = w.exchange_ms / (w.exchange_ms + steps * compute_ms(p));
    return w;
}

/* Short rounds with few bits learn better than long ones with many, so all codecs come first. */
static struct plan_way best_of(const struct run_plan *p)
{
    for (unsigned e = 0; e < CODECS; e++) {
        struct plan_way w = way_of(p, 1, (enum encoding)e);
        if (w.share <= SHARE_MAX)
            return w;
    }
    uint32_t lo = 2, hi = PACE_EVERY_MAX;
    if (p->own.on) /* its rounds end with their epoch */
        hi = (uint32_t)MAX(MIN(hi, ledger_epoch_steps(p->ledger)), lo);
    while (lo < hi) {
        uint32_t every = (lo + hi) / 2;
        if (way_of(p, every, ENCODING_INT4).share <= SHARE_MAX)
            hi = every;
        else
            lo = every + 1;
    }
    return way_of(p, lo, ENCODING_INT4);
}

int run_plan_link(struct run_plan *p, const char *text, struct err *err)
{
    if (!read_link(p, text))
        return err_set(err, ERR_USAGE,
                       "--link %s: expected a rate and the delay of one way, such as "
                       "100Mbit/s,50ms",
                       text);
    if (!p->measured)
        return err_set(err, ERR_USAGE,
                       "--link needs the time of a step, and the script could not be measured");
    if (plan_wan_bytes(p) == 0)
        return err_set(err, ERR_USAGE, "--link: no data of this run crosses between sites");
    snprintf(p->link.text, sizeof p->link.text, "%s", text);
    p->link.sync = way_of(p, 1, ENCODING_FLOAT32);
    p->link.best = best_of(p);
    const struct plan_way *best = &p->link.best;
    struct pace pace = {
        .every = best->every, .growth = p->link.growth, .span_epochs = best->span_epochs};
    p->link.rounds = pace_rounds(pace, p->ledger, p->steps);
    p->link.run_ms = (double)p->link.rounds * best->exchange_ms + (double)p->steps * compute_ms(p);
    return 0;
}
