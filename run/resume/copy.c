#include "run/resume/copy.h"

#include <errno.h>
#include <fcntl.h>
#include <glob.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/home.h"
#include "lib/base/files/trees.h"
#include "run/resume/origin.h"
#include "run/run.h"

#define ORIGINAL_FILE "%s/state/original"
#define REMOVE_IT ". If the copy is to replace the original, remove the original first"
#define RENAME_IT ". To replace that run instead, stop it, rename its directory, and start again"
enum { PATH_BYTES = (2 * PATH_MAX) + 64, ID_BYTES = 8 };

/* ---- finding the original ---- */
/* Finds the run that `dir` was copied from. DIR/state/original has "JOB PATH", because a refused
 * resume brings the original's spec back. */
static bool find_original(const char *dir, char out[PATH_MAX])
{
    char path[PATH_BYTES];
    void *text = NULL;
    size_t size = 0;
    if (home_look(dir, out) == HOME_COPY)
        return true;
    (void)snprintf(path, sizeof path, ORIGINAL_FILE, dir);
    if (fs_read_file(&fs_real, path, PATH_BYTES, &text, &size, &(struct err)ERR_INIT) < 0)
        return false;
    char *rest = text;
    const char *job = strsep(&rest, " ");
    (void)snprintf(out, PATH_MAX, "%s", rest ? rest : "");
    const bool exists =
        (home_has_run(out, job) || home_find(job, out)) && !home_is_same_folder(dir, out);
    free(text);
    return exists;
}

/* Finds the home of the run that has written a checkpoint. from: may be without a checkpoint. */
static bool find_writer(const char *job, const struct origin *from, char out[PATH_MAX])
{
    for (const char *p = from->dir; (p = strstr(p, "/ckpt/")); p++) {
        (void)snprintf(out, PATH_MAX, "%.*s", (int)(p - from->dir), from->dir);
        if (home_has_run(out, job))
            return true;
    }
    return home_find(job, out);
}

/* Returns the advice to rename a run whose checkpoint has come from elsewhere, or "". Only its link
 * leads to such a run, and a rename ends that. */
static const char *remedy_for(const struct origin *from, const char *original)
{
    const size_t n = strlen(original);
    return strncmp(from->dir, original, n) == 0 && from->dir[n] == '/' ? "" : RENAME_IT;
}

/* ---- what a copy must not share ---- */
static const char *saves_of(const struct job_spec *spec, char out[PATH_BYTES])
{
    const char *folder = spec->checkpoint_folder;
    (void)snprintf(out, PATH_BYTES, "%s/%s", *folder == '/' ? "" : spec->worker.folder,
                   folder + (*folder == '/'));
    return out;
}

static bool is_same_place(const char *a, const char *b)
{
    return strcmp(a, b) == 0 || home_is_same_folder(a, b);
}

static bool have_same_saves(const struct job_spec *a, const struct job_spec *b)
{
    char of_a[PATH_BYTES], of_b[PATH_BYTES];
    return a->checkpoint_folder && b->checkpoint_folder && !job_has_hub(a) && !job_has_hub(b) &&
           is_same_place(saves_of(a, of_a), saves_of(b, of_b));
}

/* Finds where the copy has `folder`, if that was copied with the run. For example, the copy
 * /b/runs/first of /a/runs/first has /a/code at /b/code. */
static bool find_counterpart(const char *dir, const char *original, const char *folder,
                             char out[PATH_BYTES])
{
    char to[PATH_MAX], from[PATH_MAX], real[PATH_MAX];
    bool has_common_end = false;
    if (!realpath(dir, to) || !realpath(original, from) || !realpath(folder, real))
        return false;
    for (char *a, *b; (a = strrchr(to, '/')) && (b = strrchr(from, '/')) && strcmp(a, b) == 0;) {
        *a = *b = '\0';
        has_common_end = true;
    }
    const size_t n = strlen(from);
    if (!has_common_end || strncmp(real, from, n) != 0 || (real[n] && real[n] != '/'))
        return false;
    (void)snprintf(out, PATH_BYTES, "%s%s", to, real + n);
    return access(out, F_OK) == 0 && !home_is_same_folder(out, real);
}

/* Does the same for a path anywhere in a value like "--out=/a/code/new", which need not exist. */
static bool find_counterpart_in(const char *dir, const char *original, const char *value,
                                char out[PATH_BYTES])
{
    static const char ends[] = "/ =:,;\"'";
    char path[PATH_MAX];
    for (const char *at = value; at && (at = strchr(at, '/')); at++) {
        if (at > value && !strchr(ends + 1, at[-1]))
            continue;
        (void)snprintf(path, sizeof path, "%s", at);
        size_t n = strlen(path);
        while (n > 1 && access(path, F_OK) < 0) {
            while (--n && !strchr(ends, path[n]))
                continue;
            path[n] = '\0';
        }
        if (n > 1 && find_counterpart(dir, original, path, out))
            return true;
    }
    return false;
}

