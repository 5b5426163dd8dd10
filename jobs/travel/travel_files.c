/* Decides whether one file may travel, and keeps the list of those that do. */
#include <dirent.h>
#include <search.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "jobs/travel/git.h"
#include "lib/base/security/credentials.h"
#include "jobs/travel/travel.h"

enum { ENTRIES_MAX = 200000 };

static const char *const suffixes[] = {".yaml", ".yml", ".json",    ".toml", ".ini",
                                       ".cfg",  ".gin", ".jsonnet", ".jinja"};
static const char *const folders[] = {"conf", "config", "configs", "cfg", "hparams", "recipes"};

/* ---- sets ---- */
static int compare(const void *one, const void *other)
{
    const struct item *a = one, *b = other;
    return a->base != b->base ? (int)a->base - (int)b->base : strcmp(a->name, b->name);
}

struct item *items_find(const struct items *set, enum base base, const char *name)
{
    struct item **found = tfind(&(struct item){.name = name, .base = base}, &set->index, compare);
    return found ? *found : NULL;
}

struct item *items_add(struct items *set, enum base base, const char *name)
{
    struct item *e = items_find(set, base, name);
    if (e || set->count == ENTRIES_MAX)
        return e;
    if (!(set->count & (set->count - 1))) {
        struct item **more = reallocarray(set->item, 2 * (size_t)set->count + 1, sizeof(void *));
        CHECK(more != NULL);
        set->item = more;
    }
    e = malloc(sizeof *e + strlen(name) + 1);
    CHECK(e != NULL);
    *e = (struct item){.name = memcpy(e + 1, name, strlen(name) + 1), .base = base};
    CHECK(tsearch(e, &set->index, compare) != NULL);
    return set->item[set->count++] = e;
}

static int compare_items(const void *one, const void *other)
{
    return compare(*(struct item *const *)one, *(struct item *const *)other);
}

void items_sort(struct items *set, unsigned first)
{
    if (first < set->count)
        qsort(set->item + first, set->count - first, sizeof(void *), compare_items);
}

void items_free(struct items *set)
{
    tdestroy(set->index, free);
    free(set->item);
}

/* ---- names ---- */
bool travel_has_suffix(const char *name, const char *suffix)
{
    const char *dot = strrchr(name, '.');
    return dot && strcmp(dot, suffix) == 0;
}

bool travel_is_code(const char *name)
{
    return travel_has_suffix(name, ".py") || travel_has_suffix(name, ".sh");
}

bool configuration_has_suffix(const char *name)
{
    for (unsigned i = 0; i < ARRAY_LEN(suffixes); i++)
        if (travel_has_suffix(name, suffixes[i]))
            return true;
    return false;
}

const char *travel_below(const char *path, const char *folder)
{
    const size_t n = strlen(folder);
    if (!n || strncmp(path, folder, n) != 0 || (path[n] && path[n] != '/'))
        return NULL;
    return path + n + (path[n] == '/');
}

bool configuration_is_folder(const char *path)
{
    for (unsigned i = 0; i < ARRAY_LEN(folders); i++)
        if (travel_below(path, folders[i]))
            return true;
    return false;
}

bool travel_is_in_settings(const char *name)
{
    for (const char *part = name; part; part = strchr(part, '/'), part = part ? part + 1 : NULL)
        if (configuration_is_folder(part))
            return true;
    return false;
}

int travel_join(char out[PACK_NAME_BYTES], const char *folder, const char *name)
{
    const char *const texts[] = {folder, name};
    size_t used = 0;
    int above = 0;
    for (unsigned i = 0; i < ARRAY_LEN(texts); i++)
        for (const char *part = texts[i]; *part; part += *part == '/') {
            const size_t n = strcspn(part, "/");
            if (n == 2 && strncmp(part, "..", 2) == 0) {
                above += !used;
                while (used && out[--used] != '/')
                    continue;
            } else if (n > 1 || (n && *part != '.')) {
                if (used + n + 2 > PACK_NAME_BYTES)
                    return -1;
                used += (size_t)snprintf(out + used, PACK_NAME_BYTES - used, "%s%.*s",
                                         used ? "/" : "", (int)n, part);
            }
            part += n;
        }
    out[used] = '\0';
    return above;
}

