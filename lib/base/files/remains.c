#include "lib/base/files/remains.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/files/fs.h"

#define REMAINS ".nfs"
#define ASIDE REMAINS "-gone-"
#define DEPTH_MAX 8

bool remains_is_name(const char *path)
{
    const char *slash = strrchr(path, '/');
    return strncmp(slash ? slash + 1 : path, REMAINS, strlen(REMAINS)) == 0;
}

static bool holds_only_remains(const char *folder)
{
    DIR *d = opendir(folder);
    if (!d)
        return false;
    bool only = true;
    for (const struct dirent *e; only && (e = readdir(d));)
        only = remains_is_name(e->d_name) || strcmp(e->d_name, ".") == 0 ||
               strcmp(e->d_name, "..") == 0;
    closedir(d);
    return only;
}

/* NOLINTNEXTLINE(misc-no-recursion) */
static void sweep(int above, const char *name, unsigned depth)
{
    const int fd = openat(above, name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
    DIR *d = fd >= 0 ? fdopendir(fd) : NULL;
    for (const struct dirent *e; d && depth < DEPTH_MAX && (e = readdir(d));)
        if (strncmp(e->d_name, ASIDE, strlen(ASIDE)) == 0) {
            sweep(fd, e->d_name, depth + 1);
            unlinkat(fd, e->d_name, AT_REMOVEDIR);
        }
    if (d)
        closedir(d);
    else if (fd >= 0)
        close(fd);
}

bool remains_put_aside(const char *folder)
{
    char aside[PATH_MAX];
    const int error = errno;
    const char *slash = strrchr(folder, '/');
    const int above = slash ? (int)(slash - folder) + 1 : 0;
    uint32_t id;
    random_bytes(&id, sizeof id);
    bool is_free = holds_only_remains(folder);
    if (is_free) {
        (void)snprintf(aside, sizeof aside, "%.*s.", above, folder);
        sweep(AT_FDCWD, aside, 0);
        is_free =
            snprintf(aside, sizeof aside, "%.*s" ASIDE "%08x", above, folder, id) < PATH_MAX &&
            (rename(folder, aside) == 0 || errno == ENOENT);
    }
    errno = error;
    return is_free;
}
