#include "run/agent/filter.h"

#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include "run/agent/agent.h"
#include "lib/base/base.h"
#include "lib/base/security/secrets.h"
#include "jobs/launch/launch.h"

enum { FINISH_MS = 2000, LOOK_US = 2000 };

int agent_mask_main(int argc, char **argv)
{
    struct err err = ERR_INIT;
    struct secrets masks = {0};
    int rc = argc == 3 ? secrets_read(&masks, argv[1], &err)
                       : err_set(&err, ERR_USAGE, "an agent starts this command");
    if (rc < 0) {
        fprintf(stderr, "viaduct: mask: %s\n", err.text);
        secrets_free(&masks);
        return err_exit_code(rc);
    }
    secrets_note_environment(&masks);
    secrets_filter(&masks, (int)strtol(argv[2], NULL, 10), STDOUT_FILENO);
}

static void on_reaped(void *arg, pid_t pid, int code, int signo)
{
    (void)arg, (void)pid, (void)code, (void)signo;
}

int filter_start(struct filter *f, struct loop *loop, const char *run_dir, const char *output_path,
                 struct err *err)
{
    char number[16];
    int ends[2];
    struct process_watch *watch;
    if (pipe2(ends, O_CLOEXEC) < 0)
        return err_errno(err, errno, "cannot create a pipe for %s", output_path);
    snprintf(number, sizeof number, "%d", ends[0]);
    const struct launch what = {.argv = (const char *[]){"mask", run_dir, number, NULL},
                                .output_path = output_path,
                                .keep_fd = ends[0]};
    int rc = launch_local(&what, &f->pid, err);
    if (rc == 0)
        rc = process_watch(loop, f->pid, on_reaped, NULL, &watch, err);
    close(ends[0]);
    if (rc < 0) {
        close(ends[1]);
        return rc;
    }
    f->fd = ends[1];
    snprintf(f->input, sizeof f->input, "/proc/%d/fd/%d", (int)f->pid, ends[0]);
    return 0;
}

/* Waits until the filter is idle, not until it ends: the child's processes may hold the pipe. */
void filter_finish(struct filter *f)
{
    uint64_t until_ms = clock_now_ms() + FINISH_MS;
    int unread = 0;
    if (!f->pid)
        return;
    while (ioctl(f->fd, FIONREAD, &unread) == 0 && unread && process_start_ticks(f->pid) &&
           clock_now_ms() < until_ms)
        usleep(LOOK_US);
    close(f->fd);
    do
        usleep(LOOK_US);
    while (process_is_busy(f->pid) && clock_now_ms() < until_ms);
    f->pid = 0;
}
