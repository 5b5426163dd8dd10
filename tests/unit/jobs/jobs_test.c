/* Specs: what they mean, and what is said about mistakes. VIADUCT_WRITE_GOLDEN=1 writes the
 * expected messages anew. */
#include <dirent.h>
#include <yaml.h>
#include <math.h>

#include "tests/unit/jobs/specs.h"

#define SPECS "tests/fixtures/specs"

static char *diagnose(const char *file)
{
    struct err e = ERR_INIT;
    void *text;
    size_t size, n = 0;
    char path[300], *out = NULL, override[200];
    const char *overrides[1] = {override};
    unsigned count = 0;
    static struct job job;
    snprintf(path, sizeof path, SPECS "/%s", file);
    assert_ok(fs_read_file(&fs_real, path, 1 << 20, &text, &size, &e));
    if (sscanf(text, "# override: %199[^\n]", override) == 1)
        count = 1;
    bool check_files = strncmp(text, "# with files", 12) == 0;
    int rc = job_load_text(&job, file, text, size, overrides, count, check_files, &e);
    if (rc != ERR_USAGE)
        fail_msg("%s was accepted (%d)", file, rc);
    FILE *f = open_memstream(&out, &n);
    problems_print(&job.problems, f);
    fclose(f);
    job_fini(&job);
    free(text);
    return out;
}

static void test_golden_diagnostics(void **state)
{
    (void)state;
    struct dirent **list;
    int n = scandir(SPECS, &list, NULL, alphasort), seen = 0;
    assert_true(n > 0);
    for (int i = 0; i < n; i++) {
        char *dot = strstr(list[i]->d_name, ".yaml"), path[400];
        if (dot) {
            struct err e = ERR_INIT;
            char *got = diagnose(list[i]->d_name);
            void *want = NULL;
            size_t size;
            snprintf(path, sizeof path, SPECS "/%.*s.expected", (int)(dot - list[i]->d_name),
                     list[i]->d_name);
            if (getenv("VIADUCT_WRITE_GOLDEN"))
                assert_ok(fs_write_file(&fs_real, path, got, strlen(got), &e));
            assert_ok(fs_read_file(&fs_real, path, 1 << 20, &want, &size, &e));
            /* libyaml 0.1 (RHEL 8) ends at a colon inside { }, and the error has the way out */
            bool ends_at_colon = strncmp(yaml_get_version_string(), "0.1.", 4) == 0 &&
                                 strstr(got, "holds a colon in quotes");
            if (strcmp(got, want) != 0 && !ends_at_colon)
                fail_msg("%s says\n%s\ninstead of\n%s", list[i]->d_name, got, (char *)want);
            free(want);
            free(got);
            seen++;
        }
        free(list[i]);
    }
    free(list);
    assert_true(seen >= 40);
}

static void test_defaults(void **state)
{
    (void)state;
    static struct job j;
    load(&j, good, NULL, NULL);
    assert_int_equal(j.spec.site_count, 1);
    assert_int_equal(j.spec.sites[0].ps_shards, 0);
    assert_int_equal(j.spec.model.channel_count, 2);
    assert_int_equal(j.spec.model.channels[1], 48);
    assert_int_equal(j.spec.model.hidden[0], 128);
    assert_true(j.spec.model.batch_norm && j.spec.deterministic && j.spec.has_export);
    assert_string_equal(strrchr(j.spec.train.labels, '/'), "/b$c"); /* a whole path */
    assert_true(j.spec.optimizer.lr == 0.01);
    assert_int_equal(j.spec.export_to, EXPORT_ONNX | EXPORT_SAFETENSORS);
    assert_true(!j.spec.quantize.on && j.spec.quantize.max_drop == 0.005);
    job_fini(&j);
}

#define PROGRAM \
    "viaduct: v1\nname: job\nparallel: torchrun\nworker: {program: python3, args: [a]}\n"

