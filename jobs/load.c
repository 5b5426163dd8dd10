/* Loading: text to tree, variables and overrides, then one walk that checks every value against its
 * key (value.c). */
#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/shell.h"
#include "lib/base/text/text_file.h"
#include "lib/base/text/utf8.h"
#include "jobs/check.h"
#include "jobs/keys.h"
#include "jobs/tree.h"
#include "jobs/variables.h"

#define VALUE_MAX 1000   /* bytes of a value whose variables are filled in */
#define LINE_SHOWN 160u  /* characters of an offending line */
#define LINE_BEFORE 100u /* of them before the problem */

/* ---- variables ---- */
/* Paths may be longer than job_text holds. */
static const char *join_text(struct job *job, const char *before, const char *between,
                             const char *after)
{
    size_t size = strlen(before) + strlen(between) + strlen(after) + 1;
    char *whole = arena_alloc(&job->arena, size, 1);
    CHECK(whole != NULL);
    snprintf(whole, size, "%s%s%s", before, between, after);
    return whole;
}

/* Removes the ~ of ~/FILE, and gives its folder; else "". ./~/FILE is in a folder called ~. */
static const char *take_home(struct job *job, struct tree *t, const char *path)
{
    const char *home, *below = path_below_home(t->text, &home);
    if (!below)
        return "";
    if (home && utf8_is_valid(home)) {
        t->text = below;
        return home;
    }
    if (!home)
        problem_at(
            job, t, path, NULL,
            "~ needs the environment variable HOME, which is not set; write the absolute path");
    else
        problem_at(
            job, t, path, NULL,
            "the value of HOME is not valid UTF-8; use another path, for example a symbolic link");
    return "";
}

struct expansion {
    const char *beside; /* the folder of the spec; "": none; NULL: it is no file of the user */
    size_t bytes;       /* of all values with variables */
    bool has_commands;  /* worker.program may be one */
    char *value;        /* ARGUMENT_BYTES_MAX + 2 */
    const struct tree *program, *shell_command; /* worker.program; of the list at hand */
};

static bool is_for_script(const char *path)
{
    return strncmp(path, "worker.env.", 11) == 0 || strncmp(path, "worker.args[", 12) == 0;
}

static void note_variable(struct job *job, struct tree *t, const char *path, const char *name,
                          const char *value)
{
    /* also where a list or a map is missing: the error quotes the value */
    if (strncmp(path, "worker.env", 10) == 0 || strncmp(path, "worker.args", 11) == 0)
        private_note_variable(job, t, name, value);
    else if (secret_name(name, strlen(name)) && secrets_note(&job->secrets, name, value))
        job->exposed = job_text(job, "%s uses ${%s}", path, name);
}

static void keep_expanded(struct job *job, struct expansion *e, struct tree *t, const char *path,
                          size_t bytes, size_t most)
{
    e->value[bytes] = '\0';
    e->bytes += bytes;
    if (bytes == most)
        problem_at(job, t, path, NULL,
                   "the value is longer than %zu bytes after its variables are replaced", most - 1);
    else if (e->bytes > TREE_BYTES_MAX)
        problem_at(job, t, path, NULL, "with its variables replaced, the spec is above 1 MiB");
    else
        t->text = join_text(job, e->value, "", "");
}

/* The default of ${NAME:-default}. NULL: it has a variable itself. */
static const char *default_of(struct job *job, const struct expansion *e, const struct tree *t,
                              const char *path, const char *from, const char *end)
{
    char *text = arena_alloc(&job->arena, (size_t)(end - from) + 1, 1), *out = text;
    CHECK(text != NULL);
    for (const char *p = from; p < end; p += 1 + (p[0] == '$' && p[1] == '$')) {
        if (p[0] == '$' &&
            (p[1] == '{' || (t != e->shell_command && variables_name_length(p + 1)))) {
            problem_at(job, t, path, NULL,
                       "a default cannot contain a variable; for a dollar sign write $$");
            return NULL;
        }
        *out++ = *p;
    }
    *out = '\0';
    return text;
}

