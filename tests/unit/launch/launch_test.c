/* Launches amid signals, commands that hang, the environment of other programs, the worlds of other
 * launchers. */
#include <signal.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <unistd.h>

#include "jobs/launch/launch.h"
#include "tests/unit/unit.h"

/* ---- processes ---- */
static void on_alarm(int signo)
{
    (void)signo;
}

/* A signal in the middle of a launch hides no failure of it. */
static void test_signals_in_the_middle_of_a_launch(void **state)
{
    (void)state;
    static const char *const argv[] = {NULL};
    /* without SA_RESTART, as `viaduct join` has it */
    const struct sigaction handler = {.sa_handler = on_alarm};
    const struct itimerval often = {{0, 10000}, {0, 10000}}, never = {{0, 0}, {0, 0}};
    struct launch what = {.program = "/nowhere/program", .argv = argv, .keep_fd = -1};
    unsigned hidden = 0;
    assert_int_equal(sigaction(SIGALRM, &handler, NULL), 0);
    assert_int_equal(setitimer(ITIMER_REAL, &often, NULL), 0);
    for (unsigned i = 0; i < 200; i++) {
        struct err e = ERR_INIT;
        pid_t pid = 0;
        hidden += launch_local(&what, &pid, &e) == 0;
    }
    assert_int_equal(setitimer(ITIMER_REAL, &never, NULL), 0);
    assert_int_equal(hidden, 0);
    assert_int_equal(waitpid(-1, NULL, WNOHANG), -1); /* and leaves no dead child behind */
}

/* ---- commands ---- */
static void test_commands(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    char out[8];
    const char *const good[] = {"printf", "%s", "much more than fits", NULL},
                      *const bad[] = {"sh", "-c", "echo one >&2; echo two >&2; exit 3", NULL};
    const char *const hangs[] = {"sleep", "60", NULL}, *const none[] = {"no-such-command-of-slurm",
                                                                        NULL};
    assert_ok(command_run(good, PROGRAM_ASKS, 10000, out, sizeof out, &e));
    assert_string_equal(out, "much mo");
    assert_int_equal(command_run(bad, PROGRAM_ASKS, 10000, out, sizeof out, &e), ERR_FAILED);
    assert_string_equal(out, "one\ntwo");
    assert_non_null(strstr(e.text, "two"));
    assert_null(strstr(e.text, "one"));
    uint64_t begin = clock_now_ms();
    assert_int_equal(command_run(hangs, PROGRAM_ASKS, 300, out, sizeof out, &e), ERR_TEMPORARY);
    assert_true(clock_now_ms() - begin < 20000);
    assert_int_equal(command_run(none, PROGRAM_ASKS, 300, out, sizeof out, &e), ERR_NOT_FOUND);
}

/* ---- environment ---- */
static const char *value_in(char **env, const char *name)
{
    size_t n = strlen(name);
    const char *found = NULL;
    for (; *env; env++)
        if (strncmp(*env, name, n) == 0 && (*env)[n] == '=') {
            assert_null(found); /* once */
            found = *env + n + 1;
        }
    return found;
}

