#include "lib/base/process.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "lib/base/err.h"
#include "lib/base/linux_abi.h"
#include "lib/base/process_status.h"

#define FILES_WANTED 65536 /* open at once, where the hard limit allows it */
#define STACK_BYTES ((size_t)8 << 20)
#define ONE_WISH_MS 900 /* a second, less what a busy machine delays the first */
#define SIGNALS 65      /* Linux: 1 to 64 */

/* ---- what the parent left ---- */
static struct {
    int resource;
    rlim_t wanted;
    struct rlimit before;
    bool known;
} limits[] = {{RLIMIT_NOFILE, FILES_WANTED, {0}, false},
              {RLIMIT_FSIZE, RLIM_INFINITY, {0}, false},
              {RLIMIT_STACK, STACK_BYTES, {0}, false}};
#define LIMITS (sizeof limits / sizeof *limits)
/* a person wants SIGHUP ignored, here and in what is started from here */
static bool nohup;

/* Without one of them the next file that is opened would be it, and take what is printed. */
static void open_missing(void)
{
    for (int fd; (fd = open("/dev/null", O_RDWR)) >= 0;)
        if (fd > STDERR_FILENO) {
            close(fd);
            return;
        }
    _exit(err_exit_code(ERR_FAILED));
}

/* A parent may have made a pipe or terminal non-blocking for itself: prints would be lost. Opened
 * again it is our own, and the parent's stays as it was. */
static void make_blocking(int fd)
{
    struct stat st;
    char path[32];
    int flags = fcntl(fd, F_GETFL);
    if (flags < 0 || !(flags & O_NONBLOCK) || fstat(fd, &st) < 0 || S_ISREG(st.st_mode))
        return;
    snprintf(path, sizeof path, "/proc/self/fd/%d", fd);
    /* a pipe without a reader would wait */
    int own =
        S_ISSOCK(st.st_mode)
            ? -1
            : open(path, (flags & (O_ACCMODE | O_APPEND)) | O_NONBLOCK | O_NOCTTY | O_CLOEXEC);
    if (own >= 0) {
        (void)dup2(own, fd);
        close(own);
    }
    (void)fcntl(fd, F_SETFL, flags & ~O_NONBLOCK);
}

void process_close_at_exec(unsigned first)
{
    if (syscall(SYS_close_range, first, ~0u, 1u << 2) == 0) /* CLOSE_RANGE_CLOEXEC */
        return;
    /* an older kernel; who inherits more descriptors than that keeps them */
    for (int fd = (int)first; fd < 1024; fd++) {
        int flags = fcntl(fd, F_GETFD);
        if (flags >= 0)
            (void)fcntl(fd, F_SETFD, flags | FD_CLOEXEC);
    }
}

bool process_ignores(int signo)
{
    struct sigaction now;
    return sigaction(signo, NULL, &now) == 0 && now.sa_handler == SIG_IGN;
}

static void set_signals(void)
{
    sigset_t none;
    for (int signo = 1; signo < SIGNALS; signo++)
        if (process_ignores(signo) && signo != SIGINT && signo != SIGQUIT && signo != SIGTERM &&
            signo != SIGHUP)
            signal(signo, SIG_DFL);
    signal(SIGPIPE, SIG_IGN);
    signal(SIGXFSZ, SIG_IGN);
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
}

static void raise_limits(void)
{
    pthread_attr_t threads;
    for (unsigned i = 0; i < LIMITS; i++) {
        struct rlimit now;
        limits[i].known = getrlimit(limits[i].resource, &now) == 0;
        limits[i].before = now;
        rlim_t wanted = limits[i].wanted < now.rlim_max ? limits[i].wanted : now.rlim_max;
        /* RLIM_INFINITY is the largest; where it is not allowed the run does with what it has */
        if (limits[i].known && now.rlim_cur < wanted)
            (void)setrlimit(limits[i].resource, &(struct rlimit){wanted, now.rlim_max});
    }
    if (pthread_attr_init(&threads) != 0)
        return;
    /* else `ulimit -s` decides: 2 MiB for unlimited */
    if (pthread_attr_setstacksize(&threads, STACK_BYTES) == 0)
        (void)pthread_setattr_default_np(&threads);
    pthread_attr_destroy(&threads);
}

