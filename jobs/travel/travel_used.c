/* Follows names from the script and its arguments to the files that the program uses. It runs no
 * code, so it combines the fixed parts of computed names, such as a folder and a file in it. */
#include <dirent.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "jobs/names.h"
#include "jobs/travel/travel.h"

enum {
    FOLDERS_MAX = 500,
    ROOTS_MAX = 50,                       /* of the folders that may be on the path */
    FOLDER_ENTRIES_MAX = 2000,            /* a larger folder holds data */
    SCANNED_MAX = 2 * PACK_FILES_MAX + 1, /* below one base: more would not fit */
    JSON_SCAN_BYTES = 64 << 10,           /* a larger file is a vocabulary or data */
};

struct search {
    struct choice *choice;
    bool is_python;            /* the program */
    unsigned ways;             /* names.h */
    unsigned scanned[BASES];   /* files */
    struct items listed, tops; /* folders, and the names of their entries up to the first dot */
    struct items words;        /* single parts of paths, and suffixes */
    struct items given;        /* those of the words that come from the spec */
    struct items patterns;     /* folders that are listed with a star */
    struct items paths;        /* words with the suffix of code or configuration */
    struct items folders;      /* that are named, or hold a chosen file */
    struct items roots;        /* of imports */
    struct items imports;      /* absolute ones, under the base of the file that has them */
    struct items guesses;      /* words like `package.module.Class` */
    struct items mentions;     /* like `paths`, but the program does not seem to read them */
    const struct item *in;     /* the file that is being scanned, or NULL */
};

static mode_t mode_of(const struct search *s, enum base base, const char *name)
{
    char path[PATH_MAX];
    struct stat st;
    return stat(travel_path(s->choice, base, name, path), &st) == 0 ? st.st_mode : 0;
}

/* Whether the folder may have that name, by one listing. Most names lead nowhere, and a look for
 * each costs more, above all on NFS. */
static bool may_hold(struct search *s, const struct item *folder, const char *name)
{
    char path[PATH_MAX];
    struct item *known = items_add(&s->listed, folder->base, folder->name);
    if (!known || *name == '.')
        return true;
    DIR *d =
        known->tried++ ? NULL : opendir(travel_path(s->choice, folder->base, folder->name, path));
    for (unsigned n = 0; d && n < FOLDER_ENTRIES_MAX && !known->is_found; n++) {
        const struct dirent *e = readdir(d);
        known->is_found = !e; /* the listing is whole */
        if (e)
            snprintf(path, sizeof path, "%s/%.*s", folder->name, (int)strcspn(e->d_name, "."),
                     e->d_name);
        if (e && !items_add(&s->tops, folder->base, path))
            break;
    }
    if (d)
        closedir(d);
    snprintf(path, sizeof path, "%s/%.*s", folder->name, (int)strcspn(name, "./"), name);
    return !known->is_found || items_find(&s->tops, folder->base, path);
}

static bool is_word(const struct search *s, const char *word)
{
    return items_find(&s->words, 0, word) != NULL;
}

static void add_folder(struct search *s, enum base base, const char *folder)
{
    char above[PACK_NAME_BYTES];
    if (s->folders.count >= FOLDERS_MAX || items_find(&s->folders, base, folder))
        return;
    items_add(&s->folders, base, folder);
    if (travel_join(above, folder, "..") == 0)
        add_folder(s, base, above);
}

/* Whether a name from another base leads into the folder of a Python script. The script imports its
 * neighbours from beside its copy, and not from the working folder. */
static bool is_beside_script(const struct search *s, enum base base, const char *name)
{
    char path[PATH_MAX];
    return s->is_python && base != BASE_SCRIPT &&
           travel_below(travel_path(s->choice, base, name, path), s->choice->base[BASE_SCRIPT]);
}

/* ---- modules ---- */
enum finding { IMPORTED, STARTED, GUESSED };

