#include "run/resume/recovery.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "ckpt/ckpt.h"
#include "coordinator/coordinator.h"
#include "lib/report/report.h"
#include "run/rundirs.h"

#define LINEAGE_BYTES_MAX ((size_t)1 << 20)
#define HEAD_BYTES 300
#define REQUEST "\"request\": "

/* ---- the record ---- */
/* Gives the record's beginning, which names the weights. False: the run has exported none. */
static bool head_of(const char *first, char out[HEAD_BYTES])
{
    char weights[SHA256_HEX], state[SHA256_HEX];
    struct rundir run;
    struct err none = ERR_INIT;
    report_text(first, "weights_sha256", weights, sizeof weights);
    report_text(first, "state_sha256", state, sizeof state);
    if (!*weights || rundir_look(&run, first, &none) < 0)
        return false;
    snprintf(out, HEAD_BYTES,
             "{\"recovers\": {\"job\": \"%s\", \"weights_sha256\": \"%s\", \"state_sha256\": "
             "\"%s\", ",
             run.job, weights, state);
    return true;
}

/* Returns the recovery run's lineage; malloc. NULL: there is none, or it is of other weights. */
static char *read_record(const char *first)
{
    char path[PATH_MAX + 64], head[HEAD_BYTES];
    struct err none = ERR_INIT;
    void *text = NULL;
    size_t size;
    snprintf(path, sizeof path, "%s/" REPORT_RECOVERY_DIR "/" REPORT_LINEAGE_FILE, first);
    if (fs_read_file(&fs_real, path, LINEAGE_BYTES_MAX, &text, &size, &none) < 0)
        return NULL;
    if (head_of(first, head) && strncmp(text, head, strlen(head)) == 0)
        return text;
    free(text);
    return NULL;
}

int recovery_record(const struct recovery *r, struct err *err)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/" REPORT_LINEAGE_FILE, r->dir);
    return fs_publish_file(&fs_real, path, r->lineage, strlen(r->lineage), err);
}

/* ---- looking ---- */
bool recovery_find(const char *dir, char out[PATH_MAX])
{
    char *record = read_record(dir);
    bool found = record != NULL;
    int length = (int)strlen(dir);
    while (length > 1 && dir[length - 1] == '/')
        length--;
    snprintf(out, PATH_MAX, "%.*s/" REPORT_RECOVERY_DIR, length, dir);
    free(record);
    return found;
}

const char *recovery_follow(const char *dir, char out[PATH_MAX])
{
    char status[32], served[32];
    if (!recovery_find(dir, out))
        return dir;
    /* The first run may have been stopped before its end, or exported again without recovery. */
    rundirs_status(dir, status, sizeof status);
    report_text(dir, "export.served.folder", served, sizeof served);
    bool is_last = (strcmp(status, "completed") == 0 || strcmp(status, "failed") == 0) && !*served;
    return is_last || rundirs_lives(out) ? out : dir;
}

bool recovery_matches(const char *dir, const struct job_spec *spec)
{
    char *record = read_record(dir), *request = job_recovery_json(spec, true);
    const char *stored = record ? strstr(record, REQUEST) : NULL;
    bool same = stored && strncmp(stored + strlen(REQUEST), request, strlen(request)) == 0;
    free(record);
    free(request);
    return same;
}

bool recovery_is_due(const char *dir, const struct job_spec *spec)
{
    char second[PATH_MAX], status[32] = "";
    if (!job_starts_recovery(spec))
        return false;
    if (recovery_find(dir, second) && recovery_matches(dir, spec))
        rundirs_status(second, status, sizeof status);
    return strcmp(status, "completed") != 0;
}

static bool has(const char *dir, const char *name)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/%s", dir, name);
    return access(path, F_OK) == 0;
}

