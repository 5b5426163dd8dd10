#include "lib/base/rundir/home.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"
#include "lib/base/rundir/leader.h"

#define RECORD_FILE "%s/state/home"
enum { PATH_BYTES = PATH_MAX + 64, JOB_BYTES = 40 };
enum { NEIGHBOURS_MAX = 2000, SPEC_BYTES = 1 << 20, SPEC_PATHS_MAX = 4 };

/* The device is left out, because its number changes with each mount of NFS. */
struct record {
    uint64_t inode;
    char path[PATH_MAX];
};

/* What the directories of one run can differ in without being copies of each other. */
struct role {
    char job[JOB_BYTES];
    bool coordinates;
    uint32_t leader;
};

static bool read_record(const char *dir, struct record *out)
{
    char path[PATH_BYTES], *rest = NULL;
    void *text = NULL;
    size_t size = 0;
    (void)snprintf(path, sizeof path, RECORD_FILE, dir);
    if (fs_read_file(&fs_real, path, PATH_BYTES, &text, &size, &(struct err)ERR_INIT) < 0)
        return false;
    out->inode = strtoull(text, &rest, 10);
    const size_t length = strlen(rest);
    const bool is_whole = strncmp(rest, " /", 2) == 0 && rest[length - 1] == '\n';
    if (is_whole)
        (void)snprintf(out->path, sizeof out->path, "%.*s", (int)length - 2, rest + 1);
    free(text);
    return is_whole;
}

static bool read_role(const char *dir, struct role *out)
{
    char path[PATH_BYTES];
    struct takeover took = {0};
    struct err none = ERR_INIT;
    void *text = NULL;
    size_t size = 0;
    (void)snprintf(path, sizeof path, "%s/state/job", dir);
    if (fs_read_file(&fs_real, path, 64, &text, &size, &none) < 0)
        return false;
    (void)snprintf(out->job, sizeof out->job, "%.*s", (int)strspn(text, "0123456789abcdef"),
                   (const char *)text);
    free(text);
    (void)snprintf(path, sizeof path, "%s/state/tls/ca.key", dir);
    out->coordinates = access(path, F_OK) == 0;
    (void)takeover_read(dir, &took, &none); /* the coordinator reports damage */
    out->leader = took.leader;
    return out->job[0] != '\0';
}

bool home_has_run(const char *dir, const char *job)
{
    struct role role;
    return read_role(dir, &role) && role.coordinates && strcmp(role.job, job) == 0;
}

/* Compares two folders. Two mounts give one folder two devices, and a snapshot gives two folders
 * one inode. So a new file decides. Whoever cannot create one cannot change much either. */
