/* The files that worker.inputs names, and the mistakes in that key. */
#include <dirent.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "jobs/check.h"
#include "jobs/travel.h"

#define COPY_IT "copy it to each site yourself, and remove it from worker.inputs"

struct walk {
    struct choice *choice;
    size_t bytes; /* in the image */
    unsigned files, entries;
    struct err *err;
};

static int refuse(const struct walk *w, const char *name, const char *why)
{
    return err_set(w->err, ERR_USAGE, "%s %s", *name ? name : ".", why);
}

static int past_limit(const struct walk *w, const char *name)
{
    return err_set(w->err, ERR_USAGE,
                   "with %s, the inputs exceed the limit of %u MiB in %u files; copy larger data "
                   "to each site yourself",
                   name, WORKER_PACK_BYTES >> 20, PACK_FILES_MAX);
}

static int add_file(struct walk *w, const char *name, const char *path, size_t bytes)
{
    struct choice *c = w->choice;
    if (items_find(&c->files, BASE_WORK, name))
        return 0;
    w->bytes += pack_bytes(name, bytes);
    if (++w->files > PACK_FILES_MAX || w->bytes > WORKER_PACK_BYTES)
        return past_limit(w, name);
    for (enum base b = BASE_SCRIPT; b < BASES; b++) {
        const char *below = travel_below(path, c->base[b]);
        struct item *e = below && (b != BASE_ABOVE || configuration_is_folder(below))
                             ? items_add(&c->files, b, below)
                             : NULL;
        if (e)
            e->reason = IS_INPUT;
    }
    return 0;
}

static int add_path(struct walk *w, const char *name, bool is_named);

static int add_folder(struct walk *w, const char *folder, const char *path)
{
    char name[PACK_NAME_BYTES];
    struct items listed = {0};
    DIR *d = opendir(path);
    if (!d)
        return err_errno(w->err, errno, "cannot read %s", path);
    int rc = 0;
    for (const struct dirent *e; rc == 0 && (e = readdir(d));) {
        if (*e->d_name == '.')
            continue;
        if (++w->entries > PACK_ENTRIES_MAX)
            rc = past_limit(w, path);
        else if (travel_join(name, folder, e->d_name) < 0)
            rc = refuse(w, folder, "holds a path that is too long; " COPY_IT);
        else
            items_add(&listed, BASE_WORK, name);
    }
    closedir(d);
    items_sort(&listed, 0);
    for (unsigned i = 0; i < listed.count && rc == 0; i++)
        rc = add_path(w, listed.item[i]->name, false);
    items_free(&listed);
    return rc;
}

/* Inside a named folder, it passes over what could not be named. */
static int add_path(struct walk *w, const char *name, bool is_named)
{
    const struct choice *c = w->choice;
    char path[PATH_MAX], real[PATH_MAX];
    struct stat st;
    if (!realpath(travel_path(c, BASE_WORK, name, path), real) || stat(real, &st) < 0 ||
        access(real, R_OK) < 0)
        return err_set(w->err, ERR_USAGE, "cannot read %s: %s; a path counts from worker.folder",
                       *path ? path : name, strerror(errno));
    if (!travel_below(real, c->base[BASE_WORK]))
        return refuse(w, name, "is a link that leaves the working folder; " COPY_IT);
    if (*name && !pack_is_safe(name))
        return refuse(w, name, "is hidden, and hidden files do not travel; rename it, or " COPY_IT);
    if (travel_below(real, c->saves))
        return is_named ? refuse(w, name, "is in checkpoint.folder, which all sites share already")
                        : 0;
    if (!choice_may_enter(c, BASE_WORK, name) || travel_below(real, c->registry))
        return is_named ? refuse(w, name, "belongs to a run, a registry or installed packages") : 0;
    if (S_ISDIR(st.st_mode))
        return add_folder(w, name, path);
    if (!S_ISREG(st.st_mode))
        return is_named ? refuse(w, name, "is neither a file nor a folder") : 0;
    return add_file(w, name, path, (size_t)st.st_size);
}

int choice_add_inputs(struct choice *c, uint32_t *wrong, struct err *err)
{
    char name[PACK_NAME_BYTES];
    struct walk w = {.choice = c, .bytes = pack_bytes(CONFIGURATION_MARK, 0), .err = err};
    for (*wrong = 0; *wrong < c->spec->worker.input_count; ++*wrong) {
        const char *given = c->spec->worker.inputs[*wrong];
        const int above = travel_join(name, "", given);
        if (!*given)
            return err_set(err, ERR_USAGE, "the path is empty");
        if (*given == '/')
            return refuse(&w, given, "is absolute; write it relative to worker.folder");
        if (above)
            return refuse(&w, given,
                          above < 0 ? "is too long" : "leaves the working folder; " COPY_IT);
        TRY(add_path(&w, name, true));
    }
    return 0;
}

/* A joining site loads the run's spec before it writes the files that came with it. */
static bool awaits_files(const char *spec_file)
{
    char path[PATH_MAX + 16];
    const char *slash = strrchr(spec_file, '/');
    snprintf(path, sizeof path, "%.*sstate/script", slash ? (int)(slash + 1 - spec_file) : 0,
             spec_file);
    return access(path, F_OK) == 0;
}

void check_inputs(struct job *job, const struct tree *root)
{
    const struct tree *list = tree_at(root, "worker.inputs");
    struct err err = ERR_INIT;
    uint32_t wrong = 0;
    if (!job->spec.worker.input_count || list->count != job->spec.worker.input_count ||
        awaits_files(root->file))
        return;
    struct choice *c = choice_open(&job->spec);
    if (choice_add_inputs(c, &wrong, &err) < 0)
        problem_at(job, list->item[wrong], job_text(job, "worker.inputs[%u]", wrong), NULL, "%s",
                   err.text);
    choice_close(c);
}
