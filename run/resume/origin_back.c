/* `--resume --from`: later checkpoints move into ckpt/SITE/set-aside-N, where no resume looks and
 * nothing is pruned. The start that follows is an ordinary resume. Its generation voids what joined
 * machines still have of the later steps. */
#include <dirent.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/shell.h"
#include "lib/base/files/trees.h"
#include "coordinator/coordinator.h"
#include "lib/report/report.h"
#include "run/resume/origin.h"

#define LISTED_MAX 8192
#define STEPS_NAMED 12
#define EXPORT_DEPTH 16
#define RECORD "state/went-back" /* python/viaduct/loop/checkpoint/origin.py reads it */

struct listing { /* newest first */
    struct ckpt_found *found;
    uint32_t count;
};

static int list(const char *run_dir, struct listing *l, struct err *err)
{
    char root[PATH_MAX + 64];
    *l = (struct listing){.found = calloc(LISTED_MAX, sizeof *l->found)};
    CHECK(l->found != NULL);
    snprintf(root, sizeof root, "%s/ckpt", run_dir);
    return ckpt_list(root, l->found, LISTED_MAX, &l->count, err);
}

/* ---- which one ---- */
/* Reads a checkpoint's metadata, without its texts. False: it cannot be read. */
static bool meta_of(const char *dir, struct ckpt_meta *out)
{
    struct ckpt_manifest m;
    struct err ignored = ERR_INIT;
    if (ckpt_open(&fs_real, dir, &m, &ignored) < 0)
        return false;
    *out = m.meta;
    out->model_json = out->spec_yaml = out->script_json = out->merged_json = NULL;
    ckpt_manifest_fini(&m);
    return true;
}

static bool same_checkpoint(const struct ckpt_meta *a, const struct ckpt_meta *b)
{
    return strcmp(a->job_id, b->job_id) == 0 && a->step == b->step &&
           a->generation == b->generation && a->sequence == b->sequence;
}

static int none_of_that_step(const struct origin *o, const char *run_dir, const struct listing *l,
                             struct err *err)
{
    char steps[STEPS_NAMED * 24] = "";
    size_t n = 0;
    struct ckpt_meta m;
    for (uint32_t i = 0, named = 0; i < l->count && named < STEPS_NAMED; i++)
        if ((i == 0 || l->found[i].step != l->found[i - 1].step) && meta_of(l->found[i].dir, &m))
            n += (size_t)snprintf(steps + n, sizeof steps - n, "%s%llu", named++ ? ", " : "",
                                  (unsigned long long)m.trained_steps);
    return err_set(
        err, ERR_NOT_FOUND,
        "--from %s: %s has no checkpoint of that step (it has: %s). checkpoint.keep says "
        "how many a run keeps",
        o->given, run_dir, n ? steps : "none");
}

static int choose(struct origin *o, const char *run_dir, const struct listing *l, struct err *err)
{
    struct ckpt_meta wanted, m;
    uint64_t steps;
    bool by_step = origin_is_step(o, &steps);
    int rc = 0;
    if (!by_step && !meta_of(o->given, &wanted))
        return err_set(err, ERR_NOT_FOUND,
                       "--from %s is no checkpoint that can be read; give a step, or a folder that "
                       "`viaduct ckpt ls %s` shows",
                       o->given, SHELL_WORD(run_dir));
    for (const struct ckpt_found *f = l->found; f < l->found + l->count; f++) {
        bool named = meta_of(f->dir, &m) &&
                     (by_step ? m.trained_steps == steps : same_checkpoint(&m, &wanted));
        if (named && !coordinator_annuls(run_dir, f) && (rc = origin_take(o, f->dir, err)) == 0)
            return 0;
    }
    if (rc < 0 || by_step)
        return rc < 0 ? rc : none_of_that_step(o, run_dir, l, err);
    return err_set(err, ERR_USAGE,
                   "--from %s is of another run, or this run went back below it. Give an empty "
                   "--dir: with --resume its run goes on there, without it a new run begins with "
                   "its weights",
                   o->given);
}

