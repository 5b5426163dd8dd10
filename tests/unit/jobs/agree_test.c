/* What a resume or a joining site may change, and scripts as workers. */
#include <unistd.h>

#include "tests/unit/jobs/specs.h"

static void test_resume_keeps_what_it_must(void **state)
{
    (void)state;
    static const char *const changes[][2] = {
        {"train.batch=32", "train.batch was 64 and is 32"},
        {"train.seed=9", "train.seed"},
        {"train.lanes=8", "train.lanes"},
        {"model.hidden=[64]", "model.hidden"},
        {"train.optimizer.lr=0.5", "train.optimizer.lr"},
        {"train.optimizer={lr: 0.01, schedule: step, factor: 0.5}", "factor was 0.1 and is 0.5"},
        {"train.optimizer={lr: 0.01, schedule: step, every: 9}", "train.optimizer.every"},
        {"train.optimizer.lr=0.0100000001", "was 0.01 and is 0.0100000001"},
        {"model.family=mlp", "model.family was cnn and is mlp"},
        {"train.optimizer.schedule=cosine", "schedule was constant and is cosine now"},
        {"train.optimizer.name=sgd", "name was adamw and is sgd"},
        {"train={batch: 32, lanes: 4, seed: 9, epochs: 2}",
         "train.batch was 64 and is 32 now, train"}};
    char *changed;
    static struct job a, b;
    struct err e = ERR_INIT;
    load(&a, good, NULL, NULL);
    for (unsigned i = 0; i < ARRAY_LEN(changes); i++) {
        load(&b, good, changes[i][0], NULL);
        assert_int_equal(job_resume_check(&a, &b, &changed, &e), ERR_USAGE);
        assert_null(changed);
        if (!strstr(e.text, changes[i][1]))
            fail_msg("%s", e.text);
        job_fini(&b);
    }
    static const char *const harmless[] = {"data.train.images=/x", "train.optimizer.factor=0.5",
                                           "train.optimizer.final=0.5",
                                           "train.deterministic=false"};
    for (unsigned i = 0; i < ARRAY_LEN(harmless); i++) {
        load(&b, good, harmless[i], NULL);
        assert_ok(job_resume_check(&a, &b, &changed, &e));
        assert_non_null(changed);
        free(changed);
        job_fini(&b);
    }
    load(&b, good, "sites=[{name: x, ranks: 3}]", "train.epochs=5");
    assert_ok(job_resume_check(&a, &b, &changed, &e));
    assert_non_null(strstr(changed, "train.epochs was 2 and is 5 now"));
    assert_non_null(strstr(changed, "sites[0].ranks was 1 and is 3 now"));
    assert_null(strstr(changed, "batch"));
    free(changed);
    job_fini(&b);
    job_fini(&a);
}

/* 100 samples in steps of at most 64: two steps of 50. An earlier version cut them into 64 and
 * 36. */
static void test_a_resume_needs_a_checkpoint_of_its_own_steps(void **state)
{
    (void)state;
    static struct job a;
    struct err e = ERR_INIT;
    struct job_trained t = {.round = 3, .samples = 100, .pass = 1, .position = 50},
                       whole = {.round = 2, .samples = 100, .pass = 1},
                       late = {.round = 5, .samples = 100, .pass = 2, .position = 50};
    load(&a, good, NULL, NULL);
    assert_ok(job_resume_trained(&a.spec, &t, &e));
    t.position = 64;
    assert_ok(job_resume_trained(&a.spec, &t, &e));
    t.position = 60;
    assert_int_equal(job_resume_trained(&a.spec, &t, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "ends at sample 60 of epoch 2"));
    /* at the end of an epoch all versions agree */
    assert_ok(job_resume_trained(&a.spec, &whole, &e));
    assert_int_equal(job_resume_trained(&a.spec, &late, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "train.steps=5 or more"));
    job_fini(&a);
}

/* ---- a script as a worker ---- */
static const char scripted[] =
    "viaduct: v1\nname: job\nworker:\n  program: train.py\n  args: [--depth, 4, 1e-2, \"a b\", "
    "yes]\n"
    "  env: {OMP_NUM_THREADS: 1, EMPTY: \"\", PATH: \"${VIADUCT_TEST_D}/bin\"}\n  grace: 90s\n";