/* Refuses paths of the original's project: a program may write beside itself, or to any it gets. */
static int check_project(const char *dir, const char *original, const struct job_spec *own,
                         struct err *err)
{
    const struct job_worker *w = &own->worker;
    const struct {
        const char *key;
        const char *const *value;
        uint32_t count;
        bool is_list;
    } keys[] = {{"worker.folder", &w->folder, 1, false},
                {"worker.program", &w->program, 1, false},
                {"export.script", &own->export_file, 1, false},
                {"worker.args", w->args, w->arg_count, true},
                {"worker.resume_args", w->resume_args, w->resume_arg_count, true},
                {"worker.env", w->env, w->env_count, true}};
    char path[PATH_BYTES], changes[sizeof err->text] = "";
    for (unsigned i = 0; i < ARRAY_LEN(keys); i++)
        for (uint32_t k = 0; k < keys[i].count; k++) {
            const size_t n = strlen(changes);
            if (!find_counterpart_in(dir, original, keys[i].value[k], path))
                continue;
            (void)snprintf(
                changes + n, sizeof changes - n,
                keys[i].is_list ? "%s%s with the paths of the copy, such as %s" : "%s%s=%s",
                n && keys[i].is_list ? ", and " : " ", keys[i].key, SHELL_WORD(path));
            break;
        }
    return *changes ? err_set(err, ERR_CONFLICT,
                              "this run is a copy of %.200s, and its spec has paths of the "
                              "original's project. Resume with the copied project's own spec, or "
                              "add:%s",
                              original, changes)
                    : 0;
}

/* Refuses a spec that shares the original's project or saves. dir NULL: only a checkpoint was
 * copied. to_replace: a further remedy, or "". */
static int compare_folders(const char *dir, const char *original, const struct job_spec *theirs,
                           const struct job_spec *own, const char *to_replace, struct err *err)
{
    char path[PATH_BYTES];
    if (dir && own->worker.program && theirs->worker.program &&
        find_counterpart(dir, original, theirs->worker.folder, path))
        TRY(check_project(dir, original, own, err));
    if (!have_same_saves(own, theirs))
        return 0;
    return err_set(err, ERR_CONFLICT,
                   "this run would change the saves of the run %.250s in %.250s. Give it another "
                   "worker.folder, or another checkpoint.folder and the program's arguments for "
                   "it%s",
                   original, saves_of(own, path), to_replace);
}

/* Compares the folders with the original's. Without its spec, that has none to return to. */
static int check_folders(const char *dir, const char *original, const struct job_spec *spec,
                         const char *to_replace, struct err *err)
{
    char path[PATH_BYTES];
    struct job *theirs = calloc(1, sizeof *theirs);
    CHECK(theirs != NULL);
    (void)snprintf(path, sizeof path, "%s/spec.yaml", original);
    const int rc = job_load(theirs, path, NULL, 0, false, &(struct err)ERR_INIT) == 0
                       ? compare_folders(dir, original, &theirs->spec, spec, to_replace, err)
                       : 0;
    job_fini(theirs);
    free(theirs);
    return rc;
}

/* Refuses a copy that shares files with the original. `cp -a` keeps a symbolic link to another
 * disk, and `cp -l` makes hard links. */
static int check_links(const char *dir, const char *original, const struct job_spec *spec,
                       struct err *err)
{
    static const char *const written[] = {"state", "ckpt",          "export",          "log",
                                          "tb",    "metrics.jsonl", "log/decisions.db"};
    char name[NAME_MAX], own[PATH_BYTES], theirs[PATH_BYTES];
    for (unsigned i = 0; i < ARRAY_LEN(written) + spec->site_count; i++) {
        struct stat a, b;
        if (i < ARRAY_LEN(written))
            (void)snprintf(name, sizeof name, "%s", written[i]);
        else
            (void)snprintf(name, sizeof name, "ckpt/%s", spec->sites[i - ARRAY_LEN(written)].name);
        (void)snprintf(own, sizeof own, "%s/%s", dir, name);
        (void)snprintf(theirs, sizeof theirs, "%s/%s", original, name);
        if (stat(own, &a) == 0 && stat(theirs, &b) == 0 && a.st_dev == b.st_dev &&
            a.st_ino == b.st_ino)
            return err_set(err, ERR_CONFLICT,
                           "%.250s is a copy of %.250s, and shares %s with it through a link; make "
                           "the copy with `cp -RLp`",
                           dir, original, name);
    }
    return 0;
}

int copy_check(const char *dir, const struct job_spec *spec, struct err *err)
{
    char original[PATH_MAX];
    if (job_has_hub(spec))
        return home_refuse_copy(dir, "and the sites with the checkpoints belong to that hub", err);
    if (!find_original(dir, original))
        return 0;
    TRY(check_links(dir, original, spec, err));
    return check_folders(dir, original, spec, home_is_copy(dir) ? REMOVE_IT : "", err);
}

int copy_check_origin(const struct origin *from, const struct job_spec *spec, struct err *err)
{
    char original[PATH_MAX];
    return from->dir[0] && find_writer(from->manifest.meta.job_id, from, original)
               ? check_folders(NULL, original, spec, remedy_for(from, original), err)
               : 0;
}

