/* The states of the run, of copies and of gangs: each pair is tried, and only the moves drawn here
 * are made. Any other one ends the process. */
#include "tests/unit/unit.h"

#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include "coordinator/core/core_private.h"

/* A row for each state that is left: x a move, = no change. */
static const char *const PHASES[] = {
    /* to:             recovering, running, finishing, stopping, done, failed */
    [CORE_RECOVERING] = "=x..xx", /* also to the end of a run that is over */
    [CORE_RUNNING] = ".=xxxx",    /* not back */
    [CORE_FINISHING] = ".x=.xx",  /* back by a rollback */
    [CORE_STOPPING] = "..x=xx",   /* not back */
    [CORE_DONE] = "....=.",       /* for good */
    [CORE_FAILED] = ".....=",     /* for good */
};
static const char *const COPIES[] = {
    /* to:        none, primary, in sync, copying */
    [COPY_NONE] = "=..x",
    [COPY_PRIMARY] = "x=..",
    [COPY_SYNC] = "xx=.",
    [COPY_COPYING] = "x.x=",
};
static const char *const GANGS[] = {
    /* to:         away, parked, placed */
    [GANG_AWAY] = "=x.",
    [GANG_PARKED] = "x=x",
    [GANG_PLACED] = "xx=",
};

static struct core *core;

static unsigned enter_phase(unsigned from, unsigned to)
{
    core->phase = from;
    core_enter(core, to);
    return core->phase;
}

static unsigned enter_copy(unsigned from, unsigned to)
{
    struct view_shard shard = {.copy_count = 2, .copy = {{0, COPY_NONE}, {1, (uint8_t)from}}};
    copy_enter(&shard, 1, to);
    return shard.copy[1].role;
}

static unsigned enter_gang(unsigned from, unsigned to)
{
    core->next.gang[1].wanted = from != GANG_AWAY;
    core->gang[1].parked = from == GANG_PARKED;
    gang_enter(core, 1, to);
    return gang_place(core, 1);
}

static bool makes(unsigned (*enter)(unsigned from, unsigned to), unsigned from, unsigned to)
{
    int status = 0;
    pid_t child = fork();
    if (child == 0) {
        setrlimit(RLIMIT_CORE, &(struct rlimit){0});
        close(STDERR_FILENO);
        _exit(enter(from, to) == to ? 0 : 1);
    }
    assert_int_equal(waitpid(child, &status, 0), child);
    assert_false(WIFEXITED(status) && WEXITSTATUS(status) == 1);
    return WIFEXITED(status) && WEXITSTATUS(status) == 0;
}

static void walk(const char *const *table, unsigned states,
                 unsigned (*enter)(unsigned from, unsigned to))
{
    for (unsigned from = 0; from < states; from++)
        for (unsigned to = 0; to < states; to++)
            if (makes(enter, from, to) != (table[from][to] != '.'))
                fail_msg("from state %u to %u: '%c' is expected", from, to, table[from][to]);
}

static void only_the_drawn_moves_are_made(void **state)
{
    (void)state;
    core = calloc(1, core_size());
    assert_non_null(core);
    walk(PHASES, ARRAY_LEN(PHASES), enter_phase);
    walk(COPIES, ARRAY_LEN(COPIES), enter_copy);
    walk(GANGS, ARRAY_LEN(GANGS), enter_gang);
    free(core);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(only_the_drawn_moves_are_made)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
