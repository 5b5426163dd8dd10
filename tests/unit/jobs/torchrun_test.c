/* The rules of a spec with `parallel: torchrun`. */
#include <limits.h>

#include "tests/unit/jobs/specs.h"

static const char bare[] = "viaduct: v1\nname: job\nworker: {program: sh}\nparallel: torchrun\n";
static struct job a, b;

static void keys_without_effect_are_refused(void **state)
{
    (void)state;
    static const char *const cases[][3] = {
        {"train.steps=5", "train", "`parallel: torchrun` (line 4)"},
        {"train.lanes=4", "train", "the program decides"},
        {"checkpoint.every=5", "checkpoint.every", "when it saves"},
        {"checkpoint.every=5m", "checkpoint.every", "names no folder"},
        {"checkpoint.ram_every=5", "checkpoint.ram_every", "last save"},
        {"data.sources=[{name: x, share: 1, residency: [local]}]", "data", "carry samples"},
        {"sync.inside=allreduce", "sync.inside", "`parallel: torchrun`"},
        {"sync.between={mode: local, overlap: 40}", "sync.between.overlap", "three quarters"},
        {"sync.between={mode: local, codec: top-k}", "sync.between.codec", "has not sent"},
        {"sync.between.keep_global=[tokens]", "sync.between.keep_global", "is for local"},
        {"sync.between={mode: local, keep_inside: ['a.py:12']}", "sync.between.keep_inside",
         "FILE:FUNCTION"},
        {"sync.between={mode: local, keep_inside: [log]}", "sync.between.keep_inside",
         "FILE:FUNCTION"},
        {"sync.between.lend={shares: [2, 1]}", "sync.between.lend.shares", "the length 2"},
        {"sync.between.lend={trust: ['']}", "sync.between.lend.trust", "1 to"},
        {"worker.env.RANK=0", "worker.env.RANK", "`parallel: torchrun`"},
        {"worker.resume_args=[]", "worker.resume_args", "names no folder"},
        {"checkpoint.to=['s3://b/x']", "checkpoint.to", "names no folder"},
        {"checkpoint.folder='s3://b/x'", "checkpoint.folder", "site's disk"},
        {"checkpoint.folder=''", "checkpoint.folder", "1 to"},
        {"export={to: [safetensors], prune: {sparsity: 0.5}}", "export", "the training data"},
        {"worker.program=no-such-command", "worker.program", "no command on the PATH"},
        {"worker.program=./sh", "worker.program", "cannot open"}};
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        struct err e = ERR_INIT;
        if (job_load_text(&a, "spec.yaml", bare, strlen(bare), cases[i], 1, true, &e) != ERR_USAGE)
            fail_msg("%s is accepted", cases[i][0]);
        const struct problem *p = &a.problems.item[0];
        if (a.problems.errors != 1 || strcmp(p->path, cases[i][1]) != 0 ||
            !strstr(p->text, cases[i][2]))
            fail_msg("%s: %u errors, first %s: %s", cases[i][0], a.problems.errors, p->path,
                     p->text);
        job_fini(&a);
    }
}

static void local_steps_at_one_site_get_a_warning(void **state)
{
    (void)state;
    load(&a, bare, "sync.between.mode=local", NULL);
    assert_int_equal(a.problems.count, 1);
    assert_non_null(strstr(a.problems.item[0].text, "has no effect"));
    load(&b, bare, "sync.between.mode=local", "sites=[{name: a}, {name: b}]");
    assert_int_equal(b.problems.count, 0);
    job_fini(&a);
    job_fini(&b);
}

static void the_resolved_spec_keeps_lending(void **state)
{
    (void)state;
    static const char *const ways[] = {"sync.between.lend=null", "sync.between.lend=auto",
                                       "sync.between.lend={shares: [3, 1], trust: [Net.x]}"};
    for (unsigned i = 0; i < ARRAY_LEN(ways); i++) {
        load(&a, bare, ways[i], "sites=[{name: a}, {name: b}]");
        load(&b, a.resolved_yaml, NULL, NULL);
        const struct job_lend *lend = &b.spec.between.lend;
        assert_true(lend->is_on == (i > 0) && lend->shares[0] == (i == 2 ? 3 : 0));
        assert_int_equal(lend->trust_count, i == 2);
        job_fini(&a);
        job_fini(&b);
    }
}

