/* Slurm: the script and the steps, what its commands say in several versions, causes, retry
 * budgets. */
#include "slurm/slurm.h"
#include "tests/unit/unit.h"

static const char text[] = "viaduct: v1\nname: job\nmodel: {family: mlp, classes: 10, input: [1, "
                           "28, 28]}\ndata: {train: {images: /none/i, labels: /none/l}}\n"
                           "sites:\n  - {name: onprem, via: slurm, ranks: 2, threads: 3, "
                           "partition: gpu, account: team, time: 36h,\n"
                           "     slurm: {drain: 3m, exclusive: true, contiguous: false, mem: 16G, "
                           "nice: 5, retries: {node_failure: 2}}}\n"
                           "  - {name: here, via: local}\n"
                           "  - {name: cloud, via: slurm, slurm: {cpus-per-task: 7}}\n";

static void load(struct job *job, const char *spec)
{
    struct err e = ERR_INIT;
    if (job_load_text(job, "spec", spec, strlen(spec), NULL, 0, false, &e) < 0)
        problems_print(&job->problems, stderr);
    assert_false(job->problems.errors);
}

static char *rendered(const struct job *job, const struct slurm_script *what)
{
    struct err e = ERR_INIT;
    char *out = NULL;
    size_t size = 0;
    FILE *f = open_memstream(&out, &size);
    assert_ok(slurm_render(&job->spec, what, f, &e));
    fclose(f);
    return out;
}

static void test_script(void **state)
{
    (void)state;
    static struct job job;
    static const char *const overrides[] = {"train.steps=5", "model.hidden=[1, 2]"},
                             *const paths[] = {"train.steps=5", "data.train.images=${D}/x"};
    static const char *const lines[] = {
        "#!/bin/bash\n",
        "\n#SBATCH --job-name=job\n",
        "\n#SBATCH --signal=B:USR1@180\n",
        "\n#SBATCH --requeue\n",
        "\n#SBATCH --open-mode=append\n",
        "\n#SBATCH --partition=gpu\n",
        "\n#SBATCH --account=team\n",
        "\n#SBATCH --nodes=1\n",
        "\n#SBATCH --cpus-per-task=6\n",
        "\n#SBATCH --time=1-12:00:00\n",
        "\n#SBATCH --exclusive\n",
        "\n#SBATCH --mem=16G\n",
        "\n#SBATCH --nice=5\n",
        "\n#SBATCH hetjob\n",
        "\n#SBATCH --cpus-per-task=7\n",
        "\nspec='/x'\\''y/job.yaml'\n",
        "exec \"$viaduct\" run \"$spec\" --dir \"$run\" \"$@\" 'train.steps=5' 'model.hidden=[1, "
        "2]'\n",
    };
    load(&job, text);
    struct slurm_script what = {.program = "/bin/viaduct",
                                .spec = "/x'y/job.yaml",
                                .run_dir = "/runs/job",
                                .overrides = overrides,
                                .override_count = 2};
    char *script = rendered(&job, &what);
    for (unsigned i = 0; i < ARRAY_LEN(lines); i++)
        if (!strstr(script, lines[i]))
            fail_msg("not in the script: %s", lines[i]);
    assert_null(strstr(script, "contiguous"));
    assert_null(strstr(script, "here"));
    assert_null(strstr(script, "shellcheck"));
    assert_null(strstr(script, "VIADUCT_STEP_PROGRAM"));
    free(script);
    what.wrapped = true;
    script = rendered(&job, &what);
    assert_non_null(strstr(script, "\nexport VIADUCT_STEP_PROGRAM=\"$viaduct\""));
    free(script);
    what.overrides = paths;
    script = rendered(&job, &what);
    assert_non_null(strstr(script, "\n# shellcheck disable=SC2016\nexec \"$viaduct\" run"));
    free(script);
    job_fini(&job);
}

