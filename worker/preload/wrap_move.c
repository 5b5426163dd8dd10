/* Renames, links and deletions. Nothing replaces a placeholder outside the folder, so none may get
 * there. */
#include "worker/preload/looks.h"
#include "worker/preload/preload.h"

#include <stdio.h>

/* Whether a new name lies outside the folder. False also if its directory is missing, so that the
 * call fails at once. */
static bool lands_outside(struct name to)
{
    SCRATCH parent = scratch_new();
    if (!parent)
        return true;
    size_t n = strnlen(to.path, PATH_MAX);
    while (n && to.path[n - 1] == '/')
        n--;
    while (n && to.path[n - 1] != '/')
        n--;
    stpcpy(mempcpy(parent, to.path, n), ".");
    SCRATCH path = resolved((struct name){to.at, parent, 0});
    return path ? !path_below(path, folder_paths()) : errno != ENOENT;
}

static bool may_move(struct name from, struct name to)
{
    if (!from.path || !to.path || !server_folder() || !folder_paths())
        return true;
    int before = errno;
    struct stat source;
    bool may_wait = raw_stat(from.at, from.path, &source, from.flags) == 0 &&
                    (S_ISSOCK(source.st_mode) || S_ISDIR(source.st_mode)) && lands_outside(to);
    errno = before;
    return !may_wait || await_all(from, source.st_mode) >= 0;
}

/* The beginning of a wrapper. */
#define MOVE_HEAD(from_at, to_at, follows, exchanges)                            \
    OWN(from, -1);                                                               \
    OWN(to, -1);                                                                 \
    LOOK_AT(from_at, from);                                                      \
    LOOK_AT(to_at, to);                                                          \
    struct name source = {from_at, from, (follows) ? 0 : AT_SYMLINK_NOFOLLOW};   \
    struct name target = {to_at, to, AT_SYMLINK_NOFOLLOW};                       \
    if (!may_move(source, target) || ((exchanges) && !may_move(target, source))) \
    return -1

#define RENAME_BODY(from_at, to_at, exchanges, call) \
    MOVE_HEAD(from_at, to_at, false, exchanges);     \
    TAKES_NAME(moved, source, true);                 \
    TAKES_NAME(replaced, target, false);             \
    SCRATCH old_path = path_to_mark(source, true);   \
    return note_new_name(mark_new_name(call, old_path, target), target)

WRAPPER(int, rename, const char *from, const char *to)
{
    RENAME_BODY(AT_FDCWD, AT_FDCWD, false, NEXT(rename)(from, to));
}

WRAPPER(int, renameat, int from_at, const char *from, int to_at, const char *to)
{
    RENAME_BODY(from_at, to_at, false, NEXT(renameat)(from_at, from, to_at, to));
}

WRAPPER(int, renameat2, int from_at, const char *from, int to_at, const char *to, unsigned flags)
{
    RENAME_BODY(from_at, to_at, flags & RENAME_EXCHANGE,
                NEXT(renameat2)(from_at, from, to_at, to, flags));
}

WRAPPER(int, link, const char *from, const char *to)
{
    MOVE_HEAD(AT_FDCWD, AT_FDCWD, false, false);
    return note_new_name(mark_new_name(NEXT(link)(from, to), NULL, target), target);
}

WRAPPER(int, linkat, int from_at, const char *from, int to_at, const char *to, int flags)
{
    MOVE_HEAD(from_at, to_at, flags & AT_SYMLINK_FOLLOW, false);
    const int result = NEXT(linkat)(from_at, from, to_at, to, flags);
    return note_new_name(mark_new_name(result, NULL, target), target);
}

#define DELETE(function, at, parameters, ...)                        \
    WRAPPER(int, function, UNPACK parameters)                        \
    {                                                                \
        OWN(path, -1);                                               \
        LOOK_AT(at, path);                                           \
        const struct name name = {at, path, AT_SYMLINK_NOFOLLOW};    \
        TAKES_NAME(deleted, name, false);                            \
        SCRATCH old_path = path_to_mark(name, false);                \
        return mark_deletion(NEXT(function)(__VA_ARGS__), old_path); \
    }

DELETE(remove, AT_FDCWD, (const char *path), path)
DELETE(unlink, AT_FDCWD, (const char *path), path)
DELETE(unlinkat, at, (int at, const char *path, int flags), at, path, flags)
