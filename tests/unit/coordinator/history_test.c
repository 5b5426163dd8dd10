/* What the log says: the ledger counts what is missing and doubled, a rollback cuts, a restarted
 * coordinator makes the same manifest. */
#include "tests/unit/unit.h"

#include <math.h>

#include "coordinator/shell/shell.h"
#include "lib/optim/optim.h"

static const struct msg_plan plan = {.rounds = 8,
                                     .samples_per_pass = 10,
                                     .batch = 4,
                                     .lanes = 8,
                                     .seed = 5,
                                     .shard_count = 2,
                                     .optim.kind = OPTIM_ADAMW};

static struct log_entry view_of(uint32_t generation, uint64_t base)
{
    struct log_entry e = {.kind = LOG_VIEW};
    e.u.view = (struct view){.number = generation, .generation = generation, .base = base};
    return e;
}

/* As the core makes it: passes of 3, 3 and 4 samples. */
static struct log_entry commit_of(uint64_t round)
{
    struct log_entry e = {.kind = LOG_COMMIT};
    uint64_t first = round % 3 * 3;
    uint32_t count = round % 3 == 2 ? 4 : 3;
    e.u.record = (struct record){
        .round = round,
        .view = 3,
        .pass = (uint32_t)(round / 3),
        .first = first,
        .count = count,
        .lr = 0.5f,
        .totals = {.loss_sum = (double)count * (double)(round + 1), .samples = count}};
    return e;
}

static void put(struct history *h, struct log_entry e)
{
    history_entry(h, &e, 1.5 * (double)h->count);
}

static void put_plan(struct history *h, struct msg_plan job)
{
    job.layout_hash = 1;
    put(h, (struct log_entry){.kind = LOG_JOB, .u.job = job});
}

static void ledger_is(const struct history *h, uint64_t passes, uint64_t missing,
                      uint64_t duplicated)
{
    struct report r = {0};
    history_ledger(h, &plan, &r);
    assert_true(r.have_ledger);
    assert_int_equal(r.passes, passes);
    assert_int_equal(r.missing, missing);
    assert_int_equal(r.duplicated, duplicated);
}

static void sound_history(void **state)
{
    struct history h = {0};
    (void)state;
    put_plan(&h, plan);
    put(&h, view_of(1, 0));
    for (uint64_t r = 0; r < 5; r++)
        put(&h, commit_of(r));
    ledger_is(&h, 2, 0, 0);
    assert_int_equal(history_samples(&h, &plan), 16);
    assert_true(history_last_pass_loss(&h) == 4.5); /* 3 samples of 4, 3 of 5 */
    /* another view of the same generation cuts nothing */
    put(&h, view_of(1, 0));
    assert_int_equal(h.count, 5);
    put(&h, view_of(2, 2));
    assert_int_equal(h.count, 2);
    /* not the next one: of a line that is void */
    put(&h, commit_of(4));
    assert_int_equal(h.count, 2);
    for (uint64_t r = 2; r < 6; r++)
        put(&h, commit_of(r));
    ledger_is(&h, 2, 0, 0);
    history_free(&h);
    assert_true(isnan(history_last_pass_loss(&h)));
}

/* What training came to is told of phase train; what came after counts as samples and steps, and
 * its checkpoints say so. */
static void a_phase_after_training(void **state)
{
    struct history h = {0};
    struct msg_plan two = plan;
    (void)state;
    two.phases = (struct phases){2, {{PHASE_TRAIN, 4}, {PHASE_PRUNE, 8}}, 0.5, false};
    put_plan(&h, two);
    put(&h, view_of(1, 0));
    for (uint64_t r = 0; r < 3; r++)
        put(&h, commit_of(r));
    assert_true(history_last_pass_loss(&h) == (3 * 1 + 3 * 2 + 4 * 3) / 10.0);
    for (uint64_t r = 3; r < 8; r++)
        put(&h, commit_of(r));
    /* the one round of pass 2 that was of phase train */
    assert_true(history_last_pass_loss(&h) == 4);
    assert_int_equal(history_samples(&h, &two), 26);
    ledger_is(&h, 3, 0, 0);
    history_free(&h);
}