bool home_is_same_folder(const char *a, const char *b)
{
    char made[PATH_BYTES], seen[PATH_BYTES];
    struct stat of_a, of_b;
    uint64_t number = 0;
    if (stat(a, &of_a) < 0 || stat(b, &of_b) < 0)
        return false;
    if (of_a.st_dev == of_b.st_dev)
        return of_a.st_ino == of_b.st_ino;
    random_bytes(&number, sizeof number);
    (void)snprintf(made, sizeof made, "%s/" FS_PROBE_PREFIX "%016" PRIx64, a, number);
    (void)snprintf(seen, sizeof seen, "%s/" FS_PROBE_PREFIX "%016" PRIx64, b, number);
    const int fd = open(made, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    if (fd < 0)
        return of_a.st_ino == of_b.st_ino;
    close(fd);
    const bool is_same = access(seen, F_OK) == 0;
    unlink(made);
    return is_same;
}

/* ---- the user's runs ---- */
static bool runs_folder(char out[PATH_MAX])
{
    const char *state = getenv("XDG_STATE_HOME"), *user = getenv("HOME");
    if (state && *state == '/')
        return snprintf(out, PATH_MAX, "%s/viaduct/runs", state) < PATH_MAX;
    return user && *user == '/' &&
           snprintf(out, PATH_MAX, "%s/.local/state/viaduct/runs", user) < PATH_MAX;
}

bool home_find(const char *job, char out[PATH_MAX])
{
    char folder[PATH_MAX], link[PATH_BYTES];
    if (!runs_folder(folder))
        return false;
    (void)snprintf(link, sizeof link, "%s/%.*s", folder, JOB_BYTES, job);
    const ssize_t n = readlink(link, out, PATH_MAX - 1);
    out[MAX(n, (ssize_t)0)] = '\0';
    return n > 0 && home_has_run(out, job);
}

void home_announce(const char *dir)
{
    char folder[PATH_MAX], link[PATH_BYTES], real[PATH_MAX];
    struct role role;
    if (!runs_folder(folder) || !read_role(dir, &role) || !realpath(dir, real) ||
        fs_mkdirs(&fs_real, folder, &(struct err)ERR_INIT) < 0 || chmod(folder, 0700) < 0)
        return;
    (void)snprintf(link, sizeof link, "%s/%s", folder, role.job);
    unlink(link);
    if (symlink(real, link) < 0)
        return; /* the record in the directory still tells most copies */
}

/* ---- one directory ---- */
static bool is_twin(const char *dir, const struct role *own, const char *other)
{
    struct role role;
    return read_role(other, &role) && strcmp(role.job, own->job) == 0 &&
           role.coordinates == own->coordinates && role.leader == own->leader &&
           !home_is_same_folder(dir, other);
}

/* ---- a run that was last started before there were records ---- */
/* No file of such a run has the run's own path. So its original is the oldest twin nearby. */
struct nearby {
    const char *dir;
    const struct role *own;
    char real[PATH_MAX], oldest[PATH_MAX];
    int64_t oldest_ns;
};

/* Returns a folder's time of birth, which no copy keeps. Where that is unknown, the ID's last
 * change stands for it. */
static int64_t birth_ns(const char *dir)
{
    enum { STATX_BIRTH = 0x800 }; /* old headers lack statx */
    struct {
        uint32_t mask, before[19];
        int64_t birth_s;
        uint32_t birth_ns, after[41];
    } answer = {0};
    char path[PATH_BYTES];
    struct stat st;
    if (syscall(SYS_statx, AT_FDCWD, dir, 0, STATX_BIRTH, &answer) == 0 &&
        answer.mask & STATX_BIRTH && answer.birth_s)
        return (answer.birth_s * 1000000000) + answer.birth_ns;
    (void)snprintf(path, sizeof path, "%s/state/job", dir);
    return stat(path, &st) == 0 ? (st.st_ctim.tv_sec * 1000000000) + st.st_ctim.tv_nsec : INT64_MAX;
}

static void look_at(struct nearby *n, const char *folder, const char *name)
{
    char path[PATH_MAX];
    if (snprintf(path, sizeof path, "%s/%s", folder, name) >= PATH_MAX ||
        !is_twin(n->dir, n->own, path) || birth_ns(path) >= n->oldest_ns)
        return;
    n->oldest_ns = birth_ns(path);
    memcpy(n->oldest, path, sizeof path);
}

static void look_into(struct nearby *n, const char *folder)
{
    DIR *d = opendir(folder);
    if (!d)
        return;
    const struct dirent *e;
    for (unsigned i = 0; i < NEIGHBOURS_MAX && (e = readdir(d)); i++)
        if (e->d_type != DT_REG)
            look_at(n, folder, e->d_name);
    closedir(d);
}

/* Looks for the original in the folders above a path. The copy /b/runs/first of a run that names
 * /a/p.py may come from /a/first or /a/runs. */
static void look_above(struct nearby *n, char *path)
{
    char runs[PATH_BYTES + sizeof "/runs"];
    for (char *slash = strchr(path, '\0'); slash; slash = strrchr(path, '/')) {
        *slash = '\0';
        for (const char *end = n->real; (end = strchr(end, '/'));)
            look_at(n, path, ++end);
        (void)snprintf(runs, sizeof runs, "%s/runs", path);
        look_into(n, runs);
    }
}

/* Finds a copy's original beside it, or along the first absolute paths of the stored spec. */
static bool find_nearby(const char *dir, const struct role *own, char out[PATH_MAX])
{
    char path[PATH_BYTES];
    struct nearby n = {.dir = dir, .own = own, .oldest_ns = birth_ns(dir)};
    void *spec = NULL;
    size_t size = 0;
    if (!realpath(dir, n.real))
        return false;
    (void)snprintf(path, sizeof path, "%.*s", (int)(strrchr(n.real, '/') - n.real), n.real);
    look_into(&n, path);
    (void)snprintf(path, sizeof path, "%s/spec.yaml", dir);
    (void)fs_read_file(&fs_real, path, SPEC_BYTES, &spec, &size, &(struct err)ERR_INIT);
    const char *at = spec;
    for (unsigned i = 0; at && i < SPEC_PATHS_MAX && (at = strstr(at, ": \"/")); i++) {
        at += strlen(": \"");
        (void)snprintf(path, sizeof path, "%.*s", (int)strcspn(at, "\""), at);
        look_above(&n, path);
    }
    free(spec);
    memcpy(out, n.oldest, PATH_MAX);
    return *out != '\0';
}

/* ---- the answer ---- */
enum home_place home_look(const char *dir, char original[PATH_MAX])
{
    char other[PATH_MAX];
    struct record was;
    struct role own;
    struct stat st;
    if (stat(dir, &st) < 0 || !read_role(dir, &own))
        return HOME_HERE;
    const bool has_record = read_record(dir, &was),
               has_inode = has_record && was.inode == st.st_ino;
    if (has_inode && home_is_same_folder(dir, was.path))
        return HOME_HERE;
    const char *found = has_record && is_twin(dir, &own, was.path) ? was.path : NULL;
    if (!found && own.coordinates && home_find(own.job, other) && is_twin(dir, &own, other))
        found = other;
    if (!found && own.coordinates && !has_record && find_nearby(dir, &own, other))
        found = other;
    if (found && original)
        (void)snprintf(original, PATH_MAX, "%s", found);
    if (found)
        return HOME_COPY;
    return has_record && !has_inode ? HOME_MOVED : HOME_HERE;
}

bool home_is_copy(const char *dir)
{
    return home_look(dir, NULL) == HOME_COPY;
}

bool home_was_elsewhere(const char *dir)
{
    struct record was;
    return home_look(dir, NULL) == HOME_MOVED && read_record(dir, &was) &&
           !home_is_same_folder(dir, was.path);
}

int home_refuse_copy(const char *dir, const char *because, struct err *err)
{
    char original[PATH_MAX];
    if (home_look(dir, original) != HOME_COPY)
        return 0;
    return err_set(err, ERR_CONFLICT,
                   "%.250s is a copy of %.250s, %s. If the copy is to replace the original, remove "
                   "the original first",
                   dir, original, because);
}

int home_record(const char *dir, struct err *err)
{
    char path[PATH_BYTES], real[PATH_MAX], text[PATH_BYTES];
    struct stat st;
    if (!realpath(dir, real) || stat(real, &st) < 0)
        return err_errno(err, errno, "cannot resolve %s", dir);
    const int n = snprintf(text, sizeof text, "%" PRIu64 " %s\n", (uint64_t)st.st_ino, real);
    (void)snprintf(path, sizeof path, RECORD_FILE, dir);
    return fs_publish_file(&fs_real, path, text, (size_t)n, err);
}
