#include "lib/base/janitor.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/linux_abi.h"
#include "lib/base/files/trees.h"

void janitor_close_inherited(int first_fd)
{
    if (syscall(SYS_close_range, first_fd, ~0U, 0) < 0)
        for (int fd = first_fd; fd < 1024; fd++)
            close(fd);
}

/* Removes the folder when its owner ends or asks. process_fork has blocked all signals. */
static void watch(const char *path, int pipe_fd)
{
    char byte;
    setsid();
    dup2(pipe_fd, STDIN_FILENO);
    janitor_close_inherited(STDOUT_FILENO);
    bool closed = read(STDIN_FILENO, &byte, 1) == 1;
    tree_remove(path);
    if (!closed) { /* a child of the owner may have written a moment longer */
        sleep(1);
        tree_remove(path);
    }
    _exit(0);
}

int janitor_start(struct janitor *j, const char *path, struct err *err)
{
    int ends[2];
    j->pid = 0;
    if (pipe2(ends, O_CLOEXEC) < 0)
        return err_errno(err, errno, "cannot create a pipe");
    pid_t child = process_fork();
    if (child == 0)
        watch(path, ends[0]);
    int why = errno;
    close(ends[0]);
    if (child < 0) {
        close(ends[1]);
        return err_errno(err, why, "cannot start a process");
    }
    *j = (struct janitor){child, ends[1]};
    return 0;
}

void janitor_finish(struct janitor *j)
{
    struct process_end end;
    if (!j->pid)
        return;
    (void)!write(j->pipe_fd, "", 1);
    close(j->pipe_fd);
    process_wait(j->pid, &end);
    j->pid = 0;
}