static void test_script_of_a_site_that_joins(void **state)
{
    (void)state;
    static struct job job;
    static const char *const overrides[] = {"data.train.images=/d/a b"};
    static const char *const lines[] = {
        "\n#SBATCH --job-name=edge\n",
        "\n#SBATCH --signal=B:USR1@300\n",
        "\n#SBATCH --requeue\n",
        "\n#SBATCH --partition=p\n",
        "\n#SBATCH --nodes=1\n",
        "\ntoken='/x'\\''y'\n",
        "exec \"$viaduct\" join 'host:7300' --site edge --token \"$token\" --dir \"$run\" "
        "'data.train.images=/d/a b'\n",
    };
    load(&job, "viaduct: v1\nname: job\nmodel: {family: mlp, classes: 10, input: [1, 28, "
               "28]}\ndata:\n  train: {images: a, labels: b}\n"
               "coordinator: {listen: \"0.0.0.0:7300\", address: \"host:7300\"}\n"
               "sites: [{name: home, ranks: 1}, {name: edge, via: join, partition: p, time: 2h, "
               "slurm: {drain: 5m}}]\n");
    struct slurm_script what = {.program = "/bin/viaduct",
                                .spec = "",
                                .run_dir = "/edge",
                                .token = "/x'y",
                                .overrides = overrides,
                                .override_count = 1};
    struct err e = ERR_INIT;
    char *script = NULL;
    size_t size = 0;
    FILE *f = open_memstream(&script, &size);
    assert_ok(slurm_render_join(&job.spec, 1, &what, f, &e));
    fclose(f);
    for (unsigned i = 0; i < ARRAY_LEN(lines); i++)
        if (!strstr(script, lines[i]))
            fail_msg("not in the script: %s\n%s", lines[i], script);
    free(script);
    job.spec.coordinator_door = "home"; /* under a name that only the token has */
    f = open_memstream(&script, &size);
    assert_ok(slurm_render_join(&job.spec, 1, &what, f, &e));
    fclose(f);
    assert_non_null(strstr(script, "exec \"$viaduct\" join --site edge --token"));
    free(script);
    job.spec.coordinator_door = NULL;
    what.token = "a\nb";
    f = fopen("/dev/null", "w");
    assert_int_equal(slurm_render_join(&job.spec, 1, &what, f, &e), ERR_USAGE);
    what.token = "a";
    job.spec.address = (char *)(uintptr_t)"host\n:7300";
    assert_int_equal(slurm_render_join(&job.spec, 1, &what, f, &e), ERR_USAGE);
    fclose(f);
    job_fini(&job);
}

static void expect_refused(const struct job *job, const struct slurm_script *what)
{
    struct err e = ERR_INIT;
    FILE *f = fopen("/dev/null", "w");
    assert_int_equal(slurm_render(&job->spec, what, f, &e), ERR_USAGE);
    fclose(f);
}

static void test_nothing_ends_a_line(void **state)
{
    (void)state;
    static struct job job;
    const char *bad[] = {"a=1\n#SBATCH --uid=0"};
    load(&job, text);
    expect_refused(&job, &(struct slurm_script){
                             .program = "/v", .spec = "/x\n#SBATCH --uid=0", .run_dir = "/r"});
    expect_refused(&job, &(struct slurm_script){.program = "/v", .spec = "/x", .run_dir = "/r\r"});
    expect_refused(&job, &(struct slurm_script){.program = "/v\n", .spec = "/x", .run_dir = "/r"});
    expect_refused(
        &job,
        &(struct slurm_script){
            .program = "/v", .spec = "/x", .run_dir = "/r", .overrides = bad, .override_count = 1});
    job_fini(&job);
}

/* A value may contain spaces. Without quotes sbatch would read another option behind one. */
static void test_a_value_is_one_option(void **state)
{
    (void)state;
    static struct job job;
    load(&job, "viaduct: v1\nname: job\nmodel: {family: mlp, classes: 10, input: [1, 28, 28]}\n"
               "data: {train: {images: /none/i, labels: /none/l}}\n"
               "sites: [{name: a, via: slurm, partition: gpu --uid=0, account: b --uid=0, slurm: "
               "{comment: c --uid=0}}]\n");
    char *script =
        rendered(&job, &(struct slurm_script){.program = "/v", .spec = "/x", .run_dir = "/r"});
    assert_non_null(strstr(script, "\n#SBATCH --partition=\"gpu --uid=0\"\n"));
    assert_non_null(strstr(script, "\n#SBATCH --account=\"b --uid=0\"\n"));
    assert_non_null(strstr(script, "\n#SBATCH --comment=\"c --uid=0\"\n"));
    free(script);
    job_fini(&job);
}

