/* Finds what `viaduct clean` may remove. It changes nothing. */
#include <fnmatch.h>
#include <glob.h>
#include <libgen.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "lib/base/base.h"
#include "lib/base/rundir/service.h"
#include "ckpt/ckpt.h"
#include "cli/clean/clean.h"
#include "lib/report/report.h"
#include "run/run.h"

enum { COPIES_MAX = 4096 };

#define SIX(x) x x x x x x
#define MOVED_NAME "[0-9][0-9]" SIX("[0-9]") "-" SIX("[0-9]") "-" SIX("[0-9a-f]")

void clean_texts_add(struct clean_texts *t, const char *format, ...)
{
    va_list args;
    char **grown = (char **)realloc((void *)t->text, (t->count + 1) * sizeof *t->text);
    CHECK(grown != NULL);
    t->text = grown;
    va_start(args, format);
    CHECK(vasprintf(&t->text[t->count++], format, args) >= 0);
    va_end(args);
}

void clean_texts_free(struct clean_texts *t)
{
    while (t->count)
        free(t->text[--t->count]);
    free((void *)t->text);
    t->text = NULL;
}

void clean_plan_free(struct clean_plan *p)
{
    clean_texts_free(&p->paths);
    clean_texts_free(&p->relied_on);
    clean_texts_free(&p->notes);
    clean_texts_free(&p->warnings);
}

static void find_folder(struct clean_subject *s)
{
    char path[2 * PATH_MAX];
    const char *folder = s->spec->checkpoint_folder, *working = s->spec->worker.folder;
    (void)snprintf(path, sizeof path, "%s/%s",
                   *folder == '/' ? ""
                   : working      ? working
                                  : ".",
                   folder);
    if (!realpath(path, s->folder))
        s->folder[0] = '\0';
    s->is_folder_foreign = copy_shares_saves(s->dir, s->spec);
}

void clean_look(struct clean_subject *s)
{
    const char *state = NULL;
    if (joined_site(s->dir, s->site)) {
        s->lives = joined_lives(s->dir);
        state = joined_state(s->dir);
    } else {
        s->lives = unanswered_lives(s->dir, &(uint64_t){0});
        state = s->lives ? "running" : NULL;
    }
    rundirs_end_status(s->dir, s->state, sizeof s->state);
    const bool is_over = strcmp(s->state, "completed") == 0 || strcmp(s->state, "failed") == 0;
    if (!s->lives && slurm_notes_queued_job(s->dir)) {
        state = "queued";
        s->lives = true;
    }
    s->lives = s->lives || (!is_over && service_returns(s->dir));
    if (state)
        (void)snprintf(s->state, sizeof s->state, "%s", state);
    if (s->spec && s->spec->checkpoint_folder)
        find_folder(s);
}

bool clean_lies_in(const char *path, const char *folder)
{
    char real[PATH_MAX], top[PATH_MAX];
    if (!folder || !realpath(path, real) || !realpath(folder, top))
        return false;
    const size_t n = strcmp(top, "/") == 0 ? 0 : strlen(top);
    return strncmp(real, top, n) == 0 && (!real[n] || real[n] == '/');
}

bool clean_is_kept(const char *copy)
{
    return ckpt_is_kept(copy) && !ckpt_is_kept_for_apply(copy);
}

static void note_other(const struct clean_subject *s, struct clean_plan *p, const char *path)
{
    struct stat st;
    const char *why = "Viaduct has not written it, or it has changed since";
    if (clean_lies_in(path, s->folder))
        why = "it lies in checkpoint.folder";
    else if (lstat(path, &st) == 0 && S_ISLNK(st.st_mode))
        why = "it is a link";
    else if (!clean_lies_in(path, s->dir) && strncmp(path, s->dir, strlen(s->dir)) == 0)
        why = "a link leads to it";
    clean_texts_add(&p->notes, "%s stays, because %s", path, why);
}

/* Offers what Viaduct has written at `path`, and names the rest. is_whole: all or nothing. */
static void offer(const struct clean_subject *s, struct clean_plan *p, const char *path,
                  bool is_whole)
{
    struct clean_texts own = {0}, others = {0};
    clean_divide(s, path, &own, &others);
    for (unsigned i = 0; i < others.count; i++)
        note_other(s, p, others.text[i]);
    if (is_whole && own.count && others.count)
        clean_texts_add(&p->notes, "%s stays whole, because it has such a file", path);
    else
        for (unsigned i = 0; i < own.count; i++)
            clean_texts_add(&p->paths, "%s", own.text[i]);
    clean_texts_free(&own);
    clean_texts_free(&others);
}