static void test_a_bare_variable_is_refused(void **state)
{
    (void)state;
    static const char *const cases[][3] = {
        {"worker.env.LD_LIBRARY_PATH=/lib:$SET", "worker.env.LD_LIBRARY_PATH", "\"${SET}/a\";"},
        {"worker.env.API_KEY=$SET", "worker.env.API_KEY", "\"${SET}/a\";"},
        {"worker.env.PASSWORD=pa$sword123", "worker.env.PASSWORD", "\"${NAME}/a\";"},
        {"worker.args.0=--data=$_x/a", "worker.args[0]", "needs braces"},
        {"worker.args=[--data, $SET/d.csv]", "worker.args[1]", "quotes around the whole value"},
        {"worker.args.0=--rank=$LOCAL_RANK", "worker.args[0]", "when a rank starts"},
        {"worker.args.0=${SET:-$SET}", "worker.args[0]", "a default cannot"},
        {"worker.args=[sh, -c, '${NONE:-${SET}}']", "worker.args[2]", "a default cannot"},
        {"worker.args=[train.py, -c, $SET]", "worker.args[2]", "needs braces"},
        {"worker.args=[bash, train.sh, -c, $SET]", "worker.args[3]", "needs braces"},
        {"worker.args=[bash, -c, 'echo $1', name, $SET]", "worker.args[4]", "needs braces"},
        {"worker.folder=$SET/work", "worker.folder", "needs braces"},
        {"checkpoint.folder=$SET/out", "checkpoint.folder", "needs braces"}};
    static struct job j;
    setenv("SET", "value", 1);
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        struct err e = ERR_INIT;
        if (job_load_text(&j, "t", PROGRAM, strlen(PROGRAM), cases[i], 1, false, &e) != ERR_USAGE ||
            !strstr(e.text, cases[i][1]) || !strstr(e.text, cases[i][2]) || strstr(e.text, "sword"))
            fail_msg("%s: %s", cases[i][0], e.text);
        job_fini(&j);
    }
}

static void test_a_shell_keeps_its_variables(void **state)
{
    (void)state;
    static const char *const cases[][2] = {
        {"worker={program: bash, args: [-c, 'a $RANK $SET ${SET} $$x']}", "a $RANK $SET value $x"},
        {"worker={args: [-ec, '${RANK:-0} ${LOCAL_RANK} ${LORA_RANK:-$r}'], program: /bin/sh}",
         "${RANK:-0} ${LOCAL_RANK} $r"},
        {"worker.args=[sh, -c, 'LR=0.1; a ${LR:-0.001} ${CUDA_VISIBLE_DEVICES:-0}']",
         "LR=0.1; a ${LR:-0.001} ${CUDA_VISIBLE_DEVICES:-0}"},
        {"worker.args=[sh, -c, 'for s in SET 2; do export a=\"1 2\" b=$(c d) && e ${s} ${b%.x} "
         "${SET}; done']",
         "for s in SET 2; do export a=\"1 2\" b=$(c d) && e ${s} ${b%.x} value; done"},
        {"worker.args=[sh, -c, 'SET=${SET:-x}; a ${SET}']", "SET=value; a ${SET}"},
        {"worker.args=[sh, -c, 'SETS=1; SET=${SET} a ${SET}; b SET=1 \"; SET=2; \"; c ${SET}']",
         "SETS=1; SET=value a value; b SET=1 \"; SET=2; \"; c value"},
        {"worker.args=[exec, image, bash, --norc, -euo, pipefail, -c, --, $x]", "$x"},
        {"worker.args.0=5$ $1 $(a) $$SET ${NONE:-$$x} a$", "5$ $1 $(a) $SET $x a$"},
        {"worker.args.0=${DOLLAR}", "$RANK"}};
    static struct job j, again;
    setenv("SET", "value", 1);
    setenv("DOLLAR", "$RANK", 1);
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        load(&j, PROGRAM, cases[i][0], NULL);
        const uint32_t last = j.spec.worker.arg_count - 1;
        assert_string_equal(j.spec.worker.args[last], cases[i][1]);
        if (!strstr(j.resolved_yaml, "${private:")) {
            load(&again, j.resolved_yaml, NULL, NULL);
            assert_string_equal(again.spec.worker.args[last], cases[i][1]);
            job_fini(&again);
        }
        job_fini(&j);
    }
}