static bool mentions(const struct search *s, enum base base, const char *name, const char *word)
{
    char path[PATH_MAX], part[NAME_BYTES];
    void *text = NULL;
    size_t size = 0;
    snprintf(part, sizeof part, "%.*s", (int)strcspn(word, "."), word);
    if (fs_read_file(&fs_real, travel_path(s->choice, base, name, path), WORKER_PACK_BYTES, &text,
                     &size, &(struct err)ERR_INIT) < 0)
        return false;
    bool found = false;
    const size_t n = strlen(part);
    for (const char *at = text; n && !found && (at = strstr(at, part)); at += n)
        found = (at == text || strchr(" \n", at[-1])) && at[n] && strchr(" (:,\r\n", at[n]);
    free(text);
    return found;
}

/* Follows a dotted name below a folder, as Python does. Returns whether it has met a file. */
static bool add_module(struct search *s, enum base base, const char *folder, const char *dotted,
                       enum finding how)
{
    char part[NAME_BYTES], package[PACK_NAME_BYTES], name[PACK_NAME_BYTES + 16];
    const size_t n = strcspn(dotted, ".");
    const char *rest = dotted + n + (dotted[n] == '.');
    snprintf(part, sizeof part, "%.*s", (int)n, dotted);
    if (!n || strchr(part, '/') || travel_join(package, folder, part) != 0)
        return false;
    const bool is_folder = S_ISDIR(mode_of(s, base, package));
    snprintf(name, sizeof name, "%s/__init__.py", package);
    const bool is_package = is_folder && S_ISREG(mode_of(s, base, name));
    if (!is_package) {
        snprintf(name, sizeof name, "%s.py", package);
        if (S_ISREG(mode_of(s, base, name))) /* "keys.txt" does not name keys.py */
            return (how != GUESSED || !*rest || mentions(s, base, name, rest)) &&
                   choice_add(s->choice, base, name, how != GUESSED);
    }
    if (!is_folder)
        return false;
    const bool has_more =
        add_module(s, base, package, how == STARTED && !*rest ? "__main__" : rest, how);
    if (!is_package || (how == GUESSED && !has_more && *rest && !mentions(s, base, name, rest)))
        return has_more;
    return choice_add(s->choice, base, name, how != GUESSED || has_more);
}

static void add_relative(struct search *s, const char *dotted, enum finding how)
{
    char folder[PACK_NAME_BYTES], above[PACK_NAME_BYTES];
    snprintf(folder, sizeof folder, "%s", s->in->name);
    for (; *dotted == '.'; dotted++) {
        if (travel_join(above, folder, "..") != 0)
            return;
        memcpy(folder, above, sizeof folder);
    }
    add_module(s, s->in->base, folder, "__init__", how);
    add_module(s, s->in->base, folder, dotted, how);
}

/* Adds a module below that root, and returns whether it was found. Outside the script's folder, the
 * top package is the project whose tracked files travel. */
static bool add_below_root(struct search *s, const struct item *root, const char *dotted,
                           enum finding how)
{
    char part[NAME_BYTES], top[PACK_NAME_BYTES];
    if (!may_hold(s, root, dotted))
        return false;
    snprintf(part, sizeof part, "%.*s", (int)strcspn(dotted, "."), dotted);
    if (travel_join(top, root->name, part) != 0 || strcmp(part, "viaduct") == 0) /* is installed */
        return false;
    const bool is_package = S_ISDIR(mode_of(s, root->base, top));
    if ((root->reason != IS_USED && !is_package) ||
        !add_module(s, root->base, root->name, dotted, how))
        return false;
    if (root->base == BASE_WORK && how != GUESSED && (is_package || how == STARTED))
        choice_add_project(s->choice, BASE_WORK, is_package ? top : root->name);
    return true;
}

static void find_modules(struct search *s, struct items *names, enum finding usual)
{
    for (unsigned i = 0; i < names->count; i++) {
        struct item *e = names->item[i];
        const enum finding how = e->reason == IS_USED ? STARTED : usual;
        for (unsigned is_other = 0; is_other < 2; is_other++)
            for (unsigned k = e->tried; k < s->roots.count && !(is_other && e->is_found); k++) {
                const struct item *root = s->roots.item[k];
                if ((root->base != e->base) == is_other && add_below_root(s, root, e->name, how))
                    e->is_found |= !is_other;
            }
        e->tried = s->roots.count;
    }
}

/* Adds a folder in which modules are sought. is_sure: Python searches it. Else it may hold a
 * package that is installed as editable. */
