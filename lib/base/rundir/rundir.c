#include "lib/base/rundir/rundir.h"

#include <ctype.h>
#include <errno.h>
#include <pwd.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/patterns.h"
#include "lib/base/security/crypt.h"
#include "lib/base/text/shell.h"

int rundir_denied(const char *path, struct err *err)
{
    char closed[600], user[80];
    struct stat st;
    int rc;
    snprintf(closed, sizeof closed, "%s", path);
    while ((rc = stat(closed, &st)) < 0 && errno == EACCES && strrchr(closed, '/') > closed)
        *strrchr(closed, '/') = '\0'; /* a folder above it is closed */
    if (rc < 0 || st.st_uid == geteuid())
        return err_wrap(err, "%s cannot be used", path);
    const struct passwd *owner = getpwuid(st.st_uid);
    if (owner)
        snprintf(user, sizeof user, "%s", owner->pw_name);
    else
        snprintf(user, sizeof user, "%u", (unsigned)st.st_uid);
    return err_wrap(err, "%s belongs to user %s; only that user can do this", closed, user);
}

/* A folder without a job: `viaduct submit` leaves Slurm's number in it, and the run's start makes
 * the rest. */
static int no_run(const char *path, struct err *err)
{
    char file[600];
    void *id = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    if (err->code == ERR_DENIED)
        return rundir_denied(path, err);
    snprintf(file, sizeof file, "%s/slurm/id", path);
    if (err->code != ERR_NOT_FOUND || fs_read_file(&fs_real, file, 64, &id, &size, &none) < 0)
        return err_wrap(err, "%s is not a run directory", path);
    int n = (int)MIN(strspn(id, "0123456789"), (size_t)20);
    err_set(err, ERR_TEMPORARY,
            "%s has not started yet: `squeue -j %.*s` shows why its Slurm job waits, `scancel "
            "%.*s` cancels it",
            path, n, (const char *)id, n, (const char *)id);
    free(id);
    return err->code;
}

static int open_run(struct rundir *r, const char *path, bool make, struct err *err)
{
    struct rundir made = {0};
    char file[600];
    void *bytes = NULL;
    size_t size = 0;
    if (snprintf(made.path, sizeof made.path, "%s", path) >= (int)sizeof made.path)
        return err_set(err, ERR_FAILED, "the path of the run is longer than %zu bytes",
                       sizeof made.path - 1);
    snprintf(file, sizeof file, "%s/state/job", path);
    if (fs_read_file(&fs_real, file, 64, &bytes, &size, err) < 0)
        return no_run(path, err);
    snprintf(made.job, sizeof made.job, "%.*s", (int)strcspn(bytes, "\n"), (const char *)bytes);
    free(bytes);
    for (const char *p = made.job; *p; p++)
        if (!isxdigit((unsigned char)*p))
            return err_set(err, ERR_CORRUPT, "%s does not contain a job ID", file);
    if (strlen(made.job) < 8)
        return err_set(err, ERR_CORRUPT, "%s does not contain a job ID", file);
    if (make)
        TRY(socket_dir_open(path, made.job, made.sockets, err));
    else
        socket_dir_find(path, made.job, made.sockets);
    *r = made;
    return 0;
}

int rundir_make(const char *path, struct err *err)
{
    struct stat st;
    bool is_new = stat(path, &st) < 0;
    TRY(fs_mkdirs(&fs_real, path, err));
    /* A file system without modes gets its warning for RUN/state. */
    if (is_new && stat(path, &st) == 0)
        (void)chmod(path, st.st_mode & 07700);
    return 0;
}

int rundir_open(struct rundir *r, const char *path, struct err *err)
{
    return open_run(r, path, true, err);
}

int rundir_look(struct rundir *r, const char *path, struct err *err)
{
    return open_run(r, path, false, err);
}

int rundir_begin(const struct rundir *r, const char *name, const char *who, struct log *log,
                 struct err *err)
{
    char path[700];
    snprintf(path, sizeof path, "%s/log/%s.jsonl", r->path, name);
    log_open(log, path, who, r->job);
    log->mask = patterns_of_run(r->path);
    crypt_keys_expect(r->path);
    snprintf(path, sizeof path, "%s/state", r->path);
    const char *wrong = failpoint_init(path);
    return wrong ? err_set(err, ERR_USAGE, "%s", wrong) : 0;
}

