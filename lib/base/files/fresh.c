/* Uses system calls, because the names of libc lead back here. */
#include "lib/base/files/fresh.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdint.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "lib/base/files/fsprobe.h"

#define DEVICES_KEPT 8

/* Whether the file system caches names. It keeps the answer: on NFS, statfs asks the server. */
static bool caches_names(const char *folder, dev_t device)
{
    static thread_local struct {
        dev_t device;
        bool caches;
    } known[DEVICES_KEPT];
    static thread_local unsigned count;
    struct statfs s;
    for (unsigned i = 0; i < count && i < DEVICES_KEPT; i++)
        if (known[i].device == device)
            return known[i].caches;
    if (statfs(folder, &s) < 0)
        return errno == ESTALE;
    const unsigned at = count++ % DEVICES_KEPT;
    known[at].device = device;
    known[at].caches = fs_type_caches_names((uint32_t)s.f_type);
    return known[at].caches;
}

/* Renews a folder's cached names. False: there is no such folder, so nothing lies below it. */
static bool renew(const char *folder, bool *caches)
{
    struct stat st;
    if (syscall(SYS_newfstatat, AT_FDCWD, folder, &st, 0) < 0)
        return false;
    *caches = caches_names(folder, st.st_dev);
    const long fd =
        *caches ? syscall(SYS_openat, AT_FDCWD, folder, O_RDONLY | O_DIRECTORY | O_CLOEXEC) : -1;
    if (fd >= 0)
        syscall(SYS_close, fd);
    return true;
}

static bool is_of_kernel(const char *path)
{
    return strncmp(path, "/proc/", strlen("/proc/")) == 0 ||
           strncmp(path, "/sys/", strlen("/sys/")) == 0;
}

/* Renews the folders from the top, because another host may have replaced any of them. */
bool fresh_names(const char *path)
{
    char folder[PATH_MAX];
    const size_t length = path ? strnlen(path, sizeof folder) : 0;
    if (length == 0 || length == sizeof folder || is_of_kernel(path))
        return false;
    const int error = errno;
    bool caches = false, goes_on = renew(*path == '/' ? "/" : ".", &caches);
    memcpy(folder, path, length + 1);
    for (char *slash = folder; goes_on && (slash = strchr(slash + 1, '/'));) {
        *slash = '\0';
        goes_on = renew(folder, &caches);
        *slash = '/';
    }
    errno = error;
    return caches;
}

/* Renews them with statx. An open would do it too, but its close would release this process's POSIX
 * locks on the file. */
void fresh_attributes(const char *path)
{
    enum { FORCE_SYNC = 0x2000, BASIC_STATS = 0x7ff }; /* of statx; old headers lack them */
    uint64_t answer[32];
    const int error = errno;
    if (fresh_names(path))
        syscall(SYS_statx, AT_FDCWD, path, FORCE_SYNC, BASIC_STATS, answer);
    errno = error;
}
