/* An explicit-state model of takeovers: two sites that train, and up to three leaders. Any leader
 * may live on, or come back, beside a later one, with the sites that have not heard of that.
 *
 * A round is one move here; the other model and the simulator look inside it. A state of the
 * training is its history: which leader made each step. A site has a seal and a checkpoint. */
#include "takeover.h"

#include <stdlib.h>
#include <string.h>

enum { SITES = 2, LEADERS = 3, ALL_SITES = 3, TABLE_BITS = 22 };

/* Ordered as in restart_policy.py: by leader, then by time. number 0 and time 0: none. */
struct held {
    uint8_t number, time, step, history; /* history: two bits for each step */
    uint8_t members;
};
struct site {
    uint8_t follows, mirror; /* a leader's place; a step */
    struct held seal, checkpoint;
};
struct leader {
    uint8_t number, needed, optional, floor, time;
    uint8_t training, saved[SITES]; /* sites; steps that its log names */
    uint8_t alone, has_met;         /* for the checks */
};
struct world {
    struct site site[SITES];
    struct leader leader[LEADERS];
    uint8_t leaders, steps, faults;
};

struct search {
    unsigned rules;
    struct takeover_bound bound;
    struct world *world;
    uint32_t *table, count;
    const char *violation;
};

static bool holds(const struct search *s, enum takeover_rule rule)
{
    return s->rules >> rule & 1;
}

static unsigned key_of(struct held h)
{
    return ((unsigned)h.number << 8) | h.time;
}

static struct held newer(struct held a, struct held b)
{
    return key_of(a) >= key_of(b) ? a : b;
}

static struct held newest_of(const struct site *site)
{
    return newer(site->seal, site->checkpoint);
}

/* ---- the search ---- */
static void check_keys(struct search *s, const struct world *w)
{
    const struct held all[] = {w->site[0].seal, w->site[0].checkpoint, w->site[1].seal,
                               w->site[1].checkpoint};
    for (unsigned i = 0; i < 2 * SITES; i++)
        for (unsigned k = 0; k < i; k++)
            if (key_of(all[i]) == key_of(all[k]) && all[i].history != all[k].history)
                s->violation = "T0: one key stands for two histories";
}

/* What no later move reads. */
static void forget(const struct search *s, struct world *w)
{
    for (unsigned at = 0; at < w->leaders && holds(s, TAKEPROMISE); at++) {
        struct leader *l = &w->leader[at];
        bool is_reachable = false;
        for (unsigned i = 0; i < SITES; i++)
            is_reachable = is_reachable || w->site[i].follows == at ||
                           w->leader[w->site[i].follows].number < l->number;
        if (!is_reachable)
            *l = (struct leader){0};
    }
    for (unsigned i = 0; i < SITES && w->leaders == LEADERS; i++)
        w->site[i].mirror = 0;
}

static void reach(struct search *s, const struct world *reached)
{
    struct world plain = *reached, *w = &plain;
    uint64_t hash = 0;
    forget(s, w);
    for (size_t i = 0; i < sizeof *w; i++)
        hash = (hash + ((const uint8_t *)w)[i] + 1) * 0x9E3779B97F4A7C15ULL;
    uint32_t at = (uint32_t)(hash >> (64 - TABLE_BITS));
    for (; s->table[at]; at = (at + 1) % (1U << TABLE_BITS))
        if (memcmp(&s->world[s->table[at] - 1], w, sizeof *w) == 0)
            return;
    check_keys(s, w);
    if (s->count == 1U << (TABLE_BITS - 1)) {
        s->violation = "too many states";
        return;
    }
    s->world[s->count] = *w;
    s->table[at] = ++s->count;
}

