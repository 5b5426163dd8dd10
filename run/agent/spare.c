#include "run/agent/spare.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <unistd.h>

#include "lib/base/base.h"

#define IMPORT_MS 600000 /* as long as the coordinator waits for a script to join */
#define FORK_MS 30000
/* A fork writes its own variables over this one, so that /proc/PID/environ shows them. */
#define ROOM "VIADUCT_SPARE_ROOM="
#define ROOM_BYTES 8192
/* Not `-m`, which would import modules from the working directory. */
#define ENTRY \
    "import sys; sys.path[:] = filter(None, sys.path); from viaduct.spare import main; main()"

enum spare_state {
    SPARE_ABSENT, /* starts when it is needed */
    SPARE_IMPORTS,
    SPARE_READY,
    SPARE_FORKS,
    SPARE_OFF, /* for the life of this agent */
};

struct waiting_fork {
    pid_t pid;
    int fd;
};

struct spare {
    struct spare_setup setup;
    enum spare_state state;
    pid_t pid;    /* 0: none */
    int fd;       /* the loop owns it */
    int asked_fd; /* to the fork that is being made; -1: none */
    bool has_forked;
    struct timer *deadline;
    unsigned waiting_count;
    struct waiting_fork waiting[LANES_MAX];
};

static void end_process(pid_t pid)
{
    struct process_end end;
    kill(pid, SIGKILL);
    process_wait(pid, &end);
}

static void on_deadline(void *arg)
{
    struct spare *s = arg;
    s->deadline = NULL;
    log_warn(s->setup.log, "the spare process (pid %d) does not answer and is killed", (int)s->pid);
    kill(s->pid, SIGKILL);
}

static void enter(struct spare *s, enum spare_state state)
{
    /* A fork becomes our child when its parent exits. Other orphans are for the supervisor. */
    if (s->state == SPARE_FORKS)
        prctl(PR_SET_CHILD_SUBREAPER, 0);
    if (s->asked_fd >= 0 && state != SPARE_FORKS) {
        close(s->asked_fd);
        s->asked_fd = -1;
    }
    timer_stop(s->deadline);
    s->deadline = NULL;
    if (state == SPARE_IMPORTS || state == SPARE_FORKS)
        s->deadline = timer_start(s->setup.loop, state == SPARE_FORKS ? FORK_MS : IMPORT_MS, 0,
                                  on_deadline, s);
    s->state = state;
}

static void say_fresh(struct log *log, const char *why)
{
    log_info(log, "each rank starts in a fresh interpreter: %s", why);
}

static void turn_off(struct spare *s, const char *why)
{
    say_fresh(s->setup.log, why);
    enter(s, SPARE_OFF);
    if (s->pid)
        kill(s->pid, SIGKILL);
}

/* ---- what the spare says ---- */
static void on_forked(struct spare *s, const char *number)
{
    char name[32];
    pid_t pid = (pid_t)strtol(number, NULL, 10);
    /* Only a parent learns how a process ended. */
    if (pid <= 0 || process_parent(pid, name) != getpid()) {
        turn_off(s, "a fork of the spare process did not become a child of the agent");
        return;
    }
    s->waiting[s->waiting_count++] = (struct waiting_fork){pid, s->asked_fd};
    s->asked_fd = -1;
    s->has_forked = true;
    enter(s, SPARE_READY);
}

static void on_gone(struct spare *s)
{
    end_process(s->pid);
    s->pid = 0;
    if (s->state == SPARE_OFF)
        return;
    /* One that has never forked would probably fail again. */
    if (!s->has_forked) {
        turn_off(s, "the spare process ended before its first fork");
        return;
    }
    log_info(s->setup.log, "the spare process ended; the next restart starts a new one");
    enter(s, SPARE_ABSENT);
}

static void on_line(void *arg, const char *line)
{
    struct spare *s = arg;
    if (!line) {
        on_gone(s);
    } else if (s->state == SPARE_IMPORTS && strncmp(line, "ready ", 6) == 0) {
        log_info(s->setup.log, "ranks start by a fork from a spare process (pid %d) with %s",
                 (int)s->pid, line + 6);
        enter(s, SPARE_READY);
    } else if (s->state == SPARE_FORKS && strncmp(line, "forked ", 7) == 0) {
        on_forked(s, line + 7);
    } else if (s->state != SPARE_OFF) {
        turn_off(s, strncmp(line, "fresh ", 6) == 0 ? line + 6 : line);
    }
    s->setup.prepared(s->setup.arg);
}

/* ---- what it is asked ---- */
static unsigned count_of(const char *const *list)
{
    unsigned n = 0;
    while (list[n])
        n++;
    return n;
}

static int launch_interpreter(struct spare *s, int fd, struct err *err)
{
    const struct worker_command *c = s->setup.command;
    unsigned args = count_of(c->argv), variables = count_of(c->env);
    char room[ROOM_BYTES], number[16];
    const char **argv = calloc(args + 4, sizeof *argv), **env = calloc(variables + 2, sizeof *env);
    CHECK(argv != NULL && env != NULL);
    snprintf(number, sizeof number, "%d", fd);
    snprintf(room, sizeof room, ROOM "%*s", (int)(sizeof room - sizeof ROOM), "");
    argv[0] = "-c";
    argv[1] = ENTRY;
    argv[2] = number;
    memcpy(argv + 3, c->argv, args * sizeof *argv);
    env[0] = room;
    memcpy(env + 1, c->env, variables * sizeof *env);
    struct launch what = {.program = c->program,
                          .argv = argv,
                          .env = env,
                          .folder = c->folder,
                          .cores = &s->setup.cores,
                          .output_path = "/dev/null",
                          .keep_fd = fd,
                          .dies_with_us = true};
    int rc = launch_local(&what, &s->pid, err);
    free(argv);
    free(env);
    return rc;
}