static void test_output(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    char out[64];
    assert_ok(slurm_output_option("/r/50%x", out, sizeof out, &e));
    assert_string_equal(out, "--output=/r/50%%x/slurm/%j.out");
    assert_int_equal(slurm_output_option("/a/path/that/is/longer/than/what/it/is/given/here/by/far",
                                         out, sizeof out, &e),
                     ERR_USAGE);
}

static bool has_word(const struct slurm_step *step, const char *word)
{
    for (unsigned n = 0; step->argv[n]; n++)
        if (strcmp(step->argv[n], word) == 0)
            return true;
    return false;
}

static void test_steps(void **state)
{
    (void)state;
    static struct job job;
    struct slurm_step step;
    load(&job, text);
    slurm_step_of(&job.spec.sites[2],
                  &(struct slurm_place){.node = "n0", .component = 1, .overlaps = true},
                  "/bin/viaduct", "/runs/job", &step);
    assert_true(has_word(&step, "--overlap"));
    assert_string_equal(step.argv[0], "--het-group=1");
    bool mpi = false, cores = false;
    unsigned n = 0;
    for (; step.argv[n]; n++) {
        mpi = mpi || strcmp(step.argv[n], "--mpi=none") == 0;
        cores = cores || strcmp(step.argv[n], "--cpus-per-task=7") == 0;
    }
    assert_true(mpi && cores);
    assert_string_equal(step.argv[n - 3], "cloud");
    assert_string_equal(step.argv[n - 7], "agent");
    slurm_step_of(&job.spec.sites[0],
                  &(struct slurm_place){.node = "n07", .index = 3, .component = -1, .gpus = 8},
                  "/bin/viaduct", "/runs/job", &step);
    assert_true(strncmp(step.argv[0], "--het-group", 11) != 0);
    assert_true(has_word(&step, "--nodelist=n07") && !has_word(&step, "--overlap"));
    assert_true(has_word(&step, "--export=ALL,VIADUCT_STEP_NODE=n07,VIADUCT_STEP_GPUS=8"));
    for (n = 0; step.argv[n]; n++)
        continue;
    assert_string_equal(step.argv[n - 1], "3"); /* --node */
    job_fini(&job);
}

static void test_names_of_nodes(void **state)
{
    (void)state;
    static const char
        list[] = "gpu[08-10],big,7a",
        *const wanted[] = {"gpu10", "gpu08", "gpu09", "big", "7a"},
        names[] = "Welcome\n-----\ngpu08\ngpu09\ngpu10\r\nbig\n7a\n\ngpu 1 is down\nbigger\n";
    struct slurm_place places[8];
    assert_int_equal(slurm_places_name(names, list, "gpu10", places, 8), ARRAY_LEN(wanted));
    for (unsigned i = 0; i < ARRAY_LEN(wanted); i++)
        assert_string_equal(places[i].node, wanted[i]);
    assert_int_equal(slurm_places_name(names, list, "login", places, 1), 1);
    assert_string_equal(places[0].node, "gpu08");
}

static void test_other_steps(void **state)
{
    (void)state;
    static const struct job_spec own = {.site_count = 2, .sites = {{.name = "a"}, {.name = "ab"}}};
    static const char ours[] = "StepId=7.batch UserId=0 Name=batch\nStepId=7.extern Name=extern\n"
                               "StepId=7.interactive Name=interactive\n"
                               "StepId=7.0 UserId=0 Name=viaduct-a.1 Network=(null)\n"
                               "StepId=7.1 UserId=0 Name=viaduct-ab\n";
    assert_false(slurm_has_other_steps("Job step 7 not found. 1\n", NULL));
    assert_false(slurm_has_other_steps(ours, &own));
    assert_true(slurm_has_other_steps(ours, NULL));
    assert_true(slurm_has_other_steps("StepId=7+0.3 Name=bash\nStepId=7.4 Name=viaduct-a\n", &own));
    assert_true(slurm_has_other_steps("StepId=7.3 Name=viaduct-a-test\n", &own));
}

