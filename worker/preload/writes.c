/* Tells the rank which of its threads and processes write into the folder.
 * python/viaduct/torchrun/folder/program/writes.py reads these records. */
#include "worker/preload/looks.h"
#include "worker/preload/preload.h"

#include <sys/resource.h>

const char *path_in_folder(char *path)
{
    const char *rest = path_below(path, folder_paths());
    SCRATCH folder = rest ? NULL : scratch_new();
    struct stat own, other;
    if (!folder)
        return rest;
    memcpy(folder, folder_paths(), strcspn(folder_paths(), "\n") % PATH_MAX);
    if (raw_stat(AT_FDCWD, folder, &own, 0) < 0)
        return NULL;
    for (char *slash = path; !rest && (slash = strchr(slash + 1, '/')); *slash = '/') {
        *slash = '\0';
        if (raw_stat(AT_FDCWD, path, &other, 0) == 0 && other.st_dev == own.st_dev &&
            other.st_ino == own.st_ino)
            rest = slash;
    }
    return rest;
}

static void append(const char *path)
{
    SCRATCH record = scratch_new();
    struct rlimit limit; /* A write beyond it would kill the program. */
    struct stat file;
    int fd = record ? raw_open(AT_FDCWD, writes_path(), O_WRONLY | O_APPEND) : -1;
    if (fd < 0)
        return;
    char *end = put_number(record, (uint64_t)getpid());
    end = put_number(stpcpy(end, " "), (uint64_t)getppid());
    end = put_number(stpcpy(end, " "), (uint64_t)syscall(SYS_gettid));
    const size_t bytes = (size_t)(stpcpy(stpcpy(end, " "), path) + 1 - record);
    if (getrlimit(RLIMIT_FSIZE, &limit) == 0 && syscall(SYS_fstat, fd, &file) == 0 &&
        (uint64_t)file.st_size + bytes <= limit.rlim_cur)
        syscall(SYS_write, fd, record, bytes);
    close(fd);
}

static void note_path(char *path)
{
    const char *rest = path && *path == '/' ? path_in_folder(path) : NULL;
    if (rest && *(rest += strspn(rest, "/")))
        append(rest);
}

void note_write(int fd)
{
    if (!writes_path() && !marks_folder())
        return;
    SCRATCH path = path_of_descriptor(fd);
    mark_open(path);
    if (writes_path())
        note_path(path);
}

int note_new_name(int result, struct name name)
{
    if (result == 0)
        note_use(USE_WRITE, name.at, name.path);
    if (result < 0 || !writes_path())
        return result;
    const int before = errno;
    SCRATCH path = resolved(name);
    note_path(path);
    errno = before;
    return result;
}