const char *travel_path(const struct choice *c, enum base base, const char *name,
                        char out[PATH_MAX])
{
    if (!*c->base[base] ||
        snprintf(out, PATH_MAX, "%s%s%s", c->base[base], *name ? "/" : "", name) >= PATH_MAX)
        *out = '\0';
    return out;
}

bool travel_is_argument(const struct choice *c, const char *name)
{
    const struct job_worker *w = &c->spec->worker;
    for (uint32_t i = 0; i < w->arg_count + w->resume_arg_count; i++)
        if (strstr(i < w->arg_count ? w->args[i] : w->resume_args[i - w->arg_count], name))
            return true;
    return false;
}

/* ---- the folders ---- */
static void resolve(char out[PATH_MAX], const char *folder, const char *name)
{
    char path[PATH_MAX];
    if (!name ||
        snprintf(path, sizeof path, "%s/%s", *name == '/' ? "" : folder, name) >= PATH_MAX ||
        !realpath(path, out))
        *out = '\0';
}

static bool has_entry(const char *folder, const char *name)
{
    char path[PATH_MAX + 40];
    snprintf(path, sizeof path, "%s/%s", folder, name);
    return access(path, F_OK) == 0;
}

struct choice *choice_open(const struct job_spec *spec)
{
    char folder[PATH_MAX];
    const char *program = spec->worker.program, *slash = program ? strrchr(program, '/') : NULL;
    struct choice *c = calloc(1, sizeof *c);
    CHECK(c != NULL);
    c->spec = spec;
    resolve(c->base[BASE_WORK], ".", spec->worker.folder);
    resolve(c->saves, c->base[BASE_WORK], spec->checkpoint_folder);
    resolve(c->registry, c->base[BASE_WORK], spec->registry);
    if (!slash)
        return c;
    snprintf(folder, sizeof folder, "%.*s", (int)(slash - program), program);
    /* A copy of a virtual environment's command would lose its packages. */
    if (!travel_has_suffix(program, ".py") && has_entry(folder, "../pyvenv.cfg") &&
        has_entry(folder, "activate"))
        return c;
    c->script = slash + 1;
    resolve(c->base[BASE_SCRIPT], ".", folder);
    resolve(folder, c->base[BASE_SCRIPT], "..");
    if (travel_below(folder, c->base[BASE_WORK]))
        memcpy(c->base[BASE_ABOVE], folder, sizeof folder);
    return c;
}

void choice_close(struct choice *c)
{
    items_free(&c->files);
    items_free(&c->large);
    items_free(&c->tracked);
    items_free(&c->projects);
    items_free(&c->surveyed);
    git_ignore_close(c->git);
    free(c);
}

static void folder_of(const char *name, char out[PACK_NAME_BYTES])
{
    CHECK(travel_join(out, name, "..") == 0);
}

bool choice_may_enter(const struct choice *c, enum base base, const char *folder)
{
    char path[PATH_MAX], above[PACK_NAME_BYTES];
    if (!*folder)
        return true;
    if (!*travel_path(c, base, folder, path))
        return false;
    const char *name = strrchr(path, '/') + 1;
    folder_of(folder, above);
    return *name != '.' && strcmp(name, "__pycache__") != 0 && strcmp(name, "site-packages") != 0 &&
           strcmp(name, "node_modules") != 0 && !has_entry(path, "pyvenv.cfg") &&
           !has_entry(path, "state/job") && choice_may_enter(c, base, above);
}

/* ---- what git tracks ---- */
static void note_tracked(struct choice *c, enum base base, const char *folder, const char *name)
{
    char whole[PACK_NAME_BYTES];
    if ((travel_is_code(name) || configuration_has_suffix(name)) &&
        travel_join(whole, folder, name) == 0)
        items_add(&c->tracked, base, whole);
}

static void note_received(void *c, const char *name)
{
    note_tracked(c, BASE_SCRIPT, "", name);
}

void choice_add_project(struct choice *c, enum base base, const char *folder)
{
    char path[PATH_MAX], *names = NULL;
    size_t size = 0;
    if (items_find(&c->projects, base, folder) || !*travel_path(c, base, folder, path))
        return;
    items_add(&c->projects, base, folder);
    const unsigned before = c->tracked.count;
    if (base == BASE_SCRIPT && !*folder) /* after a takeover, the lists stand for the repository */
        pack_each_received(path, note_received, c);
    if (c->tracked.count == before && !c->git_error.code)
        git_tracked(path, &names, &size, &c->git_error);
    for (size_t at = 0; at < size; at += strlen(names + at) + 1)
        note_tracked(c, base, folder, names + at);
    free(names);
}

