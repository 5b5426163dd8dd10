/* Checkpoints, phases, the export, and how a run stops. */
#include "tests/unit/coordinator/core_world.h"

static void test_pruning_waits_for_the_checkpoint_of_what_was_trained(void **state)
{
    (void)state;
    struct core *c = start_pruning();
    everyone_joins(c, 1);
    const struct msg_plan *p = core_plan(c);
    assert_true(p->rounds == 6 && p->phases.count == 2 && p->phases.at[0].end == 3 &&
                p->phases.at[1].end == 6);
    for (uint64_t r = 0; r < 3; r++)
        commit_round(c, 2, r);
    assert_int_equal(find(CORE_COMMITTED)->u.record.flags, RECORD_CHECKPOINT);
    for (unsigned shard = 0; shard < 2; shard++) {
        say_weights(shard);
        report(c, 3, shard, 3, 8, 0);
    }
    core_on_tick(c, 4, out);
    assert_int_equal(core_round(c), 3);
    publish(c, 5, 1, 3);
    const struct record *made = &find(CORE_COMMITTED)->u.record;
    assert_int_equal(made->flags, RECORD_MASKED);
    /* the half of 100 200 200 300 400 400 600 800 */
    assert_true(made->threshold == magnitude_edge(301));
    assert_int_equal(core_round(c), 4);
}

static void test_a_threshold_needs_every_shards_weights_once(void **state)
{
    (void)state;
    struct core *c = start_pruning();
    everyone_joins(c, 1);
    for (uint64_t r = 0; r < 3; r++)
        commit_round(c, 2, r);
    publish(c, 3, 1, 3);
    report(c, 4, 0, 3, 8, 0);                   /* a report without its histogram */
    for (unsigned turn = 0; turn < 3; turn++) { /* sent again and again */
        say_weights(1);
        report(c, 4, 1, 3, 8, 0);
        assert_null(find(CORE_COMMITTED));
    }
    say_weights(0);
    report(c, 5, 0, 3, 8, 0);
    assert_true(find(CORE_COMMITTED)->u.record.threshold == magnitude_edge(301));
    bins_said = false;
    for (unsigned shard = 0; shard < 2; shard++)
        report(c, 6, shard, 4, 8, 0);
    assert_int_equal(find(CORE_COMMITTED)->u.record.flags, RECORD_MASKED);
    assert_true(find(CORE_COMMITTED)->u.record.threshold == 0);
}

/* Resumed from that very checkpoint nobody publishes it again. */
static void test_a_resume_begins_where_a_phase_ended(void **state)
{
    (void)state;
    config.checkpoint.have = true;
    config.checkpoint.step = 3;
    config.checkpoint.generation = 1;
    struct core *c = start_pruning();
    everyone_joins(c, 1);
    for (unsigned shard = 0; shard < 2; shard++) {
        say_weights(shard);
        report(c, 3, shard, 3, 8, 0);
    }
    assert_int_equal(find(CORE_COMMITTED)->u.record.round, 3);
}

static void test_a_checkpoint_needs_all_parts_and_the_log(void **state)
{
    (void)state;
    struct core *c = start();
    everyone_joins(c, 1);
    commit_round(c, 2, 0);
    for (uint8_t site = 0; site < 2; site++)
        for (uint8_t shard = 0; shard < 2; shard++)
            part(c, site, shard, shard);
    assert_null(find(CORE_SEND_MANIFEST)); /* the log ends at step 1 */
    commit_round(c, 3, 1);                 /* and the decision follows it at once */
    const struct core_action *a = find(CORE_SEND_MANIFEST);
    assert_non_null(a);
    assert_int_equal(a->u.checkpoint.site_mask, 3);
    assert_int_equal(log_entries[log_count - 1].kind, LOG_CHECKPOINT);
    struct msg_published m = {.site = 0, .generation = 1, .step = 2, .ok = true};
    core_on_published(c, 5, &m, out);
    assert_null(find(CORE_DURABLE));
    m.site = 1;
    core_on_published(c, 6, &m, out);
    assert_int_equal(find(CORE_DURABLE)->u.checkpoint.step, 2);
}

/* A rollback may have only that site to read from. */
static void test_an_agent_that_missed_a_durable_checkpoint_gets_its_manifest(void **state)
{
    (void)state;
    config.checkpoint_replicas = 1;
    struct core *c = start();
    everyone_joins(c, 1);
    commit_round(c, 2, 0);
    commit_round(c, 3, 1);
    for (uint8_t site = 0; site < 2; site++)
        for (uint8_t shard = 0; shard < 2; shard++)
            part(c, site, shard, shard);
    core_on_published(c, 5, &(struct msg_published){.generation = 1, .step = 2, .ok = true}, out);
    assert_non_null(find(CORE_DURABLE));
    join(c, 6, ROLE_AGENT, 0, 0, 0);
    assert_null(find(CORE_SEND_MANIFEST));
    join(c, 6, ROLE_AGENT, 1, 0, 0);
    assert_non_null(find(CORE_SEND_MANIFEST));
}

