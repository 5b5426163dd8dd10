/* Adds up the times that the ranks of a script tell of each step. Pure.
 *
 * Measuring must not delay a step. So workers report their times after the step, in a message for
 * which no commit waits.
 *
 * The wait for a site needs no common clock. The site that comes last to an exchange spends the
 * least time in it. That time is the link's, and the other sites have waited for the rest. */
#include "coordinator/times.h"

#include <math.h>
#include <string.h>

#include "lib/base/base.h"

#define SECONDS_MAX 1e7F

static_assert(TIMES_OPEN > PACE_EVERY_MAX, "a slow site may tell its steps a round later");

static float in_viaduct_s(const float seconds[TIME_PARTS])
{
    return seconds[TIME_INSIDE] + seconds[TIME_BETWEEN] + seconds[TIME_CHECKPOINT];
}

static void add(struct time_sums *to, const struct time_sums *more)
{
    to->steps += more->steps;
    for (unsigned k = 0; k < TIME_PARTS; k++) {
        to->mean[k] += more->mean[k];
        to->most[k] += more->most[k];
        to->busiest[k] += more->busiest[k];
    }
    for (unsigned i = 0; i < SITES_LIMIT; i++) {
        to->waited_for[i] += more->waited_for[i];
        to->site_all[i] += more->site_all[i];
        to->site_between[i] += more->site_between[i];
    }
}

/* Sums up the times of one step. The site that comes last to an exchange spends the least time in
 * it, and that is the link's time. For the rest, the others have waited for this site. So no clocks
 * of two machines are compared. */
static struct time_sums sums_of(const struct open_step *o)
{
    struct time_sums one = {.steps = 1};
    double link_s = INFINITY;
    unsigned last = 0;
    for (unsigned k = 0; k < TIME_PARTS; k++) {
        one.mean[k] = (double)o->sum[k] / o->told;
        one.most[k] = (double)o->most[k];
        one.busiest[k] = (double)o->busiest[k];
    }
    for (unsigned i = 0; i < SITES_LIMIT; i++)
        if (o->told_at[i] && (double)o->between[i] / o->told_at[i] < link_s) {
            link_s = (double)o->between[i] / o->told_at[i];
            last = i;
        }
    for (unsigned i = 0; i < SITES_LIMIT; i++) {
        one.site_all[i] = (double)o->all[i];
        one.site_between[i] = (double)o->between[i];
    }
    one.waited_for[last] = fmax(one.mean[TIME_BETWEEN] - link_s, 0);
    return one;
}

/* Whether a window is long enough. It holds whole rounds, so that all windows have the same share
 * of exchanges and seals. */
static bool window_is_full(const struct time_sums *w, const struct job_spec *spec)
{
    const uint32_t period =
        spec->between.mode == BETWEEN_LOCAL ? spec->between.every : spec->ram_every;
    double seconds = 0;
    for (unsigned k = 0; k < TIME_PARTS; k++)
        seconds += w->busiest[k];
    return seconds >= TIMES_WINDOW_S && (!period || period > TIMES_OPEN || w->steps % period == 0);
}

static void close_step(struct time_book *b, const struct job_spec *spec, struct open_step *o)
{
    if (!o->told)
        return;
    const struct time_sums one = sums_of(o);
    *o = (struct open_step){0};
    add(&b->all, &one);
    add(&b->line, &one);
    add(&b->window, &one);
    if (!window_is_full(&b->window, spec))
        return;
    overhead_see(&b->overhead, spec, b->window.busiest);
    b->window_before = b->window;
    b->window = (struct time_sums){0};
}

static void close_up_to(struct time_book *b, const struct job_spec *spec, uint64_t step)
{
    for (unsigned n = 0; n < TIMES_OPEN && b->closed_step < step; n++)
        close_step(b, spec, &b->open[++b->closed_step % TIMES_OPEN]);
    b->closed_step = MAX(b->closed_step, step);
}

void times_take(struct time_book *b, const struct job_spec *spec, unsigned site, unsigned ranks,
                const struct step_times *t)
{
    float seconds[TIME_PARTS];
    if (site >= SITES_LIMIT || t->round <= b->closed_step)
        return;
    for (unsigned k = 0; k < TIME_PARTS; k++) {
        if (!(t->seconds[k] < SECONDS_MAX))
            return;
        seconds[k] = fmaxf(t->seconds[k], 0);
    }
    if (t->round > TIMES_OPEN)
        close_up_to(b, spec, t->round - TIMES_OPEN);
    struct open_step *o = &b->open[t->round % TIMES_OPEN];
    if (o->told >= ranks) /* a restarted site repeats the step */
        return;
    if (!o->told || in_viaduct_s(seconds) < in_viaduct_s(o->busiest))
        memcpy(o->busiest, seconds, sizeof seconds);
    for (unsigned k = 0; k < TIME_PARTS; k++) {
        o->sum[k] += seconds[k];
        o->all[site] += seconds[k];
        o->most[k] = fmaxf(o->most[k], seconds[k]);
    }
    o->between[site] += seconds[TIME_BETWEEN];
    o->told_at[site]++;
    if (++o->told == ranks)
        b->whole_step = MAX(b->whole_step, t->round);
}

bool times_measures(const struct job_spec *spec, unsigned part)
{
    return spec->mode == MODE_TORCHRUN ? part == TIME_COMPUTE || part == TIME_BETWEEN
                                       : part != TIME_DATA;
}

static double per_step(const struct job_spec *spec, const double seconds[TIME_PARTS], unsigned part,
                       uint64_t steps)
{
    return steps && times_measures(spec, part) ? seconds[part] / (double)steps : NAN;
}

void times_of_line(struct time_book *b, const struct job_spec *spec, struct metric *m)
{
    close_up_to(b, spec, MIN(m->step, b->whole_step));
    for (unsigned k = 0; k < TIME_PARTS; k++) {
        m->part[k] = per_step(spec, b->line.mean, k, b->line.steps);
        m->part_max[k] = per_step(spec, b->line.most, k, b->line.steps);
    }
    b->line = (struct time_sums){0};
}

void times_go_back(struct time_book *b, uint64_t step)
{
    memset(b->open, 0, sizeof b->open);
    b->closed_step = b->whole_step = MIN(b->closed_step, step);
}

struct time_split times_split(const struct time_book *b, const struct job_spec *spec, bool recent)
{
    struct time_sums of = recent ? b->window_before : b->all;
    if (recent)
        add(&of, &b->window);
    struct time_split split = {.steps = of.steps,
                               .compute_s = per_step(spec, of.mean, TIME_COMPUTE, of.steps),
                               .sums_s = per_step(spec, of.mean, TIME_INSIDE, of.steps),
                               .seals_s = per_step(spec, of.mean, TIME_CHECKPOINT, of.steps),
                               .link_s = per_step(spec, of.mean, TIME_BETWEEN, of.steps)};
    for (unsigned i = 0; i < SITES_LIMIT && of.steps; i++) {
        split.waiting_for_s[i] = of.waited_for[i] / (double)of.steps;
        split.link_s = fmax(split.link_s - split.waiting_for_s[i], 0);
        if (of.site_all[i] > 0)
            split.idle[i] = (struct idle){true, of.site_between[i] / of.site_all[i]};
    }
    return split;
}
