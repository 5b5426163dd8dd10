#include "run/rundirs.h"

#include <dirent.h>
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"
#include "lib/base/rundir/leader.h"
#include "ckpt/ckpt.h"
#include "coordinator/coordinator.h"
#include "lib/report/report.h"
#include "run/resume/copy.h"
#include "run/encryption.h"
#include "run/resume/origin.h"
#include "run/resume/restore.h"

#define DIR_MAX 480

static int cannot_look(const char *dir, const char *path, int why, struct err *err)
{
    err_errno(err, why, "cannot read %s", path);
    return err->code == ERR_DENIED ? rundir_denied(dir, err) : err->code;
}

/* `viaduct submit` starts the relay of `via: ssh` before the job has made the run. */
static bool is_of_relay(const char *dir, const char *name)
{
    char path[PATH_MAX + 64];
    const char *own = strcmp(name, "state") == 0 ? "machines"
                      : strcmp(name, "log") == 0 ? "relay.out"
                                                 : NULL;
    snprintf(path, sizeof path, "%s/%.8s", dir, name);
    DIR *d = own ? opendir(path) : NULL;
    bool has_other = !d;
    for (const struct dirent *e; d && (e = readdir(d));)
        has_other |= *e->d_name != '.' && strcmp(e->d_name, own) != 0;
    if (d)
        closedir(d);
    return !has_other;
}

/* Whether there is anything in it, and a run; a directory that is not there is empty. */
static int look_into(const char *dir, bool *empty, bool *run, struct err *err)
{
    char path[PATH_MAX + 64];
    struct stat st;
    DIR *d = opendir(dir);
    *empty = true;
    *run = false;
    if (!d)
        return errno == ENOENT ? 0 : cannot_look(dir, dir, errno, err);
    for (struct dirent *e; *empty && (e = readdir(d));) /* `viaduct submit` was here first */
        /* of a start that was killed at once */
        *empty = strcmp(e->d_name, ".") == 0 || strcmp(e->d_name, "..") == 0 ||
                 strcmp(e->d_name, "slurm") == 0 || is_of_relay(dir, e->d_name) ||
                 strncmp(e->d_name, FS_PROBE_PREFIX, strlen(FS_PROBE_PREFIX)) == 0;
    closedir(d);
    snprintf(path, sizeof path, "%s/state/job", dir);
    *run = stat(path, &st) == 0;
    return *run || errno == ENOENT || errno == ENOTDIR ? 0 : cannot_look(dir, path, errno, err);
}

static int write_text(const char *dir, const char *name, const char *text, struct err *err)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/%s", dir, name);
    return fs_publish_file(&fs_real, path, text, strlen(text), err);
}

/* `state` is for nobody else. All else follows the umask. */
static int make_folders(const char *dir, struct err *err)
{
    static const struct {
        const char *name;
        enum { BY_UMASK, CLOSED } who;
    } folder[] = {{"", BY_UMASK},     {"/state", CLOSED},  {"/state/tls", CLOSED},
                  {"/log", BY_UMASK}, {"/ckpt", BY_UMASK}, {"/export", BY_UMASK}};
    char path[PATH_MAX + 128], type[24];
    bool open_to_others = false;
    for (unsigned i = 0; i < ARRAY_LEN(folder); i++) {
        snprintf(path, sizeof path, "%s%s", dir, folder[i].name);
        TRY(fs_mkdirs(&fs_real, path, err));
        if (folder[i].who == CLOSED)
            TRY(fs_make_private(path, &open_to_others, err));
    }
    if (open_to_others)
        fprintf(stderr,
                "viaduct run: warning: %s is on a file system (%s) without modes, so every user of "
                "this machine can read the run's private keys and tokens. Mount it with umask=077, "
                "or choose another --dir\n",
                dir, fs_type_name(dir, type));
    return 0;
}

/* What a file system lacks is found out before the first step, not at the first checkpoint. */
static int probe_folder(const char *dir, struct err *err)
{
    TRY(rundir_make(dir, err));
    int rc = fs_probe(dir, err);
    if (rc < 0)
        rmdir(dir); /* unless there is a run in it */
    return rc;
}

