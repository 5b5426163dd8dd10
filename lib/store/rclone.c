/* Runs rclone once, with a deadline and a limit on its output. */
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/store/private.h"

/* rclone ends a silent connection itself. This deadline is for a store that only trickles. */
enum { DEADLINE_MS = 240000, SLOWEST_BYTES_PER_MS = 50, FILE_MS = 1000 };
enum { LOG_BYTES = 16384, EXIT_NO_FOLDER = 3, EXIT_NO_FILE = 4 };

static int find_tool(char out[PATH_MAX], struct err *err)
{
    struct stat st;
    for (const char *path = getenv("PATH"); path && *path;) {
        int n = (int)strcspn(path, ":");
        if (n && snprintf(out, PATH_MAX, "%.*s/rclone", n, path) < PATH_MAX &&
            access(out, X_OK) == 0 && stat(out, &st) == 0 && S_ISREG(st.st_mode))
            return 0;
        path += n + (path[n] == ':');
    }
    return err_set(err, ERR_USAGE,
                   "object stores need the program rclone, which is not in PATH; install it, for "
                   "example with `conda install -c conda-forge rclone`");
}

int store_check_tool(struct err *err)
{
    char path[PATH_MAX];
    return find_tool(path, err);
}

static uint64_t deadline_ms = DEADLINE_MS;

void store_set_deadline(uint64_t limit_ms)
{
    deadline_ms = limit_ms ? limit_ms : DEADLINE_MS;
}

enum { NICE = 10, IO_OF_PROCESS = 1, IO_LOWEST_BEST_EFFORT = 2 << 13 | 7 };
static char yield_path[PATH_MAX];

void store_yield_until(const char *path)
{
    (void)snprintf(yield_path, sizeof yield_path, "%s", path);
}

/* Lowers this process's priority for CPU and disk. With autogroups, only a session's own value
 * counts against other sessions. */
static void yield(void)
{
    const char digits[] = {'0' + NICE / 10, '0' + NICE % 10};
    (void)!nice(NICE);
    (void)syscall(SYS_ioprio_set, IO_OF_PROCESS, 0, IO_LOWEST_BEST_EFFORT);
    int fd = setsid() > 0 ? open("/proc/self/autogroup", O_WRONLY | O_CLOEXEC) : -1;
    if (fd >= 0)
        (void)!write(fd, digits, sizeof digits);
}

struct child {
    pid_t pid;
    int in, out[2], log[2];
    size_t log_bytes;
    char log_text[LOG_BYTES];
};

static void close_once(int *fd)
{
    if (*fd >= 0)
        close(*fd);
    *fd = -1;
}

static int start(const struct rclone_call *call, struct child *c, struct err *err)
{
    char program[PATH_MAX];
    const char *argv[ARRAY_LEN(call->argv) + 3] = {"rclone", "--ask-password=false"};
    memcpy(argv + 2, call->argv, sizeof call->argv);
    TRY(find_tool(program, err));
    c->in = memfd_create("rclone-input", MFD_CLOEXEC);
    if (c->in < 0 || pipe2(c->out, O_CLOEXEC) < 0 || pipe2(c->log, O_CLOEXEC) < 0 ||
        (call->input_bytes &&
         pwrite(c->in, call->input, call->input_bytes, 0) != (ssize_t)call->input_bytes))
        return err_errno(err, errno, "cannot start rclone");
    char **env = rclone_environment(call->address);
    if (!env)
        return err_set(err, ERR_NO_MEMORY, "no memory to start rclone");
    pid_t parent = getpid();
    c->pid = process_fork();
    if (c->pid == 0) {
        process_before_exec(false);
        if (*yield_path && access(yield_path, F_OK) < 0)
            yield();
        prctl(PR_SET_PDEATHSIG, SIGTERM); /* on which it aborts its multipart uploads */
        process_close_at_exec(STDERR_FILENO + 1);
        if (getppid() == parent && dup2(c->in, STDIN_FILENO) >= 0 &&
            dup2(c->out[1], STDOUT_FILENO) >= 0 && dup2(c->log[1], STDERR_FILENO) >= 0)
            /* NOLINTNEXTLINE(*GenericTaint): the user's own PATH names the program */
            execve(program, (char **)argv, env);
        _exit(127);
    }
    int rc = c->pid < 0 ? err_errno(err, errno, "cannot start rclone") : 0;
    free(env);
    return rc;
}

/* Reads more of rclone's log, and keeps only its end. */
static void read_log(struct child *c)
{
    if (c->log_bytes > LOG_BYTES * 3 / 4) {
        memmove(c->log_text, c->log_text + c->log_bytes - LOG_BYTES / 2, LOG_BYTES / 2);
        c->log_bytes = LOG_BYTES / 2;
    }
    ssize_t n = read(c->log[0], c->log_text + c->log_bytes, LOG_BYTES - 1 - c->log_bytes);
    if (n > 0)
        c->log_bytes += (size_t)n;
    else if (n == 0 || errno != EINTR)
        close_once(&c->log[0]);
    c->log_text[c->log_bytes] = '\0';
}