static void test_export(void **state)
{
    (void)state;
    static struct job j, again;
    struct err e = ERR_INIT;
    load(&j, good, "export={quantize: {}, to: [triton, onnx]}", "data.eval={images: a, labels: b}");
    assert_true(j.spec.quantize.on && j.spec.quantize.calibration == CALIBRATION_MSE &&
                j.spec.quantize.images == 1024);
    assert_int_equal(j.spec.export_to, EXPORT_ONNX | EXPORT_TRITON);
    job_fini(&j);
    const char *overrides[] = {"export={quantize: {calibration: entropy, images: 77}, gate: "
                               "{max_drop: -0.25}, to: [triton]}",
                               "data.eval={images: a, labels: b}"};
    assert_ok(job_load_text(&j, "t", good, strlen(good), overrides, 2, false, &e));
    assert_ok(
        job_load_text(&again, "t", j.resolved_yaml, strlen(j.resolved_yaml), NULL, 0, false, &e));
    assert_string_equal(again.resolved_yaml, j.resolved_yaml);
    assert_true(again.spec.quantize.on && again.spec.quantize.calibration == CALIBRATION_ENTROPY &&
                again.spec.quantize.images == 77 && again.spec.quantize.max_drop == -0.25 &&
                again.spec.export_to == EXPORT_TRITON);
    job_fini(&again);
    job_fini(&j);
    /* the gate has nothing to be decided on */
    assert_int_equal(job_load_text(&j, "t", good, strlen(good), overrides, 1, false, &e),
                     ERR_USAGE);
    assert_int_equal(j.problems.count, 1);
    assert_string_equal(j.problems.item[0].path, "export.quantize");
    assert_non_null(strstr(j.problems.item[0].text, "needs data.eval"));
    job_fini(&j);
}

static void test_overrides(void **state)
{
    (void)state;
    static struct job j;
    load(&j, good, "sites=[{name: a, via: local, ranks: 2}, {name: b, ranks: 1, threads: 2}]",
         "sites.1.ranks=2");
    assert_int_equal(j.spec.site_count, 2);
    assert_int_equal(j.spec.sites[1].ranks, 2);
    assert_int_equal(j.spec.sites[1].threads, 2);
    assert_int_equal(j.spec.sites[0].ps_shards, 1);
    job_fini(&j);
    load(&j, good, "train.steps=60", "export=null");
    assert_int_equal(j.spec.steps, 60);
    assert_true(j.spec.epochs == 0 && !j.spec.has_export);
    job_fini(&j);
    load(&j, good, "export.prune={sparsity: 0.75}", NULL);
    assert_true(j.spec.prune.sparsity == 0.75 && j.spec.prune.epochs == 1);
    job_fini(&j);
    load(&j, good, "export.prune={}", "export.prune.epochs=0.5");
    assert_true(j.spec.prune.sparsity == 0.8 && j.spec.prune.epochs == 0.5);
    job_fini(&j);
    load(&j, good, "export.prune.epochs=2", "export.prune=null");
    assert_true(j.spec.prune.sparsity == 0);
    job_fini(&j);
    load(&j, good, "export.prune={}", "export=null");
    assert_true(j.spec.prune.sparsity == 0 && !j.spec.has_export);
    job_fini(&j);
    load(&j, good, "train.batch=null", "train.optimizer.name=sgd");
    assert_int_equal(j.spec.batch, 256);
    assert_int_equal(j.spec.optimizer.config.kind, OPTIM_SGD);
    job_fini(&j);
}

/* Nobody knows the node of a Slurm job: what others dial is enough, and the machine that joins
 * dials it too. */
static void test_door_of_a_slurm_site(void **state)
{
    (void)state;
    static struct job a, b;
    load(&a, good,
         "sites=[{name: a, via: slurm, door_address: 'login.example:7443'}, {name: b, via: join}]",
         "coordinator={door: a}");
    load(&b, a.resolved_yaml, NULL, NULL);
    assert_string_equal(b.spec.sites[0].door, "0.0.0.0:0");
    assert_string_equal(b.spec.sites[0].door_address, "login.example:7443");
    assert_string_equal(b.spec.address, "login.example:7443");
    job_fini(&a);
    job_fini(&b);
}