static void expand_variables(struct job *job, struct expansion *e, struct tree *t, const char *path)
{
    const bool is_for_shell = t == e->shell_command;
    char *out = e->value;
    size_t n = 0, most = is_for_script(path) ? ARGUMENT_BYTES_MAX + 1 : VALUE_MAX;
    if (!strchr(t->text, '$'))
        return;
    for (const char *p = t->text; *p && n < most;) {
        if (p[0] == '$' && p[1] == '$') {
            out[n++] = '$';
            p += 2;
        } else if (p[0] == '$' && p[1] == '{' &&
                   !(is_for_shell &&
                     (variables_is_of_rank(p + 2) || variables_is_assigned(t->text, p + 2)))) {
            char name[128];
            size_t k = strcspn(p + 2, ":}");
            const char *fallback = p[2 + k] == ':' && p[3 + k] == '-' ? p + 4 + k : NULL,
                       *end = strchr(p, '}');
            if (!end || k == 0 || k >= sizeof name || (p[2 + k] == ':' && !fallback)) {
                problem_at(job, t, path, NULL,
                           "write ${NAME} or ${NAME:-default}; for a dollar sign write $$");
                return;
            }
            if (fallback && !(fallback = default_of(job, e, t, path, fallback, end)))
                return;
            snprintf(name, sizeof name, "%.*s", (int)k, p + 2);
            const char *value = getenv(name);
            if (!value && !fallback) {
                problem_at(
                    job, t, path, NULL,
                    "the environment variable %s is not set; set it, or write ${%s:-default}; to "
                    "pass it on as text, as for Hydra, write $${%s}",
                    name, name, name);
                return;
            }
            if (value && !utf8_is_valid(value)) {
                problem_at(job, t, path, NULL,
                           "the value of %s is not valid UTF-8; use another path, for example a "
                           "symbolic link",
                           name);
                return;
            }
            if (value)
                note_variable(job, t, path, name, value);
            int wrote = snprintf(out + n, most + 1 - n, "%s", value ? value : fallback);
            n = MIN(n + (size_t)wrote, most);
            p = end + 1;
        } else if (!is_for_shell && *p == '$' && variables_name_length(p + 1)) {
            variables_refuse_bare(job, t, path, p + 1);
            return;
        } else {
            out[n++] = *p++;
        }
    }
    keep_expanded(job, e, t, path, n, most);
}

/* A relative path counts from the folder where the command runs, or from the spec's. Everything
 * that reads the run directory's spec later may run elsewhere, so it gets the whole path. */
static void complete_path(struct job *job, struct tree *t, const char *path)
{
    char here[PATH_MAX], of_list[200];
    const char *in_list = strchr(path, ']');
    snprintf(of_list, sizeof of_list, "%.*s[%s", (int)strcspn(path, "["), path,
             in_list ? in_list : "");
    const struct key *key = key_find(in_list ? of_list : path);
    const char *slash = t->line ? strrchr(t->file, '/') : NULL;
    if (!key || key->type != KEY_PATH || !scalar_is_text(t) || tree_is_null(t) ||
        strchr("/~", *t->text) || strstr(t->text, "${") || path_is_url(t->text) ||
        !getcwd(here, sizeof here) || !utf8_is_valid(here))
        return;
    const char *below = strncmp(t->text, "./", 2) == 0 ? t->text + 2 : t->text;
    t->relative = below;
    if (key->beside && slash) {
        char folder[PATH_MAX];
        snprintf(folder, sizeof folder, "%.*s", (int)(slash - t->file) + 1, t->file);
        below = join_text(job, folder, "", below);
    }
    t->text = *below == '/' ? below : join_text(job, here[1] ? here : "", "/", below);
}

/* A file beside the spec goes before a command of that name. */
static bool names_command(const char *written, const char *completed)
{
    struct stat st;
    const char *suffix = strrchr(written, '.');
    if (strchr(written, '/') || (suffix && (!strcmp(suffix, ".py") || !strcmp(suffix, ".sh"))))
        return false;
    return stat(completed, &st) < 0 || !S_ISREG(st.st_mode);
}

static void expand(struct job *job, struct expansion *e, struct tree *t, const char *path)
{
    char below[200];
    if (t->kind == TREE_LIST)
        e->shell_command =
            variables_shell_command(strcmp(path, "worker.args") == 0 ? e->program : NULL, t);
    for (uint32_t i = 0; i < t->count; i++) {
        if (t->kind == TREE_MAP)
            snprintf(below, sizeof below, "%.100s%s%.80s", path, *path ? "." : "",
                     t->key[i]->text ? t->key[i]->text : "");
        else
            snprintf(below, sizeof below, "%.150s[%u]", path, i);
        expand(job, e, t->item[i], below);
    }
    if (t->kind != TREE_SCALAR || ssh_is_expanded_later(path) ||
        (is_for_script(path) && private_take(job, e->beside, t)))
        return;
    const char *home = take_home(job, t, path); /* a dollar sign in it is no variable */
    expand_variables(job, e, t, path);
    if (*home)
        t->text = join_text(job, home, "", t->text);
    const char *written = t->text;
    complete_path(job, t, path);
    if (e->has_commands && strcmp(path, "worker.program") == 0 && names_command(written, t->text))
        t->text = written;
}

