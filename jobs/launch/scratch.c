#include "jobs/launch/scratch.h"

#include <dirent.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/trees.h"
#include "jobs/jobs.h"

bool path_is_within(const char *path, const char *folder)
{
    size_t n = strlen(folder);
    return strcmp(folder, "/") == 0 ||
           (strncmp(path, folder, n) == 0 && (path[n] == '\0' || path[n] == '/'));
}

/* ---- which folders ---- */
static bool is_kept(const struct scratch_folders *f, const char *path)
{
    for (unsigned i = 0; i < f->count; i++)
        if (path_is_within(path, f->path[i]))
            return true;
    return false;
}

static void keep_first(struct scratch_folders *f, unsigned count)
{
    while (f->count > count)
        free(f->path[--f->count]);
}

/* Adds a real path, unless it is covered. may_widen: it may take the place of folders below it. */
static void add_real(struct scratch_folders *f, const char *real, bool may_widen)
{
    if (!*real || is_kept(f, real) || f->count == SCRATCH_FOLDERS_MAX)
        return;
    for (unsigned i = f->count; i-- > 0;)
        if (path_is_within(f->path[i], real)) {
            if (!may_widen)
                return;
            free(f->path[i]);
            f->path[i] = f->path[--f->count];
        }
    f->path[f->count] = strdup(real);
    CHECK(f->path[f->count++] != NULL);
}

/* Adds the folder of that path, or the one that has a file of that name. */
static void add_folder(struct scratch_folders *f, const char *path, bool may_widen)
{
    char real[PATH_MAX];
    struct stat st;
    if (!realpath(path, real) || stat(real, &st) < 0)
        return;
    if (S_ISSOCK(st.st_mode) || S_ISFIFO(st.st_mode)) /* an overlay would cut off the other end */
        return;
    if (!S_ISDIR(st.st_mode))
        *strrchr(real, '/') = '\0';
    add_real(f, real, may_widen);
}

/* Returns the PATH of "--out=PATH" or of "PATH". */
static const char *path_in_argument(const char *argument)
{
    const char *equals = *argument == '/' ? NULL : strchr(argument, '=');
    return equals ? equals + 1 : argument;
}