static void test_resolved_text_loads_to_the_same(void **state)
{
    (void)state;
    static struct job a, b;
    load(&a, good, "sites=[{name: a, ranks: 2, door: '[::1]:7443'}, {name: b}]",
         "train.optimizer={name: sgd, lr: 0.1, momentum: 0.9, nesterov: true, clip: 1.5}");
    load(&b, a.resolved_yaml, NULL, NULL);
    assert_string_equal(a.resolved_yaml, b.resolved_yaml);
    /* as people write it */
    assert_non_null(strstr(a.resolved_yaml, "lr: 0.1, weight_decay: 0, momentum: 0.9,"));
    assert_non_null(strstr(a.resolved_yaml, "gate: {max_drop: 0.005}"));
    struct err e = ERR_INIT;
    char *changes;
    assert_ok(job_resume_check(&a, &b, &changes, &e));
    assert_null(changes);
    assert_int_equal(b.spec.sites[0].ranks, 2);
    assert_true(b.spec.optimizer.config.nesterov && b.spec.optimizer.clip == 1.5);
    assert_string_equal(b.spec.sites[0].door, "[::1]:7443");
    assert_true(!b.spec.sites[1].door && !b.spec.coordinator_door);
    job_fini(&a);
    job_fini(&b);
    load(&a, good, "sites=[{name: a, door: 'host.example:0'}, {name: b, door: null}]",
         "coordinator={door: a, metrics: '[::1]:0'}");
    load(&b, a.resolved_yaml, NULL, NULL);
    assert_string_equal(a.resolved_yaml, b.resolved_yaml);
    assert_string_equal(b.spec.coordinator_door, "a");
    assert_string_equal(b.spec.metrics, "[::1]:0");
    assert_string_equal(b.spec.sites[0].door, "host.example:0");
    assert_null(b.spec.sites[1].door);
    job_fini(&a);
    job_fini(&b);
    load(&a, good, "export.prune={sparsity: 0.3, epochs: 2.5}", NULL);
    load(&b, a.resolved_yaml, NULL, NULL);
    assert_string_equal(a.resolved_yaml, b.resolved_yaml);
    assert_true(b.spec.prune.sparsity == 0.3 && b.spec.prune.epochs == 2.5);
    job_fini(&a);
    job_fini(&b);
    load(&a, good, "export.registry=/srv/$$models", "export.model=\"1e5\"");
    load(&b, a.resolved_yaml, NULL, NULL);
    assert_string_equal(a.resolved_yaml, b.resolved_yaml);
    assert_string_equal(b.spec.registry, "/srv/$models");
    assert_string_equal(b.spec.registry_model, "1e5");
    job_fini(&a);
    job_fini(&b);
    load(&a, good, "coordinator={listen: 'a\"b\\c:80'}", "data.train.images=\"/two\\nlines\\x1b\"");
    load(&b, a.resolved_yaml, NULL, NULL);
    assert_string_equal(a.resolved_yaml, b.resolved_yaml);
    assert_string_equal(b.spec.listen, "a\"b\\c:80");
    assert_string_equal(b.spec.train.images, "/two\nlines\x1b");
    job_fini(&a);
    job_fini(&b);
    load(&a, good, "export.registry=models", NULL);
    assert_string_equal(a.spec.registry_model, a.spec.name);
    job_fini(&a);
    load(&a, good, "name=\"2024\"", "sites=[{name: \"1e5\"}, {name: \"true\"}, {name: plain}]");
    load(&b, a.resolved_yaml, NULL, NULL);
    assert_string_equal(b.spec.name, "2024");
    assert_string_equal(b.spec.sites[0].name, "1e5");
    assert_string_equal(b.spec.sites[1].name, "true");
    job_fini(&a);
    job_fini(&b);
    load(&a, good, NULL, NULL);
    /* a number for YAML 1.1 too */
    assert_non_null(strstr(a.resolved_yaml,
                           "lr: 0.01, weight_decay: 0, beta1: 0.9, beta2: 0.999, eps: 1.0e-08,"));
    job_fini(&a);
}

