#include "lib/base/files/fsprobe.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "lib/base/files/fs.h"

#define PROBE_BYTES 4096
#define LOCK_AT 64 /* nobody else locks anything in a probe's file */

enum sharing { ONE_HOST, COHERENT, CACHED }; /* CACHED: a host may have old names and sizes */

struct file_system {
    uint32_t magic;
    const char *name;
    enum sharing sharing;
};

#define FUSE_MAGIC 0x65735546 /* anything may be behind it, such as sshfs or a bucket */

/* Numbers of statfs(2): linux/magic.h has not all of them. */
static const struct file_system file_systems[] = {
    {0x0000ef53, "ext4", ONE_HOST},     {0x58465342, "xfs", ONE_HOST},
    {0x9123683e, "btrfs", ONE_HOST},    {0x01021994, "tmpfs", ONE_HOST},
    {0x794c7630, "overlay", ONE_HOST},  {0x2fc12fc1, "zfs", ONE_HOST},
    {0xf2f52010, "f2fs", ONE_HOST},     {0x00004d44, "vfat", ONE_HOST},
    {0x2011bab0, "exfat", ONE_HOST},    {0x5346544e, "ntfs", ONE_HOST},
    {0x7366746e, "ntfs", ONE_HOST},     {FUSE_MAGIC, "fuse", CACHED},
    {0x00006969, "nfs", CACHED},        {0xff534d42, "smb", CACHED},
    {0xfe534d42, "smb", CACHED},        {0x0000517b, "smb", CACHED},
    {0x0bd00bd0, "lustre", COHERENT},   {0x47504653, "gpfs", COHERENT},
    {0x19830326, "beegfs", CACHED},     {0x00c36400, "ceph", COHERENT},
    {0x5346414f, "afs", COHERENT},      {0x01021997, "9p", COHERENT},
    {0x6a656a62, "virtiofs", ONE_HOST}, {0x013111a8, "panfs", COHERENT},
};

static const struct file_system *type_of(uint32_t magic)
{
    for (size_t i = 0; i < sizeof file_systems / sizeof *file_systems; i++)
        if (file_systems[i].magic == magic)
            return &file_systems[i];
    return NULL;
}

static const struct file_system *find_type(const char *path, uint32_t *magic)
{
    struct statfs s;
    *magic = statfs(path, &s) == 0 ? (uint32_t)s.f_type : 0;
    return type_of(*magic);
}

bool fs_type_caches_names(uint32_t magic)
{
    const struct file_system *f = type_of(magic);
    return !f || f->sharing == CACHED; /* a wrong yes costs only a look at the folder */
}

bool fs_is_networked(const char *path)
{
    uint32_t magic;
    const struct file_system *f = find_type(path, &magic);
    return f && f->sharing != ONE_HOST;
}

const char *fs_type_name(const char *path, char out[24])
{
    uint32_t magic;
    const struct file_system *f = find_type(path, &magic);
    if (f)
        snprintf(out, 24, "%s", f->name);
    else
        snprintf(out, 24, "type 0x%x", magic);
    return out;
}

/* ---- what nothing replaces ---- */
static int lacks(const char *dir, const char *what, int error, struct err *err)
{
    char type[24];
    if (error == ENOSPC || error == EDQUOT)
        return 0; /* a full disk is named by what needs the room */
    if (error == EROFS || error == EACCES || error == ENOTDIR || error == ENOENT)
        return err_errno(err, error, "cannot write to %s", dir);
    return err_set(err, ERR_IO,
                   "%s is on a file system (%s) that cannot %s: %s. Choose a folder on another "
                   "file system, or change the mount options",
                   dir, fs_type_name(dir, type), what, strerror(error));
}