static void the_resolved_spec_reads_again(void **state)
{
    (void)state;
    static const char *const resumes[] = {"worker.resume_args=null", "worker.resume_args=[]",
                                          "worker.resume_args=['--from=\"$$x\"', 'out/*']"};
    for (unsigned i = 0; i < ARRAY_LEN(resumes); i++) {
        load(&a, bare, "checkpoint.folder=out", resumes[i]);
        load(&b, a.resolved_yaml, NULL, NULL);
        assert_string_equal(a.resolved_yaml, b.resolved_yaml);
        assert_true(b.spec.mode == MODE_TORCHRUN);
        assert_string_equal(b.spec.worker.program, "sh");
        assert_string_equal(b.spec.checkpoint_folder, "out");
        assert_int_equal(b.spec.worker.resume_args != NULL, i > 0);
        assert_int_equal(b.spec.between.wait_s, WAIT_FOREVER);
        job_fini(&a);
        job_fini(&b);
    }
}

/* The keys of a program would be refused in the second run, and only after the training. */
static void its_recovery_run_is_an_own_loop(void **state)
{
    (void)state;
    static const char text[] =
        "viaduct: v1\nname: job\nparallel: torchrun\n"
        "worker: {program: sh, resume_args: [-r], restart: always, exit_code: command}\n"
        "coordinator: {listen: '0.0.0.0:7000', address: 'here:7000'}\n"
        "sites: [{name: a}, {name: b, via: join, connections: 16}]\n"
        "checkpoint: {folder: out, every: 5m, missing_ok: true, logs: [a], state: [b], local: [c], "
        "marker: d}\n"
        "export: {script: export.py, prune: {sparsity: 0.5}, quantize: {aware: true}}\n";
    static const char *const syncs[] = {
        "sync.between={lend: auto, codec: bf16}",
        "sync.between={mode: local, codec: int4, overlap: 2, outer: auto, keep_global: [tokens], "
        "keep_inside: ['a.py:f']}"};
    for (unsigned i = 0; i < ARRAY_LEN(syncs); i++) {
        load(&a, text, syncs[i], NULL);
        assert_true(job_starts_recovery(&a.spec) && !job_recovers_saved(&a.spec));
        char *request = job_recovery_json(&a.spec, true); /* another script, another student */
        assert_non_null(strstr(request, "\"script\": \"export.py\""));
        free(request);
        job_make_recovery(&a, "../ckpt/{site}/step-00000009");
        load(&b, a.resolved_yaml, NULL, NULL);
        assert_string_equal(a.resolved_yaml, b.resolved_yaml);
        assert_true(job_recovers_saved(&b.spec) && b.spec.mode == MODE_SCRIPT);
        assert_int_equal(b.spec.between.mode, a.spec.between.mode);
        assert_int_equal(b.problems.count, 0);
        job_fini(&a);
        job_fini(&b);
    }
}

static void a_resume_keeps_the_mode_and_a_folder(void **state)
{
    (void)state;
    static const char *const cases[][3] = {
        {"parallel=script", NULL, "began with"},
        {NULL, NULL, "from the beginning"},
        {"checkpoint.folder=out", "worker.resume_args=[]", NULL}};
    load(&a, bare, "checkpoint.folder=out", NULL);
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        struct err e = ERR_INIT;
        char *changes;
        load(&b, bare, cases[i][0], cases[i][1]);
        assert_int_equal(job_resume_check(&a, &b, &changes, &e), cases[i][2] ? ERR_USAGE : 0);
        assert_true(!cases[i][2] || strstr(e.text, cases[i][2]));
        free(changes);
        job_fini(&b);
    }
    job_fini(&a);
}

static void a_site_that_joins_gets_no_file_for_a_command(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    char program[PATH_MAX] = "x";
    struct worker_files f;
    static const struct job_spec spec = {.worker.program = "sh"};
    assert_ok(worker_pack(&spec, &f, &e));
    assert_ok(worker_unpack(f.code, f.code_bytes, "/nonexistent", program, &e));
    assert_string_equal(program, "");
    assert_int_equal(worker_unpack(f.code, f.code_bytes - 1, "/nonexistent", program, &e),
                     ERR_CORRUPT);
    worker_files_free(&f);
}

