/* Chooses the configuration files that a joining site gets: see docs/manual/joined-sites.md. */
#include <ctype.h>
#include <dirent.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "jobs/git_ignore.h"
#include "jobs/pack.h"

#define FOLDER_ENTRIES_MAX 2000 /* a larger folder holds data */
#define TOKEN_BYTES_MIN 20      /* a shorter value of `token` is a word of a vocabulary */

static const char *const suffixes[] = {".yaml", ".yml", ".json",    ".toml",  ".ini",
                                       ".cfg",  ".gin", ".jsonnet", ".jinja", NULL};
static const char *const folders[] = {"conf", "config", "configs", "cfg", "hparams", "recipes"};
static const char *const python[] = {".py", NULL};
static const char *const no_data[] = {".py", ".sh", ".md", NULL};
static const char *const secret_names[] = {"secret",  "credential", "password",    "api_key",
                                           "api-key", "apikey",     "kaggle.json", NULL};
static const char *const secret_texts[] = {"PRIVATE KEY-----", "AGE-SECRET-KEY-", "client-key-data",
                                           NULL};
/* The ends of keys, in lower case and without `_` and `-`. */
static const char *const secret_keys[] = {
    "secret",      "password",  "passwd",  "apikey",   "secretkey", "accesskey",    "privatekey",
    "accesstoken", "authtoken", "hftoken", "hubtoken", "apitoken",  "refreshtoken", "sessiontoken"};
static const char *const no_values[] = {"null", "none", "true", "false"};

struct choice {
    struct writer to;
    char saves[PATH_MAX], registry[PATH_MAX]; /* real paths, or "" */
    size_t root_bytes;                        /* names in the image lack that part of a path */
    unsigned files, entries;
    bool is_full;
};

struct visit {
    const struct git_ignore *ignore; /* of the folder around it */
    unsigned places, depth;
    bool is_certain; /* an argument names it, or it lies in one of `folders` */
};

static bool has_suffix(const char *name, const char *const *list)
{
    const char *dot = strrchr(name, '.');
    while (dot && *list && strcmp(dot, *list) != 0)
        list++;
    return dot && *list;
}

static bool has_word(const char *text, const char *const *list)
{
    while (*list && !strcasestr(text, *list))
        list++;
    return *list != NULL;
}

static bool is_within(const char *path, const char *folder)
{
    const size_t n = strlen(folder);
    return n && strncmp(path, folder, n) == 0 && (path[n] == '/' || !path[n]);
}

static bool join_path(char out[PATH_MAX], const char *folder, const char *name)
{
    return snprintf(out, PATH_MAX, "%s/%s", folder, name) < PATH_MAX;
}

bool configuration_has_suffix(const char *name)
{
    return has_suffix(name, suffixes);
}

bool configuration_is_folder(const char *path)
{
    for (unsigned i = 0; i < ARRAY_LEN(folders); i++)
        if (is_within(path, folders[i]))
            return true;
    return false;
}

static bool is_output(const struct choice *c, const char *path)
{
    char real[PATH_MAX];
    return !realpath(path, real) || is_within(real, c->saves) || is_within(real, c->registry);
}

static size_t word_bytes(const char *text)
{
    size_t n = 0;
    while (isalnum((unsigned char)text[n]) || text[n] == '_' || text[n] == '-')
        n++;
    return n;
}

static bool is_word(const char *text, const char *word)
{
    return word_bytes(text) == strlen(word) && strncasecmp(text, word, strlen(word)) == 0;
}

static bool is_secret_key(const char *key)
{
    const size_t n = word_bytes(key);
    for (unsigned i = 0; i < ARRAY_LEN(secret_keys); i++) {
        size_t left = strlen(secret_keys[i]);
        for (size_t at = n; at && left; at--)
            if (tolower((unsigned char)key[at - 1]) == secret_keys[i][left - 1])
                left--;
            else if (isalnum((unsigned char)key[at - 1]))
                break;
        if (!left)
            return true;
    }
    return false;
}