/* Returns the paths that match `pattern` behind `top`, whose own characters are no pattern. */
static glob_t matches(const char *top, const char *pattern)
{
    char whole[2 * PATH_MAX + 100], *end = whole;
    glob_t found = {0};
    for (; *top && end < whole + sizeof whole - 100; *end++ = *top++)
        if (strchr("*?[\\", *top))
            *end++ = '\\';
    (void)snprintf(end, 99, "%s", pattern);
    if (glob(whole, 0, NULL, &found) != 0)
        found.gl_pathc = 0;
    return found;
}

static void offer_all(const struct clean_subject *s, struct clean_plan *p, const char *pattern)
{
    glob_t found = matches(s->dir, pattern);
    for (size_t i = 0; i < found.gl_pathc; i++)
        offer(s, p, found.gl_pathv[i], true);
    globfree(&found);
}

/* ---- old copies ---- */
static bool has_nan(const char *copy)
{
    struct ckpt_manifest m;
    struct summary summary = {0};
    if (ckpt_open(&fs_real, copy, &m, &(struct err)ERR_INIT) < 0)
        return true;
    summary_read(m.meta.script_json, &summary);
    ckpt_manifest_fini(&m);
    return summary.has_nan;
}

/* Adds the copies that may go to the plan. all: of one site, the newest first. */
static void find_copies_of_site(const struct clean_subject *s, const struct ckpt_found *all,
                                uint32_t count, struct clean_plan *p)
{
    bool has_newest = false, has_finite = false, has_any = false;
    const char *stays[2] = {NULL, NULL};
    const unsigned before = p->paths.count;
    for (const struct ckpt_found *f = all; f < all + count; f++)
        has_any = has_any || (f->published && !f->damaged && !ckpt_superseded(f, all, count));
    for (const struct ckpt_found *f = all; f < all + count; f++) {
        /* A joined site sets nothing aside when the run goes back. */
        const bool is_abandoned = f->published && ckpt_superseded(f, all, count);
        const bool counts = f->published && !f->damaged && !is_abandoned;
        const bool may_go = has_newest || (is_abandoned && has_any);
        if (counts && !has_newest) {
            has_newest = true;
            has_finite = !has_nan(stays[0] = f->dir);
        } else if (counts && !has_finite && !has_nan(f->dir)) {
            has_finite = true;
            clean_texts_add(&p->notes, "%s stays, because it is the newest copy without NaN",
                            stays[1] = f->dir);
        } else if (may_go && clean_is_kept(f->dir)) {
            clean_texts_add(&p->notes, "%s stays, because it is kept (viaduct ckpt keep --undo)",
                            f->dir);
        } else if (may_go && !is_abandoned && ckpt_is_kept(f->dir)) {
            clean_texts_add(&p->notes,
                            "%s stays, because it is from before the last `viaduct apply` (viaduct "
                            "ckpt keep --undo)",
                            f->dir);
        } else if (may_go) {
            offer(s, p, f->dir, true);
        }
    }
    for (unsigned i = 0; i < ARRAY_LEN(stays) && stays[i] && p->paths.count > before; i++)
        clean_texts_add(&p->relied_on, "%s", stays[i]);
}

static int by_site(const void *a, const void *b)
{
    return strcmp(((const struct ckpt_found *)a)->site, ((const struct ckpt_found *)b)->site);
}

static int find_copies(const struct clean_subject *s, struct clean_plan *p, struct err *err)
{
    char root[PATH_MAX];
    uint32_t count = 0;
    struct ckpt_found *all = calloc(COPIES_MAX, sizeof *all);
    CHECK(all != NULL);
    (void)snprintf(root, sizeof root, "%s/ckpt", s->dir);
    const int rc = ckpt_list(root, all, COPIES_MAX, &count, err);
    qsort(all, count, sizeof *all, by_site);
    for (uint32_t first = 0, end = 0; rc == 0 && first < count; first = end) {
        while (end < count && by_site(&all[first], &all[end]) == 0)
            end++;
        ckpt_sort(all + first, end - first);
        if (clean_has_site(s, all[first].site))
            find_copies_of_site(s, all + first, end - first, p);
    }
    free(all);
    offer_all(s, p, "/ckpt/*/" CLEAN_DOOMED "*");
    return rc == ERR_NOT_FOUND ? 0 : rc;
}

/* ---- set-aside files ---- */
static bool has_kept_copy(const char *folder)
{
    glob_t found = matches(folder, "/step-*/" CKPT_KEPT_NAME);
    bool has = false;
    for (size_t i = 0; i < found.gl_pathc; i++)
        has = has || clean_is_kept(dirname(found.gl_pathv[i]));
    globfree(&found);
    return has;
}

