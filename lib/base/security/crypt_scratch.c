/* Plain files of an encrypted run exist only here, in shared memory. */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "lib/base/security/crypt.h"
#include "lib/base/rundir/shm.h"
#include "lib/base/files/trees.h"

#define PREFIX "viaduct.plain."
#define TMPFS 0x01021994U
#define RAMFS 0x858458f6U
#define TRIES 100 /* a sweep may take a new folder before it is locked */

bool crypt_is_in_memory(const char *path)
{
    struct statfs st;
    return statfs(path, &st) == 0 && ((uint32_t)st.f_type == TMPFS || (uint32_t)st.f_type == RAMFS);
}

int crypt_check_memory(struct err *err)
{
    return crypt_is_in_memory(shm_dir())
               ? 0
               : err_set(
                     err, ERR_USAGE,
                     "shared memory would be in %s, which is no tmpfs, so plain weights would "
                     "reach a disk; make /dev/shm large enough, or set VIADUCT_SHM_DIR to a tmpfs",
                     shm_dir());
}

/* Locks a folder, and returns its descriptor. -1: it is in use, gone, or another user's. */
static int lock_folder(const char *path)
{
    struct stat st;
    int fd = open(path, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
    if (fd < 0 || (flock(fd, LOCK_EX | LOCK_NB) == 0 && fstat(fd, &st) == 0 &&
                   st.st_uid == geteuid() && st.st_nlink > 0))
        return fd;
    close(fd);
    return -1;
}

void crypt_scratch_close(struct crypt_scratch *s)
{
    if (!*s->path)
        return;
    tree_remove(s->path);
    janitor_finish(&s->janitor);
    close(s->lock);
    s->path[0] = '\0';
}

void crypt_scratch_sweep(void)
{
    struct crypt_scratch left = {0};
    DIR *d = opendir(shm_dir());
    for (struct dirent *e; d && (e = readdir(d));) {
        snprintf(left.path, sizeof left.path, "%s/%s", shm_dir(), e->d_name);
        left.lock = strncmp(e->d_name, PREFIX, strlen(PREFIX)) == 0 ? lock_folder(left.path) : -1;
        if (left.lock >= 0)
            crypt_scratch_close(&left);
    }
    if (d)
        closedir(d);
}

int crypt_scratch_open(struct crypt_scratch *s, struct err *err)
{
    s->path[0] = '\0';
    s->janitor.pid = 0;
    TRY(crypt_check_memory(err));
    crypt_scratch_sweep();
    for (unsigned i = 0; i < TRIES; i++) {
        snprintf(s->path, sizeof s->path, "%s/" PREFIX "XXXXXX", shm_dir());
        if (!mkdtemp(s->path))
            break;
        s->lock = lock_folder(s->path);
        if (s->lock >= 0)
            return 0;
    }
    s->path[0] = '\0';
    return err_errno(err, errno, "cannot create a folder in %s", shm_dir());
}

int crypt_scratch_open_guarded(struct crypt_scratch *s, struct err *err)
{
    TRY(crypt_scratch_open(s, err));
    int rc = janitor_start(&s->janitor, s->path, err);
    if (rc < 0)
        crypt_scratch_close(s);
    return rc;
}