/* ---- moves of a leader; `sites` follow it ---- */
static void seal(struct search *s, struct world *w, unsigned at, uint8_t sites, struct held state)
{
    struct leader *l = &w->leader[at];
    state.number = holds(s, TAKEABOVE) ? l->number : 0;
    state.time = ++l->time;
    l->training = state.members = sites;
    for (unsigned i = 0; i < SITES; i++) {
        if (!(sites >> i & 1))
            continue;
        if (key_of(newest_of(&w->site[i])) >= key_of(state))
            s->violation = "T1: a site holds a state that seems newer than the one it makes";
        w->site[i].seal = state;
        w->site[i].mirror = state.step;
    }
    reach(s, w);
}

static void step(struct search *s, struct world w, unsigned at, uint8_t sites)
{
    struct held state = w.site[sites >> 1 & 1].seal;
    state.history = (uint8_t)(state.history | ((at + 1) << (2 * state.step++)));
    w.steps++;
    seal(s, &w, at, sites, state);
}

/* hub_awaited, with takeover_needs */
static uint8_t awaited(const struct search *s, const struct world *w, unsigned at, uint8_t sites)
{
    const struct leader *l = &w->leader[at];
    uint8_t any = 0, own = 0, wanted = 0;
    bool has_own = false;
    for (unsigned i = 0; i < 2 * SITES; i++) {
        struct held h = i % 2 ? w->site[i / 2].seal : w->site[i / 2].checkpoint;
        if (!(sites >> (i / 2) & 1) || !key_of(h))
            continue;
        any = h.step > any ? h.step : any;
        own = h.number == l->number && h.step > own ? h.step : own;
        has_own = has_own || h.number == l->number;
    }
    for (unsigned i = 0; i < SITES; i++)
        wanted |= l->saved[i] > (has_own || holds(s, TAKEFORK) ? own : any) ? 1U << i : 0;
    if (!has_own && !l->saved[0] && !l->saved[1])
        wanted |= (holds(s, TAKEWAITS) ? l->needed : 0) |
                  (any < l->floor && holds(s, TAKEMIRROR) ? l->optional : 0);
    return wanted & (uint8_t)~sites;
}

/* Its leader went back below it, and made `later` without site i. */
static bool was_left_out(struct held h, unsigned i, struct held later)
{
    return h.number == later.number && h.step > later.step && !(later.members >> i & 1);
}

/* recovery._furthest */
static struct held furthest(const struct world *w, uint8_t sites, struct held newest)
{
    struct held best = newest;
    for (unsigned i = 0; i < 2 * SITES; i++) {
        struct held h = i % 2 ? w->site[i / 2].seal : w->site[i / 2].checkpoint;
        if (sites >> (i / 2) & 1 && was_left_out(h, i / 2, newest) && h.step >= best.step)
            best = h.step > best.step ? h : newer(h, best);
    }
    return best;
}

static void check_meeting(struct search *s, const struct world *w, unsigned at, uint8_t sites,
                          struct held chosen)
{
    const struct leader *l = &w->leader[at];
    for (unsigned i = 0; i < SITES && at > 0; i++) {
        const struct site *other = &w->site[i];
        struct held its = newest_of(other);
        bool has_newer = its.number == chosen.number && its.step != chosen.step
                             ? its.step > chosen.step
                             : key_of(its) > key_of(chosen);
        if (!l->has_met && !l->alone && has_newer)
            s->violation = "T2: a takeover loses a state that a site still has";
        if (!l->has_met && sites != ALL_SITES && chosen.step < l->floor &&
            w->site[sites >> 1].seal.step < l->floor &&
            w->site[sites >> 1].checkpoint.step < l->floor)
            s->violation = "T3: a site goes on alone, though it knows of later steps";
        if (other->follows == at && other->checkpoint.number == l->number &&
            other->checkpoint.step > 0 && chosen.number < l->number)
            s->violation = "T4: a state of an earlier leader replaces a checkpoint of this one";
    }
}