/* Offers a folder into which torchrun/folder/files/placing.py has moved the program's files. */
static void offer_moved(const struct clean_subject *s, struct clean_plan *p, const char *path)
{
    struct stat st;
    if (lstat(path, &st) == 0 && S_ISDIR(st.st_mode) && !clean_lies_in(path, s->folder) &&
        fnmatch("*/" MOVED_NAME, path, 0) == 0)
        clean_texts_add(&p->paths, "%s", path);
    else
        note_other(s, p, path);
}

/* Offers the set-aside folders that match. A live run keeps the newest, because a start that is
 * under way may still fill it, or take it back. */
static void offer_set_aside(const struct clean_subject *s, struct clean_plan *p, const char *top,
                            const char *pattern)
{
    glob_t found = matches(top, pattern);
    const char *newest = "";
    for (size_t i = 0; i < found.gl_pathc; i++)
        if (fnmatch("*/@(set-aside-+([0-9])|" MOVED_NAME ")", found.gl_pathv[i], FNM_EXTMATCH) ==
                0 &&
            strverscmp(strrchr(found.gl_pathv[i], '/'), newest) > 0)
            newest = strrchr(found.gl_pathv[i], '/');
    for (size_t i = 0; i < found.gl_pathc; i++) {
        const char *path = found.gl_pathv[i];
        if (s->lives && strcmp(strrchr(path, '/'), newest) == 0)
            clean_texts_add(&p->notes, "%s is the newest, and stays while the run is active", path);
        else if (has_kept_copy(path))
            clean_texts_add(&p->notes, "%s stays, because it has a kept copy", path);
        else if (top == s->folder)
            offer_moved(s, p, path);
        else
            offer(s, p, path, false);
    }
    if (top == s->folder && *newest && !s->lives && strcmp(s->state, "completed") != 0)
        clean_texts_add(&p->warnings,
                        "the run has not completed, so %s.set-aside may have its newest save",
                        s->folder);
    globfree(&found);
}

static void find_unfinished_saves(const struct clean_subject *s, struct clean_plan *p)
{
    if (!s->folder[0] || (!s->site[0] && job_has_hub(s->spec)))
        return;
    char beside[PATH_MAX + 16];
    struct stat st;
    (void)snprintf(beside, sizeof beside, "%s.set-aside", s->folder);
    if (s->is_folder_foreign) {
        clean_texts_add(&p->notes,
                        "%s stays, because this directory was copied, and that folder may be the "
                        "original's",
                        beside);
        return;
    }
    if (lstat(beside, &st) == 0 && S_ISLNK(st.st_mode))
        note_other(s, p, beside);
    else
        offer_set_aside(s, p, s->folder, ".set-aside/*");
    offer_set_aside(s, p, s->folder, "/.viaduct-set-aside");
}

/* ---- the run ---- */
static void find_run(const struct clean_subject *s, struct clean_plan *p)
{
    struct clean_plan moved = {0};
    if (s->lives) {
        clean_texts_add(&p->notes, "it stays, because it is %s; first end it with `viaduct stop`",
                        strcmp(s->state, "queued") == 0 ? "queued in Slurm" : "active");
        return;
    }
    if (clean_lies_in(s->spec->worker.folder, s->dir)) {
        clean_texts_add(&p->notes, "it stays, because the program works in %s", s->dir);
        return;
    }
    find_unfinished_saves(s, &moved);
    if (moved.paths.count)
        clean_texts_add(&p->notes,
                        "%s.set-aside stays, because it has the program's files; to remove "
                        "them, use --remove set-aside before --remove run",
                        s->folder);
    clean_plan_free(&moved);
    offer(s, p, s->dir, false);
    if (!p->paths.count)
        return;
    clean_warn_of_losses(s, p);
    glob_t kept = matches(s->dir, "/ckpt/*/set-aside-*/step-*/" CKPT_KEPT_NAME);
    for (size_t i = 0; i < kept.gl_pathc; i++) {
        const char *copy = dirname(kept.gl_pathv[i]);
        if (clean_is_kept(copy))
            clean_texts_add(&p->warnings, "%s is a kept copy", copy);
    }
    globfree(&kept);
}

int clean_find(const struct clean_subject *s, enum clean_kind kind, struct clean_plan *out,
               struct err *err)
{
    if (kind == CLEAN_COPIES)
        return find_copies(s, out, err);
    if (kind == CLEAN_RUN) {
        find_run(s, out);
        return 0;
    }
    offer_set_aside(s, out, s->dir, "/ckpt/*/set-aside-[0-9]*");
    if (out->paths.count)
        clean_texts_add(&out->notes,
                        "this includes the copies of steps that the run has gone back from");
    offer_set_aside(s, out, s->dir, "/set-aside-[0-9]*");
    find_unfinished_saves(s, out);
    return 0;
}