static void add_root(struct search *s, enum base base, const char *folder, bool is_sure)
{
    struct item *root = items_add(&s->roots, base, folder);
    if (!root || !is_sure || root->reason == IS_USED)
        return;
    root->reason = IS_USED;
    for (unsigned i = 0; i < s->imports.count; i++)
        s->imports.item[i]->tried = 0;
    for (unsigned i = 0; i < s->guesses.count; i++)
        s->guesses.item[i]->tried = 0;
}

/* ---- words ---- */
static void note_module(struct search *s, struct items *names, const char *dotted, bool starts)
{
    for (enum base b = BASE_SCRIPT; b < BASES; b++) {
        const bool is_of_code = s->in && travel_has_suffix(s->in->name, ".py");
        const bool applies = is_of_code                ? b == s->in->base
                             : s->is_python && !starts ? b == BASE_SCRIPT
                                                       : b != BASE_ABOVE;
        struct item *e = applies ? items_add(names, b, dotted) : NULL;
        if (e && starts && e->reason != IS_USED)
            e->reason = IS_USED, e->tried = 0;
    }
}

static void note_parts(struct search *s, const char *word)
{
    char part[NAME_BYTES];
    for (const char *at = word; *at; at += *at == '/') {
        size_t n = strcspn(at, "/");
        snprintf(part, sizeof part, "%.*s", (int)n, at);
        at += n;
        if (n > 1 && part[n - 1] == '.') /* f"models.{name}" */
            for (char *rest = part; rest;)
                items_add(&s->words, 0, strsep(&rest, "."));
        else
            items_add(&s->words, 0, part);
        if (!s->in)
            items_add(&s->given, 0, part);
    }
}

/* Returns the word as a relative path, or "". An absolute path of this machine means nothing at a
 * site, unless it leads beside the script. Any other word with a slash in front is the end of a
 * computed path, as in $PWD/lib. */
static const char *relative_part(struct search *s, const char *word)
{
    char real[PATH_MAX];
    if (*word != '/' || !strchr(word + 1, '/') || !realpath(word, real))
        return word + strspn(word, "/");
    const char *below = travel_below(word, s->choice->base[BASE_SCRIPT]);
    return below ? below : "";
}

static void note_word(struct search *s, const char *given, bool is_read)
{
    const char *word = relative_part(s, given), *dot = strrchr(word, '.');
    const bool has_suffix = travel_is_code(word) || configuration_has_suffix(word);
    if (has_suffix && dot != word && dot[-1] != '/')
        items_add(is_read ? &s->paths : &s->mentions, 0, word);
    else if (is_read)
        note_parts(s, word);
    if (has_suffix || strpbrk(word, "/- "))
        return;
    const bool is_in_python = s->in && travel_has_suffix(s->in->name, ".py");
    if (dot && *word != '.')
        note_module(s, &s->guesses, word, false);
    else if (*word == '.' && word[1] != '.' && is_in_python)
        add_relative(s, word, GUESSED);
    else if (!dot && is_in_python && strstr(s->in->name, "/__init__.py")) { /* __all__ */
        char sibling[NAME_BYTES + 1];
        snprintf(sibling, sizeof sibling, ".%s", word);
        add_relative(s, sibling, GUESSED);
    }
}

/* Adds the file that Path(__file__).with_suffix(".yaml") would name. */
static void add_namesake(struct search *s, const char *suffix)
{
    char name[PACK_NAME_BYTES + NAME_BYTES];
    if (!s->in || !travel_has_suffix(s->in->name, ".py") || !configuration_has_suffix(suffix))
        return;
    snprintf(name, sizeof name, "%.*s%s", (int)(strlen(s->in->name) - strlen(".py")), s->in->name,
             suffix);
    choice_add(s->choice, s->in->base, name, false);
}

static void on_name(void *arg, enum name_kind kind, const char *name)
{
    char folder[PACK_NAME_BYTES];
    struct search *s = arg;
    if (kind == NAME_IMPORT && *name == '.' && s->in)
        add_relative(s, name, IMPORTED);
    else if (kind == NAME_IMPORT || kind == NAME_STARTED)
        note_module(s, &s->imports, name, kind == NAME_STARTED);
    if (kind == NAME_PATTERN && travel_join(folder, "", name) >= 0)
        items_add(&s->patterns, 0, folder);
    if (kind == NAME_OWN_SUFFIX)
        add_namesake(s, name);
    else if (kind != NAME_IMPORT)
        note_word(s, name, kind != NAME_MENTION);
}