static void unsound_history(void **state)
{
    struct history h = {0};
    (void)state;
    put_plan(&h, plan);
    put(&h, view_of(1, 0));
    put(&h, commit_of(0));
    struct log_entry twice = commit_of(1);
    twice.u.record.first = 1; /* 1 and 2 again, 4 and 5 never */
    put(&h, twice);
    put(&h, commit_of(2));
    ledger_is(&h, 1, 2, 2);
    struct log_entry elsewhere = commit_of(3);
    elsewhere.u.record.pass = 0; /* trained in a pass that was over */
    put(&h, elsewhere);
    ledger_is(&h, 2, 5, 5);
    history_free(&h);
    /* a log that begins at a checkpoint of another one: its manifest speaks for what came before */
    put_plan(&h, plan);
    history_begin_at(&h, 2);
    put(&h, commit_of(2));
    ledger_is(&h, 1, 0, 0);
    assert_int_equal(history_samples(&h, &plan), 10);
    struct log_entry late = commit_of(3);
    /* what the log itself says is counted as it is */
    late.u.record.first = 6;
    put(&h, late);
    ledger_is(&h, 2, 3, 0);
    history_free(&h);
}

/* ---- manifests ---- */
static void manifests_repeat(void **state)
{
    static const struct tensor_desc tensors[] = {
        {.name = "w", .kind = TENSOR_PARAMETER, .dim_count = 2, .dims = {70, 1001}},
        {.name = "m", .kind = TENSOR_STATE, .dim_count = 1, .dims = {10}}};
    struct err e = ERR_INIT;
    struct declaration d = {.model = "{\"family\":\"mlp\"}"};
    char *text[2];
    size_t size[2];
    struct ckpt_manifest m;
    (void)state;
    snprintf(d.data_sha256, sizeof d.data_sha256, "%064d", 7);
    assert_ok(layout_init(&d.layout, tensors, 2, &e));
    struct log_entry checkpoint = {.kind = LOG_CHECKPOINT, .position = 9};
    checkpoint.u.checkpoint =
        (struct checkpoint_entry){.generation = 1,
                                  .step = 4,
                                  .site_mask = 3,
                                  .part_count = 2,
                                  .part = {{.shard = 0, .size_bytes = 100, .sha256 = {1}},
                                           {.shard = 1, .size_bytes = 200, .sha256 = {2}}}};
    /* the second time as a restarted coordinator, which has read further */
    for (unsigned start = 0; start < 2; start++) {
        struct history h = {0};
        struct msg_plan two = plan;
        struct manifest_source from = {&h, &two, &d, "viaduct: v1\n", "job"};
        two.phases = (struct phases){2, {{PHASE_TRAIN, 3}, {PHASE_PRUNE, 8}}, 0.5, false};
        put(&h, view_of(1, 0));
        for (uint64_t r = 0; r < 4; r++)
            put(&h, commit_of(r));
        put(&h, checkpoint);
        for (uint64_t r = 4; start && r < 7; r++)
            put(&h, commit_of(r));
        assert_ok(
            history_manifest(&from, &checkpoint.u.checkpoint, &text[start], &size[start], &e));
        history_free(&h);
    }
    assert_int_equal(size[0], size[1]);
    assert_memory_equal(text[0], text[1], size[0]);
    assert_ok(ckpt_manifest_decode(text[0], size[0], &m, &e));
    assert_true(m.meta.step == 4 && m.meta.pass == 1 && m.meta.position == 3 && m.meta.view == 3 &&
                m.meta.log_position == 9 && m.meta.slot_count == 2);
    assert_string_equal(m.meta.phase, "prune");
    assert_int_equal(m.part_count, 2);
    assert_int_equal(m.part_of_block[0], 0);
    assert_int_equal(m.part_of_block[m.layout.block_count - 1], 1);
    ckpt_manifest_fini(&m);
    layout_fini(&d.layout);
    free(text[0]);
    free(text[1]);
}