static void meet(struct search *s, struct world w, unsigned at, uint8_t sites)
{
    struct leader *l = &w.leader[at];
    struct held chosen = {0};
    for (unsigned i = 0; i < SITES; i++)
        chosen = sites >> i & 1 ? newer(chosen, newest_of(&w.site[i])) : chosen;
    if (chosen.number < l->number && holds(s, TAKESTEPS))
        chosen = furthest(&w, sites, chosen);
    if (l->training & sites)
        chosen = w.site[(l->training & sites) >> 1].seal;
    else if (awaited(s, &w, at, sites))
        return;
    else
        check_meeting(s, &w, at, sites, chosen);
    l->has_met = true;
    seal(s, &w, at, sites, chosen);
}

static void leader_moves(struct search *s, const struct world *w, unsigned at)
{
    const struct leader *l = &w->leader[at];
    unsigned followers = (w->site[0].follows == at) | ((w->site[1].follows == at) << 1);
    for (uint8_t sites = 1; sites <= ALL_SITES && l->time < s->bound.seals; sites++) {
        if (sites & ~followers)
            continue;
        if (sites & ~l->training)
            meet(s, *w, at, sites);
        else if (w->steps < s->bound.steps) /* perhaps without a site, which cannot know that */
            step(s, *w, at, sites);
    }
}

/* ---- moves of a site ---- */
static void leave(struct world *w, unsigned i)
{
    w->leader[w->site[i].follows].training &= (uint8_t)~(1U << i);
}

static void follow(struct search *s, struct world w, unsigned i, unsigned at)
{
    leave(&w, i);
    w.site[i].follows = (uint8_t)at;
    reach(s, &w);
}

static void take_over(struct search *s, struct world w, unsigned i, bool alone)
{
    uint8_t own = (uint8_t)(1U << i), seen = w.leader[w.site[i].follows].number;
    unsigned at = w.leaders++;
    w.leader[at] = (struct leader){
        .number = (uint8_t)((((seen / SITES) + 1) * SITES) + (holds(s, TAKESITE) ? i : 0)),
        .needed = alone ? own : ALL_SITES,
        .optional = alone ? ALL_SITES - own : 0,
        .floor = w.site[i].mirror,
        .alone = alone};
    follow(s, w, i, at);
}

static void site_moves(struct search *s, const struct world *w, unsigned i)
{
    const struct site *site = &w->site[i];
    const struct leader *l = &w->leader[site->follows];
    struct world next = *w;
    if (l->training >> i & 1) {
        next.site[i].checkpoint = site->seal;
        next.leader[site->follows].saved[i] = site->seal.step;
        reach(s, &next);
    }
    for (unsigned seals_too = 0; seals_too < 2 && w->faults < s->bound.faults; seals_too++) {
        next = *w;
        next.faults++;
        leave(&next, i);
        next.site[i].seal = seals_too ? (struct held){0} : site->seal;
        reach(s, &next);
    }
    for (unsigned at = 0; at < w->leaders; at++)
        if (at != site->follows && (w->leader[at].number > l->number || !holds(s, TAKEPROMISE)))
            follow(s, *w, i, at);
    for (unsigned alone = 0; alone < 2 && w->leaders < LEADERS; alone++)
        take_over(s, *w, i, alone);
}

const char *takeover_explore(struct takeover_bound bound, unsigned rules, uint64_t *states)
{
    struct search s = {.rules = rules,
                       .bound = bound,
                       .world = malloc(sizeof(struct world) << (TABLE_BITS - 1)),
                       .table = calloc((size_t)1 << TABLE_BITS, sizeof(uint32_t))};
    if (!s.world || !s.table)
        abort();
    reach(&s, &(struct world){.leaders = 1});
    for (uint32_t next = 0; next < s.count && !s.violation; next++) {
        const struct world w = s.world[next];
        for (unsigned at = 0; at < w.leaders; at++)
            leader_moves(&s, &w, at);
        for (unsigned i = 0; i < SITES; i++)
            site_moves(&s, &w, i);
    }
    *states = s.count;
    free(s.world);
    free(s.table);
    return s.violation;
}