static void test_requested_gpus(void **state)
{
    (void)state;
    static const struct {
        const char *tres;
        unsigned gpus;
    } cases[] = {{"gpu:4", 4},
                 {"gres:gpu:h100:4", 4},
                 {"gres/gpu=8", 8},
                 {"gres/gpu", 1},
                 {"gres/gpu:1g.5gb", 1},
                 {"gres/gpu:a:2,gres/nic:4,gres/gpu:b:1", 3},
                 {"gres/gpumem:8000,gres/shard:2", 0},
                 {"gres", 0},
                 {"N/A", 0}};
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++)
        assert_int_equal(slurm_gpus_in(cases[i].tres), cases[i].gpus);
    struct slurm_job job;
    slurm_job_parse("JobId=8 HetJobId=8 HetJobOffset=0 JobState=RUNNING\n"
                    "JobId=9 HetJobId=8 HetJobOffset=1 JobState=RUNNING TresPerNode=gres/gpu:4\n",
                    &job);
    assert_true(job.node_gpus[0] == 0 && job.node_gpus[1] == 4);
    assert_int_equal(slurm_step_gpus(&(struct job_site){.gpus = GPUS_AUTO}, 4), 4);
    assert_int_equal(slurm_step_gpus(&(struct job_site){.gpus = 2}, 0), 2);
    assert_int_equal(slurm_step_gpus(&(struct job_site){.gpus = 0}, 4), 0);
    /* the user has asked for fewer */
    assert_int_equal(
        slurm_step_gpus(&(struct job_site){.gpus = GPUS_AUTO,
                                           .slurm = {.srun_count = 1, .srun = {"--gres=gpu:1"}}},
                        4),
        0);
}

/* ---- what Slurm says ---- */
static void test_states_are_total(void **state)
{
    (void)state;
    for (unsigned s = 1; s < SLURM_STATES; s++) {
        assert_non_null(slurm_state_name((enum slurm_state)s));
        assert_int_equal(slurm_state_of(slurm_state_name((enum slurm_state)s)), s);
        assert_true(slurm_why_silent((enum slurm_state)s) < CAUSES);
    }
    assert_int_equal(slurm_state_of("CANCELLED by 1000"), SLURM_CANCELLED);
    assert_int_equal(slurm_state_of("CANCELLED+"), SLURM_CANCELLED);
    assert_int_equal(slurm_state_of("REQUEUE_FED"), SLURM_UNKNOWN);
    assert_int_equal(slurm_state_of(""), SLURM_UNKNOWN);
    assert_int_equal(slurm_why_silent(SLURM_UNKNOWN), CAUSE_REQUEUED);
    assert_int_equal(slurm_why_silent(SLURM_PREEMPTED), CAUSE_PREEMPTION);
}

static void test_show_job(void **state)
{
    (void)state;
    struct slurm_job j;
    setenv("TZ", "UTC", 1);
    tzset();
    /* 22.05, in grace time */
    slurm_job_parse("JobId=3 JobName=a UserId=root(0) JobState=RUNNING Reason=None "
                    "Dependency=(null) Requeue=1 Restarts=2 BatchFlag=1 ExitCode=0:0 "
                    "StartTime=2026-11-25T01:04:21 EndTime=2026-11-25T01:34:21 "
                    "PreemptEligibleTime=2026-11-25T01:04:21 PreemptTime=2026-11-25T01:05:00 "
                    "SuspendTime=None \n",
                    &j);
    assert_true(j.known && j.state == SLURM_RUNNING && j.restarts == 2 && j.end_s == 1795570461 &&
                j.preempt_s == 1795568700 && !j.time_limit_reason);
    /* 20.11 and older: no PreemptEligibleTime; PreemptTime=None */
    slurm_job_parse("JobId=7 JobName=JobState=FAILED JobState=COMPLETING Reason=TimeLimit "
                    "Restarts=0 EndTime=2026-11-25T01:34:21 PreemptTime=None",
                    &j);
    assert_true(j.state == SLURM_COMPLETING && j.time_limit_reason && j.preempt_s == 0);
    /* 23.11: an end that is not known; two records of a heterogeneous job */
    slurm_job_parse("JobId=8 HetJobId=8 HetJobOffset=0 JobState=PENDING Reason=BeginTime "
                    "EndTime=Unknown\nJobId=9 JobState=RUNNING EndTime=2026-11-25T01:34:21",
                    &j);
    assert_true(j.state == SLURM_PENDING && j.end_s == 0);
    char address[64];
    slurm_node_address("NodeName=n1 Arch=x86_64 CoresPerSocket=4 Gres=(null) NodeAddr=10.1.2.3 "
                       "NodeHostName=n1 Port=6818",
                       address, sizeof address);
    assert_string_equal(address, "10.1.2.3");
    slurm_node_address("Node n9 not found", address, sizeof address);
    assert_string_equal(address, "");
    slurm_job_parse("slurm_load_jobs error: Invalid job id specified", &j);
    assert_false(j.known);
}