static void test_parts_that_differ_fail_the_job(void **state)
{
    (void)state;
    struct core *c = start();
    everyone_joins(c, 1);
    part(c, 0, 1, 7);
    part(c, 1, 1, 8);
    assert_non_null(strstr(find(CORE_FAIL)->u.text, "different data for shard 1"));
}

/* The last step's checkpoint, part by part; whatever the core says to the last message stands in
 * `out`. */
static void save_and_publish(struct core *c, uint64_t now, uint64_t step)
{
    for (uint8_t site = 0; site < 2; site++)
        for (uint8_t shard = 0; shard < 2; shard++) {
            struct msg_part m = {
                .site = site, .shard = shard, .generation = 1, .step = step, .sha256 = {shard}};
            core_on_part(c, now, &m, out);
            keep_log();
        }
    for (uint8_t site = 0; site < 2; site++) {
        struct msg_published m = {.site = site, .generation = 1, .step = step, .ok = true};
        core_on_published(c, now, &m, out);
        keep_log();
    }
}

/* All steps are done, and the export is asked for. */
static struct core *start_export(void)
{
    config.has_export = true;
    struct core *c = start();
    everyone_joins(c, 1);
    for (uint64_t r = 0; r < 4; r++)
        commit_round(c, 2 + r, r);
    save_and_publish(c, 10, 4);
    return c;
}

/* One agent is asked to export. Another that says how an export ended was not, and ends nothing. */
static void test_only_the_site_that_exports_tells_of_it(void **state)
{
    (void)state;
    struct core *c = start_export();
    struct msg_exited m = {.who = {.role = ROLE_EXPORT,
                                   .site = 1,
                                   .instance = find(CORE_SEND_LAUNCH)->u.launch.attempt},
                           .code = 1};
    core_on_exited(c, 11, &m, out);
    keep_log();
    assert_null(find(CORE_EVENT));
    m.code = 0;
    core_on_exited(c, 12, &m, out);
    keep_log();
    core_on_stop(c, 13, out); /* it still runs */
    keep_log();
    assert_int_equal(find(CORE_SEND_STOP)->u.stop.why, STOP_REQUESTED);
}

/* One that dies, or says that it may be tried again, is; one that ends by itself would end so
 * again. */
static void test_an_export_is_made_again_when_that_may_help(void **state)
{
    (void)state;
    static const struct {
        int32_t code, signal;
        bool again;
    } of[] = {{-1, 9, true}, {-1, 0, true}, {75, 0, true},
              {3, 0, false}, {1, 0, false}, {0, 0, false}};
    for (size_t i = 0; i < sizeof of / sizeof of[0]; i++) {
        struct core *c = start_export();
        uint32_t attempt = find(CORE_SEND_LAUNCH)->u.launch.attempt;
        struct msg_exited m = {.who = {.role = ROLE_EXPORT, .instance = attempt},
                               .code = of[i].code,
                               .signal = of[i].signal,
                               .text = "no space"};
        core_on_exited(c, 11, &m, out);
        keep_log();
        const struct core_action *launch = find(CORE_SEND_LAUNCH), *fail = find(CORE_FAIL);
        assert_true(of[i].again ? launch && launch->u.launch.attempt == attempt + 1 : !launch);
        assert_true(
            of[i].again || of[i].code == 0
                ? !fail
                : fail && strstr(fail->u.text,
                                 "the export failed: no space; the checkpoint of step 4 is safe"));
        log_count = 0;
    }
}

/* Its manifest is in place, with the words of the start that decided it: a coordinator that dies
 * after a resume must not have it written again with this one's. */
static void test_a_restart_after_a_resume_publishes_nothing_of_before(void **state)
{
    (void)state;
    struct core *c = start();
    everyone_joins(c, 1);
    commit_round(c, 2, 0);
    for (uint8_t site = 0; site < 2; site++)
        for (uint8_t shard = 0; shard < 2; shard++)
            part(c, site, shard, shard);
    commit_round(c, 3, 1);
    assert_int_equal(log_entries[log_count - 1].kind, LOG_CHECKPOINT);
    config.checkpoint.have = true;
    config.checkpoint.step = 2;
    config.checkpoint.generation = 1;
    /* the resume, then its coordinator again */
    for (unsigned turn = 0; turn < 2; turn++) {
        config.fresh = turn == 0;
        c = core_init(memory, &config);
        for (size_t i = 0; i < log_count; i++)
            core_replay(c, &log_entries[i]);
        core_start(c, 100, out);
        keep_log();
        assert_int_equal(core_view(c)->base, 2);
        join(c, 101, ROLE_AGENT, 0, 0, 0);
        assert_null(find(CORE_SEND_MANIFEST));
    }
}