static void test_environment_of_other_programs(void **state)
{
    (void)state;
    /* a letter for each kind that gets it: Asks, Sbatch, sRun, Mpirun, aPart */
    static const struct {
        const char *name, *reaches;
    } cases[] = {
        {"VIADUCT_STEP_PROGRAM", "ARMP"},
        {"USERS_OWN", "ASRMP"},
        {"SBATCH_ACCOUNT", "ASRMP"},
        {"SLURM_CONF", "ASRMP"},
        {"SLURM_JWT", "ASMP"},
        {"SBATCH_SIGNAL", "ARMP"},
        {"SBATCH_NO_REQUEUE", "ARMP"},
        {"SLURM_MEM_PER_CPU", "AP"},
        {"SLURM_TIMELIMIT", "AP"},
        {"SLURM_HET_SIZE", "ARP"},
        {"SLURM_RESTART_COUNT", "ARP"},
        {"SLURM_JOB_ID", "ARP"},
        {"SLURM_CPU_BIND", "AP"},
        {"SRUN_CPUS_PER_TASK", "AP"},
        {"SQUEUE_STATES", "SRMP"},
        {"SACCT_FORMAT", "SRMP"},
        {"SCONTROL_ALL", "SRMP"},
        {"SINFO_FORMAT", "SRMP"},
        {"LANG", "SRMP"},
        {"OMPI_COMM_WORLD_RANK", ""},
        {"OMPI_MCA_btl", "ASRMP"},
        {"OMPI_MCA_orte_app_num", ""},
        {"PMIX_RANK", ""},
        {"PMIX_MCA_gds", "ASRMP"},
        {"PMIX_INSTALL_PREFIX", "ASRMP"},
        {"PMI_SIZE", ""},
        {"PRTE_MCA_rmaps_default_mapping_policy", "ASRMP"},
    };
    static const struct {
        enum program_kind kind;
        char letter;
    } kinds[] = {{PROGRAM_ASKS, 'A'},
                 {PROGRAM_SBATCH, 'S'},
                 {PROGRAM_SRUN, 'R'},
                 {PROGRAM_MPIRUN, 'M'},
                 {PROGRAM_APART, 'P'}};
    const char *const more[] = {"USERS_OWN=ours", "NEW=1", NULL};
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++)
        assert_int_equal(setenv(cases[i].name, "x", 1), 0);
    assert_int_equal(setenv("SLURM_TIME_FORMAT", "relative", 1), 0);
    for (unsigned k = 0; k < ARRAY_LEN(kinds); k++) {
        char **env = environment_for(kinds[k].kind, NULL);
        for (unsigned i = 0; i < ARRAY_LEN(cases); i++)
            if (!value_in(env, cases[i].name) != !strchr(cases[i].reaches, kinds[k].letter))
                fail_msg("%s and %c", cases[i].name, kinds[k].letter);
        const char *format = value_in(env, "SLURM_TIME_FORMAT");
        if (kinds[k].kind == PROGRAM_ASKS)
            assert_string_equal(format, "standard");
        free(env);
    }
    char **env = environment_for(PROGRAM_OURS, more);
    assert_string_equal(value_in(env, "USERS_OWN"), "ours");
    assert_string_equal(value_in(env, "NEW"), "1");
    assert_string_equal(value_in(env, "PMI_SIZE"), "x");
    free(env);
    environment_leave_world();
    assert_null(getenv("PMI_SIZE"));
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++)
        unsetenv(cases[i].name);
    unsetenv("SLURM_TIME_FORMAT");
}

static void test_worlds_of_other_launchers(void **state)
{
    (void)state;
    static const struct {
        const char *variables[4], *launcher;
        unsigned rank;
    } cases[] = {
        {{"PMI_RANK=1", "PMI_SIZE=2"}, "MPICH", 1},
        {{"PMI_RANK=0", "PMI_SIZE=1"}, NULL, 0},
        {{"SLURM_PROCID=0", "SLURM_STEP_NUM_TASKS=4"}, "srun", 0},
        {{"SLURM_PROCID=0", "SLURM_STEP_NUM_TASKS=1"}, NULL, 0},
        {{"SLURM_PROCID=0"}, NULL, 0},
        {{"SLURM_PROCID=0", "SLURM_STEP_NUM_TASKS=4", "SLURM_PTY_PORT=1"}, NULL, 0},
    };
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        for (const char *const *v = cases[i].variables; *v; v++)
            assert_int_equal(putenv((char *)(uintptr_t)*v), 0);
        struct foreign_world w = foreign_world_read();
        assert_int_equal(!w.launcher, !cases[i].launcher);
        assert_true(!w.launcher || (strstr(w.launcher, cases[i].launcher) &&
                                    w.rank == cases[i].rank && w.processes > 1));
        for (const char *const *v = cases[i].variables; *v; v++) {
            char name[64];
            snprintf(name, sizeof name, "%.*s", (int)strcspn(*v, "="), *v);
            unsetenv(name);
        }
    }
    static const char *const said[][2] = {
        {"mpirun (Open MPI) 4.1.4\n\nReport bugs to http://www.open-mpi.org/community/help/\n",
         "Open MPI 4.1.4"},
        {"Welcome\nHYDRA build details:\n    Version:                                 4.0.2\n    "
         "Release Date: Thu",
         "MPICH 4.0.2"},
        {"Intel(R) MPI Library for Linux* OS, Version 2021.8 Build 20221129 (id: 339ec755a1)\n",
         "Intel MPI 2021.8"},
        {"x 1.2\n", "an unknown MPI"}};
    char name[64];
    for (unsigned i = 0; i < ARRAY_LEN(said); i++) {
        mpirun_name(said[i][0], name, sizeof name);
        assert_string_equal(name, said[i][1]);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_signals_in_the_middle_of_a_launch),
        cmocka_unit_test(test_commands),
        cmocka_unit_test(test_environment_of_other_programs),
        cmocka_unit_test(test_worlds_of_other_launchers),
    };
    return cmocka_run_group_tests_name("launch", tests, NULL, NULL);
}