/* Templates quote their numbers, and inside braces YAML needs quotes around ${RANKS}.
 * k: the key of t; NULL for the root. */
static void unquote_numbers(struct tree *t, const struct key *k)
{
    struct tree bare = *t;
    double v;
    bare.plain = true;
    if (k && (k->type == KEY_INT || k->type == KEY_INTS || k->type == KEY_NUMBER ||
              k->type == KEY_STEPS))
        t->plain |= scalar_number(&bare, &v);
    for (uint32_t i = 0; i < t->count; i++) {
        char path[200];
        const char *name = t->kind == TREE_MAP ? t->key[i]->text : NULL;
        snprintf(path, sizeof path, "%.100s%s%.80s", k ? k->path : "", k && name ? "." : "",
                 name ? name : "[]");
        const struct key *below = k && k->type == KEY_INTS ? k : key_find(path);
        if (below)
            unquote_numbers(t->item[i], below);
    }
}

/* ---- overrides ---- */
static bool put(struct job *job, struct tree *map, const char *name, struct tree *value)
{
    for (uint32_t i = 0; i < map->count; i++)
        if (map->key[i]->text && strcmp(map->key[i]->text, name) == 0) {
            map->item[i] = value;
            return true;
        }
    struct tree **keys_grown = arena_alloc(&job->arena, (map->count + 1) * sizeof *keys_grown, 8);
    struct tree **items = arena_alloc(&job->arena, (map->count + 1) * sizeof *items, 8),
                *key = arena_alloc(&job->arena, sizeof *key, 8);
    if (!keys_grown || !items || !key || map->count >= TREE_ITEMS_MAX)
        return false;
    if (map->count) {
        memcpy(keys_grown, map->key, map->count * sizeof *items);
        memcpy(items, map->item, map->count * sizeof *items);
    }
    *key = (struct tree){
        .kind = TREE_SCALAR, .text = job_text(job, "%s", name), .file = value->file, .plain = true};
    keys_grown[map->count] = key;
    items[map->count++] = value;
    map->key = keys_grown;
    map->item = items;
    return true;
}

static void drop(struct tree *map, const char *name)
{
    for (uint32_t i = 0; map && map->kind == TREE_MAP && i < map->count; i++)
        if (map->key[i]->text && strcmp(map->key[i]->text, name) == 0) {
            memmove(&map->key[i], &map->key[i + 1], (map->count - i - 1) * sizeof map->key[0]);
            memmove(&map->item[i], &map->item[i + 1], (map->count - i - 1) * sizeof map->item[0]);
            map->count--;
            return;
        }
}

static void override_one(struct job *job, struct tree *root, const char *text)
{
    const char *eq = strchr(text, '=');
    struct tree at = {.file = "command line"};
    if (!eq || eq == text || eq - text > 200) {
        problem_at(job, &at, text, NULL, "an override has the form key.path=value");
        return;
    }
    uint32_t before = job->problems.count;
    char path[256], *rest = path;
    snprintf(path, sizeof path, "%.*s", (int)(eq - text), text);
    const char *given = private_override(job, path, eq + 1);
    if (!given) {
        problem_at(job, &at, job_text(job, "%s", path), NULL,
                   "the file with this private value is gone or unreadable. Render the script "
                   "again, with '${VARIABLE}' as the value, and export the variable before sbatch");
        return;
    }
    struct tree *value = tree_parse(job, "command line", given, strlen(given), false);
    /* of which one, a text without lines cannot say */
    for (uint32_t i = before; i < job->problems.count; i++)
        job->problems.item[i].path = text_plain(job_text(job, "%s", text));
    if (!value) {
        if (eq[1] != '\0')
            return;
        value = arena_alloc(&job->arena, sizeof *value, 8);
        CHECK(value != NULL);
        *value =
            (struct tree){.kind = TREE_SCALAR, .plain = true, .text = "", .file = "command line"};
    }
    struct tree *here = root;
    for (char *part; (part = strsep(&rest, "."));) {
        bool last = !rest;
        if (here->kind == TREE_LIST) {
            char *end;
            unsigned long i = strtoul(part, &end, 10);
            if (*end || !*part || i >= here->count) {
                problem_at(job, &at, text, NULL,
                           "'%s' is not a valid index of this list of %u entries (the first is 0)",
                           part, here->count);
                return;
            }
            if (last)
                here->item[i] = value;
            here = here->item[i];
        } else if (here->kind == TREE_MAP && last) {
            if (!put(job, here, part, value))
                return;
        } else if (here->kind == TREE_MAP) {
            struct tree *next = tree_get(here, part);
            if (!next || tree_is_null(next)) {
                next = arena_alloc(&job->arena, sizeof *next, 8);
                CHECK(next != NULL);
                *next = (struct tree){.kind = TREE_MAP, .file = "command line"};
                if (!put(job, here, part, next))
                    return;
            }
            here = next;
        } else {
            problem_at(job, &at, text, NULL, "'%.*s' has a single value and no keys below it",
                       (int)(part - path - 1), text);
            return;
        }
    }
    if (strncmp(text, "train.epochs=", 13) == 0 && !tree_is_null(value))
        drop(tree_get(root, "train"), "steps");
    if (strncmp(text, "train.steps=", 12) == 0 && !tree_is_null(value))
        drop(tree_get(root, "train"), "epochs");
}