static void scan_arguments(struct search *s, const char *const *words, uint32_t count,
                           bool are_variables)
{
    char *text = NULL;
    size_t size = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    for (uint32_t i = 0; i < count; i++)
        fprintf(f, "%s%c", words[i] + (are_variables ? strcspn(words[i], "=") : 0), '\0');
    CHECK(fclose(f) == 0);
    s->ways |= names_scan(TEXT_ARGUMENTS, text, size, on_name, s);
    free(text);
}

/* ---- files ---- */
static bool kind_of(const struct item *e, const char *text, size_t size, enum text_kind *out)
{
    const bool is_script = strncmp(text, "#!", 2) == 0;
    *out = travel_has_suffix(e->name, ".py") ||
                   (is_script && memmem(text, strcspn(text, "\n"), "python", 6))
               ? TEXT_PYTHON
           : travel_is_code(e->name) || is_script ? TEXT_SHELL
                                                  : TEXT_SETTINGS;
    return *out != TEXT_SETTINGS ||
           (configuration_has_suffix(e->name) &&
            (size <= JSON_SCAN_BYTES || !travel_has_suffix(e->name, ".json")));
}

static void scan_file(struct search *s, const struct item *e)
{
    char path[PATH_MAX], folder[PACK_NAME_BYTES];
    void *text = NULL;
    size_t size = 0;
    enum text_kind kind = TEXT_SETTINGS;
    if (travel_join(folder, e->name, "..") != 0 ||
        fs_read_file(&fs_real, travel_path(s->choice, e->base, e->name, path), WORKER_PACK_BYTES,
                     &text, &size, &(struct err)ERR_INIT) < 0)
        return;
    add_folder(s, e->base, folder);
    s->in = e;
    const unsigned ways =
        kind_of(e, text, size, &kind) ? names_scan(kind, text, size, on_name, s) : 0;
    s->in = NULL;
    s->ways |= ways;
    struct item *package = items_find(&s->folders, e->base, folder);
    if (package && ways & IMPORTS_BY_NAME && strstr(e->name, "/__init__.py"))
        package->reason = IS_USED; /* it registers its modules */
    free(text);
}

/* Adds a file that a word names. A Python script's folder becomes a root, as Python searches it. */
static void add_named(struct search *s, enum base base, const char *name)
{
    char folder[PACK_NAME_BYTES];
    const bool is_python = travel_has_suffix(name, ".py");
    const struct choice *c = s->choice;
    if (is_beside_script(s, base, name) && strcmp(name, c->script) == 0)
        return;
    if (!choice_add(s->choice, base, name, false) || !is_python || travel_is_in_settings(name) ||
        travel_join(folder, name, "..") != 0)
        return;
    const struct item *e = items_find(&c->files, base, name);
    if (!e || e->reason != IS_USED || strstr(name, "__init__.py"))
        return;
    add_root(s, base, folder, true);
    if (base == BASE_WORK && !s->is_python)
        choice_add_project(s->choice, base, folder);
}

static void find_paths(struct search *s, const struct items *paths)
{
    char name[PACK_NAME_BYTES];
    for (unsigned i = 0; i < paths->count; i++)
        for (struct item *e = paths->item[i]; e->tried < s->folders.count; e->tried++) {
            const struct item *folder = s->folders.item[e->tried];
            const int above =
                may_hold(s, folder, e->name) ? travel_join(name, folder->name, e->name) : -1;
            if (above != 0 && (above != 1 || folder->base != BASE_SCRIPT))
                continue;
            if (paths == &s->mentions)
                choice_add_mentioned(s->choice, above ? BASE_ABOVE : folder->base, name);
            else
                add_named(s, above ? BASE_ABOVE : folder->base, name);
        }
}