/* The open round may take minutes: nobody waits for it. */
static void test_stop_saves_the_newest_committed_step(void **state)
{
    (void)state;
    struct core *c = start();
    everyone_joins(c, 1);
    commit_round(c, 2, 0);
    core_on_stop(c, 3, out);
    assert_null(find(CORE_SEND_STOP));
    assert_int_equal(find(CORE_SEND_SAVE)->u.save.version, 1);
    assert_int_equal(count(CORE_SEND_SAVE), 4); /* two copies of two shards */
    report(c, 4, 0, 1, 8, 0);
    report(c, 4, 1, 1, 8, 0);
    assert_null(find(CORE_COMMITTED)); /* nothing beyond the save */
    assert_null(find(CORE_SEND_SAVE));
    core_on_tick(c, 3 + 1000, out);
    assert_int_equal(count(CORE_SEND_SAVE), 4); /* it may not have arrived */
    for (uint8_t site = 0; site < 2; site++)
        for (uint8_t shard = 0; shard < 2; shard++) {
            struct msg_part m = {
                .site = site, .shard = shard, .generation = 1, .step = 1, .sha256 = {shard}};
            core_on_part(c, 1005, &m, out);
            keep_log();
        }
    struct msg_published m = {.site = 0, .generation = 1, .step = 1, .ok = true};
    core_on_published(c, 1006, &m, out);
    m.site = 1;
    core_on_published(c, 1007, &m, out);
    assert_int_equal(find(CORE_SEND_STOP)->u.stop.why, STOP_REQUESTED);
    core_on_tick(c, 1007 + 5000, out);
    assert_non_null(find(CORE_DONE_RUN));
}

static void test_stop_before_the_first_step_has_nothing_to_save(void **state)
{
    (void)state;
    struct core *c = start();
    everyone_joins(c, 1);
    core_on_stop(c, 2, out);
    assert_int_equal(find(CORE_SEND_STOP)->u.stop.why, STOP_REQUESTED);
}

static void test_stop_while_finishing_keeps_the_last_checkpoint_and_waits_for_no_export(
    void **state)
{
    (void)state;
    config.has_export = true;
    struct core *c = start();
    everyone_joins(c, 1);
    for (uint64_t r = 0; r < 4; r++)
        commit_round(c, 2 + r, r);
    assert_int_equal(core_phase(c), CORE_FINISHING);
    core_on_stop(c, 10, out);
    keep_log();
    assert_null(find(CORE_SEND_STOP)); /* the last checkpoint is not kept yet */
    save_and_publish(c, 11, 4);
    assert_null(find(CORE_SEND_LAUNCH));
    assert_int_equal(find(CORE_SEND_STOP)->u.stop.why, STOP_REQUESTED);
}

/* Everything is lost before the last checkpoint was kept: the stop that waited for it ends with the
 * one before. */
static void test_stop_while_finishing_survives_a_rollback(void **state)
{
    (void)state;
    struct core *c = start();
    everyone_joins(c, 1);
    commit_round(c, 2, 0);
    commit_round(c, 3, 1);
    save_and_publish(c, 4, 2);
    commit_round(c, 5, 2);
    commit_round(c, 6, 3);
    core_on_stop(c, 7, out);
    keep_log();
    dies(c, 8, ROLE_PS, 0, 0, 1);
    dies(c, 8, ROLE_PS, 1, 1, 1);
    assert_int_equal(core_round(c), 2);
    assert_int_equal(find(CORE_SEND_STOP)->u.stop.why, STOP_REQUESTED);
}

/* The newest checkpoint is at a site that is gone, so the run went back to the one before. A stop
 * there has nothing to save. */