int origin_find_in_run(struct origin *o, const char *run_dir, const struct job_spec *spec,
                       bool only_looks, struct err *err)
{
    struct listing l;
    struct err first = ERR_INIT;
    if (store_is_address(o->given))
        return err_set(err, ERR_USAGE,
                       "--from a store needs an empty --dir, but %s has a run. To resume that run, "
                       "leave --from out. To replace it, rename its directory first",
                       run_dir);
    int rc = list(run_dir, &l, &first);
    if (rc == 0)
        rc = choose(o, run_dir, &l, &first);
    free(l.found);
    if (rc == ERR_NOT_FOUND && spec->checkpoint_folder)
        return origin_make_of_save(o, run_dir, spec, only_looks, err);
    return rc < 0 ? err_set(err, rc, "%s", first.text) : 0;
}

/* ---- setting aside ---- */
/* Whether `f` is later than `m`. An own loop prefers a newer generation, also at a lower step. */
static bool is_later(const struct ckpt_found *f, const struct ckpt_meta *m)
{
    if (f->step > m->step || (m->script_json && f->generation > m->generation))
        return true;
    return f->step == m->step && f->published &&
           (f->generation != m->generation || f->sequence > m->sequence);
}

static bool some_site_has(const char *run_dir, const char *name)
{
    char path[PATH_MAX + 2 * NAME_MAX];
    bool found = false;
    snprintf(path, sizeof path, "%s/ckpt", run_dir);
    DIR *d = opendir(path);
    for (struct dirent *e; d && !found && (e = readdir(d));) {
        snprintf(path, sizeof path, "%s/ckpt/%s/%s", run_dir, e->d_name, name);
        found = access(path, F_OK) == 0;
    }
    if (d)
        closedir(d);
    return found;
}

/* Takes the first number that is free in all sites and in RUN/set-aside-N. */
void origin_next_aside(const char *run_dir, char name[32])
{
    char path[PATH_MAX + 64];
    for (unsigned n = 1;; n++) {
        snprintf(name, 32, "set-aside-%u", n);
        snprintf(path, sizeof path, "%s/%s", run_dir, name);
        if (access(path, F_OK) < 0 && !some_site_has(run_dir, name))
            return;
    }
}

static int make_folder(const char *run_dir, char name[32], struct err *err)
{
    char path[PATH_MAX + 64];
    origin_next_aside(run_dir, name);
    snprintf(path, sizeof path, "%s/%s", run_dir, name);
    return fs_mkdirs(&fs_real, path, err);
}

/* Copies the lines that the resume will cut. With step 0 it copies any file whole. */
static int keep_lines(const char *run_dir, const char *aside, const char *name, uint64_t step,
                      struct err *err)
{
    char path[PATH_MAX + 128], bytes[1 << 16];
    struct metric last;
    snprintf(path, sizeof path, "%s/%s", run_dir, name);
    FILE *from = fopen(path, "re");
    if (!from)
        return errno == ENOENT ? 0 : err_errno(err, errno, "cannot read %s", path);
    snprintf(path, sizeof path, "%s/%s/%s", run_dir, aside, name);
    FILE *to = fopen(path, "we");
    bool done = to && fseek(from, step ? metrics_find(from, step, &last, NULL) : 0, SEEK_SET) == 0;
    while (done && !feof(from)) {
        size_t n = fread(bytes, 1, sizeof bytes, from);
        done = !ferror(from) && fwrite(bytes, 1, n, to) == n;
    }
    done = done && fflush(to) == 0 && fsync(fileno(to)) == 0;
    int why = errno;
    fclose(from);
    if (to)
        fclose(to);
    return done ? 0 : err_errno(err, why, "cannot write %s", path);
}

/* Copies a tree by hard links, which cost no space. An export only replaces files. */
static bool link_tree(const char *from, const char *to, unsigned depth)
{
    char old[PATH_MAX], made[PATH_MAX];
    struct stat st;
    if (lstat(from, &st) < 0 || !S_ISDIR(st.st_mode))
        return link(from, to) == 0;
    DIR *d = depth > 0 && mkdir(to, st.st_mode & 0777) == 0 ? opendir(from) : NULL;
    bool done = d != NULL;
    for (struct dirent *e; done && (e = readdir(d));)
        if (strcmp(e->d_name, ".") != 0 && strcmp(e->d_name, "..") != 0)
            done = snprintf(old, sizeof old, "%s/%s", from, e->d_name) < (int)sizeof old &&
                   snprintf(made, sizeof made, "%s/%s", to, e->d_name) < (int)sizeof made &&
                   link_tree(old, made, depth - 1);
    if (d)
        closedir(d);
    return done;
}