/* A site's folder may be a mount of its own. */
static int probe_mounts(const char *dir, const struct job_spec *spec, struct err *err)
{
    char path[PATH_MAX + 128];
    struct stat top, st;
    if (stat(dir, &top) < 0)
        return err_errno(err, errno, "cannot read the attributes of %s", dir);
    for (unsigned i = 0; i < 4 + spec->site_count; i++) {
        static const char *const folders[] = {"state", "log", "ckpt", "export"};
        snprintf(path, sizeof path, "%s/%s%s", dir, i < 4 ? folders[i] : "ckpt/",
                 i < 4 ? "" : spec->sites[i - 4].name);
        if (stat(path, &st) == 0 && st.st_dev != top.st_dev)
            TRY(fs_probe(path, err));
    }
    return 0;
}

static int make_sites(const char *dir, const struct job_spec *spec, struct err *err)
{
    char path[PATH_MAX + 128], names[SITES_MAX * 80] = "";
    size_t n = 0;
    for (unsigned s = 0; s < spec->site_count; s++) {
        snprintf(path, sizeof path, "%s/ckpt/%s", dir, spec->sites[s].name);
        TRY(fs_mkdirs(&fs_real, path, err));
        n += (size_t)snprintf(names + n, sizeof names - n, "%s\n", spec->sites[s].name);
    }
    return write_text(dir, "state/sites", names, err);
}

static int new_id(const char *dir, const char *name, struct err *err)
{
    uint8_t id[8];
    char text[2 * sizeof id + 2];
    random_bytes(id, sizeof id);
    hex_of(id, sizeof id, text);
    text[2 * sizeof id] = '\n';
    text[2 * sizeof id + 1] = '\0';
    return write_text(dir, name, text, err);
}

/* What processes of an earlier start told each other: they are gone, and so is what they knew. */
void rundirs_forget_earlier_start(const char *dir)
{
    char path[PATH_MAX + NAME_MAX + 64];
    snprintf(path, sizeof path, "%s/state", dir);
    DIR *d = opendir(path);
    for (struct dirent *e; d && (e = readdir(d));) {
        bool stale = strcmp(e->d_name, "coordinator.addr") == 0 ||
                     strncmp(e->d_name, "agent-", 6) == 0 || strncmp(e->d_name, "gang-", 5) == 0 ||
                     strncmp(e->d_name, "door-", 5) == 0 || strncmp(e->d_name, "first-", 6) == 0 ||
                     strncmp(e->d_name, "sockets-", 8) == 0 ||
                     strncmp(e->d_name, "finished-", 9) == 0 || strcmp(e->d_name, "scripts") == 0;
        snprintf(path, sizeof path, "%s/state/%s", dir, e->d_name);
        if (stale)
            unlink(path);
    }
    if (d)
        closedir(d);
}

int rundirs_identities(const struct rundir *run, const struct job_spec *spec, struct err *err)
{
    char dir[600];
    snprintf(dir, sizeof dir, "%s/state/tls", run->path);
    TRY(identity_make_ca(dir, run->job, err));
    return authority_issue(run, spec, err);
}

/* The run stays the job that its checkpoints name. */
static int restore_id(const char *dir, struct err *err)
{
    char path[PATH_MAX + 64], text[64];
    struct ckpt_manifest m;
    snprintf(path, sizeof path, "%s/state/job", dir);
    if (access(path, F_OK) == 0)
        return 0;
    TRY(rundirs_newest_manifest(dir, &m, err));
    size_t digits = strspn(m.meta.job_id, "0123456789abcdef");
    bool is_id = digits >= 8 && !m.meta.job_id[digits];
    snprintf(text, sizeof text, "%s\n", m.meta.job_id);
    ckpt_manifest_fini(&m);
    return is_id ? write_text(dir, "state/job", text, err)
                 : err_set(err, ERR_CORRUPT, "the checkpoints in %s/ckpt name no job ID", dir);
}

