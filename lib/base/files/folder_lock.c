#include "lib/base/files/folder_lock.h"

#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/checksum.h"
#include "lib/base/files/fs.h"
#include "lib/base/files/fsprobe.h"

#define ABANDONED_MS 5000
#define ABANDONED_LOCAL_MS 500
#define JITTER_STEP_MS 4U
#define APPEND_WAIT_MS 3000
#define POLL_US 2000

static uint64_t sign_of_progress(const struct folder_lock *l)
{
    struct stat taken = {0}, written = {0};
    (void)stat(l->folder, &taken);
    (void)stat(l->written, &written);
    const int64_t signs[] = {taken.st_mtim.tv_sec, taken.st_mtim.tv_nsec, written.st_size};
    return xxh64_of(signs, sizeof signs, 0);
}

/* Waits for the flock; false if it gives up. A suspended command may hold the lock for hours. A
 * loop waits for it once, not once per entry. */
static bool wait_for_flock(const struct folder_lock *l)
{
    static thread_local uint64_t stuck_sign;
    uint64_t until_ms = clock_now_ms() + l->wait_ms;
    for (; flock(l->fd, LOCK_EX | LOCK_NB) < 0 && errno == EWOULDBLOCK; usleep(POLL_US)) {
        uint64_t sign = sign_of_progress(l);
        if (clock_now_ms() > until_ms || (l->in_loop && sign == stuck_sign)) {
            stuck_sign = sign;
            return false;
        }
    }
    return true;
}

/* Returns how long a holder may show no progress. Waiters give up at different times. */
static uint64_t patience_ms_of(const struct folder_lock *l)
{
    uint8_t jitter;
    random_bytes(&jitter, 1);
    const bool local = fs_lock_excludes(l->file) && fs_probe_wal(l->file);
    return local ? ABANDONED_LOCAL_MS : ABANDONED_MS + (JITTER_STEP_MS * jitter);
}

static int make_folder(struct folder_lock *l, struct err *err)
{
    int error = held_folder_try(&l->held, l->folder, 0, UINT64_MAX);
    const uint64_t patience_ms = error == EEXIST ? patience_ms_of(l) : 0;
    while (error == EEXIST) {
        usleep(POLL_US);
        error = held_folder_try(&l->held, l->folder, sign_of_progress(l), patience_ms);
    }
    return error ? err_errno(err, error, "cannot create %s", l->folder) : 0;
}

int folder_lock_take(struct folder_lock *l, struct err *err)
{
    int rc = wait_for_flock(l)
                 ? make_folder(l, err)
                 : err_set(err, ERR_TEMPORARY, "another process holds %s; try again", l->file);
    if (rc < 0)
        flock(l->fd, LOCK_UN);
    return rc;
}

int folder_lock_check(struct folder_lock *l, struct err *err)
{
    return held_folder_renew(&l->held)
               ? 0
               : err_set(err, ERR_TEMPORARY, "another process has taken %s; try again", l->folder);
}

bool folder_lock_release(struct folder_lock *l)
{
    const bool was_held = *l->held.entry;
    held_folder_release(&l->held);
    flock(l->fd, LOCK_UN); /* a child of another thread may have the descriptor, too */
    return was_held;
}

static int append(const char *path, const char *line, struct err *err)
{
    const ssize_t size = (ssize_t)strlen(line);
    const int fd = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    const ssize_t put = fd < 0 ? -1 : write(fd, line, (size_t)size);
    int why = put == size ? 0 : ENOSPC;
    if (put < 0)
        why = errno;
    if (fd >= 0 && close(fd) < 0 && !why)
        why = errno;
    return why ? err_errno(err, why, "cannot write %s", path) : 0;
}

static bool is_in_networked_folder(const char *path)
{
    char copy[PATH_MAX];
    (void)snprintf(copy, sizeof copy, "%s", path);
    return fs_is_networked(dirname(copy));
}

/* Appends a line under the lock. A line that cannot get the lock is still written. The flock is on
 * a file of its own, because SMB refuses writes to a locked file through another descriptor. */
int folder_lock_append(const char *path, const char *line, struct err *err)
{
    char file[PATH_MAX], folder[PATH_MAX];
    const bool fits = snprintf(file, sizeof file, "%s-lock", path) < (int)sizeof file &&
                      snprintf(folder, sizeof folder, "%s-taken", path) < (int)sizeof folder;
    const int fd =
        fits && is_in_networked_folder(path) ? open(file, O_RDWR | O_CREAT | O_CLOEXEC, 0600) : -1;
    struct folder_lock lock = {
        .fd = fd, .file = file, .folder = folder, .written = path, .wait_ms = APPEND_WAIT_MS};
    const bool is_held = fd >= 0 && folder_lock_take(&lock, &(struct err)ERR_INIT) == 0;
    const int rc = append(path, line, err);
    if (is_held)
        folder_lock_release(&lock);
    if (fd >= 0)
        close(fd);
    return rc;
}