bool copy_shares_saves(const char *dir, const struct job_spec *spec)
{
    char original[PATH_MAX];
    return home_is_copy(dir) || home_was_elsewhere(dir) ||
           (find_original(dir, original) &&
            check_folders(NULL, original, spec, "", &(struct err)ERR_INIT) < 0);
}

/* ---- becoming another run ---- */
static int for_each(const char *dir, const char *pattern,
                    int (*visit)(const char *path, const char *job, struct err *err),
                    const char *job, struct err *err)
{
    char whole[PATH_BYTES], *end = whole;
    glob_t found = {0};
    for (; *dir; *end++ = *dir++) /* it is a real path, and no pattern */
        if (strchr("*?[{\\", *dir))
            *end++ = '\\';
    (void)snprintf(end, sizeof whole - (size_t)(end - whole), "/%s", pattern);
    int rc = 0;
    if (glob(whole, 0, NULL, &found) == 0)
        for (size_t i = 0; rc == 0 && i < found.gl_pathc; i++)
            rc = visit(found.gl_pathv[i], job, err);
    globfree(&found);
    return rc;
}

/* Writes the new job ID into a manifest, which keeps its time, that of the save. A damaged one
 * counts for no run. */
static int give_checkpoint(const char *folder, const char *job, struct err *err)
{
    char path[PATH_BYTES], *text = NULL;
    struct ckpt_manifest m;
    struct stat st;
    size_t size = 0;
    (void)snprintf(path, sizeof path, "%s/" CKPT_MANIFEST_NAME, folder);
    if (stat(path, &st) < 0 || ckpt_open(&fs_real, folder, &m, &(struct err)ERR_INIT) < 0)
        return 0;
    (void)snprintf(m.meta.job_id, sizeof m.meta.job_id, "%s", job);
    int rc = ckpt_manifest_encode(&m, &text, &size, err);
    if (rc == 0)
        rc = fs_publish_file(&fs_real, path, text, size, err);
    if (rc == 0)
        (void)utimensat(AT_FDCWD, path, (struct timespec[]){st.st_atim, st.st_mtim}, 0);
    free(text);
    ckpt_manifest_fini(&m);
    return rc;
}

static int forget(const char *path, const char *job, struct err *err)
{
    (void)job;
    tree_remove(path);
    return access(path, F_OK) < 0 ? 0 : err_set(err, ERR_IO, "cannot remove %s", path);
}

static int write_line(const char *dir, const char *name, const char *text, struct err *err)
{
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, "%s/state/%s", dir, name);
    return fs_publish_file(&fs_real, path, text, strlen(text), err);
}

/* Makes the copy another run. Its ID comes last, so the next start repeats what a kill has cut. */
static int separate(const char *dir, const char *original, const char *old_job, struct err *err)
{
    /* What gives access to the original, or names its sites, its jobs and its backups. */
    static const char *const of_original[] = {
        "state/tls/*",     "state/tokens",     "state/kept-tokens", "state/next",
        "state/access",    "state/visits",     "state/kubernetes",  "state/store-*",
        "state/trained-*", "state/given-up-*", "state/branch"};
    char job[(2 * ID_BYTES) + 1], text[PATH_BYTES];
    uint8_t id[ID_BYTES];
    random_bytes(id, sizeof id);
    hex_of(id, sizeof id, job);
    (void)snprintf(text, sizeof text, "%s %s", old_job, original);
    TRY(write_line(dir, "original", text, err));
    TRY(for_each(dir, "ckpt/*/step-*", give_checkpoint, job, err));
    TRY(for_each(dir, "ckpt/*/set-aside-*/step-*", give_checkpoint, job, err));
    for (unsigned i = 0; i < ARRAY_LEN(of_original); i++)
        TRY(for_each(dir, of_original[i], forget, job, err));
    (void)snprintf(text, sizeof text, "%s\n", job);
    TRY(write_line(dir, "job", text, err));
    (void)fprintf(stderr,
                  "viaduct run: %s still has the run that this one was copied from. So this is "
                  "another run, with its own ID (%s), tokens and backups\n",
                  original, job);
    return 0;
}

/* Whether the run has another's ID: from checkpoints, or as a kill has interrupted separate(). */
static bool has_borrowed_id(const struct rundir *run, const struct origin *from, char out[PATH_MAX])
{
    return !home_has_run(run->path, run->job) &&
           (find_writer(run->job, from, out) ||
            (find_original(run->path, out) && home_has_run(out, run->job)));
}

int copy_settle(const char *dir, const struct job_spec *spec, const struct origin *from,
                struct err *err)
{
    char original[PATH_MAX];
    struct rundir run;
    TRY(rundir_look(&run, dir, err));
    const enum home_place place = home_look(dir, original);
    if (place == HOME_COPY || (!job_has_hub(spec) && has_borrowed_id(&run, from, original))) {
        TRY(check_folders(NULL, original, spec, remedy_for(from, original), err));
        TRY(separate(dir, original, run.job, err));
    } else if (place == HOME_MOVED && spec->checkpoint_to_count && !job_has_hub(spec)) {
        TRY(backup_begin_branch(dir, err)); /* its source may live on at another machine */
    }
    TRY(home_record(dir, err));
    home_announce(dir);
    return 0;
}
