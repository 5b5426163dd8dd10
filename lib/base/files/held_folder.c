#include "lib/base/files/held_folder.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/checksum.h"
#include "lib/base/files/fs.h"

#define ENTRY_BYTES sizeof "/0123456789abcdef"

static bool is_gone(int error)
{
    return error == ENOENT || error == ESTALE;
}

/* Writes the path of an entry other than `own` to `out`, or "". Returns an errno. */
static int find_other(const char *folder, const char *own, char out[PATH_MAX])
{
    DIR *d = opendir(folder);
    *out = '\0';
    if (!d)
        return errno;
    errno = 0;
    for (const struct dirent *e; !*out && (e = readdir(d));)
        if (strcmp(e->d_name, ".") == 0 || strcmp(e->d_name, "..") == 0 ||
            snprintf(out, PATH_MAX, "%s/%s", folder, e->d_name) >= PATH_MAX ||
            strcmp(out, own) == 0)
            *out = '\0';
    const int error = errno;
    closedir(d);
    return error;
}

/* Gives the folder the owner, group and mode of the one above it, as far as the file system allows.
 * Each user who may take the lock must be able to remove the entry of a dead holder. */
static void inherit(const char *folder)
{
    struct stat above;
    const int fd = open(folder, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
    if (fd < 0)
        return;
    if (fstatat(fd, "..", &above, 0) == 0) {
        const bool has_group =
            fchown(fd, above.st_uid, above.st_gid) == 0 || fchown(fd, (uid_t)-1, above.st_gid) == 0;
        (void)fchmod(fd, S_IRWXU | (above.st_mode & (has_group ? S_IRWXG | S_IRWXO : S_IRWXO)));
    }
    close(fd);
}

/* Makes this holder's entry, and checks that it is alone. After a stall, the folder may be another
 * one than this process has made. */
static int enter(struct held_folder *h, const char *folder)
{
    char other[PATH_MAX] = "";
    uint64_t name;
    random_bytes(&name, sizeof name);
    inherit(folder);
    (void)snprintf(h->entry, sizeof h->entry, "%s/%016" PRIx64, folder, name);
    const int error = mkdir(h->entry, S_IRWXU) < 0 ? errno : find_other(folder, h->entry, other);
    if (!error && !*other)
        return 0;
    held_folder_release(h);
    return !error || is_gone(error) ? EEXIST : error;
}

static uint64_t hash_of_state(const char *folder, const char *entry, uint64_t progress)
{
    struct stat outer = {0}, inner = {0};
    (void)stat(folder, &outer);
    (void)stat(entry, &inner);
    const int64_t times[] = {outer.st_mtim.tv_sec, outer.st_mtim.tv_nsec, inner.st_mtim.tv_sec,
                             inner.st_mtim.tv_nsec};
    return xxh64_of(times, sizeof times, xxh64_of(entry, strlen(entry), progress));
}

static int watch(struct held_folder *h, const char *folder, uint64_t progress, uint64_t patience_ms)
{
    char entry[PATH_MAX];
    const uint64_t before_ms = clock_now_ms();
    (void)find_other(folder, "", entry); /* a taker that died early has left it closed and empty */
    const uint64_t state = hash_of_state(folder, entry, progress);
    if (state != h->seen) {
        h->seen = state;
        h->seen_ms = clock_now_ms();
        return EEXIST;
    }
    if (before_ms - h->seen_ms < patience_ms)
        return EEXIST;
    const bool is_removed = (!*entry || remove(entry) == 0) && rmdir(folder) == 0;
    return is_removed || is_gone(errno) || errno == ENOTEMPTY ? EEXIST : errno;
}

int held_folder_try(struct held_folder *h, const char *folder, uint64_t progress,
                    uint64_t patience_ms)
{
    if (strlen(folder) + ENTRY_BYTES > sizeof h->entry)
        return ENAMETOOLONG;
    if (mkdir(folder, S_IRWXU) < 0)
        return errno == EEXIST ? watch(h, folder, progress, patience_ms) : errno;
    h->seen = 0;
    return enter(h, folder);
}

/* Touches the entry. NFS may answer a stat from its cache, but it sends this call to the server. */
bool held_folder_renew(struct held_folder *h)
{
    if (*h->entry && utimensat(AT_FDCWD, h->entry, NULL, 0) < 0 && is_gone(errno))
        *h->entry = '\0';
    return *h->entry;
}

/* Removes the entry and the folder. If the folder is a later taker's and still empty, that taker
 * notices it, and tries again. */
void held_folder_release(struct held_folder *h)
{
    if (!*h->entry)
        return;
    rmdir(h->entry);
    *strrchr(h->entry, '/') = '\0';
    rmdir(h->entry);
    *h->entry = '\0';
}