static int start(struct spare *s, struct err *err)
{
    int pair[2];
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, pair) < 0)
        return err_errno(err, errno, "cannot make a socket for the spare process");
    int rc = launch_interpreter(s, pair[1], err);
    close(pair[1]);
    if (rc == 0)
        rc = loop_read_lines(s->setup.loop, pair[0], on_line, s, err);
    if (rc < 0) {
        close(pair[0]);
        return rc;
    }
    s->fd = pair[0];
    s->has_forked = false;
    enter(s, SPARE_IMPORTS);
    return 0;
}

/* Asks the spare for a fork. The request is one byte, with the socket on which the fork waits. */
static int ask_for_fork(struct spare *s, struct err *err)
{
    int pair[2];
    char byte = 0;
    union {
        struct cmsghdr head;
        char bytes[CMSG_SPACE(sizeof(int))];
    } control = {.bytes = {0}};
    struct msghdr m = {.msg_iov = &(struct iovec){&byte, 1},
                       .msg_iovlen = 1,
                       .msg_control = &control,
                       .msg_controllen = sizeof control};
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, pair) < 0)
        return err_errno(err, errno, "cannot make a socket for a fork");
    control.head.cmsg_len = CMSG_LEN(sizeof(int));
    control.head.cmsg_level = SOL_SOCKET;
    control.head.cmsg_type = SCM_RIGHTS;
    memcpy(CMSG_DATA(&control.head), &pair[1], sizeof(int));
    s->asked_fd = pair[0];
    enter(s, SPARE_FORKS);
    prctl(PR_SET_CHILD_SUBREAPER, 1); /* on_forked notices if this fails */
    if (sendmsg(s->fd, &m, MSG_NOSIGNAL | MSG_DONTWAIT) != 1)
        kill(s->pid, SIGKILL); /* on_gone follows */
    close(pair[1]);
    return 0;
}

bool spare_prepare(struct spare *s, unsigned ranks)
{
    struct err err = ERR_INIT;
    if (!s || s->waiting_count >= MIN(ranks, (unsigned)ARRAY_LEN(s->waiting)))
        return true;
    if ((s->state == SPARE_ABSENT && start(s, &err) < 0) ||
        (s->state == SPARE_READY && ask_for_fork(s, &err) < 0))
        turn_off(s, err.text);
    return s->state == SPARE_OFF;
}

/* Sends a fork its order, in fields that end with a zero byte: the output file, the cores,
 * variables, and an empty field. */
static bool send_order(int fd, const struct launch *what, const char *variable,
                       const char *const *torchrun)
{
    char interface[INTERFACE_VARIABLE_BYTES], *text = NULL,
                                              **told = launch_variables_write(&what->tell);
    size_t size = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    fprintf(f, "%s%c", what->output_path, '\0');
    for (int core = 0; what->cores && core < CPU_SETSIZE; core++)
        if (CPU_ISSET(core, what->cores))
            fprintf(f, "%d ", core);
    fputc('\0', f);
    for (char **t = told; *t; t++)
        fprintf(f, "%s%c", *t, '\0');
    for (const char *const *t = torchrun; t && *t; t++)
        fprintf(f, "%s%c", *t, '\0');
    if (variable)
        fprintf(f, "%s%c", variable, '\0');
    if (nccl_interface_variable(what, interface))
        fprintf(f, "%s%c", interface, '\0');
    fputc('\0', f);
    CHECK(fclose(f) == 0);
    bool sent = send(fd, text, size, MSG_NOSIGNAL | MSG_DONTWAIT) == (ssize_t)size;
    free(text);
    free(told);
    return sent;
}

bool spare_launch(struct spare *s, const struct launch *what, const char *variable, pid_t *pid)
{
    if (!s || !s->waiting_count)
        return false;
    /* If the file cannot be opened, the fresh start fails and says why. */
    int output = open(what->output_path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
    if (output < 0)
        return false;
    close(output);
    struct waiting_fork taken = s->waiting[--s->waiting_count];
    bool sent = send_order(taken.fd, what, variable, s->setup.command->torchrun);
    close(taken.fd);
    if (sent)
        *pid = taken.pid;
    else
        end_process(taken.pid);
    return sent;
}

/* ---- begin and end ---- */
/* Whether Python is a script, which may act on each rank's variables. The shims of pyenv and asdf
 * do not, and so do not count. */
static bool is_wrapper(const char *python)
{
    char head[2] = {0};
    FILE *f = fopen(python, "re");
    if (!f)
        return false;
    bool text = fread(head, 1, sizeof head, f) == sizeof head && head[0] == '#' && head[1] == '!';
    fclose(f);
    return text && !strstr(python, "/shims/");
}

struct spare *spare_open(const struct spare_setup *setup)
{
    struct err err = ERR_INIT;
    if (is_wrapper(setup->command->program)) {
        say_fresh(setup->log, "python3 on the PATH is a wrapper script");
        return NULL;
    }
    struct spare *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    s->setup = *setup;
    s->asked_fd = -1;
    if (start(s, &err) < 0)
        turn_off(s, err.text);
    return s;
}

void spare_close(struct spare *s)
{
    if (!s)
        return;
    if (s->pid)
        end_process(s->pid);
    if (s->asked_fd >= 0)
        close(s->asked_fd);
    for (unsigned i = 0; i < s->waiting_count; i++) {
        close(s->waiting[i].fd);
        end_process(s->waiting[i].pid);
    }
    free(s);
}
