/* The core of an own-loop run with two sites of one rank, and processes that behave well unless a
 * test silences their site. */
#ifndef VIADUCT_TESTS_UNIT_COORDINATOR_OWN_WORLD_H
#define VIADUCT_TESTS_UNIT_COORDINATOR_OWN_WORLD_H

#include <stdio.h>

#include "lib/base/err.h"
#include "tests/unit/coordinator/core_world.h"

#define LEASE_MS 1000ULL
#define WAIT_MS 20000ULL
#define GANG_MS 60000ULL
#define HOUR_MS 3600000ULL
#define TICK_MS 250U

static struct core *core;
static uint64_t now;
static uint8_t silent;   /* sites whose processes say nothing, a bit for each */
static uint8_t no_ranks; /* sites whose ranks do not join */
static char events[4096];

static inline int own_setup(void **state)
{
    int rc = setup(state);
    config.has_export = true;
    config.wait_ms = WAIT_MS;
    config.gang_ms = GANG_MS;
    config.placement.plan = (struct msg_plan){.own = true,
                                              .rounds = OWN_ROUNDS,
                                              .lanes = 2,
                                              .shard_count = 2,
                                              .slot_count = 2,
                                              .site_count = 2,
                                              .slot_site = {0, 1},
                                              .site_name = {"a", "b"}};
    config.placement.gang[0] = (struct view_gang){.lanes = {0, 1}, .ranks = 1};
    config.placement.gang[1] = (struct view_gang){.lanes = {1, 2}, .ranks = 1};
    now = 1;
    silent = no_ranks = 0;
    events[0] = '\0';
    return rc;
}
#define OWN_TEST(name) cmocka_unit_test_setup_teardown(name, own_setup, teardown)

/* Site b comes by `viaduct join`. */
static inline void b_visits(void)
{
    config.placement.visiting = 2;
    config.placement.plan.shard_count = 1;
}

static inline void note_events(void)
{
    for (unsigned i = 0; i < out->count; i++) {
        size_t n = strlen(events);
        if (out->action[i].kind == CORE_EVENT)
            snprintf(events + n, sizeof events - n, "[%s]", out->action[i].u.event.kind);
    }
}

static inline void took(void)
{
    keep_log();
    note_events();
}

static inline struct process_id rank_of(uint8_t site)
{
    return (struct process_id){ROLE_WORKER, site, 0, core_view(core)->gang[site].incarnation};
}

static inline bool has_lane(uint8_t site)
{
    return view_working_lanes(core_view(core)) >> site & 1;
}

static inline void rank_joins(uint8_t site)
{
    join(core, now, ROLE_WORKER, site, 0, rank_of(site).instance);
}

static inline void site_joins(uint8_t site)
{
    join(core, now, ROLE_PS, site, site, core_view(core)->slot[site].instance);
    join(core, now, ROLE_AGENT, site, 0, 0); /* gives a visitor's server another instance */
    join(core, now, ROLE_PS, site, site, core_view(core)->slot[site].instance);
    if (no_ranks >> site & 1)
        return;
    rank_joins(site);
    core_on_ready(core, now, &(struct msg_ready){rank_of(site)}, out);
    took();
}

/* Ends early with the run. */
static inline void pass(uint64_t ms)
{
    for (uint64_t end = now + ms; now < end && core_phase(core) < CORE_DONE;) {
        now += TICK_MS;
        for (uint8_t i = 0; i < config.placement.plan.site_count; i++) {
            if (silent >> i & 1)
                continue;
            beat(core, now, ROLE_AGENT, i, 0, 0);
            note_events();
            beat(core, now, ROLE_PS, i, i, core_view(core)->slot[i].instance);
            beat(core, now, ROLE_WORKER, i, 0, rank_of(i).instance);
        }
        core_on_tick(core, now, out);
        took();
    }
}

/* Every shard holds the contributions of these sites to the open round, and takes them for a cover
 * if `covers`. True: the round is committed. */
static inline bool shards_hold(uint64_t sites, bool covers, struct totals totals,
                               uint64_t nonfinite)
{
    static struct msg_prepared m;
    uint64_t round = core_round(core);
    core_on_synced(core, now, log_count, out);
    took();
    m = (struct msg_prepared){.view = core_view(core)->number,
                              .generation = core_view(core)->generation,
                              .version = round,
                              .totals = totals,
                              .nonfinite = nonfinite};
    m.totals.own.flags |= OWN_PRESENT;
    for (uint16_t i = 0; i < config.placement.plan.site_count; i++)
        if (sites >> i & 1)
            m.name[m.name_count++] = (struct name){
                {i, (uint16_t)(i + 1)}, name_attempt((uint8_t)i, rank_of((uint8_t)i).instance, 1)};
    m.cover_count = covers ? m.name_count : 0;
    memcpy(m.cover, m.name, sizeof m.cover);
    for (m.shard = 0; m.shard < core_view(core)->shard_count; m.shard++) {
        core_on_prepared(core, now, primary(core, m.shard), &m, NULL, NULL, out);
        took();
    }
    return core_round(core) > round;
}

static inline bool exchange(uint64_t step, uint8_t flags)
{
    return shards_hold(view_working_lanes(core_view(core)), true,
                       (struct totals){.own = {.step = step, .flags = flags}}, 0);
}

/* All sites take part, and so many steps are committed. */
static inline void trains(uint64_t steps)
{
    core = start();
    for (uint8_t i = 0; i < config.placement.plan.site_count; i++)
        site_joins(i);
    pass(2000);
    assert_true(has_lane(0) && has_lane(1));
    assert_true(exchange(steps, 0));
    events[0] = '\0';
}

static inline void rank_dies(uint8_t site)
{
    dies(core, now, ROLE_WORKER, site, 0, rank_of(site).instance);
    note_events();
}

static inline void servers_die(void)
{
    for (uint8_t i = 0; i < 2; i++)
        dies(core, now, ROLE_PS, i, i, core_view(core)->slot[i].instance);
}

static inline void saves(uint8_t site, uint64_t step, bool final, bool ok)
{
    struct msg_saved m = {.site = site, .step = step, .final = final, .ok = ok};
    snprintf(m.text, sizeof m.text, "%s", ok ? "" : "disk full");
    core_on_saved(core, now, rank_of(site), &m, out);
    took();
}

/* The next coordinator knows only the log. fresh: a resume. */
static inline void restart(bool fresh)
{
    config.fresh = fresh;
    core = core_init(memory, &config);
    for (size_t i = 0; i < log_count; i++)
        core_replay(core, &log_entries[i]);
    core_start(core, now, out);
    took();
}

static inline void assert_ended(enum stop_why why, const char *words)
{
    const struct log_entry *e = &log_entries[log_count - 1];
    assert_int_equal(e->kind, LOG_END);
    assert_int_equal(e->u.end.why, why);
    assert_non_null(strstr(e->u.end.text, words));
}

#endif
