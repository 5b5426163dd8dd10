#include "lib/base/rundir/socket_dir.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/leader.h"

#define BASES 6
#define CANDIDATES (2 * BASES + 1)
#define PATH_BYTES sizeof(((struct sockaddr_un *)0)->sun_path)
/* a process that has created the record writes it within this time */
#define WRITER_MS 1000

/* ---- folders ---- */
static int own_folder(const char *path, bool make, struct err *err)
{
    struct stat st;
    if (make && mkdir(path, 0700) < 0 && errno != EEXIST)
        return err_errno(err, errno, "cannot create %s", path);
    if (lstat(path, &st) < 0)
        return err_errno(err, errno, "cannot use %s", path);
    if (!S_ISDIR(st.st_mode) || st.st_uid != geteuid() || (st.st_mode & 077))
        return err_set(err, ERR_DENIED,
                       "%s belongs to another user, or other users have access to it", path);
    return 0;
}

/* Some file systems have no sockets, and a full one has no room for another. */
static int try_socket(const char *dir, struct err *err)
{
    struct sockaddr_un at = {.sun_family = AF_UNIX};
    int n = snprintf(at.sun_path, sizeof at.sun_path, "%s/try-%d", dir, (int)getpid());
    int fd = n < (int)sizeof at.sun_path ? socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0) : -1;
    bool good = fd >= 0 && bind(fd, (struct sockaddr *)&at, sizeof at) == 0;
    int why = errno;
    if (fd >= 0)
        close(fd);
    if (good)
        unlink(at.sun_path);
    return good ? 0 : err_errno(err, why, "cannot create a socket in %s", dir);
}

static void parent_of(const char *path, char *out, size_t size)
{
    const char *slash = strrchr(path, '/');
    snprintf(out, size, "%.*s", (int)(slash ? slash - path : 0), path);
}

/* BASE/viaduct-UID/JOB, where both folders may be missing, or a folder in one that is there. */
static int make_folder(const char *dir, struct err *err)
{
    char parent[PATH_BYTES], name[32];
    struct stat st;
    bool there = lstat(dir, &st) == 0;
    parent_of(dir, parent, sizeof parent);
    snprintf(name, sizeof name, "/viaduct-%u", (unsigned)geteuid());
    const char *last = strrchr(parent, '/');
    if (!there && last && strcmp(last, name) == 0)
        TRY(own_folder(parent, true, err));
    TRY(own_folder(dir, true, err));
    return there ? 0 : try_socket(dir, err);
}

/* ---- candidates ---- */
/* A hub that has taken over may share its host with an earlier coordinator of the same job. */
static void name_of(const char *run_dir, const char *job, char out[32])
{
    struct takeover took = {0};
    struct err damaged = ERR_INIT; /* the coordinator reports it */
    if (*run_dir)
        (void)takeover_read(run_dir, &took, &damaged);
    snprintf(out, 32, took.leader ? "%.12s-%u" : "%.12s", job, took.leader);
}

/* false: there is none of that number, or it would be too long. */
static bool candidate(unsigned i, const char *run_dir, const char *job, char out[SOCKET_DIR_BYTES])
{
    char user[32], name[32];
    name_of(run_dir, job, name);
    snprintf(user, sizeof user, "/run/user/%u", (unsigned)geteuid());
    const char *bases[BASES] = {"/tmp", getenv("TMPDIR"), getenv("XDG_RUNTIME_DIR"),
                                user,   "/dev/shm",       "/var/tmp"};
    const char *base = i < 2 * BASES ? bases[i / 2] : run_dir;
    int n;
    if (!base || *base != '/' || strchr(base, '\n'))
        return false;
    if (i == 2 * BASES)
        n = snprintf(out, SOCKET_DIR_BYTES, "%s/state/sockets", base);
    /* the second form is for a base where another user holds the first name */
    else
        n = snprintf(out, SOCKET_DIR_BYTES, i % 2 ? "%s/viaduct-%u-%s" : "%s/viaduct-%u/%s", base,
                     (unsigned)geteuid(), name);
    return n < SOCKET_DIR_BYTES;
}

