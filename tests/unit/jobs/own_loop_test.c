/* The rules of a spec with `parallel: script`. */
#include "tests/unit/jobs/specs.h"

static const char own[] = "viaduct: v1\nname: job\nworker: {program: /bin/sh}\nparallel: script\n";
static struct job a, b;

static void expect_refused(const char *text, const char *override, const char *path,
                           const char *words)
{
    struct err e = ERR_INIT;
    assert_int_equal(job_load_text(&a, "spec.yaml", text, strlen(text), &override, 1, true, &e),
                     ERR_USAGE);
    const struct problem *p = &a.problems.item[0];
    if (a.problems.errors != 1 || strcmp(p->path, path) != 0 || !strstr(p->text, words))
        fail_msg("%s: %u errors, first %s: %s", override, a.problems.errors, p->path, p->text);
    job_fini(&a);
}

static void keys_without_effect_are_refused(void **state)
{
    (void)state;
    static const char *const overrides[] = {
        "train.lanes=4",        "train.optimizer={lr: 0.1}", "train.loss=cross_entropy",
        "train.precision=fp32", "train.deterministic=true",  "sync.inside=allreduce",
        "export.prune={}",      "worker.env.MASTER_PORT=1",  "worker.env.RANK=0"};
    for (unsigned i = 0; i < ARRAY_LEN(overrides); i++) {
        char path[80];
        snprintf(path, sizeof path, "%.*s", (int)strcspn(overrides[i], "="), overrides[i]);
        expect_refused(own, overrides[i], path, "`parallel: script` (line 4)");
    }
    expect_refused(own, "sync.between={mode: local, span_epochs: true}", "sync.between.span_epochs",
                   "`parallel: script`");
    expect_refused(own, "sites=[{name: a, ps_shards: 0}]", "sites[0].ps_shards", "single site");
    expect_refused(own, "sites=[{name: a}, {name: b, ps_shards: 0}]", "sites[1].ps_shards",
                   "at least one");
}

static void wrong_words_are_explained(void **state)
{
    (void)state;
    const char *earlier = "viaduct: v1\nname: job\nworker: {program: /bin/sh}\n";
    expect_refused(own, "parallel=scripts", "parallel", "script, auto or a map");
    expect_refused(own, "sync.between.wait=10", "sync.between.wait", "forever or a duration");
    expect_refused(earlier, "sync.between.wait=10m", "sync.between.wait", "`parallel: script`");
    expect_refused(earlier, "sites=[{name: a, ps_shards: 16}, {name: b, ps_shards: 16}, {name: c}]",
                   "sites", "33 parameter servers");
}

/* Every process of a run, a resume and a machine that joins read the resolved text. */
static void load_resolved(const char *first, const char *second)
{
    load(&b, own, first, second);
    load(&a, b.resolved_yaml, NULL, NULL);
    assert_string_equal(a.resolved_yaml, b.resolved_yaml);
    assert_true(a.spec.own_loop);
    job_fini(&b);
}

static void only_what_the_user_wrote_is_kept(void **state)
{
    (void)state;
    load_resolved(NULL, NULL);
    assert_true(a.spec.batch == 0 && a.spec.epochs == 0 && a.spec.steps == 0);
    assert_int_equal(a.spec.between.wait_s, 600);
    assert_int_equal(a.spec.sites[0].ps_shards, 1);
    job_fini(&a);
    load_resolved("train={batch: 256, epochs: 1}", "sync.between={mode: local, wait: forever}");
    assert_true(a.spec.batch == 256 && a.spec.epochs == 1 && a.spec.steps == 0);
    assert_int_equal(a.spec.between.wait_s, WAIT_FOREVER);
    assert_int_equal(a.spec.between.mode, BETWEEN_LOCAL);
    assert_false(pace_is_local(job_pace(&a.spec)));
    job_fini(&a);
    load_resolved("sites=[{name: a, ranks: 64}, {name: b, ranks: 63}]", "train.batch=1");
    assert_int_equal(a.spec.lanes, 2);
    job_fini(&a);
}

/* Of `own` with one override; NULL: it may resume. */
static void expect_resume(const char *override, const char *words)
{
    char *changes = NULL;
    struct err e = ERR_INIT;
    load(&a, own, NULL, NULL);
    load(&b, own, override, NULL);
    for (unsigned back = 0; back < 2; back++) {
        int rc = job_resume_check(back ? &b : &a, back ? &a : &b, &changes, &e);
        if (words ? rc != ERR_USAGE || !strstr(e.text, words) : rc != 0 || !changes)
            fail_msg("%s: %d %s", override, rc, e.text);
        free(changes);
    }
    job_fini(&a);
    job_fini(&b);
}

static void a_resume_keeps_interface_seed_and_pace(void **state)
{
    (void)state;
    expect_resume("sites=[{name: x, ranks: 3}, {name: y}]", NULL);
    expect_resume("worker.args=[--epochs, 9]", NULL);
    expect_resume("checkpoint.every=7", NULL);
    expect_resume("train={batch: 96, steps: 7}", NULL);
    expect_resume("sync.between.wait=forever", NULL);
    expect_resume("parallel=null", "one interface");
    expect_resume("train.seed=2", "train.seed");
    expect_resume("sync.between.mode=local", "sync.between was");
}

static void a_resume_cannot_be_shorter_than_its_checkpoint(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct job_trained trained = {.round = 8, .samples = 1};
    load(&a, own, NULL, NULL);
    assert_ok(job_resume_trained(&a.spec, &trained, &e));
    a.spec.steps = 8;
    assert_ok(job_resume_trained(&a.spec, &trained, &e));
    a.spec.steps = 7;
    assert_int_equal(job_resume_trained(&a.spec, &trained, &e), ERR_USAGE);
    job_fini(&a);
}

static void a_site_that_joins_has_the_ranks_of_the_spec(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    load(&a, own, "sites=[{name: a, ranks: 2}]", NULL);
    load(&b, own, "sites=[{name: a, ranks: 2, gpus: 0}]", NULL);
    assert_ok(job_agree(&a, &b, "a", &e));
    job_fini(&b);
    load(&b, own, "sites=[{name: a, ranks: 3}]", NULL);
    assert_int_equal(job_agree(&a, &b, "a", &e), ERR_USAGE);
    job_fini(&b);
    job_fini(&a);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(keys_without_effect_are_refused),
        cmocka_unit_test(wrong_words_are_explained),
        cmocka_unit_test(only_what_the_user_wrote_is_kept),
        cmocka_unit_test(a_resume_keeps_interface_seed_and_pace),
        cmocka_unit_test(a_resume_cannot_be_shorter_than_its_checkpoint),
        cmocka_unit_test(a_site_that_joins_has_the_ranks_of_the_spec)};
    return cmocka_run_group_tests_name("specs of own loops", tests, NULL, NULL);
}