static bool is_folder_with_files(const char *path)
{
    DIR *d = opendir(path);
    bool found = false;
    for (struct dirent *e; d && !found && (e = readdir(d));)
        found = e->d_name[0] != '.';
    if (d)
        closedir(d);
    return found;
}

/* Whether the run has a finished export: a result, and folders with models beside it. */
static bool has_exported_model(const char *run_dir)
{
    char path[PATH_MAX + NAME_MAX + 64];
    bool found = false;
    snprintf(path, sizeof path, "%s/export/result.json", run_dir);
    if (access(path, F_OK) < 0)
        return false;
    snprintf(path, sizeof path, "%s/export", run_dir);
    DIR *d = opendir(path);
    for (struct dirent *e; d && !found && (e = readdir(d));) {
        snprintf(path, sizeof path, "%s/export/%s", run_dir, e->d_name);
        found = e->d_name[0] != '.' && is_folder_with_files(path);
    }
    if (d)
        closedir(d);
    return found;
}

static void keep_export(const char *run_dir, const char *aside)
{
    char from[PATH_MAX + 64], to[PATH_MAX + 64];
    snprintf(from, sizeof from, "%s/export/.", run_dir);
    snprintf(to, sizeof to, "%s/%s/export", run_dir, aside);
    if (link_tree(from, to, EXPORT_DEPTH))
        fprintf(stderr, "viaduct run: the earlier export is kept in %s\n", to);
    else
        fprintf(stderr,
                "viaduct run: warning: cannot keep the earlier export in %s (%s). The end of this "
                "run removes it from export/, so copy it now if you need it\n",
                to, strerror(errno));
}

int origin_keep_export(const char *run_dir, bool exports, struct err *err)
{
    char aside[32];
    if (!has_exported_model(run_dir))
        return 0;
    if (exports) {
        fprintf(stderr, "viaduct run: the end of this run replaces the model in export/\n");
        return 0;
    }
    TRY(make_folder(run_dir, aside, err));
    keep_export(run_dir, aside);
    return 0;
}

/* Moves a checkpoint aside, inside the site's folder, which may be a mount of its own. */
static int move_aside(const char *run_dir, const char *aside, const struct ckpt_found *f,
                      struct err *err)
{
    char folder[PATH_MAX + 128], to[PATH_MAX + 400];
    snprintf(folder, sizeof folder, "%s/ckpt/%s/%s", run_dir, f->site, aside);
    snprintf(to, sizeof to, "%s%.200s", folder, strrchr(f->dir, '/'));
    TRY(fs_mkdirs(&fs_real, folder, err));
    if (rename(f->dir, to) < 0)
        return err_errno(err, errno, "cannot move %s to %s", f->dir, to);
    TRY(fs_fsync_dir(&fs_real, folder, err));
    return fs_fsync_parent(&fs_real, folder, err);
}

/* Records the newest generation so far; then generation, round and step of the checkpoint. */
static int write_record(const struct ckpt_meta *m, const char *run_dir, struct err *err)
{
    char path[PATH_MAX + 64], text[100];
    snprintf(path, sizeof path, "%s/" RECORD, run_dir);
    snprintf(text, sizeof text, "%u %u %llu %llu\n", coordinator_generation(run_dir), m->generation,
             (unsigned long long)m->sequence / 2, (unsigned long long)m->step);
    return fs_publish_file(&fs_real, path, text, strlen(text), err);
}

static void tell(const struct ckpt_meta *m, const char *run_dir, const char *aside, unsigned moved)
{
    char path[PATH_MAX + 64], text[300];
    int n = snprintf(text, sizeof text, "the run goes back to step %llu",
                     (unsigned long long)m->trained_steps);
    if (moved)
        snprintf(text + n, sizeof text - (size_t)n,
                 "; later checkpoints are now in ckpt/SITE/%s, and their metrics in %s", aside,
                 aside);
    fprintf(stderr, "viaduct run: %s\n", text);
    snprintf(path, sizeof path, "%s/events.jsonl", run_dir);
    FILE *events = lines_append(path);
    report_event(events, "rewound", "run", m->trained_steps, text);
    if (events)
        fclose(events);
}