/* ---- one file ---- */
/* Whether settings may travel. Not with a residency, as no suffix tells them from samples. */
static bool may_send_settings(const struct job_spec *spec)
{
    for (uint32_t i = 0; i < spec->source_count; i++)
        if (spec->sources[i].residency.count)
            return false;
    return spec->mode != MODE_LANES;
}

static bool is_path(const struct choice *c, const char *given, const char *real)
{
    char path[PATH_MAX];
    resolve(path, c->base[BASE_WORK], given);
    return strcmp(path, real) == 0;
}

bool choice_is_private(const struct choice *c, enum base base, const char *real)
{
    char local[PATH_MAX];
    if (is_path(c, c->spec->encryption.key, real))
        return true;
    for (uint32_t i = 0; i < c->spec->encryption.old_count; i++)
        if (is_path(c, c->spec->encryption.old[i], real))
            return true;
    for (uint32_t i = 0; i < c->spec->worker.local_count; i++) {
        const char *given = c->spec->worker.local[i], *home = getenv("HOME");
        if (home && strncmp(given, "~/", 2) == 0) /* as the comparison of the sites reads it */
            resolve(local, home, given + 2);
        else
            resolve(local, c->base[BASE_WORK], given);
        if (travel_below(real, local) && !travel_below(c->base[base], local))
            return true;
    }
    return false;
}

/* Whether the file may travel at all. real: its path without links. */
static bool is_eligible(const struct choice *c, enum base base, const char *name, const char *real)
{
    char folder[PACK_NAME_BYTES];
    if (!pack_is_safe(name) || (base == BASE_ABOVE && !configuration_is_folder(name)))
        return false;
    folder_of(name, folder);
    const bool is_output = travel_below(real, c->saves) || travel_below(real, c->registry);
    return choice_may_enter(c, base, folder) && !choice_is_private(c, base, real) &&
           (travel_is_code(name) || (!is_output && may_send_settings(c->spec)));
}

static bool holds_secret(const char *name, const char *path)
{
    void *text = NULL;
    size_t size = 0;
    if (fs_read_file(&fs_real, path, WORKER_PACK_BYTES, &text, &size, &(struct err)ERR_INIT) < 0)
        return false; /* it cannot be sent either */
    const bool has_secret = secrets_in_text(text, travel_has_suffix(name, ".py"));
    free(text);
    return has_secret;
}

/* Judges a link's target from the folder at which the two paths part. */
static bool is_credential(const struct choice *c, enum base base, const char *name,
                          const char *real)
{
    char path[PATH_MAX];
    size_t shared = 0;
    travel_path(c, base, name, path);
    for (size_t i = 0; path[i] && path[i] == real[i]; i++)
        shared = path[i] == '/' ? i : shared;
    return secrets_in_name(name) || secrets_in_name(real + shared + 1);
}

/* Whether the file is a module in or below the folder of a Python script, and so a part of it. */
static bool is_part_of_script(const struct choice *c, const char *name, enum base base)
{
    char path[PATH_MAX];
    return c->script && travel_has_suffix(c->script, ".py") && travel_has_suffix(name, ".py") &&
           travel_below(travel_path(c, base, name, path), c->base[BASE_SCRIPT]);
}

enum { HAS_DATA = 1, HAS_CODE = 2, SURVEY_DEPTH = 8 };

static unsigned kind_of_entry(const char *path, const struct dirent *e)
{
    struct stat st;
    if (travel_has_suffix(e->d_name, ".py"))
        return HAS_CODE;
    if (configuration_has_suffix(e->d_name))
        return stat(path, &st) == 0 && st.st_size > CONFIGURATION_FILE_BYTES ? HAS_DATA : 0;
    const bool is_data = e->d_type == DT_LNK || strchr(e->d_name, '.');
    return is_data && !travel_is_code(e->d_name) && !travel_has_suffix(e->d_name, ".md") ? HAS_DATA
                                                                                         : 0;
}