/* A site's wrapper of the commands, or a welcome text, says more than was asked for. */
static void test_answers_between_other_lines(void **state)
{
    (void)state;
    static const struct {
        const char *text, *id, *cluster;
    } good[] = {
        {"4711\n", "4711", ""},
        {"4711;west\n", "4711", "west"},
        {"\nWelcome to the cluster\n4711\n", "4711", ""},
        {"4711\nYou have 3 jobs.\n2 nodes are down\n", "4711", ""},
        {"Submitted batch job 4711\n", "4711", ""},
        {"hello\r\nSubmitted batch job 4711 on cluster west\r\n", "4711", "west"},
    };
    static const char *const bad[] = {"",
                                      "\n",
                                      "Welcome\n",
                                      "4711 jobs wait\n",
                                      "Submitted batch job\n",
                                      "12345678901234567890123456789012345678901234567890\n"};
    char id[24], cluster[64];
    for (unsigned i = 0; i < ARRAY_LEN(good); i++) {
        assert_true(slurm_submitted(good[i].text, id, sizeof id, cluster, sizeof cluster));
        assert_string_equal(id, good[i].id);
        assert_string_equal(cluster, good[i].cluster);
    }
    for (unsigned i = 0; i < ARRAY_LEN(bad); i++)
        assert_false(slurm_submitted(bad[i], id, sizeof id, cluster, sizeof cluster));
    struct slurm_job j;
    slurm_job_parse("Maintenance: EndTime=2031-01-01T00:00:00 JobState=FAILED\nJobId=8 HetJobId=8 "
                    "JobState=RUNNING Restarts=1 EndTime=Unknown\nRestarts=9",
                    &j);
    assert_true(j.known && j.heterogeneous && j.state == SLURM_RUNNING && j.restarts == 1 &&
                j.end_s == 0);
}

static void test_why_term(void **state)
{
    (void)state;
    struct slurm_job running = {.known = true, .state = SLURM_RUNNING}, preempted = running,
                     timeout = running, unknown = {0}, gone = running;
    preempted.preempt_s = 50;
    timeout.time_limit_reason = true;
    gone.state = SLURM_PREEMPTED;
    assert_int_equal(slurm_why_term(&preempted, false, 1000, 100), CAUSE_PREEMPTION);
    assert_int_equal(slurm_why_term(&preempted, true, 1000, 100), CAUSE_PREEMPTION);
    assert_int_equal(slurm_why_term(&gone, false, 1000, 100), CAUSE_PREEMPTION);
    assert_int_equal(slurm_why_term(&timeout, false, 0, 100), CAUSE_TIME_LIMIT);
    assert_int_equal(slurm_why_term(&running, true, 1000, 100), CAUSE_TIME_LIMIT);
    assert_int_equal(slurm_why_term(&running, false, 1000, 1000), CAUSE_TIME_LIMIT);
    assert_int_equal(slurm_why_term(&running, false, 1000, 999), CAUSE_CANCELLED);
    assert_int_equal(slurm_why_term(&unknown, false, 0, 999), CAUSE_CANCELLED);
    assert_int_equal(slurm_why_term(&unknown, false, 900, 999), CAUSE_TIME_LIMIT);
}

