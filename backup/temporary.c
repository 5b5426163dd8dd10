/* Temporary folders. They may hold gigabytes, so a child removes each when its owner ends. */
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "backup/private.h"
#include "base/base.h"
#include "base/fsprobe.h"
#include "base/linux_abi.h"

static int remove_one(const char *path, const struct stat *st, int kind, struct FTW *at)
{
    (void)st, (void)kind, (void)at;
    (void)remove(path);
    return 0;
}

void temporary_remove(const char *path)
{
    (void)nftw(path, remove_one, 8, FTW_DEPTH | FTW_PHYS);
}

void temporary_close_inherited(int first_fd)
{
    if (syscall(SYS_close_range, first_fd, ~0U, 0) < 0)
        for (int fd = first_fd; fd < 1024; fd++)
            close(fd);
}

/* process_fork has blocked all signals. */
static void janitor(const char *path, int pipe_fd)
{
    char byte;
    setsid();
    dup2(pipe_fd, STDIN_FILENO);
    temporary_close_inherited(STDOUT_FILENO);
    bool closed = read(STDIN_FILENO, &byte, 1) == 1;
    temporary_remove(path);
    if (!closed) { /* rclone may have written a moment longer */
        sleep(1);
        temporary_remove(path);
    }
    _exit(0);
}

int backup_temporary_open(struct backup_temporary *t, const char *parent, struct err *err)
{
    int ends[2];
    t->janitor = 0;
    /* With this prefix, a run directory still counts as empty. */
    (void)snprintf(t->path, sizeof t->path, "%s/" FS_PROBE_PREFIX "store-XXXXXX", parent);
    if (!mkdtemp(t->path))
        return err_errno(err, errno, "cannot create a temporary folder in %s", parent);
    bool piped = pipe2(ends, O_CLOEXEC) == 0;
    pid_t child = piped ? process_fork() : -1;
    if (child == 0)
        janitor(t->path, ends[0]);
    int why = errno;
    if (piped)
        close(ends[0]);
    if (child > 0) {
        t->janitor = child;
        t->pipe_fd = ends[1];
        return 0;
    }
    if (piped)
        close(ends[1]);
    rmdir(t->path);
    return err_errno(err, why, "cannot start a process");
}

void backup_temporary_close(struct backup_temporary *t)
{
    struct process_end end;
    if (!t->janitor)
        return;
    (void)!write(t->pipe_fd, "", 1);
    close(t->pipe_fd);
    process_wait(t->janitor, &end);
    t->janitor = 0;
}