static int read_output(struct rclone_call *call, struct child *c, struct err *err)
{
    char block[1 << 16];
    ssize_t n = read(c->out[0], block, sizeof block);
    if (n < 0)
        return errno == EINTR ? 0 : err_errno(err, errno, "cannot read from rclone");
    if (n == 0)
        close_once(&c->out[0]);
    if (!call->output_max_bytes)
        return 0;
    size_t total = call->output_bytes + (size_t)n;
    if (total > call->output_max_bytes)
        return err_set(err, ERR_CORRUPT, "it has more than %zu bytes", call->output_max_bytes);
    char *more = realloc(call->output, total + 1);
    if (!more)
        return err_set(err, ERR_NO_MEMORY, "no memory for rclone's output");
    memcpy(more + call->output_bytes, block, (size_t)n);
    more[total] = '\0';
    call->output = more;
    call->output_bytes = total;
    return 0;
}

static int follow(struct rclone_call *call, struct child *c, struct err *err)
{
    uint64_t begin_ms = clock_now_ms();
    uint64_t limit_ms =
        deadline_ms + call->moved_bytes / SLOWEST_BYTES_PER_MS + call->moved_files * FILE_MS;
    while (c->out[0] >= 0 || c->log[0] >= 0) {
        struct pollfd fds[] = {{c->out[0], POLLIN, 0}, {c->log[0], POLLIN, 0}};
        if (clock_now_ms() - begin_ms > limit_ms)
            return err_set(err, ERR_TEMPORARY, "rclone did not finish within %llu s",
                           (unsigned long long)limit_ms / 1000);
        if (poll(fds, ARRAY_LEN(fds), 1000) <= 0)
            continue;
        if (fds[0].revents)
            TRY(read_output(call, c, err));
        if (fds[1].revents)
            read_log(c);
    }
    return 0;
}

/* Whether the cause is a refusal of credentials, by the names of S3, Azure and Google. The status
 * 403 alone may also mean a quota. */
static bool refuses_credentials(const char *cause)
{
    static const char *const names[] = {"InvalidAccessKeyId",
                                        "SignatureDoesNotMatch",
                                        "AccessDenied",
                                        "ExpiredToken",
                                        "InvalidToken",
                                        "Forbidden: Forbidden",
                                        "AuthenticationFailed",
                                        "AuthorizationFailure",
                                        "AuthorizationPermissionMismatch",
                                        "invalid_grant",
                                        "Error 401",
                                        ", forbidden"};
    for (unsigned i = 0; i < ARRAY_LEN(names); i++)
        if (strstr(cause, names[i]))
            return true;
    return false;
}

static int verdict(struct child *c, struct process_end end, struct err *err)
{
    char cause[320];
    if (end.code == 0)
        return 0;
    if (end.code == EXIT_NO_FOLDER || end.code == EXIT_NO_FILE)
        return err_set(err, ERR_NOT_FOUND, "it does not exist");
    if (end.signo || !c->log_bytes)
        return err_set(err, ERR_TEMPORARY, "rclone ended with code %d", process_exit_code(end));
    if (strstr(c->log_text, "unknown flag: --"))
        return err_set(err, ERR_USAGE, "this rclone is too old; install 1.%d or newer",
                       RCLONE_MINOR_FOR_ALL);
    const char *whole = rclone_cause(c->log_text);
    text_shorten(cause, sizeof cause, whole);
    if (refuses_credentials(whole))
        return err_set(err, ERR_DENIED, "the store refuses the credentials: %s", cause);
    const bool is_unknown = strstr(whole, "didn't find section in config file") ||
                            strstr(whole, "NoSuchBucket") || strstr(whole, "ContainerNotFound") ||
                            strstr(whole, "specified bucket does not exist");
    return err_set(err, is_unknown ? ERR_USAGE : ERR_TEMPORARY, "%s", cause);
}

int rclone_run(struct rclone_call *call, struct err *err)
{
    struct child c = {.in = -1, .out = {-1, -1}, .log = {-1, -1}};
    struct process_end end;
    int rc = start(call, &c, err);
    close_once(&c.in);
    close_once(&c.out[1]);
    close_once(&c.log[1]);
    if (c.pid > 0) {
        rc = follow(call, &c, err);
        if (rc < 0)
            kill(c.pid, SIGKILL);
        process_wait(c.pid, &end);
        rc = rc < 0 ? rc : verdict(&c, end, err);
    }
    close_once(&c.out[0]);
    close_once(&c.log[0]);
    if (rc == 0)
        return 0;
    free(call->output);
    call->output = NULL;
    return err_wrap(err, "cannot %s %s", call->action, call->address);
}