uint64_t process_file_limit_bytes(void)
{
    for (unsigned i = 0; i < LIMITS; i++)
        if (limits[i].resource == RLIMIT_FSIZE && limits[i].known &&
            limits[i].before.rlim_cur != RLIM_INFINITY)
            return limits[i].before.rlim_cur;
    return UINT64_MAX;
}

bool process_has_screen(int fd)
{
    const char *kind = getenv("TERM");
    return isatty(fd) && !(kind && (strcmp(kind, "dumb") == 0 || strcmp(kind, "unknown") == 0));
}

bool process_has_colours(int fd)
{
    const char *none = getenv("NO_COLOR");
    return process_has_screen(fd) && !(none && *none);
}

void process_begin(bool own_files)
{
    open_missing();
    for (int fd = STDIN_FILENO; fd <= STDERR_FILENO; fd++)
        make_blocking(fd);
    if (own_files)
        process_close_at_exec(STDERR_FILENO + 1);
    nohup = own_files && process_ignores(SIGHUP);
    set_signals();
    raise_limits();
    mode_t mask = umask(077);
    umask(mask & 077);
}

/* ---- what others get ---- */
/* A signal that met the child before its exec would run our handlers there, which write into pipes
 * that both have. */
pid_t process_fork(void)
{
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    pid_t child = fork();
    int why = errno;
    if (child != 0)
        pthread_sigmask(SIG_SETMASK, &before, NULL);
    errno = why;
    return child;
}

void process_before_exec(bool ours)
{
    static const int asking[] = {SIGINT, SIGTERM, SIGHUP};
    sigset_t none;
    for (int signo = 1; signo < SIGNALS; signo++)
        if (signo != SIGHUP || !nohup)
            signal(signo, SIG_DFL);
    for (unsigned i = 0; ours && i < sizeof asking / sizeof *asking; i++)
        signal(asking[i], SIG_IGN);
    for (unsigned i = 0; i < LIMITS; i++)
        if (limits[i].known)
            (void)setrlimit(limits[i].resource, &limits[i].before);
    sigemptyset(&none);
    /* last: what waited meets the dispositions that the child shall have */
    sigprocmask(SIG_SETMASK, &none, NULL);
}

static volatile sig_atomic_t outliving_pid;

/* A forked child inherits this. Its parent must still be able to end it, as Python's
 * multiprocessing does with daemons before it waits for them. */
static void on_signal(int signo, siginfo_t *info, void *context)
{
    (void)context;
    if (signo == SIGTERM && info->si_pid == outliving_pid && getpid() != outliving_pid) {
        (void)signal(signo, SIG_DFL);
        (void)raise(signo);
    }
}

void process_outlive_signals(void)
{
    static const int asking[] = {SIGINT, SIGTERM, SIGHUP};
    /* a handler, not SIG_IGN: exec resets it */
    struct sigaction now,
        outlive = {.sa_sigaction = on_signal, .sa_flags = SA_SIGINFO | SA_RESTART};
    outliving_pid = getpid();
    for (unsigned i = 0; i < sizeof asking / sizeof *asking; i++)
        if (sigaction(asking[i], NULL, &now) == 0 && now.sa_handler == SIG_DFL)
            sigaction(asking[i], &outlive, NULL);
}

/* fflush() is not safe in a handler, and may block on a lock. But otherwise the last output of the
 * program would be lost, and the agent kills one that blocks. */
static void on_end_signal(int signo)
{
    (void)fflush(NULL);
    (void)raise(signo);
}

void process_flush_at_end_signal(void)
{
    struct sigaction now, leave = {.sa_handler = on_end_signal, .sa_flags = (int)SA_RESETHAND};
    if (sigaction(PROCESS_END_SIGNAL, NULL, &now) == 0 && now.sa_handler == SIG_DFL)
        sigaction(PROCESS_END_SIGNAL, &leave, NULL);
}