/* Whether the program can make the file's name from its words. */
static bool is_computed(const struct search *s, const struct item *folder, const char *file)
{
    char stem[NAME_MAX + 1];
    const char *suffix = strrchr(file, '.');
    const bool is_module = travel_has_suffix(file, ".py");
    if (!is_module && !configuration_has_suffix(file))
        return false;
    snprintf(stem, sizeof stem, "%.*s", (int)(suffix - file), file);
    const bool is_named = is_word(s, stem), is_yaml = strncmp(suffix, ".y", 2) == 0;
    if (travel_is_in_settings(folder->name) &&
        (items_find(&s->patterns, 0, folder->name)
             ? is_yaml || is_word(s, suffix)
             : is_named && (is_word(s, suffix) || items_find(&s->given, 0, stem))))
        return true;
    if (is_module)
        return !is_beside_script(s, folder->base, folder->name) &&
               (folder->reason == IS_USED || (is_named && s->ways & IMPORTS_BY_NAME));
    if (is_named && is_yaml && s->ways & USES_HYDRA)
        return true;
    /* Code has many words, so one of them and a suffix somewhere else are too little. */
    const bool has_more =
        items_find(&s->given, 0, stem) || (*folder->name && is_word(s, basename(folder->name)));
    return is_named && has_more && strcmp(suffix, ".json") != 0 && is_word(s, suffix);
}

static bool may_descend(const struct search *s, const struct item *folder, const char *name)
{
    char path[PATH_MAX], real[PATH_MAX], outer[PATH_MAX];
    const struct choice *c = s->choice;
    return (folder->base != BASE_ABOVE || configuration_is_folder(name)) &&
           S_ISDIR(mode_of(s, folder->base, name)) && choice_may_enter(c, folder->base, name) &&
           realpath(travel_path(c, folder->base, name, path), real) &&
           realpath(travel_path(c, folder->base, folder->name, path), outer) &&
           !travel_below(outer, real); /* a link that leads back */
}

static void search_folder(struct search *s, const struct item *folder)
{
    char path[PATH_MAX], name[PACK_NAME_BYTES];
    struct items listed = {0};
    DIR *d = opendir(travel_path(s->choice, folder->base, folder->name, path));
    if (!d)
        return;
    const unsigned limit = *folder->name ? FOLDER_ENTRIES_MAX : PACK_ENTRIES_MAX;
    for (const struct dirent *e; listed.count < limit && (e = readdir(d));)
        if (*e->d_name != '.')
            items_add(&listed, 0, e->d_name);
    closedir(d);
    items_sort(&listed, 0);
    /* A site's own arguments may choose any option of a group. */
    if (s->ways & USES_HYDRA && configuration_is_folder(basename(folder->name)))
        choice_add_project(s->choice, folder->base, folder->name);
    for (unsigned i = 0; i < listed.count && listed.count < limit; i++) {
        const char *entry = listed.item[i]->name;
        if (travel_join(name, folder->name, entry) != 0)
            continue;
        const bool is_wanted = is_word(s, entry) || folder->reason == IS_USED;
        if (is_computed(s, folder, entry)) {
            choice_add(s->choice, folder->base, name, false);
        } else if (is_wanted && may_descend(s, folder, name)) {
            add_folder(s, folder->base, name);
            if ((folder->reason == IS_USED || s->ways & IMPORTS_BY_NAME) &&
                !is_beside_script(s, folder->base, name))
                add_module(s, folder->base, name, "__init__", GUESSED);
        }
    }
    items_free(&listed);
}

/* ---- the whole ---- */
static void add_python_path(struct search *s, const char *list)
{
    char folder[PATH_MAX], name[PACK_NAME_BYTES];
    for (const char *at = list;; at++) {
        const size_t n = strcspn(at, ":");
        snprintf(folder, sizeof folder, "%.*s", (int)n, at);
        const char *below =
            *folder == '/' ? travel_below(folder, s->choice->base[BASE_WORK]) : folder;
        if (below && travel_join(name, "", below) == 0)
            add_root(s, BASE_WORK, name, true);
        at += n;
        if (!*at)
            return;
    }
}

/* Adds the export's script. python/viaduct/torchrun/export/sent_script.py prefers the copy beside
 * the script. */