/* ---- whole ---- */
static int by_position(const void *a, const void *b)
{
    const struct problem *x = a, *y = b;
    if (x->line != y->line)
        return x->line < y->line ? -1 : 1;
    if (x->column != y->column)
        return x->column < y->column ? -1 : 1;
    return strcmp(x->path, y->path);
}

/* Behind `count` characters of a line, which may be of several bytes each. */
static size_t skip(const char *line, size_t size, size_t at, uint32_t count)
{
    for (; count && at < size; count--)
        for (at++; at < size && ((unsigned char)line[at] & 0xc0) == 0x80; at++)
            ;
    return at;
}

/* Of a long line only what is around the problem. */
static void show_line(struct job *job, struct problem *p, const char *line, size_t size)
{
    uint32_t skipped = p->column > LINE_SHOWN ? p->column - LINE_BEFORE : 0;
    size -= size && line[size - 1] == '\r';
    size_t from = skip(line, size, 0, skipped), to = skip(line, size, from, LINE_SHOWN);
    p->source_line = text_plain(job_text(job, "%s%.*s%s", from ? "..." : "", (int)(to - from),
                                         line + from, to < size ? "..." : ""));
    p->caret = p->column - skipped + (from ? 3 : 0);
    p->shown = MIN(p->length, LINE_SHOWN + 1 - (p->column - skipped));
}

static void attach_lines(struct job *job, const char *file, const char *text, size_t size)
{
    for (uint32_t i = 0; i < job->problems.count; i++) {
        struct problem *p = &job->problems.item[i];
        if (!p->line || strcmp(p->file, file) != 0)
            continue;
        const char *at = text, *end = text + size;
        for (uint32_t line = 1; line < p->line && at; line++) {
            at = memchr(at, '\n', (size_t)(end - at));
            at = at ? at + 1 : NULL;
        }
        if (at && at < end) {
            const char *stop = memchr(at, '\n', (size_t)(end - at));
            size_t bytes = (size_t)((stop ? stop : end) - at);
            uint32_t column;
            char *masked = calloc(1, bytes + 1); /* whole, because a part may be unrecognizable */
            CHECK(masked != NULL);
            private_mask_line(job, memcpy(masked, at, bytes), bytes);
            show_line(job, p, masked, bytes);
            free(masked);
            const char *cause = *p->path ? pasted_character(at, bytes, &column) : NULL;
            if (cause && column >= p->column && column <= p->column + p->length)
                p->hint = cause;
        }
    }
    qsort(job->problems.item, job->problems.count, sizeof job->problems.item[0], by_position);
}

/* For programs that read a spec without a person: the log holds one line. */
static int first_problem(const struct job *job, const char *name, struct err *err)
{
    const struct problem *p = &job->problems.item[0];
    char where[40] = "", more[40] = "";
    if (p->line)
        snprintf(where, sizeof where, " line %u", p->line);
    if (job->problems.errors > 1)
        snprintf(more, sizeof more, " (and %u more)", job->problems.errors - 1);
    return err_set(err, ERR_USAGE, "%s%s: %s%s%s%s", name, where, p->path, *p->path ? ": " : "",
                   p->text, more);
}

static bool names_mode(const struct tree *t)
{
    return scalar_is(t, "torchrun") || scalar_is(t, "script");
}

