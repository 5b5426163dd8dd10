/* Notes how a file was opened for writing, so that the keeper finds what only one disk can order.
 * python/viaduct/torchrun/folder/live/ways.py reads the table.
 *
 * Word `INODE % 65536` of `appends` holds the inode if its last open for writing had `O_APPEND`.
 * The word 65,536 places later holds `INODE / 65536` in its upper half, and the way in its lower
 * half. Word `131072 + INODE % 4096` holds the time of the last open for writing without
 * `O_APPEND`. Files may share that word, since a new value only makes the keeper read a log. */
#include "worker/preload/ways.h"
#include "worker/preload/preload.h"

#include <stdarg.h>
#include <sys/file.h>
#include <sys/resource.h>
#include <time.h>

#define SLOTS 65536
#define EDIT_SLOTS 4096
#define FLAG_BITS 3
enum { UPDATED = 1, CREATED = 2 };

/* Is null outside Python. cp and tar create each file exclusively, so that counts only in
 * Python. */
extern int has_python(void) __asm__("Py_IsInitialized") __attribute__((weak));

/* The lock that this process holds in the folder. A file that it has just created may be one. */
static struct {
    _Atomic int fd;
    _Atomic uint64_t inode;
    _Atomic uint32_t way;
} held;

/* Sets a word of the table. A zero only replaces a word whose upper bits are those of `own`. */
static void put_word(int table, uint64_t index, uint64_t word, uint64_t own, unsigned low_bits)
{
    const uint64_t offset = index * sizeof word;
    uint64_t before;
    struct rlimit limit; /* A write beyond it would kill the program. */
    if (pread(table, &before, sizeof before, (off_t)offset) == sizeof before && before != word &&
        (word || before >> low_bits == own >> low_bits) && getrlimit(RLIMIT_FSIZE, &limit) == 0 &&
        offset + sizeof word <= limit.rlim_cur)
        syscall(SYS_pwrite64, table, &word, sizeof word, offset);
}

static void put_way(int table, uint64_t inode, uint32_t way)
{
    const uint64_t own = inode / SLOTS << 32;
    put_word(table, SLOTS + inode % SLOTS, way ? own | way : 0, own, 32);
}

/* Returns a hash of the file's path in the folder, in the upper bits of a way. 0: it is outside. */
static uint32_t name_of(int fd)
{
    SCRATCH path = folder_paths() ? path_of_descriptor(fd) : NULL;
    const char *rest = path ? path_below(path, folder_paths()) : NULL;
    return rest ? ((uint32_t)hash_of(rest) | 1U) << FLAG_BITS : 0;
}

/* Returns the way of the held lock, or 0. A close ends a lock, and passes no wrapper. */
static uint32_t held_way(void)
{
    struct stat file;
    if (held.way && (syscall(SYS_fstat, held.fd, &file) != 0 || file.st_ino != held.inode))
        held.way = 0;
    return held.way;
}

static void hold(int fd, uint64_t inode, uint32_t way)
{
    held.fd = fd;
    held.inode = inode;
    held.way = way;
}

void note_way(int fd, const struct stat *file, int flags)
{
    const int table = raw_open(AT_FDCWD, appends_path(), O_RDWR);
    if (table < 0)
        return;
    if (held.fd == fd)
        held.way = 0;
    uint32_t way = held_way() & ~(uint32_t)CREATED;
    if (!way && (flags & O_EXCL) && has_python && (way = name_of(fd)))
        hold(fd, file->st_ino, way |= CREATED);
    if (file->st_size && !(flags & O_APPEND))
        way |= UPDATED;
    struct timespec now;
    if (!(flags & O_APPEND) && clock_gettime(CLOCK_MONOTONIC, &now) == 0)
        put_word(table, 2ull * SLOTS + file->st_ino % EDIT_SLOTS,
                 (uint64_t)now.tv_sec * 1000000000 + (uint64_t)now.tv_nsec, 0, 0);
    put_word(table, file->st_ino % SLOTS, flags & O_APPEND ? file->st_ino : 0, file->st_ino, 0);
    put_way(table, file->st_ino, way);
    close(table);
}

/* Records that a call has taken or left an exclusive lock. The outer of two locks counts. */
static void note_lock(int fd, bool is_taken)
{
    const int before = errno;
    struct stat file;
    const uint32_t way = is_taken && appends_path() ? name_of(fd) : 0;
    if (!is_taken && held.fd == fd) {
        held.way = 0;
    } else if (way && syscall(SYS_fstat, fd, &file) == 0) {
        if (!held_way() || (held.way & CREATED))
            hold(fd, file.st_ino, way);
        const int table = raw_open(AT_FDCWD, appends_path(), O_RDWR);
        if (table >= 0) { /* The program may write the locked file itself. */
            put_way(table, file.st_ino, file.st_size ? way | UPDATED : way);
            close(table);
        }
    }
    errno = before;
}

WRAPPER(int, flock, int fd, int operation)
{
    const int rc =
        is_started() ? NEXT(flock)(fd, operation) : (int)syscall(SYS_flock, fd, operation);
    if (rc == 0)
        note_lock(fd, operation & LOCK_EX);
    return rc;
}

static int after_control(int rc, int fd, int command, const struct flock *lock)
{
    if (rc == 0 && (command == F_SETLK || command == F_SETLKW || command == F_OFD_SETLK ||
                    command == F_OFD_SETLKW))
        note_lock(fd, lock->l_type == F_WRLCK);
    return rc;
}

#define CONTROL(name)                                                                           \
    WRAPPER(int, name, int fd, int command, ...)                                                \
    {                                                                                           \
        va_list rest;                                                                           \
        va_start(rest, command);                                                                \
        void *value = va_arg(rest, void *);                                                     \
        va_end(rest);                                                                           \
        return is_started() ? after_control(NEXT(name)(fd, command, value), fd, command, value) \
                            : (int)syscall(SYS_fcntl, fd, command, value);                      \
    }

CONTROL(fcntl)
CONTROL(fcntl64)