static void test_slurm_sites(void **state)
{
    (void)state;
    static struct job a, b;
    load(&a, good,
         "sites=[{name: a, via: slurm, ranks: 2, time: '1-02:00:00', partition: gpu, slurm: {mem: "
         "100, exclusive: true, contiguous: false, gres: 'gpu:2', "
         "nice: 3, retries: {job_failure: 2}}}, {name: b, via: slurm, account: x.y, time: 3m}]",
         NULL);
    const struct job_slurm *s = &a.spec.sites[0].slurm;
    assert_int_equal(a.spec.sites[0].via, VIA_SLURM);
    assert_int_equal(s->time_s, 26 * 3600);
    assert_int_equal(s->drain_s, 120);
    assert_int_equal(a.spec.sites[1].slurm.drain_s, 90);
    assert_int_equal(s->option_count, 4);
    assert_string_equal(s->option[0].name, "mem");
    assert_string_equal(s->option[0].value, "100");
    assert_null(s->option[1].value);
    assert_int_equal(s->retries[RETRY_JOB_FAILURE], 2);
    assert_int_equal(s->retries[RETRY_NODE_FAILURE], 10);
    load(&b, a.resolved_yaml, NULL, NULL);
    assert_string_equal(a.resolved_yaml, b.resolved_yaml);
    job_fini(&a);
    job_fini(&b);
}

static void test_nodes(void **state)
{
    (void)state;
    static struct job a, b;
    load(&a, good, "sites=[{name: a, via: slurm, ranks: 3, nodes: 2}, {name: b, via: local}]",
         NULL);
    assert_int_equal(a.spec.sites[0].nodes, 2);
    assert_int_equal(a.spec.sites[1].nodes, 1);
    assert_string_equal(a.spec.listen, "0.0.0.0:0"); /* other hosts dial it */
    load(&b, a.resolved_yaml, NULL, NULL);
    assert_string_equal(a.resolved_yaml, b.resolved_yaml);
    assert_int_equal(b.spec.sites[0].nodes, 2);
    job_fini(&b);
    job_fini(&a);
    load(&a, good,
         "sites=[{name: a, via: local, ranks: 1}, {name: b, via: join, time: 3h, partition: p, "
         "slurm: {drain: 5m, retries: {preemption: 7}, mem: 1G}}]",
         "coordinator={listen: '0.0.0.0:7300', address: 'host:7300'}");
    /* a site that joins out of a job of another cluster */
    load(&b, a.resolved_yaml, NULL, NULL);
    assert_string_equal(a.resolved_yaml, b.resolved_yaml);
    assert_int_equal(b.spec.sites[1].slurm.drain_s, 300);
    assert_int_equal(b.spec.sites[1].slurm.retries[RETRY_PREEMPTION], 7);
    job_fini(&b);
    job_fini(&a);
    load(&a, good, "sites=[{name: a, via: slurm, nodes: 1}]", NULL);
    assert_string_equal(a.spec.listen, "127.0.0.1:0");
    job_fini(&a);
}

/* Rounds of local steps are counted in steps towards people, and there are as many lanes as
 * ranks. */
static void test_local_steps(void **state)
{
    (void)state;
    static struct job a;
    struct err e = ERR_INIT;
    const struct pace pace = {.every = 4, .growth = 0};
    load(&a, good, "train.epochs=3", "sync={between: {mode: local, every: 4}}");
    assert_int_equal(job_every(&a.spec), 4);
    /* 1000 samples in steps of 64: 16 steps, 4 rounds an epoch */
    struct phases p = job_phases(&a.spec, 1000, pace);
    assert_true(p.count == 1 && p.at[0].end == 12);
    struct job_trained t = {.round = 6, .samples = 1000, .pace = pace, .pass = 1, .position = 500},
                       late = {
                           .round = 13, .samples = 1000, .pace = pace, .pass = 3, .position = 250};
    assert_ok(job_resume_trained(&a.spec, &t, &e));
    assert_int_equal(job_resume_trained(&a.spec, &late, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "has trained 52 steps already, the spec asks for 48"));
    job_fini(&a);
    load(&a,
         "viaduct: v1\nname: job\nmodel: {family: cnn, classes: 10, input: [1, 28, 28]}\n"
         "data: {train: {images: a, labels: b}}\nsites: [{name: x, ranks: 2}, {name: y, ranks: "
         "3}]\n",
         "sync={between: {mode: local}}", NULL);
    assert_int_equal(a.spec.lanes, 5);
    job_fini(&a);
}