/* Returns what a folder holds down to that depth. *left: how many more entries may be looked at. */
static unsigned survey(const char *folder, unsigned depth, unsigned *left)
{
    char path[PATH_MAX];
    unsigned found = 0;
    DIR *d = opendir(folder);
    if (!d)
        return 0;
    for (const struct dirent *e; *left && !(found & HAS_CODE) && (e = readdir(d));) {
        --*left;
        if (*e->d_name == '.' || strcmp(e->d_name, "__pycache__") == 0 ||
            snprintf(path, sizeof path, "%s/%s", folder, e->d_name) >= PATH_MAX)
            continue;
        found |= kind_of_entry(path, e);
        if (depth && (e->d_type == DT_DIR || e->d_type == DT_UNKNOWN))
            found |= survey(path, depth - 1, left);
    }
    closedir(d);
    return found;
}

/* Whether the folder holds only data. The answer is kept: there may be many labels and samples. */
static bool holds_only_data(struct choice *c, enum base base, const char *folder)
{
    char path[PATH_MAX];
    unsigned left = PACK_ENTRIES_MAX;
    struct item *known = items_add(&c->surveyed, base, folder);
    if (known && !known->tried++)
        known->is_found =
            survey(travel_path(c, base, folder, path), SURVEY_DEPTH, &left) == HAS_DATA;
    return !known || known->is_found;
}

/* Whether the file lies among data. Labels are data too. And a program that finds the index of a
 * data set or of a cache takes the rest for granted. */
static bool is_part_of_data(struct choice *c, enum base base, const char *name)
{
    char folder[PACK_NAME_BYTES], path[PATH_MAX];
    unsigned left = PACK_ENTRIES_MAX;
    folder_of(name, folder);
    if (!*folder || travel_is_in_settings(name) || travel_is_argument(c, name))
        return false;
    const unsigned beside = survey(travel_path(c, base, folder, path), 0, &left);
    if (beside)
        return beside == HAS_DATA;
    while (!holds_only_data(c, base, folder)) {
        char *slash = strrchr(folder, '/');
        if (!slash)
            return false;
        *slash = '\0';
    }
    return true;
}

/* Whether git's patterns do not apply to the file. A site's copy of the script has passed the
 * patterns at home, and may lie in an ignored folder. */
static bool is_beyond_patterns(const struct choice *c, enum base base, const char *name)
{
    return items_find(&c->tracked, base, name) &&
           (is_part_of_script(c, name, base) ||
            (base == BASE_SCRIPT && has_entry(c->base[base], CODE_FILE)));
}

/* Whether git ignores the file or, for a link, its target. Without an answer, the file stays. */
static bool is_ignored(struct choice *c, enum base base, const char *name, const char *real)
{
    char path[PATH_MAX], folder[PATH_MAX], own[PATH_MAX + PACK_NAME_BYTES];
    char *slash = strrchr(travel_path(c, base, name, path), '/');
    *slash = '\0';
    resolve(folder, "", path);
    snprintf(own, sizeof own, "%s/%s", folder, slash + 1);
    const char *const files[] = {own, real};
    for (unsigned i = 0; i < (strcmp(own, real) == 0 ? 1U : 2U); i++) {
        const char *top = travel_below(files[i], c->base[BASE_WORK]) ? c->base[BASE_WORK]
                          : travel_below(files[i], c->base[base])    ? c->base[base]
                                                                     : files[i];
        if (!(i == 0 && is_beyond_patterns(c, base, name)) &&
            (c->git_error.code || git_ignores(&c->git, files[i], top, &c->git_error) != 0))
            return true;
    }
    return false;
}

static enum reason judge_content(const struct choice *c, enum base base, const char *name,
                                 const char *real, const struct stat *st)
{
    if (is_part_of_script(c, name, base))
        return IS_USED;
    if (is_credential(c, base, name, real))
        return IS_CREDENTIAL;
    return !travel_is_code(name) && st->st_size > CONFIGURATION_FILE_BYTES ? IS_LARGE
           : holds_secret(name, real)                                      ? IS_SECRET
                                                                           : IS_USED;
}

static bool is_file(const struct choice *c, enum base base, const char *name, struct stat *st,
                    char real[PATH_MAX])
{
    char path[PATH_MAX];
    return stat(travel_path(c, base, name, path), st) == 0 && S_ISREG(st->st_mode) &&
           access(path, R_OK) == 0 && realpath(path, real);
}