/* The literal that follows a key, or NULL. References and placeholders are no literals. */
static const char *literal_after(const char *at, bool is_code)
{
    const bool is_key_quoted = *at == '"' || *at == '\'';
    at += is_key_quoted;
    at += strspn(at, " \t");
    if (*at != ':' && *at != '=')
        return NULL;
    at += 1 + strspn(at + 1, is_key_quoted ? " \t\r\n" : " \t");
    if (*at == '"' || *at == '\'')
        return strchr("\"'${<?:,] \r\n", at[1]) ? NULL : at + 1;
    for (unsigned i = 0; i < ARRAY_LEN(no_values); i++)
        if (is_word(at, no_values[i]))
            return NULL;
    /* Code names a variable here, and a vocabulary has lines such as `"secret": 3595`. */
    return is_code || (is_key_quoted && isdigit((unsigned char)*at)) ||
                   strchr("${[<?~!%*#=,}\r\n", *at)
               ? NULL
               : at;
}

/* A job spec counts too, because it may hold the secrets of another run. */
static bool holds_secret(const char *text, bool is_code)
{
    for (const char *at = text; *at;) {
        const size_t n = word_bytes(at);
        const char *value = n ? literal_after(at + n, is_code) : NULL;
        if (value && (is_secret_key(at) || (is_word(at, "viaduct") && is_word(value, "v1")) ||
                      (is_word(at, "token") && word_bytes(value) >= TOKEN_BYTES_MIN)))
            return true;
        if (strncmp(at, "${", 2) == 0)
            at += strcspn(at, "}\n");
        else
            at += n ? n : 1;
    }
    return has_word(text, secret_texts);
}

/* Judges the end of a path, from a slash on. Kubernetes mounts plain files through `..data`. */
static bool has_secret_name(const char *end)
{
    const char *file = strrchr(end, '/') + 1;
    for (const char *dot = end; (dot = strstr(dot, "/.")); dot++)
        if (dot[2] != '.')
            return true;
    return has_word(end, secret_names) || is_word(file, "token") || is_secret_key(file);
}

/* Whether git ignores the file, or a folder on the way from its first `at` bytes. */
static bool is_ignored_below(const char *file, size_t at, const struct git_ignore *outer)
{
    char path[PATH_MAX];
    struct git_ignore ignore;
    snprintf(path, sizeof path, "%.*s", (int)at, file);
    git_ignore_enter(&ignore, outer, path);
    at += 1 + strcspn(file + at + 1, "/");
    snprintf(path, sizeof path, "%.*s", (int)at, file);
    const bool is_ignored = git_ignores(&ignore, path, file[at] != '\0') ||
                            (file[at] && is_ignored_below(file, at, &ignore));
    git_ignore_leave(&ignore);
    return is_ignored;
}

/* Judges a link's target from the folder at which the two paths part. */
static bool links_to_private(const char *path, const struct git_ignore *ignore)
{
    char real[PATH_MAX];
    size_t shared = 0;
    if (!realpath(path, real))
        return true;
    if (strcmp(path, real) == 0)
        return false;
    for (size_t i = 0; path[i] == real[i]; i++)
        shared = path[i] == '/' ? i : shared;
    while (ignore && ignore->folder_bytes >= shared)
        ignore = ignore->outer;
    return has_secret_name(real + shared) || is_ignored_below(real, shared, ignore);
}

/* A file that several rules choose travels once. */
static bool add_places(struct choice *c, const char *name, const void *text, size_t size,
                       unsigned places)
{
    struct packed_file f;
    struct reader r = reader_over(c->to.data, c->to.pos);
    get_str(&r, f.name, sizeof f.name);
    for (size_t at = r.pos; pack_get(&r, &f); at = r.pos)
        if (f.size == size && strcmp(f.name, name) == 0 && memcmp(f.bytes, text, size) == 0) {
            struct writer again = writer_over(c->to.data + at, r.pos - at);
            pack_put(&again, name, (uint8_t)(f.flags | places), text, size);
            return true;
        }
    return false;
}