static int set_aside(const struct origin *o, const char *run_dir, const struct listing *l,
                     struct err *err)
{
    const struct ckpt_meta *m = &o->manifest.meta;
    char aside[32];
    unsigned moved = 0;
    TRY(make_folder(run_dir, aside, err));
    TRY(keep_lines(run_dir, aside, "metrics.jsonl", m->trained_steps, err));
    TRY(keep_lines(run_dir, aside, "report.json", 0, err));
    if (has_exported_model(run_dir))
        keep_export(run_dir, aside);
    TRY(write_record(m, run_dir, err));
    TRY(backup_begin_branch(run_dir, err));
    for (uint32_t i = 0; i < l->count; i++)
        if (is_later(&l->found[i], m) || (o->is_draft && l->found[i].step == m->step)) {
            TRY(move_aside(run_dir, aside, &l->found[i], err));
            moved++;
        }
    TRY(origin_publish_draft(o, err));
    tell(m, run_dir, aside, moved);
    return 0;
}

int origin_go_back(const struct origin *o, const char *run_dir, struct err *err)
{
    struct listing l;
    int rc = list(run_dir, &l, err);
    if (rc == 0)
        rc = set_aside(o, run_dir, &l, err);
    free(l.found);
    return rc;
}

/* ---- after a refusal ---- */
static int put_back_site(const char *folder, struct err *err)
{
    char to[NAME_MAX + 8];
    int rc = 0;
    DIR *d = opendir(folder);
    if (!d)
        return errno == ENOENT || errno == ENOTDIR
                   ? 0
                   : err_errno(err, errno, "cannot read %s", folder);
    for (struct dirent *e; rc == 0 && (e = readdir(d));) {
        snprintf(to, sizeof to, "../%s", e->d_name);
        if (strcmp(e->d_name, ".") != 0 && strcmp(e->d_name, "..") != 0 &&
            renameat(dirfd(d), e->d_name, dirfd(d), to) < 0)
            rc = err_errno(err, errno, "cannot move %s/%s back", folder, e->d_name);
    }
    closedir(d);
    rmdir(folder);
    return rc < 0 ? rc : fs_fsync_parent(&fs_real, folder, err);
}

int origin_put_back(const char *run_dir, const char *aside, uint32_t generation, struct err *err)
{
    char path[PATH_MAX + 2 * NAME_MAX];
    struct listing l;
    int rc = list(run_dir, &l, err);
    for (uint32_t i = 0; rc == 0 && i < l.count; i++)
        if (l.found[i].published && l.found[i].generation > generation)
            rc = err_set(err, ERR_CONFLICT, "it has saved %s, so later checkpoints stay in %s",
                         l.found[i].dir, aside);
    free(l.found);
    snprintf(path, sizeof path, "%s/ckpt", run_dir);
    DIR *d = opendir(path);
    for (struct dirent *e; d && rc == 0 && (e = readdir(d));) {
        snprintf(path, sizeof path, "%s/ckpt/%s/%s", run_dir, e->d_name, aside);
        rc = e->d_name[0] == '.' ? 0 : put_back_site(path, err);
    }
    if (d)
        closedir(d);
    return rc;
}

void origin_drop_aside(const char *run_dir, const char *aside)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/%s", run_dir, aside);
    tree_remove(path);
}

bool origin_outdates_report(const char *run_dir)
{
    char path[2 * PATH_MAX], newest[PATH_MAX - 2];
    struct stat record, report;
    snprintf(path, sizeof path, "%s/" RECORD, run_dir);
    if (stat(path, &record) < 0)
        return false;
    snprintf(path, sizeof path, "%s/report.json", run_dir);
    if (stat(path, &report) < 0 || report.st_mtime > record.st_mtime)
        return false;
    report_text(run_dir, "checkpoint.path", newest, sizeof newest);
    snprintf(path, sizeof path, "%s/%s", run_dir, newest);
    return access(path, F_OK) < 0;
}
