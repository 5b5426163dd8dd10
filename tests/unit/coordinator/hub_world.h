/* Own-loop runs with a hub: site a has no ranks, and site b joins. */
#ifndef VIADUCT_TESTS_UNIT_COORDINATOR_HUB_WORLD_H
#define VIADUCT_TESTS_UNIT_COORDINATOR_HUB_WORLD_H

#include "coordinator/core/core_replace.h"
#include "tests/unit/coordinator/own_world.h"

static inline void b_trains(uint64_t steps)
{
    b_visits();
    config.placement.hub = true;
    config.placement.gang[0].ranks = 0;
    config.checkpoint_replicas = 1;
    no_ranks = 1;
    core = start();
    site_joins(0);
    site_joins(1);
    pass(2000);
    assert_true(shards_hold(2, true, (struct totals){.with_state = 2, .own.step = steps}, 0));
    events[0] = '\0';
}

static inline void resumes_with_a_site_behind(void)
{
    struct msg_plan *plan = &config.placement.plan;
    b_trains(7);
    log_entries[log_count] = (struct log_entry){
        LOG_OWN, log_count, .u.own = {.what = OWN_SAVED, .sites = 4, .step = 4, .ok = true}};
    log_count++;
    plan->lanes = plan->slot_count = plan->site_count = 3;
    plan->slot_site[2] = 2;
    config.placement.visiting = 6;
    config.placement.gang[2] = (struct view_gang){.lanes = {2, 3}, .ranks = 1};
    restart(true);
    for (uint8_t site = 0; site < 3; site++)
        site_joins(site);
}

#endif
