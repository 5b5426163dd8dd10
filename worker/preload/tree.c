/* Waits for all placeholders below a name. */
#include "worker/preload/preload.h"

#include <dirent.h>

static int await_tree(struct name name);

/* Waits for a folder's entries. Returns 1 if it has waited, 0 if not, and -1 after an error. So
 * does await_tree. */
static int await_entries(int folder)
{
    SCRATCH entries = scratch_new();
    if (!entries)
        return -1;
    int waited = 0;
    long bytes;
    while ((bytes = syscall(SYS_getdents64, folder, entries, SCRATCH_BYTES)) > 0) {
        for (long offset = 0; offset < bytes;) {
            const struct dirent64 *entry = (const struct dirent64 *)(entries + offset);
            offset += entry->d_reclen;
            if (entry->d_type == DT_REG || strcmp(entry->d_name, ".") == 0 ||
                strcmp(entry->d_name, "..") == 0)
                continue;
            int rc = await_tree((struct name){folder, entry->d_name, AT_SYMLINK_NOFOLLOW});
            if (rc < 0)
                return rc;
            waited |= rc;
        }
    }
    return bytes < 0 && errno != ENOENT ? -1 : waited;
}

static int await_tree(struct name name)
{
    int nofollow = name.flags ? O_NOFOLLOW : 0;
    int folder = raw_open(name.at, name.path, O_RDONLY | O_DIRECTORY | nofollow);
    if (folder >= 0) {
        int rc = await_entries(folder);
        close(folder);
        return rc;
    }
    if (errno != ENOTDIR)
        return errno == ENOENT || errno == ELOOP || errno == EACCES ? 0 : -1;
    TRIES t = tries_begin(name.at, name.path, O_RDWR | nofollow);
    int waits = await_file(&t);
    return waits > 0 ? 1 : waits;
}

int await_all(struct name name, mode_t mode)
{
    if (!folder_paths())
        return 0;
    int before = errno, passes = 0, rc;
    SCRATCH path = S_ISDIR(mode) ? resolved(name) : NULL;
    if (path && !path_below(path, folder_paths()) && !path_is_above(path, folder_paths()))
        return 0;
    while ((rc = await_tree(name)) > 0) /* More placeholders may have come during a wait. */
        passes++;
    if (rc < 0)
        return rc;
    errno = before;
    return passes;
}
