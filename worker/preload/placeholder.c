/* What a call does when it meets a socket. The name may change between any two system calls. */
#include "worker/preload/looks.h"
#include "worker/preload/preload.h"

#include <time.h>

/* With `nocto`, an NFS client shows the placeholder for a minute after the file has arrived. */
#define STALE_PAUSE_MS 20
#define STALE_LIMIT_MS 90000
/* A call may have a socket's errno for another reason, and then has it each time. */
#define UNEXPLAINED_TRIES_MAX 16

enum verdict { TRY_AGAIN, NO_PLACEHOLDER, FAILED };

/* Whether the name is a socket. `out` shows a regular file if the name has gone. */
static bool is_socket(struct name name, struct stat *out)
{
    if (raw_stat(name.at, name.path, out, name.flags) != 0)
        out->st_mode = S_IFREG;
    return S_ISSOCK(out->st_mode);
}

/* Whether the name is still a socket after a refresh. NFS asks its server at each open of a file,
 * but shows a socket from its cache. */
static bool find_socket(struct name name, struct stat *out)
{
    if (!is_socket(name, out))
        return false;
    refresh_parent(name);
    return !is_cached() || is_socket(name, out);
}

/* Whether the name is still that placeholder. The time tells a new one that has got the number of a
 * freed inode. */
static bool is_still_there(struct name name, const struct stat *node)
{
    struct stat now;
    return find_socket(name, &now) && now.st_ino == node->st_ino &&
           now.st_mtim.tv_sec == node->st_mtim.tv_sec &&
           now.st_mtim.tv_nsec == node->st_mtim.tv_nsec;
}

/* Whether a socket may be a placeholder. A real one on another disk may have its inode number. */
static bool may_be_placeholder(struct name name, const struct stat *node)
{
    if ((node->st_mode & S_ISVTX) || !folder_paths())
        return true;
    SCRATCH path = resolved(name);
    return !path || path_below(path, folder_paths());
}

static int64_t ask_size(struct name name, const struct stat *node)
{
    char answer[24] = "-";
    if (may_be_placeholder(name, node) &&
        server_ask("size", node->st_ino, false, answer, sizeof answer) != 0)
        return SIZE_FAILED;
    if (!is_still_there(name, node))
        return SIZE_CHANGED;
    if (strcmp(answer, "-") == 0)
        return SIZE_NONE;
    int64_t size = parse_size(answer);
    return size < 0 ? SIZE_FAILED : size;
}

int64_t final_size(struct name name, uint64_t inode)
{
    int before = errno;
    struct stat node;
    bool is_same = find_socket(name, &node) && node.st_ino == inode;
    int64_t size = is_same ? ask_size(name, &node) : SIZE_CHANGED;
    errno = size == SIZE_FAILED ? EIO : before;
    return size;
}

/* Puts an empty file in the placeholder's place. With a rename, the name is never missing. */
static bool replace_by_empty(struct name name, const struct stat *node)
{
    SCRATCH target = resolved(name);
    SCRATCH draft = scratch_new();
    if (!target || !draft || *target != '/')
        return false;
    char *end = mempcpy(draft, target, (size_t)(strrchr(target, '/') + 1 - target));
    end = put_number(stpcpy(end, INCOMING_PREFIX "empty-"), node->st_ino);
    put_number(stpcpy(end, "-"), (uint64_t)syscall(SYS_gettid));
    int fd = raw_open(AT_FDCWD, draft, O_RDONLY | O_CREAT | O_EXCL);
    if (fd < 0)
        return false;
    fchmod(fd, node->st_mode & ACCESSPERMS);
    close(fd);
    TAKES_NAME(taken, name, false);
    if (is_still_there((struct name){AT_FDCWD, target, AT_SYMLINK_NOFOLLOW}, node) &&
        syscall(SYS_renameat2, AT_FDCWD, draft, AT_FDCWD, target, 0) == 0)
        return true;
    syscall(SYS_unlinkat, AT_FDCWD, draft, 0);
    return false;
}

static enum verdict fail_with(int error)
{
    errno = error;
    return FAILED;
}

/* Whether the wait may end with EINTR. Python, Rust and Go open with O_CLOEXEC, and repeat the call
 * after EINTR; Python first runs its handlers. Other callers expect no EINTR from a file, and would
 * fail at a harmless signal. */