int rundir_coordinator(const struct rundir *r, const char *scheme, char *out, struct err *err)
{
    char file[600];
    void *bytes = NULL;
    size_t size = 0;
    snprintf(file, sizeof file, "%s/state/coordinator.addr", r->path);
    if (fs_read_file(&fs_real, file, 4096, &bytes, &size, err) < 0)
        return err->code = ERR_TEMPORARY;
    int rc = ERR_TEMPORARY;
    char *rest = bytes;
    for (char *line; rc < 0 && (line = strsep(&rest, "\n"));)
        if (strncmp(line, scheme, strlen(scheme)) == 0 && line[strlen(scheme)] == ':' &&
            strlen(line) < ADDRESS_BYTES) {
            snprintf(out, ADDRESS_BYTES, "%s", line);
            rc = 0;
        }
    free(bytes);
    return rc < 0 ? err_set(err, ERR_TEMPORARY, "%s contains no %s address yet", file, scheme) : 0;
}

int rundir_start_token(const struct rundir *r, char *out)
{
    char file[600];
    void *bytes = NULL;
    size_t size = 0;
    struct err err = ERR_INIT;
    snprintf(file, sizeof file, "%s/state/start", r->path);
    if (fs_read_file(&fs_real, file, 64, &bytes, &size, &err) < 0)
        return -1;
    snprintf(out, 40, "%.*s", (int)strcspn(bytes, "\n"), (const char *)bytes);
    free(bytes);
    return out[0] ? 0 : -1;
}

/* line 0: for others; 1: where it stands, which is the same when there is no second line. */
static int door_line(const struct rundir *r, const char *site, unsigned wanted, char *out,
                     struct err *err)
{
    char file[700];
    void *bytes = NULL;
    size_t size = 0;
    snprintf(file, sizeof file, "%s/state/door-%s", r->path, site);
    TRY(fs_read_file(&fs_real, file, 4096, &bytes, &size, err));
    const char *at = bytes, *next = strchr(at, '\n');
    if (wanted == 1 && next && next[1])
        at = next + 1;
    size_t line = strcspn(at, "\n");
    int rc = line > 0 && line < ADDRESS_BYTES
                 ? 0
                 : err_set(err, ERR_CORRUPT, "%s contains no address", file);
    if (rc == 0)
        snprintf(out, ADDRESS_BYTES, "%.*s", (int)line, at);
    free(bytes);
    return rc;
}

int rundir_door(const struct rundir *r, const char *site, char *out, struct err *err)
{
    return door_line(r, site, 0, out, err);
}
int rundir_door_stands(const struct rundir *r, const char *site, char *out, struct err *err)
{
    return door_line(r, site, 1, out, err);
}

/* A door that stands at every address of its host says the port only; the coordinator behind the
 * same door says where that host is. */
int rundir_door_inside(const struct rundir *r, const char *site, char *out, struct err *err)
{
    static const char everywhere[] = "tls:0.0.0.0:";
    char file[700];
    void *bytes = NULL;
    size_t size = 0;
    TRY(rundir_door_stands(r, site, out, err));
    if (strncmp(out, everywhere, strlen(everywhere)) != 0)
        return 0;
    snprintf(file, sizeof file, "%s/state/coordinator.addr", r->path);
    TRY(fs_read_file(&fs_real, file, 4096, &bytes, &size, err));
    const char *at = bytes, *port = strrchr(out, ':');
    size_t length = strcspn(at, "/\n"), tail = strlen(port);
    bool same = strncmp(at, "tls:", 4) == 0 && length > tail && length < ADDRESS_BYTES &&
                strncmp(at + length - tail, port, tail) == 0;
    if (same)
        snprintf(out, ADDRESS_BYTES, "%.*s", (int)length, at);
    free(bytes);
    return same ? 0 : rundir_door(r, site, out, err);
}

int rundir_set_door(const struct rundir *r, const char *site, const char *address,
                    const char *stands, struct err *err)
{
    char file[700], text[2 * ADDRESS_BYTES + 1];
    snprintf(file, sizeof file, "%s/state/door-%s", r->path, site);
    int n = snprintf(text, sizeof text, strcmp(address, stands) == 0 ? "%s\n" : "%s\n%s\n", address,
                     stands);
    return n < (int)sizeof text ? fs_publish_file(&fs_real, file, text, (size_t)n, err)
                                : err_set(err, ERR_USAGE, "%s is too long for an address", address);
}

void rundir_server_name(const struct rundir *r, const char *site, unsigned slot,
                        char out[RUNDIR_SERVER_NAME_BYTES])
{
    snprintf(out, RUNDIR_SERVER_NAME_BYTES, "ps-%u.%s.%s", slot, site, r->job);
}

void rundir_door_socket(const struct rundir *r, unsigned site_index, char *out)
{
    snprintf(out, 108, "unix:%s/d-%u", r->sockets, site_index);
}

static void stop_path(const char *run_path, char out[700])
{
    snprintf(out, 700, "%s/state/stop", run_path);
}

