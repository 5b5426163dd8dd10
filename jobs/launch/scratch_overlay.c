/* Each folder gets an overlay at its own path, in a mount namespace that only this process and its
 * children see. The kernel then never writes to the folder, by whatever path. */
#include <fcntl.h>
#include <mntent.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/launch/scratch.h"

static bool write_text(const char *path, const char *text)
{
    int fd = open(path, O_WRONLY | O_CLOEXEC);
    bool written = fd >= 0 && write(fd, text, strlen(text)) == (ssize_t)strlen(text);
    if (fd >= 0)
        close(fd);
    return written;
}

/* Enters a mount namespace. An ordinary user also needs a user namespace, and keeps its IDs. */
static bool enter_namespace(void)
{
    char user[40], group[40];
    bool root = geteuid() == 0;
    snprintf(user, sizeof user, "%u %u 1", geteuid(), geteuid());
    snprintf(group, sizeof group, "%u %u 1", getegid(), getegid());
    return unshare(root ? CLONE_NEWNS : CLONE_NEWUSER | CLONE_NEWNS) == 0 &&
           (root ||
            (write_text("/proc/self/setgroups", "deny") && write_text("/proc/self/uid_map", user) &&
             write_text("/proc/self/gid_map", group))) &&
           mount(NULL, "/", NULL, MS_REC | MS_SLAVE, NULL) == 0;
}

/* Whether anything is mounted below the folder. An overlay would hide them. */
static bool has_mounts_below(const char *folder)
{
    FILE *table = setmntent("/proc/self/mounts", "re");
    bool has = !table;
    for (struct mntent *m; table && !has && (m = getmntent(table));)
        has = path_is_within(m->mnt_dir, folder) && strcmp(m->mnt_dir, folder) != 0;
    if (table)
        endmntent(table);
    return has;
}

bool scratch_suits_overlay(const char *place, const char *folder)
{
    struct stat st;
    /* In a user namespace, the kernel cannot copy a file of another owner or group. */
    return stat(folder, &st) == 0 &&
           (geteuid() == 0 || (st.st_uid == geteuid() && st.st_gid == getegid())) &&
           !path_is_within(place, folder) && !path_is_within(folder, "/dev") &&
           !has_mounts_below(folder);
}

static int open_layer(const char *place, const char *name, unsigned number, mode_t mode)
{
    char path[PATH_MAX + 40];
    snprintf(path, sizeof path, "%s/%s-%u", place, name, number);
    return mkdir(path, mode) == 0 ? open(path, O_PATH | O_CLOEXEC) : -1;
}

/* Mounts an overlay on the folder, by descriptors, because the options cannot hold every path. */
static bool mount_over(const char *place, const char *folder, unsigned number)
{
    char options[200];
    struct stat st;
    if (stat(folder, &st) < 0)
        return false;
    int fd[] = {open(folder, O_PATH | O_CLOEXEC),
                open_layer(place, "upper", number, (st.st_mode & 0777) | 0700),
                open_layer(place, "work", number, 0700)};
    snprintf(options, sizeof options,
             "lowerdir=/proc/self/fd/%d,upperdir=/proc/self/fd/%d,workdir=/proc/self/fd/%d%s",
             fd[0], fd[1], fd[2], geteuid() == 0 ? "" : ",userxattr");
    bool mounted = fd[0] >= 0 && fd[1] >= 0 && fd[2] >= 0 &&
                   mount("viaduct", folder, "overlay", 0, options) == 0;
    for (unsigned i = 0; i < ARRAY_LEN(fd); i++)
        if (fd[i] >= 0)
            close(fd[i]);
    /* Over an unfit TMPDIR, the kernel mounts it read-only. */
    if (mounted && access(folder, W_OK) < 0) {
        umount2(folder, MNT_DETACH);
        return false;
    }
    return mounted;
}

/* Tries the overlays in a child, because a process cannot leave a namespace that proves useless. */
static bool is_allowed(const char *place, const struct scratch_folders *f, unsigned needed)
{
    struct process_end end = {.code = 1};
    pid_t pid = process_fork();
    if (pid == 0) {
        bool works = enter_namespace();
        for (unsigned i = 0; works && i < needed; i++)
            works = mount_over(place, f->path[i], SCRATCH_FOLDERS_MAX + i);
        _exit(!works);
    }
    if (pid > 0)
        process_wait(pid, &end);
    return end.code == 0 && !end.signo;
}

bool scratch_overlay(const char *place, struct scratch_folders *f, unsigned needed)
{
    bool suitable[SCRATCH_FOLDERS_MAX];
    const char *wish = getenv("VIADUCT_OVERLAY");
    if (wish && strcmp(wish, "off") == 0)
        return false;
    for (unsigned i = 0; i < f->count; i++) {
        suitable[i] = scratch_suits_overlay(place, f->path[i]);
        if (i < needed && !suitable[i])
            return false;
    }
    if (!is_allowed(place, f, needed) || !enter_namespace())
        return false;
    unsigned count = 0;
    for (unsigned i = 0; i < f->count; i++) {
        if (suitable[i] && mount_over(place, f->path[i], i)) {
            f->path[count++] = f->path[i];
        } else if (i >= needed) {
            free(f->path[i]);
        } else {
            while (count)
                umount2(f->path[--count], MNT_DETACH);
            return false;
        }
    }
    f->count = count;
    return true;
}

void scratch_unmount(const struct scratch_folders *f)
{
    for (unsigned i = 0; i < f->count; i++)
        umount2(f->path[i], MNT_DETACH);
}