static void take_file(struct choice *c, const char *path, struct visit v)
{
    const char *name = path + c->root_bytes + 1;
    void *text = NULL;
    size_t size = 0;
    if (!configuration_has_suffix(name)) /* the code beside the script has its own image */
        v.places &= v.is_certain && has_suffix(name, python) ? ~(unsigned)BESIDE_SCRIPT : 0;
    if (!v.places || strlen(name) >= PACK_NAME_BYTES || has_secret_name(name - 1) ||
        git_ignores(v.ignore, path, false) || is_output(c, path) ||
        links_to_private(path, v.ignore) ||
        fs_read_file(&fs_real, path, CONFIGURATION_FILE_BYTES, &text, &size,
                     &(struct err)ERR_INIT) < 0)
        return;
    if (!holds_secret(text, has_suffix(name, python)) &&
        !add_places(c, name, text, size, v.places)) {
        struct writer longer = c->to;
        pack_put(&longer, name, (uint8_t)v.places, text, size);
        c->is_full |= longer.bad || c->files == PACK_FILES_MAX;
        if (!c->is_full)
            c->to = longer, c->files++;
    }
    free(text);
}

struct entry {
    char name[NAME_MAX + 1];
    bool is_folder, is_large;
};

static int files_first(const void *one, const void *other)
{
    const struct entry *a = one, *b = other;
    return a->is_folder != b->is_folder ? a->is_folder - b->is_folder : strcmp(a->name, b->name);
}

/* Leaves out hidden entries. A link to a folder is listed as a file, and so counts as data. */
static unsigned list_folder(struct choice *c, const char *folder, struct entry *out)
{
    char path[PATH_MAX];
    unsigned count = 0;
    struct stat st;
    DIR *d = opendir(folder);
    if (!d)
        return 0;
    for (struct dirent *e; count < FOLDER_ENTRIES_MAX && (e = readdir(d)); c->entries++) {
        if (*e->d_name == '.' || !join_path(path, folder, e->d_name) || lstat(path, &st) < 0)
            continue;
        const bool is_folder = S_ISDIR(st.st_mode);
        if (is_folder || (stat(path, &st) == 0 && (S_ISREG(st.st_mode) || S_ISDIR(st.st_mode)))) {
            out[count] = (struct entry){.is_folder = is_folder,
                                        .is_large = st.st_size > CONFIGURATION_FILE_BYTES};
            snprintf(out[count++].name, sizeof out->name, "%s", e->d_name);
        }
    }
    closedir(d);
    c->is_full |= count == FOLDER_ENTRIES_MAX || c->entries > PACK_ENTRIES_MAX;
    qsort(out, count, sizeof *out, files_first);
    return count;
}

static bool may_enter(const struct choice *c, const char *path, const struct git_ignore *ignore)
{
    return !pack_is_foreign(path, strrchr(path, '/') + 1) && !git_ignores(ignore, path, true) &&
           !is_output(c, path);
}

enum { HAS_DATA = 1, HAS_CODE = 2 };

/* What a folder holds at any depth. A folder that cannot travel counts as data. */
static unsigned survey(struct choice *c, const char *folder, const struct git_ignore *outer,
                       unsigned depth)
{
    char path[PATH_MAX];
    struct git_ignore ignore;
    struct entry *entries = malloc(FOLDER_ENTRIES_MAX * sizeof *entries);
    CHECK(entries != NULL);
    const unsigned count = list_folder(c, folder, entries);
    unsigned found = 0;
    git_ignore_enter(&ignore, outer, folder);
    for (const struct entry *e = entries;
         e < entries + count && found != (HAS_DATA | HAS_CODE) && !c->is_full; e++) {
        if (!join_path(path, folder, e->name) || strcmp(e->name, "__pycache__") == 0)
            continue;
        if (e->is_folder)
            found |= depth < PACK_DEPTH_MAX && may_enter(c, path, &ignore)
                         ? survey(c, path, &ignore, depth + 1)
                         : HAS_DATA;
        else if (has_suffix(e->name, python))
            found |= HAS_CODE;
        else if (configuration_has_suffix(e->name) ? e->is_large : !has_suffix(e->name, no_data))
            found |= HAS_DATA;
    }
    git_ignore_leave(&ignore);
    free(entries);
    return found;
}

