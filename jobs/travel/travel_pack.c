/* Makes the two images of the chosen files. Inputs come first, then the files in use, and then
 * what git tracks, as far as it fits. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "jobs/travel/travel.h"

struct image {
    struct writer to;
    unsigned files;
};

struct packing {
    struct choice *choice;
    struct image code, other;
};

static bool is_in_code_image(const struct choice *c, const struct item *e)
{
    return e->base == BASE_SCRIPT && (travel_is_code(e->name) || strcmp(e->name, c->script) == 0);
}

static bool is_module(const struct item *e)
{
    return e->base == BASE_WORK && travel_has_suffix(e->name, ".py") &&
           !configuration_is_folder(e->name);
}

/* Returns where a site puts the file. A subfolder that it has already may hold its own data. */
static unsigned places_of(const struct choice *c, const struct item *e)
{
    const bool may_be_data =
        !travel_is_code(e->name) && !travel_is_in_settings(e->name) &&
        (e->reason == IS_TRACKED || (e->reason == IS_USED && travel_has_suffix(e->name, ".json") &&
                                     !travel_is_argument(c, e->name)));
    if (e->base == BASE_WORK)
        return (may_be_data ? IN_NEW_SUBFOLDER : IN_WORKING_FOLDER) |
               (is_module(e) ? IS_MODULE : 0);
    if (e->base == BASE_ABOVE)
        return ABOVE_SCRIPT;
    const bool is_work = strcmp(c->base[BASE_SCRIPT], c->base[BASE_WORK]) == 0;
    return BESIDE_SCRIPT | (is_work ? IN_NEW_SUBFOLDER : 0);
}

/* Adds places to the same file in the image, so that it travels once. False: it is not there. */
static bool add_places(struct image *image, const char *name, const void *text, size_t size,
                       unsigned places)
{
    struct packed_file f;
    struct reader r = reader_over(image->to.data, image->to.pos);
    get_str(&r, f.name, sizeof f.name);
    for (size_t at = r.pos; pack_get(&r, &f); at = r.pos)
        if (f.size == size && strcmp(f.name, name) == 0 && memcmp(f.bytes, text, size) == 0) {
            struct writer again = writer_over(image->to.data + at, r.pos - at);
            pack_put(&again, name, (uint8_t)(f.flags | places), text, size);
            return true;
        }
    return false;
}

/* Puts a file into its image. Returns 1 if it does not fit. */
static int put(struct packing *p, const struct item *e, struct err *err)
{
    char path[PATH_MAX];
    struct stat st;
    void *text = NULL;
    size_t size = 0;
    const bool is_code = is_in_code_image(p->choice, e);
    struct image *image = is_code ? &p->code : &p->other;
    if (stat(travel_path(p->choice, e->base, e->name, path), &st) < 0)
        return err_errno(err, errno, "%s", *path ? path : p->choice->spec->worker.program);
    if (st.st_size > (off_t)WORKER_PACK_BYTES)
        return 1;
    TRY(fs_read_file(&fs_real, path, WORKER_PACK_BYTES, &text, &size, err));
    const bool is_executable = st.st_mode & S_IXUSR;
    const unsigned flags =
        is_code ? is_executable
                : places_of(p->choice, e) |
                      (is_executable && !configuration_has_suffix(e->name) ? IS_EXECUTABLE : 0);
    int rc = 0;
    if (is_code || !add_places(image, e->name, text, size, flags)) {
        rc = image->files == PACK_FILES_MAX ||
             image->to.pos + pack_bytes(e->name, size) > WORKER_PACK_BYTES;
        if (!rc)
            pack_put(&image->to, e->name, (uint8_t)flags, text, size), image->files++;
    }
    free(text);
    return rc;
}

typedef bool member_test(const struct choice *c, const struct item *e, const struct item *first);

/* Puts all members of a group from `first` on, or none. */
static bool put_group(struct packing *p, unsigned first, unsigned end, member_test *is_member)
{
    const struct packing before = *p;
    struct item **item = p->choice->files.item;
    const struct item like = *item[first];
    bool fits = true;
    for (unsigned i = first; i < end && fits; i++)
        if (is_member(p->choice, item[i], &like))
            fits = put(p, item[i], &(struct err)ERR_INIT) <= 0; /* it may be gone by now */
    for (unsigned i = first; i < end && !fits; i++)
        if (is_member(p->choice, item[i], &like))
            item[i]->reason = IS_LARGE;
    if (!fits)
        *p = before;
    return fits;
}

static bool is_used_module(const struct choice *c, const struct item *e, const struct item *first)
{
    (void)c, (void)first;
    return e->reason == IS_USED && is_module(e);
}

static bool is_used_setting(const struct choice *c, const struct item *e, const struct item *first)
{
    (void)first;
    return e->reason == IS_USED && !is_module(e) && !is_in_code_image(c, e);
}

static bool is_in_same_subfolder(const struct item *e, const struct item *first)
{
    const size_t n = strcspn(first->name, "/");
    return e->base == first->base && strncmp(e->name, first->name, n + 1) == 0;
}

static bool is_tracked(const struct choice *c, const struct item *e, const struct item *first)
{
    (void)c, (void)first;
    return e->reason == IS_TRACKED;
}

