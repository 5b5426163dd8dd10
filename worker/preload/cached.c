/* Keeps the program and Viaduct from using one name at once, which matters most on a file system
 * like NFS. torchrun/folder/files/cached.py has the reasons.
 *
 * It reports to the keeper that a placeholder, or any file on NFS, loses its name. On NFS it
 * also opens the directory before it believes a placeholder, because NFS shows a socket from its
 * cache. */
#include "worker/preload/preload.h"

void refresh_parent(struct name name)
{
    if (!is_cached())
        return;
    int before = errno;
    /* NFS asks its server only for the last name of a path, so that must not be a dot. */
    SCRATCH path = resolved(name);
    char *slash = path ? strrchr(path, '/') : NULL;
    if (slash) {
        slash[slash == path] = '\0';
        int parent = raw_open(AT_FDCWD, path, O_RDONLY | O_DIRECTORY);
        if (parent >= 0)
            close(parent);
    }
    errno = before;
}

/* Sends a request. Without a server there is nothing to wait for, so its errors do not count. */
static void tell(const char *verb, uint64_t inode)
{
    int before = errno;
    char answer[8];
    server_ask(verb, inode, false, answer, sizeof answer);
    errno = before;
}

uint64_t taking_begin(struct name name, bool keeps_file)
{
    if (!name.path || !server_folder())
        return 0;
    int before = errno;
    struct stat file;
    bool concerns_keeper =
        raw_stat(name.at, name.path, &file, name.flags) == 0 &&
        (S_ISSOCK(file.st_mode) || (S_ISREG(file.st_mode) && !keeps_file && is_cached()));
    SCRATCH path = concerns_keeper ? resolved(name) : NULL;
    errno = before;
    if (!path || !folder_paths() || !path_below(path, folder_paths()))
        return 0;
    if (S_ISSOCK(file.st_mode))
        tell("spare", file.st_ino);
    return file.st_ino;
}

void taking_end(const uint64_t *inode)
{
    if (*inode)
        tell("release", *inode);
}