static void arguments_that_cannot_work_get_a_warning(void **state)
{
    (void)state;
    static const char *const cases[][2] = {
        {"args: [--targets=q,v]", "the comma ends"},
        {"args: [--targets, q,v]", "the comma ends"},
        {"args: [launch,a.py,--lr,1,b=2,c=3, '--targets=q,v', --d=1, x]", NULL},
        {"args:\n  - --fast\n  - --lr 3e-4", "as one argument"},
        {"args: [sft --config a.yaml]", "as one argument"},
        {"args: [-c, python3 a.py --fast, --extra, '--lr 1', --name=my run, -1 2]", NULL},
        {"args: [a, '>', log]", "no shell"},
        {"args: [--separator, '|', data/*.tar]", NULL},
        {"resume_args: [--resume out/checkpoint-*]", "as one argument"},
        {"resume_args: [--resume, checkpoint-*]", "the * itself"},
        {"resume_args: [--resume=output/*]", "the * itself"},
        {"resume_args: [out/**/last.ckpt]", "one level"},
        {"resume_args: [--resume, out/checkpoint-500]", "this one save"},
        {"resume_args: [--resume, output/last.pt]", "outside"},
        {"resume_args: [a=./out/b/*, '--n={out/m_*.pt}', /absent/out/*, out/step=*]", NULL},
        {"resume_args: [last.pt, a=../absent/out/last.pt, out/lr=1/last.pt, auto]", NULL}};
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        char text[400];
        snprintf(text, sizeof text,
                 "viaduct: v1\nname: job\nparallel: torchrun\ncheckpoint: {folder: out/}\n"
                 "worker:\n  program: sh\n  folder: /absent\n  %s\n",
                 cases[i][0]);
        load(&a, text, NULL, NULL);
        if (a.problems.count != (cases[i][1] != NULL) ||
            (cases[i][1] && !strstr(a.problems.item[0].text, cases[i][1])))
            fail_msg("%s: %u warnings", cases[i][0], a.problems.count);
        job_fini(&a);
    }
}

static void numbers_may_have_quotes(void **state)
{
    (void)state;
    load(&a, bare, "sites=[{name: '7', ranks: '2'}]", "checkpoint={keep: '${NO_SUCH_NAME:-5}'}");
    assert_int_equal(a.spec.sites[0].ranks, 2);
    assert_int_equal(a.spec.checkpoint_keep, 5);
    job_fini(&a);
}

static void a_misspelt_mode_is_one_error(void **state)
{
    (void)state;
    static const char text[] = "viaduct: v1\nname: job\nworker: {program: sh, resume_args: []}\n"
                               "checkpoint: {folder: out}\nsites: [{name: a, ranks: 16}]\n";
    static const char *const cases[][2] = {{"parallel=torchrn", "did you mean 'torchrun'?"},
                                           {"paralel=torchrun", "did you mean 'parallel'?"}};
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        struct err e = ERR_INIT;
        assert_int_equal(job_load_text(&a, "spec.yaml", text, strlen(text), cases[i], 1, true, &e),
                         ERR_USAGE);
        assert_int_equal(a.problems.count, 1);
        assert_string_equal(a.problems.item[0].hint, cases[i][1]);
        job_fini(&a);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(keys_without_effect_are_refused),
        cmocka_unit_test(local_steps_at_one_site_get_a_warning),
        cmocka_unit_test(arguments_that_cannot_work_get_a_warning),
        cmocka_unit_test(numbers_may_have_quotes),
        cmocka_unit_test(a_misspelt_mode_is_one_error),
        cmocka_unit_test(the_resolved_spec_keeps_lending),
        cmocka_unit_test(the_resolved_spec_reads_again),
        cmocka_unit_test(its_recovery_run_is_an_own_loop),
        cmocka_unit_test(a_resume_keeps_the_mode_and_a_folder),
        cmocka_unit_test(a_site_that_joins_gets_no_file_for_a_command)};
    return cmocka_run_group_tests_name("specs of unchanged programs", tests, NULL, NULL);
}