/* ---- metrics.jsonl ---- */
static void times_of_ranks_become_one_line(void **state)
{
    struct history h = {0};
    struct metric m;
    (void)state;
    put_plan(&h, plan);
    put(&h, view_of(1, 0));
    struct log_entry plain = commit_of(0), saved = commit_of(1);
    saved.u.record.flags = RECORD_CHECKPOINT;
    saved.u.record.totals.correct = 2;
    put(&h, plain);
    put(&h, saved);
    assert_true(history_metric(&h, 0, &m));
    assert_true(isnan(m.part[TIME_COMPUTE]) && isnan(m.part_max[TIME_BETWEEN]) &&
                isnan(m.part[TIME_CHECKPOINT]));
    for (uint64_t r = 0; r < 2; r++) {
        history_times(&h, &(struct step_times){r, {1, 0.5f, 0.25f, -1, -1}});
        history_times(&h, &(struct step_times){r, {3, 0.25f, 0.75f, NAN, INFINITY}});
    }
    history_times(&h, &(struct step_times){1, {-1, -1, -1, -1, 0.125f}});
    history_times(&h, &(struct step_times){1, {-1, -1, -1, -1, 0.0625f}});
    /* of a round that is not there */
    history_times(&h, &(struct step_times){7, {1, 1, 1, 1, 1}});
    assert_true(history_metric(&h, 0, &m));
    assert_true(m.part[TIME_COMPUTE] == 2 && m.part_max[TIME_COMPUTE] == 3 &&
                m.part[TIME_BETWEEN] == 0.5 && m.part_max[TIME_INSIDE] == 0.5);
    /* no data time was told; no checkpoint was due */
    assert_true(isnan(m.part[TIME_DATA]) && m.part[TIME_CHECKPOINT] == 0);
    assert_true(history_metric(&h, 1, &m));
    /* the wait held the copying */
    assert_true(m.part[TIME_CHECKPOINT] == 0.125 && m.part[TIME_BETWEEN] == 0.375 &&
                m.part_max[TIME_BETWEEN] == 0.625);
    assert_true(m.accuracy == 2 / 3.0);
    assert_false(history_metric(&h, 2, &m));
    history_free(&h);
}

/* ---- long runs ---- */
static void through_a_digest(struct history *h)
{
    static uint8_t bytes[1 << 18];
    struct writer w = writer_over(bytes, sizeof bytes);
    digest_history(&(struct codec){.w = &w}, h);
    history_free(h);
    struct reader r = reader_over(bytes, w.pos);
    digest_history(&(struct codec){.r = &r}, h);
    assert_true(!w.bad && reader_done(&r));
}

static void old_rounds_leave_but_checkpoints_and_faults_stay(void **state)
{
    struct history h = {0};
    uint64_t base = 0, rounds = 3ULL * HISTORY_ROUNDS;
    (void)state;
    put_plan(&h, plan);
    put(&h, view_of(1, 0));
    for (uint64_t r = 0; r < rounds; r++) {
        struct log_entry e = commit_of(r);
        e.u.record.flags = r == 1 || r == 4 ? RECORD_CHECKPOINT : 0;
        e.u.record.first -= r == 4;
        put(&h, e);
        if (r == 100)
            through_a_digest(&h);
    }
    assert_null(history_round(&h, rounds - HISTORY_ROUNDS - 1));
    assert_true(history_round(&h, rounds - HISTORY_ROUNDS)->mark.version ==
                rounds - HISTORY_ROUNDS + 1);
    through_a_digest(&h);
    ledger_is(&h, HISTORY_ROUNDS, 1, 1);
    assert_int_equal(history_samples(&h, &plan), 10 * HISTORY_ROUNDS);
    put(&h, view_of(2, 5));
    assert_true(history_last_pass_loss(&h) == 4.5);
    put(&h, view_of(3, 2)); /* below the fault */
    put(&h, commit_of(2));
    put(&h, view_of(4, 3));
    through_a_digest(&h);
    ledger_is(&h, 1, 0, 0);
    assert_true(history_last_pass_loss(&h) == (3 * 1 + 3 * 2 + 4 * 3) / 10.0);
    assert_true(history_annuls(&h, 1, 5, &base) && base == 2);
    assert_false(history_annuls(&h, 1, 2, &base) || history_annuls(&h, 3, 3, &base));
    history_free(&h);
}

static void ten_thousand_resumes_void_what_the_last_ones_do(void **state)
{
    struct history h = {0};
    uint64_t base = 0;
    (void)state;
    for (uint32_t generation = 1; generation <= 10000; generation++)
        put(&h, view_of(generation, 10ULL * generation));
    through_a_digest(&h);
    assert_true(history_annuls(&h, 9999, 100001, &base) && base == 100000);
    assert_false(history_annuls(&h, 9999, 100000, &base));
    history_free(&h);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(sound_history),
        cmocka_unit_test(a_phase_after_training),
        cmocka_unit_test(unsound_history),
        cmocka_unit_test(manifests_repeat),
        cmocka_unit_test(times_of_ranks_become_one_line),
        cmocka_unit_test(old_rounds_leave_but_checkpoints_and_faults_stay),
        cmocka_unit_test(ten_thousand_resumes_void_what_the_last_ones_do)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