/* Batch norm over one or two samples is a warning with a way out; the spec stays valid. */
static void test_small_lanes_are_warned_of(void **state)
{
    (void)state;
    static struct job a;
    load(&a, good, "train.batch=8", NULL);
    assert_true(a.problems.count == 1 && a.problems.errors == 0 &&
                a.problems.item[0].level == PROBLEM_WARNING);
    assert_non_null(strstr(a.problems.item[0].text, "a lane has only 2 samples"));
    assert_non_null(strstr(a.problems.item[0].hint, "train.lanes=1,"));
    job_fini(&a);
    load(&a, good, "train.batch=8", "sites=[{name: a, ranks: 2}]");
    assert_null(strstr(a.problems.item[0].hint, "lanes")); /* two ranks need two lanes */
    job_fini(&a);
    load(&a, good, "train.batch=8", "model.norm=none");
    assert_int_equal(a.problems.count, 0);
    job_fini(&a);
}

/* What the environment holds becomes a part of RUN/spec.yaml, which every process of the run reads
 * again. */
static void test_variables(void **state)
{
    (void)state;
    static struct job j, again;
    struct err e = ERR_INIT;
    const char *text =
        "viaduct: v1\nname: job\nmodel: {family: mlp, classes: 10, input: [1, 28, 28]}\n"
        "data: {train: {images: \"${VIADUCT_TEST_D}/x\", labels: ~/y}}\n";
    char home[200];
    snprintf(home, sizeof home, "%s", getenv("HOME") ? getenv("HOME") : "");
    setenv("HOME", "/home/lab$ann", 1);
    setenv("VIADUCT_TEST_D", "/a\xc2\x81\xe2\x80\xa8\xef\xbb\xbf$\"\\\n\xf0\x9f\x98\x80\xc3\xb6",
           1);
    load(&j, text, NULL, NULL);
    assert_string_equal(j.spec.train.labels, "/home/lab$ann/y");
    load(&again, j.resolved_yaml, NULL, NULL);
    assert_string_equal(again.spec.train.images,
                        "/a\xc2\x81\xe2\x80\xa8\xef\xbb\xbf$\"\\\n\xf0\x9f\x98\x80\xc3\xb6/x");
    assert_string_equal(again.resolved_yaml, j.resolved_yaml);
    job_fini(&again);
    job_fini(&j);
    setenv("VIADUCT_TEST_D", "/Gr\366\337e", 1);
    assert_int_equal(job_load_text(&j, "t", text, strlen(text), NULL, 0, false, &e), ERR_USAGE);
    assert_non_null(
        strstr(j.problems.item[0].text, "the value of VIADUCT_TEST_D is not valid UTF-8"));
    /* what a process without a person logs */
    assert_non_null(strstr(e.text, "t line 4: data.train.images: the value of VIADUCT_TEST_D"));
    job_fini(&j);
    unsetenv("VIADUCT_TEST_D");
    setenv("HOME", home, 1);
}

static void test_a_long_home_is_not_cut(void **state)
{
    (void)state;
    static struct job j;
    char home[1200], wanted[1210], before[200];
    const char *text =
        "viaduct: v1\nname: job\nmodel: {family: mlp, classes: 10, input: [1, 28, 28]}\n"
        "data: {train: {images: /x, labels: ~/y}}\n";
    snprintf(before, sizeof before, "%s", getenv("HOME") ? getenv("HOME") : "");
    memset(home, 'h', sizeof home);
    home[0] = '/';
    home[sizeof home - 1] = '\0';
    snprintf(wanted, sizeof wanted, "%s/y", home);
    setenv("HOME", home, 1);
    load(&j, text, NULL, NULL);
    setenv("HOME", before, 1);
    assert_string_equal(j.spec.train.labels, wanted);
    job_fini(&j);
}

static void test_slurm_values(void **state)
{
    (void)state;
    static struct job j;
    static const struct {
        const char *text;
        uint32_t seconds;
    } times[] = {{"2-0", 172800},        {"2-12", 216000},    {"1-12:00", 129600},
                 {"1-12:00:30", 129630}, {"12:00:00", 43200}, {"90m", 5400}};
    for (unsigned i = 0; i < ARRAY_LEN(times); i++) {
        char site[200];
        snprintf(site, sizeof site,
                 "sites=[{name: a, via: slurm, time: \"%s\", slurm: {constraint: "
                 "\"[rack1*2&rack2*4]\", comment: run of Tuesday, mail-user: _x@y, "
                 "dependency: \"afterok:1?afterany:2\", nodelist: /n}}]",
                 times[i].text);
        load(&j, good, site, NULL);
        assert_int_equal(j.spec.sites[0].slurm.time_s, times[i].seconds);
        assert_int_equal(j.spec.sites[0].slurm.option_count, 5);
        job_fini(&j);
    }
}