/* ---- the book ---- */
static struct slurm_book book_of(const char *lines)
{
    struct slurm_book b;
    struct err e = ERR_INIT;
    assert_ok(slurm_book_parse(lines, &b, &e));
    return b;
}

static void test_budgets(void **state)
{
    (void)state;
    const uint32_t retries[RETRIES] = {2, 1, 0, 1};
    struct slurm_book b = book_of("");
    assert_true(b.starts == 0 && !b.open && b.last == CAUSE_NONE);
    assert_true(slurm_may_retry(&b, CAUSE_TIME_LIMIT, retries) &&
                !slurm_may_retry(&b, CAUSE_NODE_FAILURE, retries));
    assert_false(slurm_may_retry(&b, CAUSE_CANCELLED, retries) ||
                 slurm_may_retry(&b, CAUSE_NONE, retries));
    b = book_of("start 7 0 a1 100\nend time_limit 200\nstart 7 1 a1 210\nend time_limit 300\nstart "
                "7 2 a1 400\n");
    assert_true(b.open && b.starts == 3 && b.job == 7 && b.restart == 2 &&
                b.used[CAUSE_TIME_LIMIT] == 2);
    assert_false(slurm_may_retry(&b, CAUSE_TIME_LIMIT, retries));
    /* each cause has its own */
    assert_true(slurm_may_retry(&b, CAUSE_PREEMPTION, retries));
    /* submitted again by the run itself: the same series; by hand: a new one */
    assert_int_equal(book_of("start 7 0 a1 1\nend time_limit 2\nresubmitted\nstart 8 0 a1 3\n")
                         .used[CAUSE_TIME_LIMIT],
                     1);
    assert_int_equal(
        book_of("start 7 0 a1 1\nend time_limit 2\nstart 8 0 a1 3\n").used[CAUSE_TIME_LIMIT], 0);
    b = book_of("start 7 0 a1 1\nend cancelled 20\n");
    assert_true(!b.open && b.last == CAUSE_CANCELLED && b.last_s == 20);
    /* the host died while it wrote */
    assert_int_equal(book_of("start 7 0 a1 1\nend time_li").open, true);
}

static void test_damaged_book(void **state)
{
    (void)state;
    static const char *const bad[] = {"begin 7\n", "end by_magic 7\n", "start x\n", "resubmitted\n",
                                      "\n"};
    struct slurm_book b;
    char line[400];
    for (unsigned i = 0; i < ARRAY_LEN(bad); i++) {
        struct err e = ERR_INIT;
        assert_int_equal(slurm_book_parse(bad[i], &b, &e), ERR_CORRUPT);
        assert_non_null(strstr(e.text, "line 1"));
    }
    struct err e = ERR_INIT;
    memset(line, 'a', sizeof line);
    line[sizeof line - 1] = '\0';
    assert_int_equal(slurm_book_parse(line, &b, &e), ERR_CORRUPT);
}

static void test_a_command_that_is_not_there(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    char out[8];
    const char *const none[] = {"no-such-command-of-slurm", NULL};
    assert_int_equal(slurm_command(none, 300, out, sizeof out, &e), ERR_NOT_FOUND);
    assert_non_null(strstr(e.text, "slurm-client"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_script),
        cmocka_unit_test(test_script_of_a_site_that_joins),
        cmocka_unit_test(test_nothing_ends_a_line),
        cmocka_unit_test(test_a_value_is_one_option),
        cmocka_unit_test(test_output),
        cmocka_unit_test(test_steps),
        cmocka_unit_test(test_names_of_nodes),
        cmocka_unit_test(test_other_steps),
        cmocka_unit_test(test_requested_gpus),
        cmocka_unit_test(test_states_are_total),
        cmocka_unit_test(test_show_job),
        cmocka_unit_test(test_why_term),
        cmocka_unit_test(test_budgets),
        cmocka_unit_test(test_damaged_book),
        cmocka_unit_test(test_answers_between_other_lines),
        cmocka_unit_test(test_a_command_that_is_not_there),
    };
    return cmocka_run_group_tests_name("slurm", tests, NULL, NULL);
}
