/* The stat family shows a placeholder as the file that it will be. In the folder, ctime is
 * mtime: programs find their newest save by it, and each link, arrival and restore changes it. */
#include "worker/preload/looks.h"
#include "worker/preload/preload.h"

#define BLOCK_BYTES 512
/* If a later library reports other inodes than the kernel, the name seems to change forever. */
#define CHANGES_MAX 1000

/* Whether this program must wait at its stat. An arrival changes the file's inode and the
 * directory's time. These programs fail if that happens after their stat, and they are about to
 * read the files anyway. */
static bool waits_at_stat(mode_t mode)
{
    const char *program = program_invocation_short_name;
    if (S_ISDIR(mode))
        return strcmp(program, "tar") == 0;
    return strcmp(program, "cp") == 0 || strcmp(program, "install") == 0;
}

/* Waits once for a directory's arrivals; true if it did. One may have come just after the stat, or
 * may not yet have set the directory's time. The answer to this request comes after that. */
static bool settles(int at, const char *path, mode_t mode, bool *is_settled)
{
    char answer[8];
    if (*is_settled || !S_ISDIR(mode) || !waits_at_stat(mode) || !is_inside(at, path))
        return false;
    const int before = errno;
    (void)server_ask("spare", 0, false, answer, sizeof answer);
    errno = before;
    return *is_settled = true;
}

static int64_t size_to_show(int at, const char *path, int flags, mode_t mode, uint64_t inode,
                            bool *is_settled)
{
    if (!(S_ISSOCK(mode) || S_ISDIR(mode)) || !path || !*path || !server_folder())
        return SIZE_NONE;
    struct name name = {at, path, flags & AT_SYMLINK_NOFOLLOW};
    int waits = waits_at_stat(mode) ? await_all(name, mode) : 0;
    if (waits)
        return waits < 0 ? SIZE_FAILED : SIZE_CHANGED;
    if (settles(at, path, mode, is_settled))
        return SIZE_CHANGED;
    return S_ISSOCK(mode) ? final_size(name, inode) : SIZE_NONE;
}

/* Whether a failed lstat should show the root. Python's realpath calls lstat for each ancestor, so
 * a missing one looks like the root there. stat tells the truth, or os.makedirs would not make the
 * ancestors of other paths. */
static bool shows_root(const char *path, int flags)
{
    return (flags & AT_SYMLINK_NOFOLLOW) && (errno == ENOENT || errno == EACCES) &&
           is_foreign_ancestor(path) && strcmp(path, "/") != 0;
}

#define IS_SAME_TIME(a, b) ((a).tv_sec == (b).tv_sec && (a).tv_nsec == (b).tv_nsec)

/* The body of a wrapper. `call` fills `out`, whose fields begin with `st`, and whose
 * times end with `tim`. */
#define STAT_BODY(st, tim, at, flags, call)                                                       \
    OWN(path, -1);                                                                                \
    LOOK_AT(at, path);                                                                            \
    bool is_settled = false;                                                                      \
    for (int changes = 0, before = errno; changes < CHANGES_MAX; changes++) {                     \
        if ((call) != 0) {                                                                        \
            if (!shows_root(path, flags))                                                         \
                return note_miss(-1, at, path);                                                   \
            path = "/";                                                                           \
            errno = before;                                                                       \
            continue;                                                                             \
        }                                                                                         \
        int64_t size = size_to_show(at, path, flags, out->st##_mode, out->st##_ino, &is_settled); \
        if (size >= 0) {                                                                          \
            out->st##_mode = S_IFREG | (out->st##_mode & ~(S_IFMT | S_ISVTX));                    \
            out->st##_size = size;                                                                \
            out->st##_nlink -= out->st##_nlink > 1; /* one name is Viaduct's */                   \
            out->st##_blocks = size / BLOCK_BYTES + (size % BLOCK_BYTES != 0);                    \
        }                                                                                         \
        if (!IS_SAME_TIME(out->st##_c##tim, out->st##_m##tim) && is_inside(at, path))             \
            out->st##_c##tim = out->st##_m##tim;                                                  \
        if (size != SIZE_CHANGED)                                                                 \
            return size == SIZE_FAILED ? -1 : 0;                                                  \
    }                                                                                             \
    errno = EIO;                                                                                  \
    return -1

/* glibc before 2.33 has only the __xstat forms, but dlsym shows a program the others here. */
#define STAT(name, at, flags, parameters, ...)                                            \
    WRAPPER(int, name, UNPACK parameters)                                                 \
    {                                                                                     \
        STAT_BODY(st, tim, at, flags,                                                     \
                  NEXT(name) ? NEXT(name)(__VA_ARGS__) : raw_stat(at, path, out, flags)); \
    }

/* On both architectures, struct stat64 is struct stat. */
#define STAT_FAMILY(bits)                                                                         \
    STAT(stat##bits, AT_FDCWD, 0, (const char *path, struct stat *out), path, out)                \
    STAT(lstat##bits, AT_FDCWD, AT_SYMLINK_NOFOLLOW, (const char *path, struct stat *out), path,  \
         out)                                                                                     \
    STAT(fstatat##bits, at, flags, (int at, const char *path, struct stat *out, int flags), at,   \
         path, out, flags)                                                                        \
    STAT(__xstat##bits, AT_FDCWD, 0, (int version, const char *path, struct stat *out), version,  \
         path, out)                                                                               \
    STAT(__lxstat##bits, AT_FDCWD, AT_SYMLINK_NOFOLLOW,                                           \
         (int version, const char *path, struct stat *out), version, path, out)                   \
    STAT(__fxstatat##bits, at, flags,                                                             \
         (int version, int at, const char *path, struct stat *out, int flags), version, at, path, \
         out, flags)

STAT_FAMILY()
STAT_FAMILY(64)

WRAPPER(int, statx, int at, const char *path, int flags, unsigned mask, struct statx *out)
{
    mask |= STATX_TYPE | STATX_INO | (mask & STATX_CTIME ? STATX_MTIME : 0);
    STAT_BODY(stx, time, at, flags, NEXT(statx)(at, path, flags, mask, out));
}
