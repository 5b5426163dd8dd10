/* Slurm's commands. */
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/launch/launch.h"
#include "slurm/slurm.h"

#define ANSWER_BYTES_MAX (16 << 20)
#define PAUSE_MAX_S 10u

int slurm_find(const char *name, char *out, size_t size, struct err *err)
{
    if (command_find(name, out, size))
        return 0;
    return err_set(err, ERR_NOT_FOUND,
                   "`%s` is not on the PATH of this host; install Slurm's commands (Debian: apt "
                   "install slurm-client)",
                   name);
}

int slurm_command(const char *const *argv, uint64_t timeout_ms, char *out, size_t size,
                  struct err *err)
{
    char program[PATH_MAX];
    TRY(slurm_find(argv[0], program, sizeof program, err));
    bool submits = strcmp(argv[0], "sbatch") == 0 && argv[1] && strcmp(argv[1], "--version") != 0;
    return command_run(argv, submits ? PROGRAM_SBATCH : PROGRAM_ASKS, timeout_ms, out, size, err);
}

/* A list that is cut off would say that a job is not there. */
static int ask_once(const char *const *argv, bool (*whole)(const char *text), char *out,
                    struct err *err)
{
    out[0] = '\0';
    int rc = slurm_command(argv, SLURM_COMMAND_MS, out, ANSWER_BYTES_MAX, err);
    enum slurm_outcome outcome = slurm_outcome_of(rc, out);
    if (outcome == SLURM_LOST || outcome == SLURM_NOT_SENT)
        return err->code = ERR_TEMPORARY;
    if (rc == 0 && strlen(out) == ANSWER_BYTES_MAX - 1)
        return err_set(err, ERR_FAILED, "the answer of `%s` is too long", argv[0]);
    if (rc == 0 && whole && !whole(out))
        return err_set(err, ERR_TEMPORARY, "the answer of `%s` is incomplete", argv[0]);
    return rc;
}

int slurm_ask(const char *const *argv, uint64_t until_ms, bool (*whole)(const char *text),
              char **out, struct err *err)
{
    struct err last = ERR_INIT;
    int rc;
    *out = malloc(ANSWER_BYTES_MAX);
    CHECK(*out != NULL);
    for (unsigned n = 0;
         (rc = ask_once(argv, whole, *out, &last)) == ERR_TEMPORARY && clock_now_ms() < until_ms;
         n++) {
        if (n == 0)
            fprintf(stderr, "viaduct: %s; asking again for up to %llu s\n", last.text,
                    (unsigned long long)(until_ms - MIN(until_ms, clock_now_ms())) / 1000);
        sleep(MIN(SLURM_PAUSE_S * (n + 1), PAUSE_MAX_S)); /* the controller has enough to do */
    }
    if (rc == 0)
        return 0;
    free(*out);
    *out = NULL;
    *err = last;
    return rc;
}