static void add_export_script(struct search *s, const char *file)
{
    char path[PATH_MAX], real[PATH_MAX];
    if (!realpath(*file == '/' ? file : travel_path(s->choice, BASE_WORK, file, path), real))
        return;
    const char *beside = travel_below(real, s->choice->base[BASE_SCRIPT]),
               *name = beside ? beside : travel_below(real, s->choice->base[BASE_WORK]);
    const enum base base = beside ? BASE_SCRIPT : BASE_WORK;
    if (name && choice_add(s->choice, base, name, true))
        add_named(s, base, name);
}

/* Sets up the search from the spec. The caller's own PYTHONPATH does not count, because each shell
 * must choose the same files. */
static void begin(struct search *s)
{
    const struct job_spec *spec = s->choice->spec;
    const struct job_worker *w = &spec->worker;
    for (enum base b = BASE_SCRIPT; b < BASES; b++)
        if (*s->choice->base[b])
            add_folder(s, b, "");
    if (s->choice->script)
        add_root(s, BASE_SCRIPT, "", true);
    for (uint32_t i = 0; i < w->env_count; i++)
        if (strncmp(w->env[i], "PYTHONPATH=", strlen("PYTHONPATH=")) == 0)
            add_python_path(s, w->env[i] + strlen("PYTHONPATH="));
    add_root(s, BASE_WORK, "", !s->is_python);
    add_root(s, BASE_WORK, "src", false);
    s->ways = s->is_python ? 0 : EXTENDS_PATH; /* a shell may change its folder or the path */
    scan_arguments(s, w->args, w->arg_count, false);
    scan_arguments(s, w->resume_args, w->resume_arg_count, false);
    scan_arguments(s, w->env, w->env_count, true);
    if (spec->export_file)
        add_export_script(s, spec->export_file);
}

/* Whether Python may search the folder. Else `import secrets` would take a package's secrets.py. */
static bool may_be_on_path(const struct search *s, const struct item *folder)
{
    char name[PACK_NAME_BYTES];
    return folder->base != BASE_ABOVE && travel_join(name, folder->name, "__init__.py") == 0 &&
           (!*folder->name || !mode_of(s, folder->base, name) ||
            is_word(s, basename(folder->name)));
}

/* Whether to search the file for names, also one that stays: the user may bring it to the site. */
static bool is_followed(const struct item *e)
{
    if (e->reason == IS_INPUT)
        return travel_is_code(e->name) || configuration_has_suffix(e->name);
    return e->reason == IS_USED || e->reason == IS_SECRET || e->reason == IS_IGNORED;
}

static unsigned progress(const struct search *s)
{
    return s->scanned[BASE_SCRIPT] + s->scanned[BASE_ABOVE] + s->scanned[BASE_WORK] +
           s->choice->files.count + s->folders.count + s->roots.count;
}

void choice_add_used(struct choice *c)
{
    struct search s = {.choice = c, .is_python = c->script && travel_has_suffix(c->script, ".py")};
    begin(&s);
    for (unsigned before = UINT_MAX; before != progress(&s);) {
        before = progress(&s);
        for (unsigned i = 0; i < c->files.count; i++) {
            struct item *e = c->files.item[i];
            if (e->tried || s.scanned[e->base] == SCANNED_MAX || !is_followed(e))
                continue;
            e->tried = 1, s.scanned[e->base]++;
            scan_file(&s, e);
        }
        for (unsigned i = 0; i < s.folders.count; i++) {
            const struct item *folder = s.folders.item[i];
            search_folder(&s, folder);
            if (s.ways & EXTENDS_PATH && s.roots.count < ROOTS_MAX && may_be_on_path(&s, folder))
                add_root(&s, folder->base, folder->name, true);
        }
        find_paths(&s, &s.paths);
        find_modules(&s, &s.imports, IMPORTED);
        find_modules(&s, &s.guesses, GUESSED);
    }
    find_paths(&s, &s.mentions);
    struct items *const sets[] = {&s.mentions, &s.words, &s.patterns, &s.paths,
                                  &s.folders,  &s.roots, &s.imports,  &s.guesses,
                                  &s.listed,   &s.tops,  &s.given};
    for (unsigned i = 0; i < ARRAY_LEN(sets); i++)
        items_free(sets[i]);
}
