/* A child polls the command, so a warning also ends each wait of `viaduct join` for the run. */
#include "run/join/join_warning.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/launch/launch.h"

#define VARIABLE "VIADUCT_LEAVE_WHEN"
/* A shell gives a syntax error the code of an ordinary "no". */
#define SCRIPT "printf '%s\\n' \"$" VARIABLE "\" | /bin/sh -n || exit 126; eval \"$" VARIABLE "\""

enum { EVERY_MS = 5000, LIMIT_MS = 10000, PATH_BYTES = PATH_MAX + 32 };
enum { CANNOT_RUN = 126, NOT_FOUND = 127, TOO_SLOW = -1 };

static volatile sig_atomic_t watcher, spares_sigterm;

static const char *mark_of(const char *dir, unsigned node, char out[PATH_BYTES])
{
    (void)snprintf(out, PATH_BYTES, "%s/state/warned.%u", dir, node);
    return out;
}

static int write_mark(const char *dir, unsigned node, struct err *err)
{
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, "%s/state", dir);
    TRY(rundir_make(dir, err));
    TRY(rundir_make(path, err));
    return fs_publish_file(&fs_real, mark_of(dir, node, path), "", 0, err);
}

/* Sleeps until that time, or until a child has ended. command: the group that ends with this
 * process, or 0. */
static void pause_until(uint64_t until_ms, pid_t command)
{
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, SIGCHLD);
    sigaddset(&set, SIGTERM);
    const uint64_t now_ms = clock_now_ms(), left_ms = until_ms - MIN(now_ms, until_ms);
    const struct timespec left = {(time_t)(left_ms / 1000), (long)(left_ms % 1000) * 1000000};
    if (sigtimedwait(&set, NULL, &left) != SIGTERM)
        return;
    if (command)
        kill(-command, SIGKILL);
    _exit(0);
}

/* Runs the command, and returns its exit code, or TOO_SLOW. */
static int ask(void)
{
    const struct launch what = {.program = "/bin/sh",
                                .argv = (const char *const[]){"-c", SCRIPT, NULL},
                                .output_path = "/dev/null",
                                .keep_fd = -1,
                                .own_session = true,
                                .dies_with_us = true,
                                .kind = PROGRAM_APART};
    const uint64_t until_ms = clock_now_ms() + LIMIT_MS;
    struct process_end end;
    pid_t command = 0;
    if (launch_local(&what, &command, &(struct err)ERR_INIT) < 0)
        return CANNOT_RUN;
    while (process_look(command, &end) == PROCESS_RUNS) {
        if (clock_now_ms() >= until_ms) {
            kill(-command, SIGKILL);
            process_wait(command, &end);
            return TOO_SLOW;
        }
        pause_until(until_ms, command);
    }
    return process_exit_code(end);
}

static bool tell_trouble(const char *verb, int code)
{
    const char *what = code == TOO_SLOW     ? "gave no answer within 10 s"
                       : code == NOT_FOUND  ? "needs a program that was not found (code 127)"
                       : code == CANNOT_RUN ? "cannot run (code 126)"
                                            : NULL;
    if (what)
        (void)fprintf(stderr,
                      "viaduct %s: warning: the command of --leave-when %s, so this machine may "
                      "miss a warning; try the command in a shell\n",
                      verb, what);
    return what;
}

static void tell_first_answer(int *fd, bool is_warned)
{
    if (*fd >= 0 && (write(*fd, &is_warned, sizeof is_warned) < 0 || close(*fd) < 0))
        _exit(1);
    *fd = -1;
}

[[noreturn]] static void watch(const struct join_request *q, const char *dir, pid_t parent, int fd)
{
    struct err err = ERR_INIT;
    bool has_told = false;
    if (prctl(PR_SET_PDEATHSIG, SIGTERM) < 0 || getppid() != parent)
        _exit(1);
    for (;;) {
        const uint64_t next_ms = clock_now_ms() + EVERY_MS;
        const int code = ask();
        if (code == 0)
            break;
        has_told = has_told || tell_trouble(q->verb, code);
        tell_first_answer(&fd, false);
        while (clock_now_ms() < next_ms)
            pause_until(next_ms, 0);
    }
    if (write_mark(dir, q->node, &err) < 0)
        (void)fprintf(stderr, "viaduct %s: warning: %s\n", q->verb, err.text);
    (void)fprintf(stderr, "the command of --leave-when has succeeded, so site %s %s\n", q->site,
                  fd >= 0 ? "does not join" : "leaves");
    if (fd < 0 && getppid() == parent)
        kill(parent, SIGTERM);
    tell_first_answer(&fd, true);
    _exit(0);
}

int warning_watch(const struct join_request *q, const char *dir, bool *is_warned, struct err *err)
{
    char mark[PATH_BYTES];
    int fds[2];
    *is_warned = false;
    unlink(mark_of(dir, q->node, mark));
    /* The other nodes of a Slurm job inherit it. */
    if (q->leave_when && setenv(VARIABLE, q->leave_when, 1) < 0)
        return err_errno(err, errno, "cannot set " VARIABLE);
    const char *command = getenv(VARIABLE);
    if (!command || !command[strspn(command, " \t\n")]) /* a blank command would succeed */
        return 0;
    if (pipe2(fds, O_CLOEXEC) < 0)
        return err_errno(err, errno, "cannot create a pipe");
    const pid_t parent = getpid(), child = process_fork();
    const int why = errno;
    if (child == 0) {
        close(fds[0]);
        watch(q, dir, parent, fds[1]);
    }
    watcher = child;
    close(fds[1]);
    while (read(fds[0], is_warned, sizeof *is_warned) < 0 && errno == EINTR)
        continue;
    close(fds[0]);
    return child < 0 ? err_errno(err, why, "cannot start the command of --leave-when") : 0;
}

bool warning_repeats_wish(int signo, pid_t sender, bool is_leaving)
{
    if (signo != SIGTERM || watcher <= 0)
        return false;
    if (sender == watcher) {
        spares_sigterm = !is_leaving;
        return is_leaving;
    }
    const bool is_spared = spares_sigterm;
    spares_sigterm = false;
    return is_spared;
}