/* The rules over several keys depend on the mode. Those of another mode would add false errors. */
static bool is_mode_misspelt(const struct tree *root)
{
    const struct tree *mode = tree_at(root, "parallel");
    for (uint32_t i = 0; !mode && i < root->count; i++)
        if (root->key[i]->text && !key_find(root->key[i]->text) && names_mode(root->item[i]))
            return true;
    return mode && mode->kind != TREE_MAP && !names_mode(mode) && !scalar_is(mode, "auto");
}

static int load(struct job *job, const char *file, const char *text, size_t size,
                const char *beside, const char *const *overrides, unsigned override_count,
                bool check_files, struct err *err)
{
    memset(job, 0, sizeof *job);
    TRY(arena_init(&job->arena, SPEC_ARENA_BYTES, err));
    const char *name = job_text(job, "%s", file);
    struct tree *root = tree_parse(job, name, text, size, true);
    if (!root && !job->problems.count)
        problem_at(job, NULL, "", NULL, "%s is empty; `viaduct init` writes a working spec", name);
    if (root && root->kind != TREE_MAP)
        problem_at(job, root, "", NULL,
                   "a job spec is a map of keys; `viaduct init` writes a working one");
    if (root && root->kind == TREE_MAP) { /* a key that stands twice stops no other check */
        for (unsigned i = 0; i < override_count; i++)
            override_one(job, root, overrides[i]);
        struct expansion e = {.beside = beside,
                              .has_commands = names_mode(tree_at(root, "parallel")),
                              .program = tree_at(root, "worker.program"),
                              .value = malloc(ARGUMENT_BYTES_MAX + 2)};
        CHECK(e.value != NULL);
        expand(job, &e, root, "");
        free(e.value);
        unquote_numbers(root, NULL);
        private_collect(job, root);
        job->problems.own = job->problems.count;
        check_map(job, root, "", "");
        job->problems.own = job->problems.count;
        if (!job->problems.errors || !is_mode_misspelt(root))
            check_whole(job, root, check_files);
    }
    if (job->resolved_yaml && strlen(job->resolved_yaml) > TREE_BYTES_MAX)
        problem_at(job, NULL, "", NULL, "with its defaults, %s is above 1 MiB", name);
    attach_lines(job, name, text, size);
    private_mask_problems(job);
    if (job->problems.errors)
        return first_problem(job, name, err);
    return 0;
}

int job_load_text(struct job *job, const char *file, const char *text, size_t size,
                  const char *const *overrides, unsigned override_count, bool check_files,
                  struct err *err)
{
    return load(job, file, text, size, NULL, overrides, override_count, check_files, err);
}

/* "-" is standard input; a pipe (/dev/stdin, <(command)) has no size before its end. */
static int read_spec(const char *file, void **text, size_t *size, struct err *err)
{
    struct stat st;
    bool standard_input = strcmp(file, "-") == 0;
    if (!standard_input && (stat(file, &st) < 0 || S_ISREG(st.st_mode) || S_ISDIR(st.st_mode)))
        return fs_read_file(&fs_real, file, TREE_BYTES_MAX, text, size, err);
    int fd = standard_input ? STDIN_FILENO : open(file, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return err_errno(err, errno, "cannot open %s", file);
    int rc = fs_read_stream(fd, standard_input ? "<stdin>" : file, TREE_BYTES_MAX, text, size, err);
    if (!standard_input)
        close(fd);
    return rc;
}

int job_load(struct job *job, const char *file, const char *const *overrides,
             unsigned override_count, bool check_files, struct err *err)
{
    void *text = NULL;
    size_t size = 0;
    const char *end = strrchr(file, '.');
    memset(job, 0, sizeof *job);
    if (end && strcmp(end, ".py") == 0 && access(file, F_OK) == 0)
        return err_set(err, ERR_USAGE,
                       "%s is a script, and a spec is needed here: `viaduct init --torch %s` "
                       "writes one that runs it",
                       file, SHELL_WORD(file));
    int rc = read_spec(file, &text, &size, err);
    if (rc == ERR_CORRUPT) /* too large: a mistake of the spec, like any other */
        rc = err->code = ERR_USAGE;
    TRY(rc);
    text_file_decode(&text, &size);
    char beside[PATH_MAX];
    *(realpath(file, beside) ? strrchr(beside, '/') : beside) = '\0';
    rc = load(job, strcmp(file, "-") == 0 ? "<stdin>" : file, text, size, beside, overrides,
              override_count, check_files, err);
    free(text);
    return rc;
}

void job_fini(struct job *job)
{
    secrets_free(&job->secrets);
    if (job->arena.memory)
        arena_fini(&job->arena);
}