/* A program that finds only a part of its data may take that for the whole.
 * A folder with code exists beside the script's copy anyway. */
static unsigned places_of_subfolder(struct choice *c, const char *folder, struct visit v)
{
    const unsigned entries_before = c->entries, found = survey(c, folder, v.ignore, v.depth);
    if (c->is_full || found == HAS_DATA)
        return 0;
    c->entries = entries_before; /* take_folder counts them again */
    return found & HAS_DATA ? v.places & BESIDE_SCRIPT : v.places;
}

static void take_folder(struct choice *c, const char *folder, struct visit v)
{
    char path[PATH_MAX];
    struct git_ignore ignore;
    struct entry *entries = malloc(FOLDER_ENTRIES_MAX * sizeof *entries);
    CHECK(entries != NULL);
    if (v.depth && !v.is_certain)
        v.places = places_of_subfolder(c, folder, v);
    const unsigned count = v.places ? list_folder(c, folder, entries) : 0, files_before = c->files;
    const struct writer before = c->to;
    git_ignore_enter(&ignore, v.ignore, folder);
    for (unsigned i = 0; i < count && v.depth && !v.is_certain; i++)
        if (entries[i].is_large && configuration_has_suffix(entries[i].name))
            v.places = 0; /* the smaller files beside it are samples too */
    for (const struct entry *e = entries; e < entries + count && v.places && !c->is_full; e++) {
        const struct visit inner = {&ignore, v.places, v.depth + 1,
                                    v.is_certain || configuration_is_folder(e->name)};
        if (!join_path(path, folder, e->name))
            continue;
        if (!e->is_folder)
            take_file(c, path, inner);
        else if (v.depth < PACK_DEPTH_MAX && may_enter(c, path, &ignore))
            take_folder(c, path, inner);
    }
    if (c->is_full && v.depth <= 1) /* a subfolder travels whole or not at all */
        c->to = before, c->files = files_before, c->is_full = false;
    git_ignore_leave(&ignore);
    free(entries);
}

/* Collects git's patterns on the way to `target`, from the folder of its first `at` bytes. */
static void descend(struct choice *c, const char *target, size_t at, struct visit v)
{
    char path[PATH_MAX];
    struct git_ignore ignore;
    struct stat st;
    snprintf(path, sizeof path, "%.*s", (int)at, target);
    if (!target[at]) {
        take_folder(c, path, v);
        return;
    }
    git_ignore_enter(&ignore, v.ignore, path);
    v.ignore = &ignore;
    const size_t next = at + 1 + strcspn(target + at + 1, "/");
    snprintf(path, sizeof path, "%.*s", (int)next, target);
    const mode_t mode = next > at + 1 && stat(path, &st) == 0 ? st.st_mode : 0;
    if (S_ISREG(mode) && !target[next] && target[at + 1] != '.')
        take_file(c, path, v);
    else if (S_ISDIR(mode) && (next <= c->root_bytes ? !git_ignores(&ignore, path, true)
                                                     : may_enter(c, path, &ignore)))
        descend(c, target, next, v);
    git_ignore_leave(&ignore);
}

/* The length of the path of the repository around `root`. Without one, that of `root`. */
static size_t repository_bytes(const char *root)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s", root);
    for (char *slash; (slash = strrchr(path, '/')); *slash = '\0')
        if (git_is_repository(path))
            return strlen(path);
    return strlen(root);
}

/* name: of a file or folder below `root`, or NULL for all of it. */
static void take(struct choice *c, const char *root, const char *name, unsigned places)
{
    char path[PATH_MAX];
    c->root_bytes = strlen(root), c->is_full = false;
    if (c->root_bytes > 1 && (!name || join_path(path, root, name)))
        descend(c, name ? path : root, repository_bytes(root),
                (struct visit){.places = places, .depth = name != NULL, .is_certain = name});
}