static void test_a_worker_keeps_its_words(void **state)
{
    (void)state;
    static const char *const args[] = {"--depth", "4", "1e-2", "a b", "yes"},
                             *const env[] = {"OMP_NUM_THREADS=1", "EMPTY=", "PATH=/d/bin"};
    static struct job a, b;
    struct err e = ERR_INIT;
    char *changes, here[4096], wanted[4200];
    setenv("VIADUCT_TEST_D", "/d", 1);
    load(&a, scripted, "worker.folder=/data", NULL);
    load(&b, a.resolved_yaml, NULL, NULL);
    assert_string_equal(a.resolved_yaml, b.resolved_yaml);
    const struct job_worker *w = &b.spec.worker;
    assert_int_equal(w->arg_count, ARRAY_LEN(args));
    assert_int_equal(w->env_count, ARRAY_LEN(env));
    for (unsigned i = 0; i < ARRAY_LEN(args); i++)
        assert_string_equal(w->args[i], args[i]);
    for (unsigned i = 0; i < ARRAY_LEN(env); i++)
        assert_string_equal(w->env[i], env[i]);
    assert_int_equal(w->grace_s, 90);
    assert_string_equal(w->folder, "/data");
    assert_non_null(getcwd(here, sizeof here));
    snprintf(wanted, sizeof wanted, "%s/train.py", here);
    assert_string_equal(w->program, wanted);
    job_fini(&b);
    /* another script may go on: whether its tensors fit, the coordinator sees */
    load(&b, scripted, "worker.args=[--depth, 5]", "worker.folder=/data");
    assert_ok(job_resume_check(&a, &b, &changes, &e));
    assert_non_null(strstr(changes, "worker.args[1] was 4 and is 5 now"));
    free(changes);
    job_fini(&b);
    load(&b, good, NULL, NULL);
    assert_int_equal(job_resume_check(&b, &a, &changes, &e), ERR_USAGE);
    job_fini(&b);
    job_fini(&a);
    unsetenv("VIADUCT_TEST_D");
}

static void test_a_script_lies_beside_its_spec(void **state)
{
    (void)state;
    static const char text[] = "viaduct: v1\nname: job\nworker: {program: ./train.py}\n";
    static struct job j;
    struct err e = ERR_INIT;
    const char *override = "worker.program=other.py";
    char here[4096], wanted[4200];
    assert_non_null(getcwd(here, sizeof here));
    assert_ok(job_load_text(&j, "/jobs/a/job.yaml", text, strlen(text), NULL, 0, false, &e));
    assert_string_equal(j.spec.worker.program, "/jobs/a/train.py");
    assert_string_equal(j.spec.worker.folder, here);
    assert_int_equal(j.spec.worker.grace_s, 600);
    job_fini(&j);
    assert_ok(job_load_text(&j, "jobs/job.yaml", text, strlen(text), NULL, 0, false, &e));
    snprintf(wanted, sizeof wanted, "%s/jobs/train.py", here);
    assert_string_equal(j.spec.worker.program, wanted);
    job_fini(&j);
    /* on the command line it counts from here, as for a shell */
    assert_ok(job_load_text(&j, "/jobs/a/job.yaml", text, strlen(text), &override, 1, false, &e));
    snprintf(wanted, sizeof wanted, "%s/other.py", here);
    assert_string_equal(j.spec.worker.program, wanted);
    job_fini(&j);
}

static void write_below(const char *dir, const char *name, const char *text)
{
    struct err e = ERR_INIT;
    char path[200];
    snprintf(path, sizeof path, "%s/%s", dir, name);
    char *slash = strrchr(path, '/');
    *slash = '\0';
    assert_ok(fs_mkdirs(&fs_real, path, &e));
    *slash = '/';
    assert_ok(fs_write_file(&fs_real, path, text, strlen(text), &e));
}

static bool is_below(const char *dir, const char *name)
{
    char path[200];
    snprintf(path, sizeof path, "%s/%s", dir, name);
    return access(path, F_OK) == 0;
}