static int choose(const char *run_dir, const char *job, unsigned *chosen,
                  char out[SOCKET_DIR_BYTES], struct err *err)
{
    struct err first = ERR_INIT, why = ERR_INIT;
    char dir[SOCKET_DIR_BYTES];
    for (unsigned i = 0; i < CANDIDATES; i++) {
        if (!candidate(i, run_dir, job, dir))
            continue;
        if (make_folder(dir, &why) == 0) {
            memcpy(out, dir, sizeof dir);
            *chosen = i;
            return 0;
        }
        if (!first.code)
            first = why;
    }
    *err = first;
    return err_set(err, first.code,
                   "%s; no other folder for the run's sockets was found: set XDG_RUNTIME_DIR or "
                   "TMPDIR to a writable folder on a local disk, with a path of at most %d bytes",
                   first.text, SOCKET_DIR_BYTES - 36);
}

/* ---- the record ---- */
static void record_path(const char *run_dir, char out[700])
{
    char host[65] = "";
    gethostname(host, sizeof host - 1);
    snprintf(out, 700, "%.600s/state/sockets-%s", run_dir, host);
}

/* A record without an end of line is still being written. */
static bool recorded(const char *run_dir, char out[SOCKET_DIR_BYTES])
{
    char path[700], text[SOCKET_DIR_BYTES + 1];
    record_path(run_dir, path);
    for (uint64_t until = clock_now_ms() + WRITER_MS; clock_now_ms() < until;
         nanosleep(&(struct timespec){0, 10000000}, NULL)) {
        int fd = open(path, O_RDONLY | O_CLOEXEC);
        ssize_t n = fd >= 0 ? read(fd, text, sizeof text - 1) : -1;
        if (fd >= 0)
            close(fd);
        if (n < 0)
            return false;
        text[n] = '\0';
        char *end = strchr(text, '\n');
        if (!end)
            continue;
        *end = '\0';
        memcpy(out, text, SOCKET_DIR_BYTES);
        return text[0] == '/' && end - text < SOCKET_DIR_BYTES;
    }
    return false;
}

/* Processes of one host may choose at once and in different environments: the first record
 * counts. */
static int record(const char *run_dir, const char *dir, bool replace, struct err *err)
{
    char path[700], text[SOCKET_DIR_BYTES + 1];
    int n = snprintf(text, sizeof text, "%s\n", dir);
    record_path(run_dir, path);
    if (replace)
        return fs_publish_file(&fs_real, path, text, (size_t)n, err);
    int fd = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    if (fd < 0)
        return errno == EEXIST ? 0 : err_errno(err, errno, "cannot write %s", path);
    bool good = write(fd, text, (size_t)n) == n;
    int why = errno;
    close(fd);
    return good ? 0 : err_errno(err, why, "cannot write %s", path);
}

/* ---- what others call ---- */
int socket_dir_open(const char *run_dir, const char *job, char out[SOCKET_DIR_BYTES],
                    struct err *err)
{
    char dir[SOCKET_DIR_BYTES], other[SOCKET_DIR_BYTES];
    unsigned chosen;
    struct err ignored = ERR_INIT;
    bool told = recorded(run_dir, dir);
    if (!told || make_folder(dir, &ignored) < 0) {
        TRY(choose(run_dir, job, &chosen, dir, err));
        if (chosen > 0 || told)
            TRY(record(run_dir, dir, told, err));
        if (chosen > 0 && recorded(run_dir, other) && strcmp(dir, other) != 0) {
            rmdir(dir);
            memcpy(dir, other, sizeof dir);
            TRY(make_folder(dir, err));
        }
    }
    memcpy(out, dir, sizeof dir);
    return 0;
}

bool socket_dir_known(unsigned number, const char *job, char out[SOCKET_DIR_BYTES])
{
    if (number < 2 * BASES && !candidate(number, "", job, out))
        out[0] = '\0';
    return number < 2 * BASES;
}

void socket_dir_find(const char *run_dir, const char *job, char out[SOCKET_DIR_BYTES])
{
    if (!recorded(run_dir, out))
        candidate(0, run_dir, job, out);
}

int socket_dir_try(char out[SOCKET_DIR_BYTES], struct err *err)
{
    char job[20];
    unsigned chosen;
    snprintf(job, sizeof job, "try%d", (int)getpid());
    TRY(choose("", job, &chosen, out, err));
    return rmdir(out) == 0 ? 0 : err_errno(err, errno, "cannot remove %s", out);
}

int socket_dir_mend(const char *path, struct err *err)
{
    char dir[PATH_BYTES];
    parent_of(path, dir, sizeof dir);
    return make_folder(dir, err);
}