static void test_rates_and_steps(void **state)
{
    (void)state;
    struct job_optim o = {.lr = 1, .schedule = SCHEDULE_COSINE, .final = 0.01, .warmup = 10};
    assert_true(fabs(job_lr(&o, 0, 1000) - 0.1) < 1e-12);
    assert_true(fabs(job_lr(&o, 999, 1000) - 0.01) < 1e-12);
    assert_true(job_lr(&o, 500, 1001) - 0.505 < 1e-9);
    o.schedule = SCHEDULE_LINEAR;
    assert_true(fabs(job_lr(&o, 500, 1001) - 0.505) < 1e-12);
    o.schedule = SCHEDULE_STEP;
    o.step_every = 100;
    o.step_factor = 0.5;
    assert_true(job_lr(&o, 250, 1000) == 0.25);
    struct job_spec s = {.epochs = 5, .batch = 256};
    assert_int_equal(job_steps(&s, 60000), 5 * 235);
    s.epochs = 0.5;
    assert_int_equal(job_steps(&s, 60000), 118);
    s.steps = 7;
    assert_int_equal(job_steps(&s, 60000), 7);
    assert_int_equal(job_prune_steps(&s, 60000), 0);
    s.prune.sparsity = 0.8;
    s.prune.epochs = 1.5;
    assert_int_equal(job_prune_steps(&s, 60000), 235 + 118);
    o = (struct job_optim){.lr = 1,
                           .schedule = SCHEDULE_STEP,
                           .step_every = 1,
                           .step_factor = 0.1,
                           .final = 0.01,
                           .warmup = 100};
    assert_true(fabs(job_prune_lr(&o, 0, 101) - 0.1) < 1e-12 &&
                fabs(job_prune_lr(&o, 50, 101) - 0.055) < 1e-12 &&
                fabs(job_prune_lr(&o, 100, 101) - 0.01) < 1e-12);
    assert_true(fabs(job_prune_lr(&o, 0, 1) - 0.1) < 1e-12);
    o.final = 1; /* never above where it begins */
    assert_true(fabs(job_prune_lr(&o, 100, 101) - 0.1) < 1e-12);
}

/* Any bytes: an answer, never a crash; limits hold. */
static void test_noise(void **state)
{
    (void)state;
    struct test_random r = {test_seed(), 0};
    static struct job j;
    char text[sizeof good + 64];
    for (int turn = 0; turn < 300; turn++) {
        struct err e = ERR_INIT;
        memcpy(text, good, sizeof good);
        for (unsigned k = test_u32(&r) % 6; k > 0; k--)
            text[test_u32(&r) % (sizeof good - 1)] = (char)test_u32(&r);
        int rc = job_load_text(&j, "noise", text, sizeof good - 1, NULL, 0, false, &e);
        assert_true(rc == 0 || (rc == ERR_USAGE && j.problems.errors > 0));
        job_fini(&j);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_golden_diagnostics),
        cmocka_unit_test(test_defaults),
        cmocka_unit_test(test_a_bare_variable_is_refused),
        cmocka_unit_test(test_a_shell_keeps_its_variables),
        cmocka_unit_test(test_export),
        cmocka_unit_test(test_overrides),
        cmocka_unit_test(test_door_of_a_slurm_site),
        cmocka_unit_test(test_resolved_text_loads_to_the_same),
        cmocka_unit_test(test_slurm_sites),
        cmocka_unit_test(test_nodes),
        cmocka_unit_test(test_small_lanes_are_warned_of),
        cmocka_unit_test(test_local_steps),
        cmocka_unit_test(test_rates_and_steps),
        cmocka_unit_test(test_variables),
        cmocka_unit_test(test_a_long_home_is_not_cut),
        cmocka_unit_test(test_slurm_values),
        cmocka_unit_test(test_noise),
    };
    return cmocka_run_group_tests_name("jobs", tests, NULL, NULL);
}
