/* Commands, run without a shell and never waited for without end: a slurmctld that is down must not
 * hold a run up. */
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/launch/launch.h"

bool command_find(const char *name, char *out, size_t size)
{
    char copy[PATH_MAX], *rest = copy;
    const char *path = getenv("PATH");
    snprintf(copy, sizeof copy, "%s", path && *path ? path : "/usr/local/bin:/usr/bin:/bin");
    for (char *dir; (dir = strsep(&rest, ":"));)
        if (*dir == '/' && snprintf(out, size, "%s/%s", dir, name) < (int)size &&
            access(out, X_OK) == 0)
            return true;
    return false;
}

static void child(const char *program, const char *const *argv, char **env, const int fd[2],
                  const int why[2])
{
    process_before_exec(false);
    process_close_at_exec(STDERR_FILENO + 1); /* also the run's lock */
    int in = open("/dev/null", O_RDONLY | O_CLOEXEC);
    if (in >= 0 && dup2(in, STDIN_FILENO) >= 0 && dup2(fd[1], STDOUT_FILENO) >= 0 &&
        dup2(why[1], STDERR_FILENO) >= 0)
        execve(program, (char *const *)(uintptr_t)argv, env);
    _exit(127);
}

struct stream {
    int fd;
    char *at;
    size_t size, used;
    bool open;
};

static void drain(struct stream *s)
{
    char more[512];
    ssize_t n = read(s->fd, more, sizeof more);
    if (n == 0 || (n < 0 && errno != EINTR && errno != EAGAIN))
        s->open = false;
    for (ssize_t i = 0; i < n && s->used + 1 < s->size; i++)
        s->at[s->used++] = more[i];
    s->at[s->used] = '\0';
}

/* Until both streams end; false: it took too long. */
static bool read_both(struct stream s[2], uint64_t timeout_ms)
{
    uint64_t until = clock_now_ms() + timeout_ms;
    while (s[0].open || s[1].open) {
        struct pollfd p[2] = {{s[0].open ? s[0].fd : -1, POLLIN, 0},
                              {s[1].open ? s[1].fd : -1, POLLIN, 0}};
        uint64_t now = clock_now_ms();
        if (now >= until)
            return false;
        if (poll(p, 2, (int)MIN(until - now, (uint64_t)1000)) < 0 && errno != EINTR)
            return false;
        for (unsigned i = 0; i < 2; i++)
            if (s[i].open && p[i].revents)
                drain(&s[i]);
    }
    return true;
}

static const char *last_line(char *text)
{
    size_t n = strlen(text);
    while (n > 0 && (text[n - 1] == '\n' || text[n - 1] == ' '))
        text[--n] = '\0';
    char *line = strrchr(text, '\n');
    return line ? line + 1 : text;
}

int command_run(const char *const *argv, enum program_kind kind, uint64_t timeout_ms, char *out,
                size_t size, struct err *err)
{
    return command_run_with(argv, NULL, kind, timeout_ms, out, size, err);
}

int command_run_with(const char *const *argv, const char *const *variables, enum program_kind kind,
                     uint64_t timeout_ms, char *out, size_t size, struct err *err)
{
    char program[PATH_MAX], words[8192] = "";
    int fd[2], why[2];
    if (!command_find(argv[0], program, sizeof program))
        return err_set(err, ERR_NOT_FOUND, "there is no `%s` on the PATH of this host", argv[0]);
    if (pipe2(fd, O_CLOEXEC) < 0)
        return err_errno(err, errno, "cannot start %s", argv[0]);
    if (pipe2(why, O_CLOEXEC) < 0) {
        int no = errno;
        close(fd[0]);
        close(fd[1]);
        return err_errno(err, no, "cannot start %s", argv[0]);
    }
    out[0] = '\0';
    char **env = environment_for(kind, variables);
    pid_t pid = process_fork();
    int no = errno;
    if (pid == 0)
        child(program, argv, env, fd, why);
    free(env);
    close(fd[1]);
    close(why[1]);
    struct stream s[2] = {{fd[0], out, size, 0, true}, {why[0], words, sizeof words, 0, true}};
    bool in_time = pid > 0 && read_both(s, timeout_ms);
    close(fd[0]);
    close(why[0]);
    if (pid < 0)
        return err_errno(err, no, "cannot start %s", argv[0]);
    struct process_end end;
    if (!in_time)
        kill(pid, SIGKILL);
    process_wait(pid, &end);
    if (!in_time)
        return err_set(err, ERR_TEMPORARY, "`%s` did not answer within %llu s", argv[0],
                       (unsigned long long)(timeout_ms / 1000));
    if (end.code == 0)
        return 0;
    if (end.signo)
        return err_set(err, ERR_TEMPORARY, "`%s` was killed by signal %d", argv[0], end.signo);
    snprintf(out, size, "%s", words);
    return err_set(err, ERR_FAILED, "`%s` failed: %.400s", argv[0],
                   words[0] ? last_line(words) : "no output");
}