static void visit_named(const char *folder, const char *name, scratch_visit *visit, void *arg)
{
    char path[2 * PATH_MAX], real[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", *name == '/' ? "" : folder, name);
    if (realpath(path, real))
        visit(real, arg);
}

void scratch_each_named(const struct job_worker *w, scratch_visit *visit, void *arg)
{
    for (uint32_t i = 0; i < w->arg_count; i++)
        visit_named(w->folder, path_in_argument(w->args[i]), visit, arg);
    for (uint32_t i = 0; i < w->resume_arg_count; i++)
        visit_named(w->folder, path_in_argument(w->resume_args[i]), visit, arg);
    for (uint32_t i = 0; i < w->env_count; i++)
        visit_named(w->folder, path_in_argument(w->env[i]), visit, arg);
    DIR *d = opendir(w->folder);
    for (struct dirent *e; d && (e = readdir(d));)
        if (e->d_type == DT_LNK || e->d_type == DT_UNKNOWN)
            visit_named(w->folder, e->d_name, visit, arg);
    if (d)
        closedir(d);
}

/* Adds a folder behind a link or an argument: a cluster often has results on another file
 * system. */
static void add_outlying(const char *real, void *folders)
{
    add_folder(folders, real, false);
}

/* ---- paths of a copy ---- */
static const char *in_copy(const struct scratch *s, struct job *job, const char *text,
                           const char *path)
{
    char real[PATH_MAX];
    const char *whole = *path == '/' && realpath(path, real) ? real : path;
    if (*whole != '/' || !is_kept(&s->kept, whole))
        return text;
    size_t size = strlen(text) + strlen(s->place) + strlen(whole) + 1;
    char *moved = arena_alloc(&job->arena, size, 1);
    CHECK(moved != NULL);
    snprintf(moved, size, "%.*s%s%s", (int)(path - text), text, s->place, whole);
    return moved;
}

static void use_copy(const struct scratch *s, struct job *job)
{
    struct job_worker *w = &job->spec.worker;
    const char **args = arena_alloc(&job->arena, (w->arg_count + 1) * sizeof *args, sizeof *args);
    CHECK(args != NULL);
    for (uint32_t i = 0; i < w->arg_count; i++)
        args[i] = in_copy(s, job, w->args[i], path_in_argument(w->args[i]));
    w->args = args;
    w->folder = in_copy(s, job, w->folder, w->folder);
    w->program = in_copy(s, job, w->program, w->program);
    job_resolve_again(job);
}

/* ---- whole ---- */
static void tell(const struct scratch *s)
{
    fprintf(stderr, s->overlaid ? "the script's changes to " : "the script runs in a copy of ");
    for (unsigned i = 0; i < s->kept.count; i++)
        fprintf(stderr, "%s%s", i ? ", " : "", s->kept.path[i]);
    fprintf(stderr, s->overlaid ? " are discarded; it can still write elsewhere\n"
                                : "; it can still write elsewhere, and through links and absolute "
                                  "paths of its own\n");
}

static int make_place(struct scratch *s, struct err *err)
{
    const char *above = getenv("TMPDIR");
    char made[PATH_MAX];
    *s = (struct scratch){0};
    above = above && *above ? above : "/tmp";
    snprintf(made, sizeof made, "%s/viaduct-scratch-XXXXXX", above);
    if (!mkdtemp(made) || !realpath(made, s->place))
        return err_errno(err, errno, "cannot create a folder in %s; set TMPDIR", above);
    return 0;
}

/* Lists the folders that must be protected. more: a real path, or "". */
static int keep_needed(struct scratch *s, const struct job_worker *w, const char *more,
                       struct err *err)
{
    const char *end = strrchr(w->program, '.');
    keep_first(&s->kept, 0);
    add_folder(&s->kept, w->folder, true);
    if (!s->kept.count)
        return err_errno(err, errno, "cannot start %s in the folder %s", w->program, w->folder);
    if (end && strcmp(end, ".py") == 0) /* Path(__file__).parent / "best.pt" */
        add_folder(&s->kept, w->program, true);
    add_real(&s->kept, more, true);
    return 0;
}

static bool try_overlay(struct scratch *s, const struct job_worker *w)
{
    unsigned needed = s->kept.count;
    scratch_each_named(w, add_outlying, &s->kept);
    s->overlaid = scratch_overlay(s->place, &s->kept, needed);
    if (!s->overlaid)
        keep_first(&s->kept, needed);
    return s->overlaid;
}

int scratch_open(struct scratch *s, struct job *job, struct err *err)
{
    TRY(make_place(s, err));
    TRY(keep_needed(s, &job->spec.worker, "", err));
    if (!try_overlay(s, &job->spec.worker)) {
        TRY(scratch_copy(s->place, &s->kept, "save your results and add --in-place", err));
        use_copy(s, job);
    }
    tell(s);
    return 0;
}

static bool has_entries(const char *folder)
{
    bool has = false;
    DIR *d = opendir(folder);
    for (struct dirent *e; d && !has && (e = readdir(d));)
        has = strcmp(e->d_name, ".") != 0 && strcmp(e->d_name, "..") != 0;
    if (d)
        closedir(d);
    return has;
}

int scratch_open_with_saves(struct scratch *s, const struct job *job, const char *saves,
                            struct err *err)
{
    const struct job_worker *w = &job->spec.worker;
    char above[PATH_MAX]; /* with an overlay there, the program can make and remove its folder */
    snprintf(above, sizeof above, "%s", saves);
    for (char *slash; (slash = strrchr(above, '/'));) {
        *slash = '\0';
        if (access(above, F_OK) == 0)
            break;
    }
    TRY(make_place(s, err));
    TRY(keep_needed(s, w, scratch_suits_overlay(s->place, above) ? above : saves, err));
    if (try_overlay(s, w))
        return 0;
    if (has_entries(saves)) /* a copy does not keep a shell or native code from the original */
        return err_set(
            err, ERR_USAGE,
            "checkpoint.folder, %.200s, holds files, and no overlay can protect them "
            "here. Name a new folder in checkpoint.folder and in the program's arguments",
            saves);
    TRY(keep_needed(s, w, saves, err));
    return scratch_copy(s->place, &s->kept, "rehearse in a fresh checkout", err);
}

void scratch_close(struct scratch *s)
{
    if (s->overlaid)
        scratch_unmount(&s->kept);
    if (*s->place)
        tree_remove(s->place);
    keep_first(&s->kept, 0);
    *s = (struct scratch){0};
}
