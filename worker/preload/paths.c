/* The paths that checkpoint.folder has here and at other sites. */
#include "worker/preload/looks.h"
#include "worker/preload/preload.h"

static const char *next_line(const char *lines)
{
    const char *end = lines ? strchr(lines, '\n') : NULL;
    return end ? end + 1 : NULL;
}

static char *put_own_folder(char *scratch)
{
    const char *own = folder_paths();
    size_t bytes = strcspn(own, "\n");
    return mempcpy(scratch, own, bytes < PATH_MAX ? bytes : PATH_MAX);
}

static bool rewrite(const char **path, char **scratch)
{
    const char *rest = NULL;
    /* One site's path may lie in another's. The longer one counts. */
    for (const char *other = folder_paths(); *path && (other = next_line(other));) {
        const char *below = path_below(*path, other);
        if (below && (!rest || below > rest))
            rest = below;
    }
    if (!rest || strlen(rest) >= PATH_MAX) /* The kernel refuses so long a path. */
        return true;
    *scratch = scratch_new();
    if (!*scratch)
        return false;
    stpcpy(put_own_folder(*scratch), rest);
    *path = *scratch;
    return true;
}

bool make_own(const char **path, char **scratch)
{
    if (!rewrite(path, scratch))
        return false;
    before_look(AT_FDCWD, *path);
    return true;
}

bool is_foreign_ancestor(const char *path)
{
    const char *own = folder_paths();
    for (const char *other = own; path && (other = next_line(other));)
        if (path_is_above(path, other))
            return !path_is_above(path, own);
    return false;
}

void make_ancestors(const char *of)
{
    SCRATCH path = scratch_new();
    if (!path || (of && strlen(of) >= PATH_MAX))
        return;
    if (of)
        memcpy(path, of, strlen(of) + 1);
    else
        put_own_folder(path);
    for (char *slash = path; (slash = strchr(slash + 1, '/'));) {
        *slash = '\0';
        syscall(SYS_mkdirat, AT_FDCWD, path, 0777);
        *slash = '/';
    }
}

char *path_of_descriptor(int fd)
{
    char link[48], *path = scratch_new();
    put_number(stpcpy(link, "/proc/self/fd/"), (uint64_t)fd);
    if (path && syscall(SYS_readlinkat, AT_FDCWD, link, path, PATH_MAX) <= 0) {
        scratch_free(&path);
        path = NULL;
    }
    return path;
}

char *resolved(struct name name)
{
    int fd = raw_open(name.at, name.path, O_PATH | (name.flags ? O_NOFOLLOW : 0));
    if (fd < 0)
        return NULL;
    char *path = path_of_descriptor(fd);
    close(fd);
    return path;
}