/* What a machine gets that joins: the script and its own modules, not what is installed or made. */
static void test_a_script_travels_with_its_modules(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    char dir[] = "/tmp/viaduct-test-XXXXXX", from[80], to[80], script[120], program[4096],
         command[100];
    struct worker_files f;
    static struct job_spec spec;
    spec.worker.program = script;
    assert_non_null(mkdtemp(dir));
    snprintf(from, sizeof from, "%s/from", dir);
    snprintf(to, sizeof to, "%s/to", dir);
    snprintf(script, sizeof script, "%s/train.py", from);
    static const char *const files[] = {"train.py",         "models/gpt.py",       "data.bin",
                                        "venv/pyvenv.cfg",  "venv/lib/torch.py",   ".git/hook.py",
                                        "runs/a/state/job", "runs/a/script/old.py"};
    for (unsigned i = 0; i < ARRAY_LEN(files); i++)
        write_below(from, files[i], files[i]);
    write_below(from, "train.py", "import models.gpt, venv.lib.torch, runs.a.script.old, large");
    assert_ok(worker_pack(&spec, &f, &e));
    void *image = f.code;
    const size_t size = f.code_bytes;
    assert_ok(worker_unpack(image, size, to, program, &e));
    snprintf(script, sizeof script, "%s/train.py", to);
    assert_string_equal(program, script);
    for (unsigned i = 0; i < ARRAY_LEN(files); i++)
        assert_int_equal(is_below(to, files[i]), i < 2);
    for (size_t n = 0; n < size; n++) /* whatever is cut off is no crash */
        worker_unpack(image, n, to, program, &e);
    /* nothing is written outside of the folder */
    char *name = memmem(image, size, "models/gpt.py", 13);
    assert_non_null(name);
    memcpy(name, "../../../gpt.", 13);
    assert_int_equal(worker_unpack(image, size, to, program, &e), ERR_CORRUPT);
    worker_files_free(&f);
    char *large = calloc(1, WORKER_PACK_BYTES + 1);
    memset(large, '#', WORKER_PACK_BYTES);
    write_below(from, "large.py", large);
    free(large);
    snprintf(script, sizeof script, "%s/train.py", from);
    assert_int_equal(worker_pack(&spec, &f, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "worker.program=FILE"));
    snprintf(command, sizeof command, "rm -r %s", dir);
    assert_int_equal(system(command), 0);
}

/* What a site that joins was given, against the run's spec. */
static void test_a_joining_site_agrees_but_for_its_own(void **state)
{
    (void)state;
    static struct job run, here;
    static const struct {
        const char *change, *said;
    } cases[] = {{"data.train.images=/elsewhere/images", NULL},
                 {"train.seed=9", "train.seed is "},
                 {"train.optimizer.lr=0.5", "train.optimizer.lr is "},
                 {"export=null", "export is "},
                 {"sites=[{name: a, via: local, ranks: 2, ps_shards: 1}, {name: b, via: local, "
                  "ranks: 1, ps_shards: 1}]",
                  "sites[0].ranks is 1 in the run and 2 here"},
                 {"sites=[{name: a, via: local, ranks: 1, ps_shards: 1}, {name: b, via: local, "
                  "ranks: 3, ps_shards: 1}]",
                  NULL},
                 {"data.residency=[a, b]", NULL},
                 {"sites=[{name: a, via: local, ranks: 1}]",
                  "sites[0].ps_shards is 1 in the run and 0 here"}};
    static const char *const sites = "sites=[{name: a, via: local, ranks: 1, ps_shards: 1}, {name: "
                                     "b, via: local, ranks: 1, ps_shards: 1}]";
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        const char *changed[] = {sites, cases[i].change};
        struct err e = ERR_INIT;
        assert_ok(job_load_text(&run, "run", good, sizeof good - 1, &sites, 1, false, &e));
        assert_ok(job_load_text(&here, "here", good, sizeof good - 1, changed, 2, false, &e));
        int rc = job_agree(&run, &here, "b", &e);
        assert_int_equal(rc, cases[i].said ? ERR_USAGE : 0);
        if (cases[i].said && !strstr(e.text, cases[i].said))
            fail_msg("%s: %s", cases[i].change, e.text);
        job_fini(&run);
        job_fini(&here);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_resume_keeps_what_it_must),
        cmocka_unit_test(test_a_resume_needs_a_checkpoint_of_its_own_steps),
        cmocka_unit_test(test_a_worker_keeps_its_words),
        cmocka_unit_test(test_a_script_lies_beside_its_spec),
        cmocka_unit_test(test_a_script_travels_with_its_modules),
        cmocka_unit_test(test_a_joining_site_agrees_but_for_its_own),
    };
    return cmocka_run_group_tests_name("specs that differ, and scripts", tests, NULL, NULL);
}
