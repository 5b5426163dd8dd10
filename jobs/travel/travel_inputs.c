/* The files that worker.inputs names, and the mistakes in that key. With `parallel: torchrun`, an
 * entry that the image cannot hold is a large input, which reaches a site in another way. */
#include <dirent.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "jobs/check.h"
#include "jobs/travel/travel.h"
#include "jobs/travel/version.h"

#define COPY_IT "copy it to each site yourself, and remove it from worker.inputs"

struct walk {
    struct choice *choice;
    size_t bytes; /* in the image */
    unsigned files, entries;
    bool is_trial; /* it only counts */
    bool is_large; /* the error is one that only a packed entry has */
    struct err *err;
};

static int refuse(const struct walk *w, const char *name, const char *why)
{
    return err_set(w->err, ERR_USAGE, "%s %s", *name ? name : ".", why);
}

static int cannot_pack(struct walk *w, const char *name, const char *why)
{
    w->is_large = true;
    return refuse(w, name, why);
}

static int past_limit(struct walk *w, const char *name)
{
    w->is_large = true;
    return err_set(w->err, ERR_USAGE,
                   "with %s, the inputs exceed the limit of %u MiB in %u files; copy larger data "
                   "to each site yourself",
                   name, WORKER_PACK_BYTES >> 20, PACK_FILES_MAX);
}