bool rundir_stop_asked(const char *run_path, char who[200])
{
    char file[700];
    void *bytes = NULL;
    size_t size = 0;
    struct err err = ERR_INIT;
    stop_path(run_path, file);
    who[0] = '\0';
    if (fs_read_file(&fs_real, file, 4096, &bytes, &size, &err) < 0)
        return false;
    snprintf(who, 200, "%.*s", (int)strcspn(bytes, "\n"), (const char *)bytes);
    free(bytes);
    return true;
}

int rundir_ask_stop(const char *run_path, const char *who, struct err *err)
{
    char first[200];
    return rundir_stop_asked(run_path, first) ? 0 : rundir_rename_stop(run_path, who, err);
}

int rundir_rename_stop(const char *run_path, const char *who, struct err *err)
{
    char file[700], text[202];
    stop_path(run_path, file);
    int n = snprintf(text, sizeof text, "%.199s\n", who);
    return fs_publish_file(&fs_real, file, text, (size_t)n, err);
}

int rundir_forget_stop(const char *run_path, struct err *err)
{
    char file[700];
    stop_path(run_path, file);
    return unlink(file) == 0 || errno == ENOENT ? 0
                                                : err_errno(err, errno, "cannot remove %s", file);
}

int rundir_set_failing(const char *run_path, bool failing, struct err *err)
{
    char file[700];
    snprintf(file, sizeof file, "%s/state/failing", run_path);
    if (failing)
        return fs_publish_file(&fs_real, file, "", 0, err);
    return unlink(file) == 0 || errno == ENOENT ? 0
                                                : err_errno(err, errno, "cannot remove %s", file);
}

bool rundir_is_failing(const char *run_path)
{
    char file[700];
    snprintf(file, sizeof file, "%s/state/failing", run_path);
    return access(file, F_OK) == 0;
}

static void finished_path(const char *run_path, const char *site, unsigned rank, char out[700])
{
    snprintf(out, 700, "%s/state/finished-%s-%u", run_path, site, rank);
}

int rundir_say_finished(const struct rundir *r, const char *site, unsigned rank,
                        uint32_t incarnation, bool whole, struct err *err)
{
    char file[700];
    finished_path(r->path, site, rank, file);
    FILE *f = fopen(file, "we"); /* not synced: the agent on this host reads it, or nobody does */
    bool ok = f && fprintf(f, "%u %d\n", incarnation, whole) > 0;
    return (!f || fclose(f) == 0) && ok ? 0 : err_errno(err, errno, "cannot write %s", file);
}

enum rundir_finished rundir_has_finished(const char *run_path, const char *site, unsigned rank,
                                         uint32_t incarnation)
{
    char file[700];
    unsigned told = 0, whole = 0;
    finished_path(run_path, site, rank, file);
    FILE *f = fopen(file, "re");
    bool known = f && fscanf(f, "%u %u", &told, &whole) == 2;
    if (f)
        fclose(f);
    return !known || told != incarnation ? RUNDIR_TRAINS : whole ? RUNDIR_WHOLE : RUNDIR_STOPPED;
}

int rundir_site(const struct rundir *r, const char *name)
{
    char file[600];
    void *bytes = NULL;
    size_t size = 0;
    struct err err = ERR_INIT;
    snprintf(file, sizeof file, "%s/state/sites", r->path);
    if (fs_read_file(&fs_real, file, 4096, &bytes, &size, &err) < 0)
        return -1;
    char *rest = bytes;
    int index = 0, found = -1;
    for (char *line; found < 0 && (line = strsep(&rest, "\n")); index++)
        if (*line && strcmp(line, name) == 0)
            found = index;
    free(bytes);
    return found;
}

void rundir_forget_eval_data(const char *run_path)
{
    char path[600];
    snprintf(path, sizeof path, "%s/state/eval-data", run_path);
    unlink(path);
}

int rundir_eval_data(const char *run_path, const char *sha256, const char *file, bool keep,
                     struct err *err)
{
    char path[600];
    void *was = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    snprintf(path, sizeof path, "%s/state/eval-data", run_path);
    int rc = fs_read_file(&fs_real, path, SHA256_HEX, &was, &size, &none);
    if (rc == ERR_NOT_FOUND)
        return keep ? fs_publish_file(&fs_real, path, sha256, strlen(sha256), err) : 0;
    if (rc < 0)
        return *err = none, rc;
    if (strcmp(was, sha256) != 0)
        rc = err_set(err, ERR_JOB,
                     "data.eval has changed since this run began: %s or its labels (sha256 %.12s, "
                     "was %.12s). Restore the old files, or measure the model on the new files "
                     "with `viaduct eval %s --data SPEC`",
                     file, sha256, (const char *)was, SHELL_WORD(run_path));
    free(was);
    return rc;
}