/* With `--from`, nothing is moved before the resume is known to be allowed. */
static int check_resume(const char *dir, const struct job *job, struct origin *from,
                        struct resume_undo *undo, struct err *err)
{
    if (!from->given || from->dir[0]) { /* or it has only the checkpoint that was just copied */
        TRY(rundirs_check_resume(dir, job, NULL, undo, err));
        if (rundirs_lost_records(dir))
            TRY(backup_begin_branch(dir, err));
        return origin_keep_export(dir, job->spec.has_export, err);
    }
    TRY(origin_find_in_run(from, dir, &job->spec, false, err));
    TRY(rundirs_check_resume(dir, job, &from->manifest.meta, undo, err));
    return origin_go_back(from, dir, err);
}

/* An earlier start that never trained may have left its weights, facts about its data, and a log
 * and a report of another model. */
static int begin_anew(const char *dir, const struct origin *from, struct err *err)
{
    static const char *const stale[] = {"log/decisions.db-wal", "log/decisions.db-shm",
                                        "log/decisions.db", "report.json"};
    char path[PATH_MAX + 64];
    for (unsigned i = 0; i < ARRAY_LEN(stale); i++) {
        snprintf(path, sizeof path, "%s/%s", dir, stale[i]);
        if (unlink(path) < 0 && errno != ENOENT)
            return err_errno(err, errno, "cannot remove %s", path);
    }
    resume_forget_facts(dir);
    TRY(origin_drop_weights(from, dir, err));
    if (from->given && !from->dir[0])
        return origin_leave_to_sites(from, dir, err);
    return from->given ? origin_give_weights(from, dir, err) : 0;
}

/* A hub that has taken over shares its host with a site, whose seals may be all that is left. So
 * may an earlier coordinator that has come back. */
static bool shares_host(const struct rundir *run)
{
    struct takeover took;
    struct err damaged = ERR_INIT;
    return takeover_read(run->path, &took, &damaged) < 0 || took.leader > 0 ||
           shm_is_taken_over(run->job);
}

static int fill(struct opened_run *o, const char *dir, const struct job *job, struct origin *from,
                struct err *err)
{
    /* Without its log, the run counts its generations again, and no seal fits them. */
    const bool continues = o->resumed && !rundirs_lost_records(dir);
    if (o->resumed)
        TRY(check_resume(dir, job, from, &o->undo, err));
    TRY(encryption_begin(dir, &job->spec, err));
    if (!o->resumed)
        TRY(begin_anew(dir, from, err));
    bool empty, has_id = false; /* of a start that never trained; its certificates name the ID */
    TRY(look_into(dir, &empty, &has_id, err));
    TRY(o->resumed || has_id ? restore_id(dir, err) : new_id(dir, "state/job", err));
    TRY(copy_settle(dir, &job->spec, from, err));
    /* agents of an earlier start, on hosts that nobody reaches, see that they are not of this
     * one */
    TRY(new_id(dir, "state/start", err));
    TRY(job_store(job, dir, "spec.yaml", err));
    TRY(make_sites(dir, &job->spec, err));
    rundirs_forget_earlier_start(dir);
    TRY(rundir_open(&o->run, dir, err));
    if (o->resumed && !continues && from->given)
        TRY(restore_outrank_hubs(&o->run, &job->spec, err));
    o->guests = guests_of(&job->spec);
    if (!shares_host(&o->run) && !(continues && guests_clear_others(&o->guests, o->run.job)))
        shm_remove_run(o->run.job); /* a resume starts from a checkpoint */
    o->shm = shm_hold(o->run.job, o->run.sockets);
    shm_sweep(); /* what killed runs left, whoever would resume them */
    return 0;
}

/* A start that was ended before its first step has left nothing that a new run could destroy. But
 * one with `--from` has left weights. They give way if that start failed, or to others. */