/* Adds an input file. The image holds a file once for each name that it has below the bases. */
static int add_file(struct walk *w, const char *name, const char *path, size_t bytes)
{
    struct choice *c = w->choice;
    if (items_find(&c->files, BASE_WORK, name))
        return 0;
    for (enum base b = BASE_SCRIPT; b < BASES; b++) {
        const char *below = travel_below(path, c->base[b]);
        if (!below || (b == BASE_ABOVE && !configuration_is_folder(below)))
            continue;
        if (b == BASE_WORK ||
            (strcmp(below, name) != 0 && !(b == BASE_SCRIPT && travel_is_code(name))))
            w->bytes += pack_bytes(below, bytes), w->files++;
        struct item *e = w->is_trial ? NULL : items_add(&c->files, b, below);
        if (e)
            e->reason = IS_INPUT;
    }
    return w->files > PACK_FILES_MAX || w->bytes > WORKER_PACK_BYTES ? past_limit(w, name) : 0;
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
            rc = cannot_pack(w, folder, "holds a path that is too long; " COPY_IT);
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

/* Adds a file or a folder. Inside a named folder, it passes over what could not be named. */
static int add_path(struct walk *w, const char *name, bool is_named)
{
    const struct choice *c = w->choice;
    char path[PATH_MAX], real[PATH_MAX];
    struct stat st;
    if (!realpath(travel_path(c, BASE_WORK, name, path), real) || stat(real, &st) < 0 ||
        access(real, R_OK) < 0)
        return err_set(w->err, ERR_USAGE, "cannot read %s: %s; a path counts from worker.folder",
                       *path ? path : name, strerror(errno));
    if (*name && !pack_is_safe(name))
        return refuse(w, name, "is hidden, and hidden files do not travel; rename it, or " COPY_IT);
    if (travel_below(real, c->saves))
        return is_named ? refuse(w, name, "is in checkpoint.folder, which all sites share already")
                        : 0;
    if (choice_is_private(c, BASE_WORK, real))
        return 0;
    if (!choice_may_enter(c, BASE_WORK, name) || strcmp(real, c->registry) == 0)
        return is_named ? refuse(w, name, "belongs to a run, a registry or installed packages") : 0;
    if (!S_ISDIR(st.st_mode) && !S_ISREG(st.st_mode))
        return is_named ? refuse(w, name, "is neither a file nor a folder") : 0;
    if (!travel_below(real, c->base[BASE_WORK]))
        return cannot_pack(w, name, "is a link that leaves the working folder; " COPY_IT);
    return S_ISDIR(st.st_mode) ? add_folder(w, name, path)
                               : add_file(w, name, path, (size_t)st.st_size);
}

static int add_entry(struct walk *w, uint32_t index)
{
    char name[PACK_NAME_BYTES];
    const char *given = w->choice->spec->worker.inputs[index];
    const int above = travel_join(name, "", given);
    if (!*given)
        return err_set(w->err, ERR_USAGE, "the path is empty");
    if (*given == '/')
        return refuse(w, given, "is absolute; write it relative to worker.folder");
    if (above)
        return refuse(w, given, above < 0 ? "is too long" : "leaves the working folder; " COPY_IT);
    return add_path(w, name, true);
}

/* Tries an entry without adding it. *out: the walk after it. A large entry is no error. */
static int try_entry(const struct walk *w, uint32_t index, struct walk *out)
{
    struct err why = ERR_INIT;
    *out = *w;
    out->is_trial = true, out->err = &why;
    const int rc = add_entry(out, index);
    out->err = w->err;
    if (rc == 0 || (out->is_large && w->choice->spec->mode == MODE_TORCHRUN))
        return 0;
    *w->err = why;
    return rc;
}

struct entry {
    uint32_t index;
    size_t share; /* of the image: the larger of its shares of the bytes and of the files */
};

static int compare_entries(const void *one, const void *other)
{
    const struct entry *a = one, *b = other;
    return a->share != b->share ? (a->share < b->share ? -1 : 1) : (int)a->index - (int)b->index;
}

static void note_large(struct choice *c, uint32_t index)
{
    char name[PACK_NAME_BYTES];
    CHECK(travel_join(name, "", c->spec->worker.inputs[index]) == 0);
    items_add(&c->large, BASE_WORK, *name ? name : ".");
}

/* Adds the entries that fit, the smallest first, so that a larger one takes no room from them. */
static int add_entries(struct walk *w, struct entry *order, uint32_t *wrong)
{
    struct walk trial;
    uint32_t count = 0;
    for (*wrong = 0; *wrong < w->choice->spec->worker.input_count; ++*wrong) {
        TRY(try_entry(w, *wrong, &trial));
        if (trial.is_large)
            note_large(w->choice, *wrong);
        else
            order[count++] = (struct entry){
                *wrong, MAX(trial.bytes, (size_t)trial.files * WORKER_PACK_BYTES / PACK_FILES_MAX)};
    }
    qsort(order, count, sizeof *order, compare_entries);
    for (uint32_t i = 0; i < count; i++) {
        *wrong = order[i].index;
        TRY(try_entry(w, *wrong, &trial));
        if (trial.is_large)
            note_large(w->choice, *wrong);
        else
            TRY(add_entry(w, *wrong));
    }
    return 0;
}

int choice_add_inputs(struct choice *c, uint32_t *wrong, struct err *err)
{
    struct walk w = {.choice = c, .bytes = pack_bytes(CONFIGURATION_MARK, 0), .err = err};
    struct entry *order = calloc(c->spec->worker.input_count + 1, sizeof *order);
    CHECK(order != NULL);
    const int rc = add_entries(&w, order, wrong);
    free(order);
    items_sort(&c->large, 0);
    return rc;
}

char *worker_large_inputs(const struct job_spec *spec)
{
    char *names = NULL;
    size_t size = 0;
    struct choice *c = choice_open(spec);
    (void)choice_add_inputs(c, &(uint32_t){0}, &(struct err)ERR_INIT); /* worker_pack reports it */
    FILE *f = open_memstream(&names, &size);
    CHECK(f != NULL);
    for (unsigned i = 0; i < c->large.count; i++)
        (void)fprintf(f, "%s%c", c->large.item[i]->name, '\0');
    CHECK(fclose(f) == 0);
    choice_close(c);
    return names;
}

static bool is_beside(const char *spec_file, const char *name)
{
    char path[PATH_MAX + 32];
    const char *slash = strrchr(spec_file, '/');
    snprintf(path, sizeof path, "%.*s%s", slash ? (int)(slash + 1 - spec_file) : 0, spec_file,
             name);
    return access(path, F_OK) == 0;
}

/* Whether the spec is that of a joined site. Such a site loads the run's spec before it writes the
 * files that came with it. Later, `viaduct join` names the large inputs that it lacks. */
static bool is_of_joined_site(const char *spec_file)
{
    return is_beside(spec_file, "state/script") || is_beside(spec_file, VERSION_HELD_FILE);
}

void check_inputs(struct job *job, const struct tree *root)
{
    const struct tree *list = tree_at(root, "worker.inputs");
    struct err err = ERR_INIT;
    uint32_t wrong = 0;
    if (!job->spec.worker.input_count || list->count != job->spec.worker.input_count ||
        is_of_joined_site(root->file))
        return;
    struct choice *c = choice_open(&job->spec);
    if (choice_add_inputs(c, &wrong, &err) < 0)
        problem_at(job, list->item[wrong], job_text(job, "worker.inputs[%u]", wrong), NULL, "%s",
                   err.text);
    choice_close(c);
}
