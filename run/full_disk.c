#include "run/full_disk.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"

enum { LOOK_MS = 5000 };
enum { PROBE_BYTES = 1 << 18 }; /* more than an ending coordinator gives back (room.c) */

/* Writes a probe, and returns an errno or 0. Only a write shows a quota, or a lack of inodes. */
static int try_to_write(const char *dir)
{
    char path[PATH_MAX + 32];
    (void)snprintf(path, sizeof path, "%s/" FS_PROBE_PREFIX "XXXXXX", dir);
    const int fd = mkostemp(path, O_CLOEXEC);
    if (fd < 0)
        return errno;
    const int why = fs_reserve(fd, PROBE_BYTES);
    close(fd);
    unlink(path);
    return why;
}

bool full_disk_is_news(struct full_disk *d, const char *dir, uint64_t now_ms)
{
    struct statvfs disk;
    const bool was_full = d->is_full;
    if (now_ms < d->due_ms || statvfs(dir, &disk) < 0)
        return false;
    d->due_ms = now_ms + LOOK_MS;
    d->is_full = disk.f_blocks > 0 && (uint64_t)disk.f_bavail * disk.f_frsize < PROBE_BYTES;
    return d->is_full && !was_full;
}

int full_disk_error(const char *dir)
{
    const int why = try_to_write(dir);
    return why == ENOSPC || why == EDQUOT ? why : 0;
}

void full_disk_tell(const char *verb, const char *dir)
{
    const int why = full_disk_error(dir);
    if (why)
        (void)fprintf(stderr, "viaduct %s: the disk is full at %s (%s); make room there\n", verb,
                      dir, strerror(why));
}