static bool is_interruptible(const struct tries *t)
{
    return t->open_flags & O_CLOEXEC;
}

static enum verdict pause_for_cache(struct tries *t)
{
    if (++t->stale > STALE_LIMIT_MS / STALE_PAUSE_MS)
        return fail_with(EIO);
    struct timespec rest = {.tv_nsec = STALE_PAUSE_MS * 1000000L};
    while (nanosleep(&rest, &rest) != 0 && errno == EINTR)
        if (is_interruptible(t))
            return FAILED;
    return TRY_AGAIN;
}

static enum verdict await_arrival(struct tries *t, const struct stat *node)
{
    if (!t->answer)
        t->answer = scratch_new();
    if (!t->answer)
        return FAILED;
    int error = server_ask("await", node->st_ino, is_interruptible(t), t->answer, PATH_MAX);
    if (error)
        return fail_with(error);
    bool is_repeated = t->arrived_inode == node->st_ino, is_unknown = strcmp(t->answer, "-") == 0;
    if (is_unknown && !is_repeated)
        return is_still_there(t->name, node) ? NO_PLACEHOLDER : TRY_AGAIN;
    if (!is_unknown && *t->answer && *t->answer != '/')
        return fail_with(EIO);
    if (*t->answer == '/' && (t->open_flags & (O_ACCMODE | O_CREAT | O_TRUNC)) == O_RDONLY)
        t->path = t->answer;
    t->arrived_inode = node->st_ino;
    if (is_repeated && is_still_there(t->name, node))
        return pause_for_cache(t);
    t->stale = 0;
    return TRY_AGAIN;
}

static enum verdict meet_socket(struct tries *t, const struct stat *node)
{
    if (!may_be_placeholder(t->name, node))
        return NO_PLACEHOLDER;
    /* One further name is Viaduct's. Any others must get the new content too, so they wait. */
    if ((t->open_flags & O_TRUNC) && (t->open_flags & O_ACCMODE) != O_RDONLY &&
        node->st_nlink <= 2) {
        int64_t size = ask_size(t->name, node);
        if (size == SIZE_FAILED)
            return fail_with(EIO);
        if (size == SIZE_NONE)
            return NO_PLACEHOLDER;
        if (size == SIZE_CHANGED || replace_by_empty(t->name, node) ||
            !is_still_there(t->name, node))
            return TRY_AGAIN;
        /* The directory takes no new file, so the call has to truncate the real one. */
    }
    return await_arrival(t, node);
}

struct tries tries_begin(int at, const char *path, int open_flags)
{
    LOOK_AT(at, path);
    return (struct tries){.name = {at, path, open_flags & O_NOFOLLOW ? AT_SYMLINK_NOFOLLOW : 0},
                          .open_flags = open_flags,
                          .path = path,
                          .first_errno = errno};
}

void tries_end(struct tries *t)
{
    scratch_free(&t->answer);
}

bool try_again(struct tries *t, int symptom)
{
    enum verdict verdict = TRY_AGAIN;
    struct stat node; /* A name that has gone gets another try too. */
    if (t->path != t->name.path && (errno == ENOENT || errno == symptom)) {
        t->path = t->name.path;
    } else if (errno != symptom || !server_folder()) {
        return false;
    } else if (find_socket(t->name, &node)) {
        t->unexplained = 0;
        verdict = meet_socket(t, &node);
    } else if (!(S_ISREG(node.st_mode) || S_ISDIR(node.st_mode)) ||
               ++t->unexplained > UNEXPLAINED_TRIES_MAX) {
        verdict = NO_PLACEHOLDER;
    }
    if (verdict != FAILED)
        errno = verdict == TRY_AGAIN ? t->first_errno : symptom;
    return verdict == TRY_AGAIN;
}

int await_file(struct tries *t)
{
    int waits = 0;
    struct stat node;
    for (; server_folder() && t->path == t->name.path && find_socket(t->name, &node); waits++) {
        enum verdict verdict = meet_socket(t, &node);
        if (verdict == FAILED)
            return -1;
        if (verdict == NO_PLACEHOLDER)
            break;
    }
    errno = t->first_errno;
    return waits;
}