/* ---- how children ended ---- */
const char *process_signal_words(int signo)
{
    switch (signo) {
    case SIGSEGV: return " (segmentation fault)";
    case SIGABRT: return " (abort, as after a failed assertion)";
    case SIGFPE: return " (arithmetic error, such as an integer division by zero)";
    case SIGILL: return " (illegal instruction; it may be built for another CPU)";
    case SIGBUS: return " (bus error; /dev/shm or a disk may be full, or a mapped file has shrunk)";
    case SIGXCPU: return " (it reached the limit of CPU time, ulimit -t)";
    case SIGXFSZ: return " (it reached the limit of file size, ulimit -f)";
    case SIGPIPE: return " (it wrote to a closed pipe or connection)";
    default: return "";
    }
}

static enum process_state look(pid_t child, int flags, struct process_end *end)
{
    siginfo_t info = {0};
    int rc;
    *end = (struct process_end){-1, -1};
    while ((rc = waitid(P_PID, (id_t)child, &info, WEXITED | flags)) < 0 && errno == EINTR)
        info = (siginfo_t){0};
    if (rc < 0)
        return PROCESS_LOST;
    if (info.si_pid != child)
        return PROCESS_RUNS;
    bool exited = info.si_code == CLD_EXITED;
    *end = (struct process_end){exited ? info.si_status : -1, exited ? 0 : info.si_status};
    return PROCESS_ENDED;
}

enum process_state process_look(pid_t child, struct process_end *end)
{
    return look(child, WNOHANG, end);
}
enum process_state process_wait(pid_t child, struct process_end *end)
{
    return look(child, 0, end);
}
int process_exit_code(struct process_end end)
{
    return end.signo > 0 ? 128 + end.signo : end.code >= 0 ? end.code : err_exit_code(ERR_FAILED);
}

/* Another one may stand behind one of ours that has ended: it is taken at the next call, when
 * somebody has looked at ours. */
void process_reap_adopted(bool (*is_own)(void *arg, pid_t child), void *arg)
{
    struct process_end end;
    for (;;) {
        siginfo_t info = {0};
        if (waitid(P_ALL, 0, &info, WEXITED | WNOHANG | WNOWAIT) < 0 || info.si_pid == 0 ||
            is_own(arg, info.si_pid))
            return;
        process_look(info.si_pid, &end);
    }
}

uint64_t process_start_ticks(pid_t pid)
{
    const struct process_status status = process_status_of(pid);
    return status.state == 'Z' ? 0 : status.start_ticks; /* a zombie runs no more */
}

struct process_end process_zombie_end(pid_t pid, uint64_t start_ticks)
{
    const struct process_status found = process_status_of(pid);
    if (found.state != 'Z' || found.start_ticks != start_ticks)
        return (struct process_end){-1, -1};
    int status = found.wait_status;
    return WIFEXITED(status) ? (struct process_end){WEXITSTATUS(status), 0}
                             : (struct process_end){-1, WTERMSIG(status)};
}

bool process_is_busy(pid_t pid)
{
    const char state = process_status_of(pid).state;
    return state == 'R' || state == 'D';
}

bool process_is_suspended(pid_t pid)
{
    return process_status_of(pid).state == 'T';
}

/* ---- signals as wishes ---- */
enum process_wish process_wish(struct process_wishes *w, uint64_t now_ms)
{
    if (!w->first_ms) {
        w->first_ms = now_ms ? now_ms : 1;
        return WISH_FIRST;
    }
    if (now_ms - w->first_ms < ONE_WISH_MS)
        return WISH_SAME;
    w->again = true;
    return WISH_AGAIN;
}

void process_wish_handled(struct process_wishes *w, uint64_t now_ms)
{
    if (w->first_ms && now_ms > w->first_ms)
        w->first_ms = now_ms;
}