int recovery_check_idle(const char *dir, struct err *err)
{
    char second[PATH_MAX];
    uint64_t quiet = 0;
    recovery_find(dir, second);
    if (!has(second, REPORT_LINEAGE_FILE) || !unanswered_lives(second, &quiet))
        return 0;
    return err_set(err, ERR_CONFLICT,
                   "the recovery run in %s is running, and reads this run's checkpoint; wait for "
                   "it, or stop it: viaduct stop %s",
                   second, SHELL_WORD(second));
}

void recovery_link(const char *dir)
{
    char first[PATH_MAX], second[PATH_MAX];
    struct err why = ERR_INIT;
    char *name = realpath(dir, first) ? strrchr(first, '/') : NULL;
    if (!name || strcmp(name + 1, REPORT_RECOVERY_DIR) != 0)
        return;
    *name = '\0';
    if (recovery_find(first, second) && report_link_recovery(first, &why) < 0)
        fprintf(stderr, "viaduct: warning: the first run's report does not name %s: %s\n", dir,
                why.text);
}

/* ---- a start ---- */
/* Moves an earlier recovery run beside its old name, so that its teacher's path stays right. */
static int set_aside(const struct recovery *r, struct err *err)
{
    char to[PATH_MAX + 16];
    if (!has(r->dir, REPORT_LINEAGE_FILE) && !rundirs_has_checkpoint(r->dir))
        return 0;
    TRY(recovery_check_idle(r->first, err));
    unsigned n = 0;
    do
        snprintf(to, sizeof to, "%s-%u", r->dir, ++n);
    while (access(to, F_OK) == 0);
    if (rename(r->dir, to) < 0)
        return err_errno(err, errno, "cannot move %s to %s", r->dir, to);
    fprintf(stderr,
            "viaduct run: the earlier recovery run had other weights or settings; it is now in "
            "%s\n",
            to);
    return fs_fsync_parent(&fs_real, to, err);
}

/* Takes the identity that the first run has prepared, for which joined machines have tokens. */
static void take_identity(const struct recovery *r)
{
    char from[PATH_MAX + 32], to[PATH_MAX + 32];
    snprintf(from, sizeof from, "%s/" ENROL_NEXT_DIR "/state", r->first);
    snprintf(to, sizeof to, "%s/state", r->dir);
    if (access(from, F_OK) == 0 && rename(from, to) < 0)
        fprintf(stderr,
                "viaduct run: warning: cannot move %s to %s (%s), so joined machines need the "
                "new tokens of the recovery run\n",
                from, to, strerror(errno));
}

int recovery_prepare(struct recovery *r, const char *first, struct job *job, struct err *err)
{
    char head[HEAD_BYTES], teacher[64];
    struct ckpt_found last;
    uint64_t steps;
    snprintf(r->first, sizeof r->first, "%s", first);
    recovery_find(first, r->dir);
    if (!head_of(first, head))
        return err_set(err, ERR_NOT_FOUND,
                       "the report of %s names no weights to recover; viaduct export %s writes "
                       "it again",
                       first, SHELL_WORD(first));
    if (coordinator_base(first, &last, &steps, err) < 0)
        return err_wrap(err, "the recovery run needs the last checkpoint of %s as its teacher",
                        first);
    r->resume = recovery_matches(first, &job->spec);
    if (!r->resume) {
        TRY(set_aside(r, err));
        TRY(fs_mkdirs(&fs_real, r->dir, err)); /* as private as the first run around it */
        take_identity(r);
    }
    char *request = job_recovery_json(&job->spec, true);
    CHECK(asprintf(&r->lineage, "%s\"step\": %llu, " REQUEST "%s}}\n", head,
                   (unsigned long long)steps, request) >= 0);
    free(request);
    /* Each site reads its own copy, so the teacher crosses a link only for a new machine. */
    snprintf(teacher, sizeof teacher, ENROL_TEACHER "%08llu", (unsigned long long)last.step);
    job_make_recovery(job, teacher);
    return 0;
}