static void take_named(struct choice *c, const char *work, const char *const *words, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++) {
        const char *equals = strrchr(words[i], '='), *name = equals ? equals + 1 : words[i];
        name += *name == '@';
        name += strncmp(name, "./", 2) == 0 ? 2 : 0;
        if (configuration_has_suffix(name) || has_suffix(name, python))
            take(c, work, name, IN_WORKING_FOLDER);
    }
}

static void resolve(char out[PATH_MAX], const char *folder, const char *name)
{
    char path[PATH_MAX];
    if (!name || !join_path(path, *name == '/' ? "" : folder, name) || !realpath(path, out))
        *out = '\0';
}

static bool has_name(const struct choice *c, const char *name)
{
    struct packed_file f;
    struct reader r = reader_over(c->to.data, c->to.pos);
    get_str(&r, f.name, sizeof f.name);
    while (pack_get(&r, &f))
        if (strcmp(f.name, name) == 0)
            return true;
    return false;
}

/* A site sets aside what a version lacks. So a file must not drop out for its new neighbours. */
static void take_again(struct choice *c, const char *root, const char *name, unsigned places)
{
    char path[PATH_MAX];
    struct stat st;
    if (!places || !*root || !join_path(path, root, name) || stat(path, &st) < 0)
        return;
    take(c, root, name, places);
    if (!has_name(c, name))
        fprintf(stderr,
                "warning: joined sites no longer get %s, and set their copy aside. The file is too "
                "large, seems to hold a secret, or git ignores it\n",
                path);
}

static void take_all(struct choice *c, const struct job_spec *spec, struct reader earlier)
{
    const struct job_worker *w = &spec->worker;
    const char *slash = strrchr(w->program, '/');
    char work[PATH_MAX], script[PATH_MAX] = "", above[PATH_MAX] = "";
    resolve(work, ".", w->folder);
    resolve(c->saves, work, spec->checkpoint_folder);
    resolve(c->registry, work, spec->registry);
    if (slash && has_suffix(slash, python)) {
        snprintf(above, sizeof above, "%.*s", (int)(slash - w->program), w->program);
        resolve(script, ".", above);
        resolve(above, script, "..");
    }
    take_named(c, work, w->args, w->arg_count);
    take_named(c, work, w->resume_args, w->resume_arg_count);
    for (unsigned i = 0; i < ARRAY_LEN(folders); i++) {
        take(c, script, folders[i], BESIDE_SCRIPT);
        take(c, work, folders[i], IN_WORKING_FOLDER);
        if (is_within(above, work))
            take(c, above, folders[i], ABOVE_SCRIPT);
    }
    take(c, script, NULL, BESIDE_SCRIPT | (strcmp(script, work) == 0 ? IN_NEW_SUBFOLDER : 0));
    for (struct packed_file f; pack_get(&earlier, &f);) {
        if (has_name(c, f.name))
            continue;
        take_again(c, script, f.name, f.flags & (BESIDE_SCRIPT | IN_NEW_SUBFOLDER));
        take_again(c, above, f.name, f.flags & ABOVE_SCRIPT);
        take_again(c, work, f.name, f.flags & IN_WORKING_FOLDER);
    }
}

/* No suffix tells a file of samples from one of settings. */
static bool has_restricted_data(const struct job_spec *spec)
{
    for (uint32_t i = 0; i < spec->source_count; i++)
        if (spec->sources[i].residency.count)
            return true;
    return false;
}

void configuration_pack(const struct job_spec *spec, void **out, size_t *size)
{
    version_pack_configuration(spec, &(struct version){0}, out, size);
}

void version_pack_configuration(const struct job_spec *spec, const struct version *before,
                                void **out, size_t *size)
{
    *out = malloc(WORKER_PACK_BYTES);
    CHECK(*out != NULL);
    struct choice c = {.to = writer_over(*out, WORKER_PACK_BYTES)};
    put_str(&c.to, CONFIGURATION_MARK);
    if (spec->own_loop && spec->worker.program && !has_restricted_data(spec))
        take_all(&c, spec, version_files(before, PART_CONFIGURATION));
    *size = c.files ? c.to.pos : 0;
}