static int write_probe(const char *path)
{
    int fd = open(path, O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    if (fd < 0)
        return -errno;
    ssize_t n = write(fd, "probe", 5);
    int error = n != 5 ? (n < 0 ? errno : ENOSPC) : fsync(fd) < 0 ? errno : 0;
    if (error)
        close(fd);
    return error ? -error : fd;
}

/* A reader may have the old file open, as `viaduct top` has the report. */
static int try_files(const char *dir, const char *old, const char *new, struct err *err)
{
    char byte[6] = "";
    int reader = write_probe(old);
    if (reader < 0)
        return lacks(dir, "create and sync a file", -reader, err);
    int fd = write_probe(new), rc = 0;
    if (fd < 0)
        rc = lacks(dir, "create and sync a file", -fd, err);
    else
        close(fd);
    if (rc == 0 && rename(new, old) < 0)
        rc = lacks(dir, "replace a file that is open", errno, err);
    if (rc == 0 && (pread(reader, byte, 5, 0) != 5 || strcmp(byte, "probe") != 0))
        rc = lacks(dir, "read a file that was replaced", errno ? errno : EIO, err);
    close(reader);
    return rc;
}

int fs_probe(const char *dir, struct err *err)
{
    char old[PATH_MAX], new[PATH_MAX];
    uint64_t id;
    random_bytes(&id, sizeof id);
    if (snprintf(old, sizeof old, "%s/" FS_PROBE_PREFIX "%016llx", dir, (unsigned long long)id) >=
        PATH_MAX - 4)
        return err_set(err, ERR_USAGE, "the path %s is too long", dir);
    snprintf(new, sizeof new, "%.*s.new", PATH_MAX - 8, old);
    errno = 0;
    int rc = try_files(dir, old, new, err);
    unlink(new);
    if (unlink(old) < 0 && rc == 0 && errno != ENOENT) /* a full disk did not even create it */
        rc = lacks(dir, "remove a file", errno, err);
    return rc == 0 ? fs_fsync_dir(&fs_real, dir, err) : rc;
}

/* ---- options of mounts ---- */
static bool has_option(const char *options, const char *word)
{
    for (size_t n; *options; options += n + (options[n] != '\0')) {
        n = strcspn(options, ", \n");
        if (strlen(word) == n && strncmp(options, word, n) == 0)
            return true;
    }
    return false;
}

static bool is_mounted_so(dev_t mounted, bool (*fits)(const char *options))
{
    char device[32], *line = NULL;
    size_t size = 0;
    bool found = false;
    snprintf(device, sizeof device, " %u:%u /", major(mounted), minor(mounted));
    FILE *mounts = fopen("/proc/self/mountinfo", "re");
    while (mounts && !found && getline(&line, &size, mounts) > 0)
        found = strstr(line, device) && fits(strrchr(line, ' '));
    free(line);
    if (mounts)
        fclose(mounts);
    return found;
}

/* The kernel lists noac and actimeo=0 as these limits. */
bool fs_options_keep_old_files(const char *options)
{
    return has_option(options, "nocto") &&
           !(has_option(options, "acregmax=0") && has_option(options, "acdirmax=0"));
}

int fs_check_shared(const char *path, struct err *err)
{
    char existing[PATH_MAX + 2], *slash;
    struct stat st;
    snprintf(existing, sizeof existing, "%s%s", *path == '/' ? "/." : "./", path);
    while (stat(existing, &st) < 0) {
        if (!(slash = strrchr(existing, '/')))
            return 0;
        *slash = '\0';
    }
    if (!is_mounted_so(st.st_dev, fs_options_keep_old_files))
        return 0;
    return err_set(err, ERR_IO,
                   "%s is mounted with `nocto`, so one node would read old files after another "
                   "has replaced them. For several nodes, mount it without `nocto`, or choose "
                   "another folder",
                   path);
}

/* ---- locks ---- */
bool fs_options_keep_locks_local(const char *options)
{
    static const char *const words[] = {"nolock",           "local_lock=all", "local_lock=flock",
                                        "local_lock=posix", "localflock",     "nobrl"};
    for (size_t i = 0; i < sizeof words / sizeof *words; i++)
        if (has_option(options, words[i]))
            return true;
    return false;
}

bool fs_locks_are_local(int fd)
{
    struct statfs s;
    struct stat st;
    const struct file_system *type = fstatfs(fd, &s) == 0 ? type_of((uint32_t)s.f_type) : NULL;
    if (!type || type->sharing == ONE_HOST || fstat(fd, &st) < 0)
        return false;
    return type->magic == FUSE_MAGIC /* it does not tell */ ||
           is_mounted_so(st.st_dev, fs_options_keep_locks_local);
}

static bool locks(int fd)
{
    struct flock l = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = LOCK_AT, .l_len = 1};
    return fcntl(fd, F_SETLK, &l) == 0;
}

static bool shares_memory(int fd)
{
    if (ftruncate(fd, PROBE_BYTES) < 0)
        return false;
    void *p = mmap(NULL, PROBE_BYTES, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    return p != MAP_FAILED && munmap(p, PROBE_BYTES) == 0;
}

static bool try_beside(const char *path, bool (*works)(int fd))
{
    char probe[PATH_MAX];
    uint32_t id;
    random_bytes(&id, sizeof id);
    if (snprintf(probe, sizeof probe, "%s-probe-%08x", path, id) >= PATH_MAX)
        return true; /* who opens the database will say what is wrong */
    int fd = open(probe, O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    if (fd < 0)
        return true;
    bool good = works(fd);
    close(fd);
    unlink(probe);
    return good;
}

bool fs_probe_locks(const char *path)
{
    return try_beside(path, locks);
}

bool fs_probe_wal(const char *path)
{
    char dir[PATH_MAX];
    snprintf(dir, sizeof dir, "%s", path);
    char *slash = strrchr(dir, '/');
    snprintf(slash ? slash + 1 : dir, 2, ".");
    return !fs_is_networked(dir) && fs_probe_locks(path) && try_beside(path, shares_memory);
}

bool fs_lock_excludes(const char *path)
{
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    bool refused = fd >= 0 && flock(fd, LOCK_SH | LOCK_NB) < 0 && errno == EWOULDBLOCK;
    if (fd >= 0)
        close(fd);
    return refused;
}

/* ---- modes ---- */
int fs_make_private(const char *dir, bool *open_to_others, struct err *err)
{
    struct stat st;
    int error = chmod(dir, 0700) < 0 ? errno : 0;
    if (error && !fs_is_lacking(error))
        return err_errno(err, error, "cannot remove the permissions of other users on %s", dir);
    if (stat(dir, &st) < 0)
        return err_errno(err, errno, "cannot read the attributes of %s", dir);
    if (open_to_others)
        *open_to_others = (st.st_mode & 077) != 0;
    return 0;
}