static bool never_trained(const char *dir, bool has_origin)
{
    char path[PATH_MAX + 64], status[32];
    struct stat st;
    struct err ignored = ERR_INIT;
    rundirs_end_status(dir, status, sizeof status);
    snprintf(path, sizeof path, "%s/state/tls", dir);
    bool ours = access(path, F_OK) == 0 && rundirs_check_not_joined(dir, &ignored) == 0;
    snprintf(path, sizeof path, "%s/" CKPT_FROM_DIR, dir);
    bool ended = strcmp(status, "stopped") == 0 || strcmp(status, "interrupted") == 0;
    if (access(path, F_OK) == 0)
        ended = (ended && has_origin) || strcmp(status, "failed") == 0;
    snprintf(path, sizeof path, "%s/metrics.jsonl", dir);
    /* Only the sites of a hub know whether they have taken the checkpoint. */
    return ours && ended && !rundirs_has_checkpoint(dir) && !origin_was_left_to_sites(dir) &&
           (stat(path, &st) < 0 || st.st_size == 0);
}

/* Whether the command fits to what is in DIR. *resumed: that is a run, or its checkpoints. */
static int check_contents(const char *dir, bool resume, bool has_origin, const struct holder *me,
                          bool *resumed, struct err *err)
{
    bool empty;
    if (strlen(dir) > DIR_MAX)
        return err_set(err, ERR_USAGE, "--dir is longer than %d bytes", DIR_MAX);
    TRY(look_into(dir, &empty, resumed, err));
    if (!empty && !resume && never_trained(dir, has_origin)) {
        *resumed = false;
        return rundirs_check_idle(dir, resume, me, err);
    }
    if (!empty && !*resumed)
        *resumed = rundirs_has_checkpoint(dir);
    if (!empty && !*resumed)
        return err_set(err, ERR_CONFLICT,
                       "%s is not empty and contains no run%s; choose another --dir%s", dir,
                       resume ? " to resume" : "",
                       resume ? ", or copy a checkpoint into it as ckpt/SITE/step-NNNNNNNN" : "");
    if (!empty && resume)
        TRY(rundirs_check_not_joined(dir, err));
    if (!empty)
        TRY(rundirs_check_idle(dir, resume, me, err));
    if (!empty && !resume)
        return err_set(
            err, ERR_CONFLICT,
            "%s already contains a run; continue it with --resume, or choose another --dir", dir);
    if (empty && resume && !has_origin)
        return err_set(err, ERR_NOT_FOUND,
                       "%s contains no run to resume; start the run without --resume", dir);
    return 0;
}

/* With `--from` the user has chosen the state. For a hub, it only names the run. */
static int use_stores(const char *dir, const struct job *job, bool resume, struct origin *from,
                      bool *resumed, struct err *err)
{
    const char *address = from->given;
    if (!job->spec.checkpoint_to_count || (address && (*resumed || !job_has_hub(&job->spec))))
        return 0;
    if (*resumed)
        return restore_checkpoint(dir, &job->spec, err);
    if (!resume && !job->spec.recovery.teacher)
        restore_warn_of_stored_run(&job->spec);
    from->given = resume ? NULL : address; /* a new run's checkpoint lies at a site */
    *resumed = resume;
    return resume ? restore_run(dir, job, address, err) : 0;
}

static int open_run(struct opened_run *o, const char *dir, const struct job *job, bool resume,
                    struct origin *from, struct err *err)
{
    char real[PATH_MAX];
    struct opened_run made = {.supervisor_fd = -1, .lock_fd = -1, .me = holder_self()};
    TRY(origin_check_spec(from, &job->spec, resume, err));
    const bool has_origin = from->given || (resume && job->spec.checkpoint_to_count);
    TRY(check_contents(dir, resume, has_origin, &made.me, &made.resumed, err));
    TRY(copy_check(dir, &job->spec, err));
    TRY(encryption_check(dir, &job->spec, made.resumed, err));
    TRY(use_stores(dir, job, resume, from, &made.resumed, err));
    if (from->given && !made.resumed && store_is_address(from->given))
        TRY(origin_download(from, dir, resume, err));
    if (from->given && !made.resumed && !origin_is_at_sites(from, &job->spec, resume))
        TRY(origin_open(from, &job->spec, err));
    TRY(copy_check_origin(from, &job->spec, err));
    TRY(probe_folder(dir, err));
    if (resume && !made.resumed)
        TRY(origin_give_checkpoint(from, &job->spec, dir, err));
    made.resumed = resume;
    TRY(make_folders(dir, err));
    if (!realpath(dir, real))
        return err_errno(err, errno, "cannot resolve %s", dir);
    TRY(probe_mounts(real, &job->spec, err));
    int rc = rundirs_take(&made, real, resume, err);
    if (rc == 0)
        rc = lease_beat(real, &made.me, err);
    if (rc == 0)
        rc = rundirs_settle(&made, real, err);
    if (rc == 0)
        rc = fill(&made, real, job, from, err);
    if (rc == 0) {
        *o = made;
        return 0;
    }
    if (made.undo.is_kept && !lease_is_lost(real, &made.me))
        (void)resume_settle(&made.undo, real, &job->spec, true);
    if (made.me.beat && !lease_is_lost(real, &made.me))
        lease_give_back(real);
    rundirs_give_back(&made);
    return rc;
}

