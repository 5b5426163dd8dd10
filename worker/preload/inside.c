/* Tells whether a name lies in the folder. The kernel is asked once for a directory outside. */
#include "worker/preload/preload.h"

#define OUTSIDE_SLOTS 65536

static uint64_t mixed(uint64_t hash, uint64_t value)
{
    hash = (hash ^ value) * 0x9e3779b97f4a7c15U;
    return hash ^ (hash >> 32);
}

/* Gives the same key to the names of one directory. The time tells that a base has been moved. */
static uint64_t directory_key(struct name name)
{
    uint64_t key = 1;
    struct stat base;
    if (*name.path != '/' && raw_stat(name.at, "", &base, AT_EMPTY_PATH) == 0) {
        key = mixed(mixed(key, base.st_dev), base.st_ino);
        key = mixed(mixed(key, (uint64_t)base.st_ctim.tv_sec), (uint64_t)base.st_ctim.tv_nsec);
    }
    const char *slash = strrchr(name.path, '/'), *last = slash ? slash + 1 : name.path;
    /* "out/", "out/." and "out/.." are no members of out. */
    const bool is_member = last[strspn(last, ".")] != '\0';
    for (const char *c = name.path; is_member ? c != last : *c != '\0'; c++)
        key = mixed(key, (unsigned char)*c);
    return mixed(key, is_member);
}

bool is_inside(int at, const char *path)
{
    static _Atomic uint64_t outside[OUTSIDE_SLOTS];
    if (!path || !*path || !folder_paths())
        return false;
    const int before = errno;
    const struct name name = {at, path, AT_SYMLINK_NOFOLLOW};
    const uint64_t key = directory_key(name);
    SCRATCH real = outside[key % OUTSIDE_SLOTS] == key ? NULL : resolved(name);
    const char *rest = real ? path_below(real, folder_paths()) : NULL;
    if (real && !rest)
        outside[key % OUTSIDE_SLOTS] = key;
    errno = before;
    return rest && *rest;
}