static int put_needed(struct packing *p, struct err *err)
{
    const struct choice *c = p->choice;
    for (unsigned i = 0; i < c->files.count; i++) {
        const struct item *e = c->files.item[i];
        if (e->reason != IS_INPUT && !(e->reason == IS_USED && is_in_code_image(c, e)))
            continue;
        const int rc = put(p, e, err);
        if (rc > 0)
            return err_set(err, ERR_USAGE,
                           "%s and its %s are more than %u files or %u MB: put them on the machine "
                           "that joins, and name the script there: viaduct join ... "
                           "worker.program=FILE",
                           c->spec->worker.program, e->reason == IS_INPUT ? "inputs" : "modules",
                           PACK_FILES_MAX, WORKER_PACK_BYTES >> 20);
        TRY(rc);
    }
    return 0;
}

/* Puts the settings, all modules or none, and each tracked subfolder whole. A part of a package
 * would hide the whole one that a site has installed, and a program may take a part of a subfolder
 * for the whole. */
static void put_others(struct packing *p)
{
    const struct items *files = &p->choice->files;
    for (unsigned i = 0; i < files->count; i++)
        put_group(p, i, i + 1, is_used_setting);
    const bool has_modules = !files->count || put_group(p, 0, files->count, is_used_module);
    for (unsigned first = 0, end = 0; first < files->count; first = end) {
        while (end < files->count && is_in_same_subfolder(files->item[end], files->item[first]))
            end++;
        if (has_modules || files->item[first]->base != BASE_WORK)
            put_group(p, first, end, is_tracked);
    }
}

static char *list_staying(const struct choice *c)
{
    static const char *const why[] = {
        [IS_IGNORED] = "git ignores it",
        [IS_DATA] = "it lies among data",
        [IS_SECRET] = "it seems to hold a secret, or is a job spec",
        [IS_OF_PACKAGE] = "another module of its package stays",
        [IS_MENTIONED] = "the program names it, but does not seem to read it",
        [IS_CREDENTIAL] = "its name is that of a credential",
        [IS_LARGE] = "it exceeds a limit"};
    char *text = NULL, path[PATH_MAX];
    size_t size = 0;
    struct items told = {0};
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    for (unsigned i = 0; i < c->files.count; i++) /* it may travel under another base */
        if (c->files.item[i]->reason < IS_IGNORED)
            items_add(&told, 0,
                      travel_path(c, c->files.item[i]->base, c->files.item[i]->name, path));
    for (unsigned i = 0; i < c->files.count; i++) {
        const struct item *e = c->files.item[i];
        if (items_find(&told, 0, travel_path(c, e->base, e->name, path)))
            continue;
        items_add(&told, 0, path);
        fprintf(f, "%s (%s)%c", e->name,
                e->reason == IS_IGNORED && c->git_error.code ? "git may ignore it" : why[e->reason],
                '\0');
    }
    CHECK(fclose(f) == 0);
    items_free(&told);
    return text;
}

static const char *joined_site(const struct job_spec *spec)
{
    for (uint32_t i = 0; i < spec->site_count; i++)
        if (spec->sites[i].via == VIA_JOIN)
            return spec->sites[i].name;
    return NULL;
}

/* Warns that git has failed. It is an error if a site joins, because with a shorter list that site
 * would set aside files that it has received before. */
static int tell_git_error(const struct choice *c, struct err *err)
{
    if (joined_site(c->spec))
        return err_set(err, ERR_CONFLICT,
                       "only git can say which of the project's files site %s may get, but %.500s",
                       joined_site(c->spec), c->git_error.text);
    fprintf(stderr,
            "warning: %s. Until then, the run's versions keep no file that git might ignore, apart "
            "from the script, the modules beside it and worker.inputs\n",
            c->git_error.text);
    return 0;
}

static int choose(struct choice *c, struct err *err)
{
    if (c->script && !pack_is_safe(c->script))
        return err_set(err, ERR_USAGE, "the name of %s is hidden or too long",
                       c->spec->worker.program);
    struct item *script = c->script ? items_add(&c->files, BASE_SCRIPT, c->script) : NULL;
    if (choice_add_inputs(c, &(uint32_t){0}, err) < 0)
        return err_wrap(err, "worker.inputs");
    if (script) {
        script->reason = IS_USED;
        choice_add_project(c, BASE_SCRIPT, "");
    }
    choice_add_used(c);
    choice_add_tracked(c);
    choice_keep_packages_whole(c);
    items_sort(&c->files, script != NULL); /* a site starts the first file */
    return c->git_error.code ? tell_git_error(c, err) : 0;
}

static struct image image_begin(const char *mark)
{
    uint8_t *bytes = malloc(WORKER_PACK_BYTES);
    CHECK(bytes != NULL);
    struct image image = {.to = writer_over(bytes, WORKER_PACK_BYTES)};
    put_str(&image.to, mark);
    return image;
}

int worker_pack(const struct job_spec *spec, struct worker_files *out, struct err *err)
{
    struct choice *c = choice_open(spec);
    struct packing p = {c, image_begin(c->script ? SCRIPT_MARK : COMMAND_MARK),
                        image_begin(CONFIGURATION_MARK)};
    int rc = choose(c, err);
    if (rc == 0)
        rc = put_needed(&p, err);
    if (rc == 0)
        put_others(&p);
    *out = (struct worker_files){p.code.to.data, p.other.to.data, p.code.to.pos,
                                 p.other.files ? p.other.to.pos : 0, list_staying(c)};
    choice_close(c);
    if (rc < 0)
        worker_files_free(out);
    return rc;
}

int worker_check_pack(const struct job_spec *spec, struct err *err)
{
    struct worker_files files;
    if (!spec->worker.program || !joined_site(spec))
        return 0;
    TRY(worker_pack(spec, &files, err));
    worker_files_free(&files);
    return 0;
}

void worker_files_free(struct worker_files *files)
{
    free(files->code);
    free(files->configuration);
    free(files->staying);
    *files = (struct worker_files){0};
}