bool choice_add(struct choice *c, enum base base, const char *name, bool is_imported)
{
    char real[PATH_MAX];
    struct stat st;
    struct item *e = items_find(&c->files, base, name);
    if (e && !(e->reason >= IS_IGNORED && is_imported && !e->is_imported))
        return true;
    if (!is_file(c, base, name, &st, real))
        return false;
    if (!is_eligible(c, base, name, real) || !(e = items_add(&c->files, base, name)))
        return true;
    e->reason = judge_content(c, base, name, real, &st), e->is_imported = is_imported;
    if (e->reason != IS_USED || (is_imported && is_part_of_script(c, name, base)))
        return true;
    if (!is_imported && c->guesses[base]++ >= PACK_FILES_MAX)
        e->reason = IS_LARGE;
    else if (is_ignored(c, base, name, real))
        e->reason = IS_IGNORED;
    else if (secrets_in_name(name) && !items_find(&c->tracked, base, name)) /* secrets.py */
        e->reason = IS_CREDENTIAL;
    else if (travel_has_suffix(name, ".json") && is_part_of_data(c, base, name))
        e->reason = IS_DATA;
    return true;
}

void choice_add_mentioned(struct choice *c, enum base base, const char *name)
{
    char real[PATH_MAX];
    struct stat st;
    struct item *e = NULL;
    if (!items_find(&c->files, base, name) && is_file(c, base, name, &st, real) &&
        is_eligible(c, base, name, real) && (e = items_add(&c->files, base, name)))
        e->reason = IS_MENTIONED;
}

/* Holds back a package of which an imported module stays. A part would hide the whole one that a
 * site has installed. */
void choice_keep_packages_whole(struct choice *c)
{
    for (unsigned i = 0; i < c->files.count; i++) {
        const struct item *held = c->files.item[i];
        const size_t n = strcspn(held->name, "/");
        if (!held->is_imported || held->reason < IS_IGNORED || held->reason > IS_CREDENTIAL)
            continue;
        for (unsigned k = 0; k < c->files.count && held->name[n]; k++) {
            struct item *e = c->files.item[k];
            if ((e->reason == IS_USED || e->reason == IS_TRACKED) && e->base == held->base &&
                travel_has_suffix(e->name, ".py") && strncmp(e->name, held->name, n + 1) == 0)
                e->reason = IS_OF_PACKAGE;
        }
    }
}

/* Returns why a tracked file travels or stays. It skips a link, whose target git does not track. */
static enum reason judge_tracked(struct choice *c, const struct item *t)
{
    char path[PATH_MAX], real[PATH_MAX];
    struct stat st;
    if (lstat(travel_path(c, t->base, t->name, path), &st) < 0 || !S_ISREG(st.st_mode) ||
        access(path, R_OK) < 0 || !realpath(path, real) || !is_eligible(c, t->base, t->name, real))
        return NO_REASON;
    const enum reason reason = judge_content(c, t->base, t->name, real, &st);
    return reason == IS_USED && is_ignored(c, t->base, t->name, real) ? IS_IGNORED : reason;
}

/* Adds the tracked files. In a subfolder, small files beside a large one stay as samples too. */
void choice_add_tracked(struct choice *c)
{
    char folder[PACK_NAME_BYTES];
    struct items of_samples = {0};
    const unsigned count = MIN(c->tracked.count, (unsigned)PACK_ENTRIES_MAX);
    for (unsigned i = 0; i < count; i++) {
        struct item *t = c->tracked.item[i];
        t->reason = judge_tracked(c, t);
        folder_of(t->name, folder);
        if (t->reason == IS_LARGE && *folder && !travel_is_in_settings(folder))
            items_add(&of_samples, t->base, folder);
    }
    for (unsigned i = 0; i < count; i++) {
        const struct item *t = c->tracked.item[i];
        struct item *e = items_find(&c->files, t->base, t->name);
        folder_of(t->name, folder);
        if (t->reason == IS_USED &&
            (!e || e->reason == IS_DATA || e->reason == IS_CREDENTIAL ||
             e->reason == IS_MENTIONED) &&
            (travel_is_code(t->name) || !items_find(&of_samples, t->base, folder)) &&
            (e = items_add(&c->files, t->base, t->name)))
            e->reason = IS_TRACKED;
    }
    items_free(&of_samples);
}
