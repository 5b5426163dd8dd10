/* Records once per path what the program reads, writes, and looks for in vain.
 * A file that has changed gets another record at its next read.
 * python/viaduct/common/traces.py makes the two files, and torchrun/equal/trace.py reads them.
 *
 * A record is `USE TIME PATH` in $VIADUCT_READS. The shared table $VIADUCT_READS_SEEN has the time
 * of the last use. */
#include "worker/preload/preload.h"

#include <stdatomic.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <time.h>

#define SLOTS ((size_t)1 << 20)
#define PROBES_MAX 64
#define HEAD_BYTES 48        /* of a record, before its path */
#define SHORT_PATH_BYTES 360 /* A longer path costs a scratch. */

struct slot {
    _Atomic uint64_t hash, last_ns, stamp;
};

/* Returns the table of seen paths, which all processes of the rank share; or NULL. */
static struct slot *table(void)
{
    static struct slot *_Atomic kept;
    const int fd = kept ? -1 : raw_open(AT_FDCWD, seen_path(), O_RDWR);
    if (fd >= 0) {
        struct slot *none = NULL;
        struct slot *slots =
            mmap(NULL, SLOTS * sizeof *slots, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
        close(fd);
        if (slots != MAP_FAILED && !atomic_compare_exchange_strong(&kept, &none, slots))
            munmap(slots, SLOTS * sizeof *slots);
    }
    return kept;
}

static bool is_new_use(enum use use, const char *path, uint64_t now_ns, uint64_t stamp)
{
    const uint64_t hash = (hash_of(path) ^ (uint64_t)use << 32) | (uint64_t)1 << 63;
    struct slot *slots = table();
    for (size_t i = 0; slots && i < PROBES_MAX; i++) {
        struct slot *slot = &slots[((hash ^ hash >> 32) + i) % SLOTS];
        uint64_t held = 0;
        const bool is_new = atomic_compare_exchange_strong(&slot->hash, &held, hash);
        if (is_new || held == hash) {
            slot->last_ns = now_ns;
            return atomic_exchange(&slot->stamp, stamp) != stamp || is_new;
        }
    }
    /* Without its record, a file that the program has made would count as an input. */
    return slots && (use == USE_WRITE || use == USE_UPDATE);
}

/* Appends a record, "LETTER TIME,STAMP PATH". `path` has room for the others before it. */
static void append(char letter, uint64_t now_ns, uint64_t stamp, char *path)
{
    char head[HEAD_BYTES] = {letter, ' '};
    char *end = put_number(stpcpy(put_number(head + 2, now_ns), ","), stamp);
    const size_t head_bytes = (size_t)(stpcpy(end, " ") - head);
    const size_t bytes = head_bytes + strlen(path) + 1;
    struct rlimit limit; /* A write beyond it would kill the program. */
    const int fd = raw_open(AT_FDCWD, reads_path(), O_WRONLY | O_APPEND);
    if (fd < 0)
        return;
    if (getrlimit(RLIMIT_FSIZE, &limit) == 0 &&
        (limit.rlim_cur == RLIM_INFINITY ||
         (uint64_t)lseek(fd, 0, SEEK_END) + bytes <= limit.rlim_cur))
        syscall(SYS_write, fd, memcpy(path - head_bytes, head, head_bytes), bytes);
    close(fd);
}

bool absolute_path(int at, const char *path, char *out, size_t room)
{
    long bytes = 0;
    if (*path != '/' && at == AT_FDCWD) {
        bytes = syscall(SYS_getcwd, out, room) - 1;
    } else if (*path != '/') {
        char link[48];
        put_number(stpcpy(link, "/proc/self/fd/"), (uint64_t)at);
        bytes = syscall(SYS_readlinkat, AT_FDCWD, link, out, room);
    }
    if (bytes < 0 || (bytes && *out != '/') || (size_t)bytes + strlen(path) + 2 > room)
        return false;
    out[bytes] = '\0';
    path_extend(out, path);
    return true;
}

bool is_of_machine(const char *path)
{
    return path_below(path, "/proc") || path_below(path, "/sys") ||
           strstr(path, "/site-packages/") || strstr(path, "/dist-packages/") ||
           strstr(path, "/lib/python3.");
}

bool is_traced(void)
{
    /* git reads each file of the checkout to answer a question about its state. */
    return is_started() && reads_path() && strcmp(program_invocation_short_name, "git") != 0;
}

/* Returns a file's stamp, as stamp_of() in trace.py. Only a regular file has one. FUSE may renumber
 * its inodes. */
static uint64_t stamp_of(int fd)
{
    struct stat file;
    if (fd < 0 || syscall(SYS_fstat, fd, &file) != 0 || !S_ISREG(file.st_mode))
        return 0;
    return ((uint64_t)file.st_size << 20) + (uint64_t)file.st_mtim.tv_sec * 1000000000 +
           (uint64_t)file.st_mtim.tv_nsec;
}

static bool record(enum use use, int fd, int at, const char *name, char *room, size_t room_bytes)
{
    char *path = room + HEAD_BYTES;
    struct timespec now;
    if (!absolute_path(at, name, path, room_bytes - HEAD_BYTES))
        return false;
    if (is_of_machine(path))
        return true;
    const uint64_t stamp = stamp_of(fd);
    clock_gettime(CLOCK_REALTIME, &now);
    const uint64_t now_ns = (uint64_t)now.tv_sec * 1000000000 + (uint64_t)now.tv_nsec;
    const bool is_relative = *name != '/' && at == AT_FDCWD;
    if (is_new_use(use, path, now_ns, stamp))
        append((char)(is_relative ? use - 'a' + 'A' : use), now_ns, stamp, path);
    return true;
}

/* Records the use of a path, if this process is traced. fd: of a file that is read, or -1. */
static void note(enum use use, int fd, int at, const char *path)
{
    if (!is_traced() || !path || !*path)
        return;
    const int before = errno;
    char room[HEAD_BYTES + SHORT_PATH_BYTES];
    if (!record(use, fd, at, path, room, sizeof room)) {
        SCRATCH large = scratch_new();
        if (large)
            record(use, fd, at, path, large, SCRATCH_BYTES);
    }
    errno = before;
}

void note_use(enum use use, int at, const char *path)
{
    note(use, -1, at, path);
}

int note_miss(int result, int at, const char *path)
{
    if (result < 0 && errno == ENOENT)
        note_use(USE_MISS, at, path);
    return result;
}

void note_opening(int fd, int at, const char *path, int flags)
{
    const int mode = flags & O_ACCMODE;
    if (fd < 0 && errno == ENOENT)
        note_use(USE_FAILED, at, path);
    if (fd < 0 || (flags & (O_PATH | O_DIRECTORY)))
        return;
    if (mode == O_WRONLY || (flags & (O_TRUNC | O_EXCL))) {
        note_use(USE_WRITE, at, path);
    } else {
        /* numpy.memmap opens its data for both by default. The file's time will tell. */
        if (mode == O_RDWR)
            note_use(USE_UPDATE, at, path);
        note(USE_READ, fd, at, path);
    }
}