static void test_stop_after_a_rollback_below_the_newest_checkpoint(void **state)
{
    (void)state;
    config.steps = 10;
    struct core *c = start();
    everyone_joins(c, 1);
    commit_round(c, 2, 0);
    commit_round(c, 3, 1);
    save_and_publish(c, 4, 2);
    dies(c, 5, ROLE_PS, 1, 1, 1);
    commit_round(c, 6, 2);
    commit_round(c, 7, 3);
    for (uint8_t shard = 0; shard < 2; shard++) {
        struct msg_part m = {
            .site = 0, .shard = shard, .generation = 1, .step = 4, .sha256 = {shard}};
        core_on_part(c, 8, &m, out);
        keep_log();
    }
    assert_non_null(find(CORE_SEND_MANIFEST));
    assert_int_equal(find(CORE_SEND_MANIFEST)->u.checkpoint.site_mask, 1);
    join(c, 9, ROLE_PS, 1, 1, core_view(c)->slot[1].instance);
    core_on_gone(c, 10, (struct process_id){ROLE_AGENT, 0, 0, 0}, out);
    keep_log();
    dies(c, 11, ROLE_PS, 0, 0, 1);
    assert_int_equal(core_round(c), 2);
    assert_non_null(find(CORE_SEND_MANIFEST)); /* the site that is left may have missed it */
    assert_int_equal(find(CORE_SEND_MANIFEST)->u.checkpoint.step, 2);
    core_on_stop(c, 12, out);
    keep_log();
    assert_null(find(CORE_SEND_STOP));
    report(c, 13, 0, 2, 0, 0);
    report(c, 13, 1, 2, 0, 0); /* its shards have read that checkpoint */
    assert_non_null(find(CORE_SEND_STOP));
    assert_int_equal(find(CORE_SEND_STOP)->u.stop.why, STOP_REQUESTED);
}

static void test_stop_while_the_export_runs_ends_at_once(void **state)
{
    (void)state;
    struct core *c = start_export();
    assert_non_null(find(CORE_SEND_LAUNCH));
    core_on_stop(c, 11, out);
    keep_log();
    assert_int_equal(find(CORE_SEND_STOP)->u.stop.why, STOP_REQUESTED);
}

static void test_stop_after_the_export_finishes_the_run(void **state)
{
    (void)state;
    struct core *c = start_export();
    struct msg_exited done = {
        .who = {.role = ROLE_EXPORT, .instance = find(CORE_SEND_LAUNCH)->u.launch.attempt}};
    core_on_exited(c, 11, &done, out);
    keep_log();
    /* gangs may still pull the last version */
    assert_null(find(CORE_SEND_STOP));
    core_on_stop(c, 12, out);
    keep_log();
    assert_int_equal(find(CORE_SEND_STOP)->u.stop.why, STOP_FINISHED);
}

static void moves(struct core *c, uint64_t now, uint64_t bytes)
{
    struct msg_heartbeat m = {.who = {ROLE_PS, 0, 0, 1}, .wan_sent_bytes = bytes};
    core_on_heartbeat(c, now, &m, out);
    keep_log();
}

/* A site without a copy pulls the last version over a slow link. Its scripts save what they then
 * have. */
static void test_the_end_waits_for_weights_that_are_on_their_way(void **state)
{
    (void)state;
    config.has_export = false;
    struct core *c = start();
    everyone_joins(c, 1);
    for (uint64_t r = 0; r < 4; r++)
        commit_round(c, 2 + r, r);
    save_and_publish(c, 10, 4);
    uint64_t now = 10;
    for (unsigned i = 1; i < 20; i++) {
        assert_null(find(CORE_SEND_STOP));
        moves(c, now += config.lease_ms / 2, i * 1000000ull);
    }
    core_on_tick(c, now + config.lease_ms / 2, out);
    keep_log();
    assert_null(find(CORE_SEND_STOP));
    core_on_tick(c, now + config.lease_ms, out);
    keep_log();
    assert_int_equal(find(CORE_SEND_STOP)->u.stop.why, STOP_FINISHED);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(test_pruning_waits_for_the_checkpoint_of_what_was_trained,
                                        setup, teardown),
        cmocka_unit_test_setup_teardown(test_a_threshold_needs_every_shards_weights_once, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_a_resume_begins_where_a_phase_ended, setup, teardown),
        cmocka_unit_test_setup_teardown(test_a_checkpoint_needs_all_parts_and_the_log, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(
            test_an_agent_that_missed_a_durable_checkpoint_gets_its_manifest, setup, teardown),
        cmocka_unit_test_setup_teardown(test_parts_that_differ_fail_the_job, setup, teardown),
        cmocka_unit_test_setup_teardown(test_only_the_site_that_exports_tells_of_it, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_an_export_is_made_again_when_that_may_help, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_a_restart_after_a_resume_publishes_nothing_of_before,
                                        setup, teardown),
        cmocka_unit_test_setup_teardown(test_stop_saves_the_newest_committed_step, setup, teardown),
        cmocka_unit_test_setup_teardown(test_stop_before_the_first_step_has_nothing_to_save, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(
            test_stop_while_finishing_keeps_the_last_checkpoint_and_waits_for_no_export, setup,
            teardown),
        cmocka_unit_test_setup_teardown(test_stop_while_the_export_runs_ends_at_once, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_stop_while_finishing_survives_a_rollback, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_the_end_waits_for_weights_that_are_on_their_way, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_stop_after_the_export_finishes_the_run, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_stop_after_a_rollback_below_the_newest_checkpoint,
                                        setup, teardown),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
