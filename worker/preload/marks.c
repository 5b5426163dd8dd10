/* Marks the code and the configuration files that the program itself changes, so that its ranks
 * read them from the disk. python/viaduct/torchrun/version/written.py reads the marks.
 *
 * A mark is $VIADUCT_WRITTEN/PATH, and is made only if its directory exists. An open also puts a
 * link to the file into $VIADUCT_PINNED-opened. */
#include "worker/preload/preload.h"

#define MOVED "/.moved"

/* Whether the path has a suffix of code or configuration. Other files are in no version, and a mark
 * for each result would fill the run directory. */
static bool may_be_in_version(const char *path)
{
    static const char *const suffixes[] = {".py",  ".sh",  ".yaml", ".yml",     ".json", ".toml",
                                           ".ini", ".cfg", ".gin",  ".jsonnet", ".jinja"};
    const char *suffix = strrchr(path, '.');
    for (size_t i = 0; suffix && i < sizeof suffixes / sizeof *suffixes; i++)
        if (strcmp(suffix, suffixes[i]) == 0)
            return true;
    return false;
}

/* Creates or renews a path's mark. That fails if its folder holds no file of the version. */
static bool touch(const char *path, const char *end)
{
    SCRATCH mark = scratch_new();
    if (!mark || strlen(marks_folder()) + strlen(path) + strlen(end) >= SCRATCH_BYTES)
        return false;
    stpcpy(stpcpy(stpcpy(mark, marks_folder()), path), end);
    const int fd = raw_open(AT_FDCWD, mark, O_RDONLY | O_CREAT);
    if (fd >= 0) {
        syscall(SYS_utimensat, fd, NULL, NULL, 0);
        close(fd);
    }
    return fd >= 0;
}

static bool mark_file(const char *path)
{
    return path && marks_folder() && may_be_in_version(path) && touch(path, "");
}

/* Marks a file, and makes a link that lets the rank's parent renew the mark until it is closed. */
void mark_open(const char *path)
{
    SCRATCH link = mark_file(path) && opened_folder() ? scratch_new() : NULL;
    if (link && strlen(opened_folder()) < PATH_MAX) {
        put_number(stpcpy(link, opened_folder()), hash_of(path));
        syscall(SYS_symlinkat, path, AT_FDCWD, link);
    }
}

char *path_to_mark(struct name name, bool may_be_folder)
{
    if (!name.path || !marks_folder() || !(may_be_folder || may_be_in_version(name.path)))
        return NULL;
    const int before = errno;
    char *path = resolved(name);
    errno = before;
    return path;
}

int mark_deletion(int result, const char *path)
{
    const int before = errno;
    if (result == 0)
        mark_file(path);
    errno = before;
    return result;
}

int mark_new_name(int result, const char *old_path, struct name name)
{
    SCRATCH path = result == 0 ? path_to_mark(name, true) : NULL;
    if (!path)
        return result;
    const int before = errno;
    struct stat node;
    if (raw_stat(name.at, name.path, &node, name.flags) == 0 && S_ISDIR(node.st_mode)) {
        touch(path, MOVED);
        if (old_path)
            touch(old_path, MOVED);
    } else {
        mark_file(path);
        mark_file(old_path);
    }
    errno = before;
    return result;
}