/* What a resume refuses of a changed spec. */
static int check_changes(const char *dir, const struct job *job, struct err *err)
{
    char path[PATH_MAX + 64], *changes = NULL;
    struct job *old = calloc(1, sizeof *old);
    struct err ignored = ERR_INIT;
    CHECK(old != NULL);
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    int rc = job_load(old, path, NULL, 0, false, &ignored) == 0
                 ? job_resume_check(old, job, &changes, err)
                 : 0;
    free(changes);
    job_fini(old);
    free(old);
    return rc;
}

int rundirs_check_from(const char *dir, const struct job *job, bool resume, const char *from,
                       struct err *err)
{
    struct origin origin = {.given = from};
    struct holder me = holder_self();
    bool resumed = false;
    TRY(origin_check_spec(&origin, &job->spec, resume, err));
    TRY(check_contents(dir, resume, true, &me, &resumed, err));
    TRY(copy_check(dir, &job->spec, err));
    if (origin_is_at_sites(&origin, &job->spec, resume))
        return 0;
    if (resumed)
        TRY(check_changes(dir, job, err));
    else if (store_is_address(from))
        return origin_download(&origin, NULL, resume, err);
    int rc = resumed ? origin_find_in_run(&origin, dir, &job->spec, true, err)
                     : origin_open(&origin, &job->spec, err);
    if (rc == 0 && !resumed)
        rc = copy_check_origin(&origin, &job->spec, err);
    origin_close(&origin);
    return rc;
}

int rundirs_open_from(struct opened_run *o, const char *dir, const struct job *job, bool resume,
                      const char *from, struct err *err)
{
    struct origin origin = {.given = from};
    int rc = open_run(o, dir, job, resume, &origin, err);
    origin_close(&origin);
    return rc;
}

void rundirs_close(struct opened_run *o)
{
    char path[sizeof o->run.sockets + NAME_MAX + 2];
    rundirs_end_all(o);
    /* sockets and shared memory are those of the start that has it */
    if (rundirs_is_lost(o)) {
        rundirs_give_back(o);
        return;
    }
    if (shares_host(&o->run) || guests_clear_others(&o->guests, o->run.job)) {
        lease_give_back(o->run.path);
        rundirs_give_back(o);
        shm_sweep();
        return;
    }
    shm_remove_run(o->run.job);
    DIR *d = opendir(o->run.sockets);
    for (struct dirent *e; d && (e = readdir(d));) {
        snprintf(path, sizeof path, "%s/%s", o->run.sockets, e->d_name);
        if (e->d_name[0] != '.')
            unlink(path);
    }
    if (d)
        closedir(d);
    rmdir(o->run.sockets);
    lease_give_back(o->run.path);
    rundirs_give_back(o);
}

void rundirs_status(const char *dir, char *status, size_t size)
{
    report_training_status(dir, status, size);
}

void rundirs_end_status(const char *dir, char *status, size_t size)
{
    report_text(dir, "status", status, size);
    if (!*status || strcmp(status, "running") == 0)
        snprintf(status, size, "interrupted");
}

bool rundirs_diverged(const char *dir)
{
    char code[40];
    report_text(dir, "error_code", code, sizeof code);
    return strcmp(code, err_code_name(ERR_DIVERGED)) == 0;
}
