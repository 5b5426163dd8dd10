/* One value of a spec against its key: type, range, choices, and the nearest name of a misspelt
 * one. */
#include <ctype.h>
#include <errno.h>
#include <limits.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

#include "lib/base/base.h"
#include "jobs/check.h"
#include "jobs/keys.h"
#include "lib/store/store.h"

/* ---- scalars (YAML 1.2 core schema) ---- */
bool scalar_number(const struct tree *t, double *out)
{
    if (t->kind != TREE_SCALAR || !t->plain || !*t->text)
        return false;
    const char *p = t->text + (*t->text == '-' || *t->text == '+');
    bool digits = false;
    for (; isdigit((unsigned char)*p); p++)
        digits = true;
    if (*p == '.')
        for (p++; isdigit((unsigned char)*p); p++)
            digits = true;
    if (digits && (*p == 'e' || *p == 'E')) {
        p += 1 + (p[1] == '-' || p[1] == '+');
        digits = isdigit((unsigned char)*p);
        while (isdigit((unsigned char)*p))
            p++;
    }
    if (!digits || *p)
        return false;
    *out = strtod(t->text, NULL);
    return isfinite(*out);
}

bool scalar_bool(const struct tree *t, bool *out)
{
    static const char *const yes[] = {"true", "True", "TRUE"}, *const no[] = {"false", "False",
                                                                              "FALSE"};
    for (unsigned i = 0; t->kind == TREE_SCALAR && t->plain && i < 3; i++) {
        if (strcmp(t->text, yes[i]) == 0)
            return *out = true;
        if (strcmp(t->text, no[i]) == 0)
            return !(*out = false);
    }
    return false;
}

/* A string by YAML's core schema: plain numbers and booleans are none. */
bool scalar_is_text(const struct tree *t)
{
    double v;
    bool b;
    return t->kind == TREE_SCALAR && !scalar_number(t, &v) && !scalar_bool(t, &b);
}

bool scalar_is(const struct tree *t, const char *word)
{
    return t && word && t->kind == TREE_SCALAR && strcmp(t->text, word) == 0;
}

static bool is_name(const char *s)
{
    size_t n = strlen(s);
    if (n < 1 || n > 63 || !(islower((unsigned char)*s) || isdigit((unsigned char)*s)))
        return false;
    for (size_t i = 0; i < n; i++)
        if (!(islower((unsigned char)s[i]) || isdigit((unsigned char)s[i]) || s[i] == '-'))
            return false;
    return true;
}

static bool in_choices(const char *choices, const char *text)
{
    size_t n = strlen(text);
    for (const char *p = choices; p && *p;) {
        size_t k = strcspn(p, "|");
        if (k == n && strncmp(p, text, n) == 0)
            return true;
        p += k + (p[k] == '|');
    }
    return false;
}

static const char *nearest_choice(struct job *job, const char *choices, const char *text)
{
    char copy[200], *rest = copy;
    const char *names[16];
    unsigned n = 0;
    snprintf(copy, sizeof copy, "%s", choices);
    for (char *c; n < 16 && (c = strsep(&rest, "|"));)
        names[n++] = c;
    const char *near = nearest_name(text, names, n);
    return near ? job_text(job, "did you mean '%s'?", near) : NULL;
}

/* What would be a number or a truth without its quotes. */
static bool is_quoted(const struct tree *t)
{
    struct tree bare = *t;
    bare.plain = true;
    return !t->plain && !scalar_is_text(&bare);
}

static void describe(const struct tree *t, char *out, size_t size)
{
    if (t->kind == TREE_MAP)
        snprintf(out, size, "a map");
    else if (t->kind == TREE_LIST)
        snprintf(out, size, "a list");
    else
        snprintf(out, size, is_quoted(t) ? "the quoted string '%.60s'" : "'%.60s'", t->text);
}

static void wrong_type(struct job *job, const struct tree *t, const char *path, const char *wanted)
{
    char found[80];
    describe(t, found, sizeof found);
    problem_at(job, t, path, NULL, "expected %s, found %s", wanted, found);
}

/* ---- one value ---- */
static void check_range(struct job *job, const struct key *k, const struct tree *t,
                        const char *path, double v)
{
    if (k->exclusive_min ? v <= k->min : v < k->min)
        problem_at(job, t, path, NULL, "%.15g is too small; %s %.15g", v,
                   k->exclusive_min ? "it must be greater than" : "the minimum is", k->min);
    else if (v > k->max)
        problem_at(job, t, path, NULL, "%.15g is too large; the maximum is %.15g", v, k->max);
}

/* Much of the world writes 0,01 for 0.01, and 1,024 is how others write 1024. NULL: it is something
 * else. */
static const char *number_hint(struct job *job, const struct key *k, const char *whole,
                               const char *rest)
{
    size_t n = strspn(rest, "0123456789");
    if (!k || !*whole || whole[strspn(whole, "0123456789")] || !n || rest[n])
        return NULL;
    return k->type == KEY_NUMBER          ? job_text(job, "write %.40s.%.40s", whole, rest)
           : k->type == KEY_INT && n == 3 ? job_text(job, "write %.40s%s", whole, rest)
                                          : NULL;
}

static void wrong_number(struct job *job, const struct key *k, const struct tree *t,
                         const char *path, const char *wanted)
{
    char found[80], whole[41] = "";
    const char *comma = t->kind == TREE_SCALAR ? strchr(t->text, ',') : NULL;
    if (comma)
        snprintf(whole, sizeof whole, "%.*s", (int)MIN(comma - t->text, 40), t->text);
    describe(t, found, sizeof found);
    problem_at(job, t, path, comma ? number_hint(job, k, whole, comma + 1) : NULL,
               "expected %s, found %s", wanted, found);
}

static void check_int(struct job *job, const struct key *k, const struct tree *t, const char *path)
{
    double v;
    if (!scalar_number(t, &v) || v != floor(v) || strpbrk(t->text, ".eE"))
        wrong_number(job, k, t, path,
                     k->word ? job_text(job, "%s or an integer", k->word) : "an integer");
    else
        check_range(job, k, t, path, v);
}

bool scalar_steps(const struct tree *t, double *out)
{
    if (scalar_number(t, out))
        return *out == floor(*out) && !strpbrk(t->text, ".eE");
    char *end;
    if (t->kind != TREE_SCALAR || !isdigit((unsigned char)t->text[0]))
        return false;
    *out = (double)strtoull(t->text, &end, 10);
    while (*end == ' ')
        end++;
    return strcmp(end, "steps") == 0 || strcmp(end, "step") == 0;
}

static void check_ints(struct job *job, const struct key *k, const struct tree *t, const char *path)
{
    const struct tree *one[1] = {t};
    bool list = t->kind == TREE_LIST;
    if (!list && strcmp(k->path, "model.hidden") != 0) {
        wrong_type(job, t, path, "a list of integers");
        return;
    }
    uint32_t n = list ? t->count : 1;
    if (n < k->min || n > k->max)
        problem_at(job, t, path, NULL,
                   k->min == k->max ? "expected %.0f numbers, found %u"
                                    : "expected %.0f to 8 numbers, found %u",
                   k->min, n);
    for (uint32_t i = 0; i < n; i++) {
        const struct tree *item = list ? t->item[i] : one[0];
        double v;
        if (!scalar_number(item, &v) || v != floor(v) || strpbrk(item->text, ".eE"))
            wrong_type(job, item, path, "an integer");
        else if (v < 1 || v > 65536)
            problem_at(job, item, path, NULL, "%.15g is out of range; allowed: 1 to 65536", v);
    }
}

bool scalar_names_file(const struct key *k, const struct tree *t)
{
    const char *end = k->file_at && t && t->kind == TREE_SCALAR ? strrchr(t->text, '.') : NULL;
    return end && strcmp(end, ".py") == 0;
}

static void check_enum(struct job *job, const struct key *k, const struct tree *t, const char *path)
{
    if (t->kind != TREE_SCALAR) {
        char wanted[160];
        snprintf(wanted, sizeof wanted, "one of %s", k->choices);
        wrong_type(job, t, path, wanted);
    } else if (in_choices(k->later, t->text)) {
        problem_at(job, t, path, NULL, "this version does not support '%s', only %s", t->text,
                   k->choices);
    } else if (!in_choices(k->choices, t->text) && !scalar_names_file(k, t)) {
        problem_at(job, t, path, nearest_choice(job, k->choices, t->text),
                   "unknown value '%.60s'; allowed: %s%s", t->text, k->choices,
                   k->file_at ? "|FILE.py" : "");
    }
}

/* HOST:PORT; what hosts there are is a matter of each key. */
bool scalar_address(const struct tree *t)
{
    const char *colon = scalar_is_text(t) ? strrchr(t->text, ':') : NULL;
    size_t digits = colon ? strspn(colon + 1, "0123456789") : 0;
    return colon && colon != t->text && digits >= 1 && digits <= 5 && !colon[1 + digits] &&
           (colon[1] != '0' || digits == 1) && strtoul(colon + 1, NULL, 10) <= 65535;
}

/* An option's value for sbatch. No character of it ends a line or a quotation in a batch script,
 * and it cannot pass for an option. */
bool scalar_word(const struct tree *t)
{
    double v;
    bool b, number = scalar_number(t, &v);
    if (t->kind != TREE_SCALAR ||
        (number && (v < 0 || v > WORD_NUMBER_MAX || v != floor(v) || strpbrk(t->text, ".eE+-"))) ||
        (!number && scalar_bool(t, &b)))
        return false;
    size_t n =
        strspn(t->text,
               "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_.,:=+@%/*()&|?[] -");
    return n >= 1 && n <= WORD_MAX && !t->text[n] && t->text[0] != '-' && t->text[0] != ' ' &&
           t->text[n - 1] != ' ';
}

/* 90s, 15m, 12h, 2d, or Slurm's forms that have one meaning only: HH:MM:SS, D-HH, D-HH:MM,
 * D-HH:MM:SS. */
bool scalar_duration(const struct tree *t, double *seconds)
{
    static const struct {
        char unit;
        double seconds;
        unsigned digits;
    } units[] = {{'s', 1, 9}, {'m', 60, 7}, {'h', 3600, 5}, {'d', 86400, 4}};
    unsigned d = 0, h, m = 0, s = 0;
    int end[3] = {0};
    if (t->kind != TREE_SCALAR || !isdigit((unsigned char)t->text[0]))
        return false;
    size_t digits = strspn(t->text, "0123456789");
    for (unsigned i = 0; i < ARRAY_LEN(units); i++)
        if (t->text[digits] == units[i].unit && !t->text[digits + 1] && digits <= units[i].digits &&
            t->text[0] != '0') {
            *seconds = strtod(t->text, NULL) * units[i].seconds;
            return true;
        }
    const char *clock = t->text[digits] == '-' && digits <= 3 ? t->text + digits + 1 : t->text;
    if (clock != t->text)
        d = (unsigned)strtoul(t->text, NULL, 10);
    size_t hours = strspn(clock, "0123456789");
    if (hours < 1 || hours > 2)
        return false;
    int fields = sscanf(clock, "%2u%n:%2u%n:%2u%n", &h, &end[0], &m, &end[1], &s, &end[2]);
    if (fields < (clock == t->text ? 3 : 1) || clock[end[fields - 1]] ||
        (size_t)end[fields - 1] != hours + 3 * (size_t)(fields - 1) || m > 59 || s > 59)
        return false;
    *seconds = d * 86400.0 + h * 3600.0 + m * 60.0 + s;
    return true;
}

/* What sbatch --time would make of it: MINUTES or MINUTES:SECONDS, which others read as seconds or
 * hours. */
static const char *slurm_time_hint(struct job *job, const struct tree *t)
{
    unsigned minutes, seconds = 0;
    int end = 0;
    if (t->kind != TREE_SCALAR)
        return NULL;
    if (strcasecmp(t->text, "unlimited") == 0 || strcasecmp(t->text, "infinite") == 0)
        return "remove the key to use the limit of the partition";
    if (sscanf(t->text, "%7u%n:%2u%n", &minutes, &end, &seconds, &end) < 1 || t->text[end] ||
        seconds > 59)
        return NULL;
    return seconds ? job_text(job, "write %us for Slurm's %s", minutes * 60 + seconds, t->text)
                   : job_text(job, "write %um for Slurm's %s", minutes, t->text);
}

/* Names of environment variables, as a shell takes them. */
static bool is_variable(const char *name)
{
    size_t n = strspn(name, "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz_0123456789");
    return n && !name[n] && !isdigit((unsigned char)*name);
}

static void check_variables(struct job *job, const struct key *k, const struct tree *t,
                            const char *path)
{
    bool masks = strcmp(k->path, "log.mask") == 0;
    const char *noun = masks ? "pattern" : "variable";
    if (t->kind != TREE_MAP) {
        wrong_type(job, t, path,
                   masks ? "a map of patterns, like {patient: 'P-[0-9]+'}"
                         : "a map of variables, like {OMP_NUM_THREADS: 1}");
        return;
    }
    if (t->count > k->max)
        problem_at(job, t, path, NULL, "%u %ss; the maximum is %.0f", t->count, noun, k->max);
    for (uint32_t i = 0; i < t->count; i++) {
        const char *name = t->key[i]->text, *below = job_text(job, "%s.%s", path, name ? name : "");
        if (!name)
            continue; /* the parser has told of it */
        if (!is_variable(name))
            problem_at(job, t->key[i], below, NULL,
                       "'%.60s' is not a valid name of %s: letters, digits "
                       "and _, not beginning with a digit",
                       name, masks ? "a pattern" : "an environment variable");
        else if (strncmp(name, "VIADUCT_", 8) == 0)
            problem_at(job, t->key[i], below, NULL,
                       "Viaduct sets the variables that begin with VIADUCT_; choose another name");
        else if (tree_is_null(t->item[i]))
            problem_at(job, t->key[i], below, masks ? NULL : "for an empty value write \"\"",
                       "the %s %.60s has no value", noun, name);
        else if (t->item[i]->kind != TREE_SCALAR)
            wrong_type(job, t->item[i], below, "a string or a number");
    }
}

static void check_value(struct job *job, const struct key *k, const struct tree *t,
                        const char *path);

/* Null and what this version refuses need no look at the type. */
static bool is_given(struct job *job, const struct key *k, const struct tree *t, const char *path)
{
    if (k->later && strcmp(k->later, "*") == 0) {
        problem_at(job, t, path, NULL, "this version does not support it; remove it");
        return false;
    }
    if (k->refused) {
        problem_at(job, t, path, NULL, "not allowed here: %s", k->refused);
        return false;
    }
    /* null: back to its default */
    if (tree_is_null(t) && (k->required || k->path[strlen(k->path) - 1] == ']'))
        problem_at(job, t, path, NULL, "the value is missing: %s", k->doc);
    return !tree_is_null(t);
}

static void check_list(struct job *job, const struct key *k, const struct tree *t, const char *path)
{
    if (k->or_one && t->kind == TREE_SCALAR) {
        check_value(job, key_find(job_text(job, "%s[]", k->path)), t, path);
        return;
    }
    if (t->kind != TREE_LIST) {
        wrong_type(job, t, path, "a list");
        return;
    }
    if (t->count < k->min || t->count > k->max)
        problem_at(job, t, path, NULL, "%u entries; allowed: %.0f to %.0f", t->count, k->min,
                   k->max);
    for (uint32_t i = 0; i < t->count; i++)
        check_value(job, key_find(job_text(job, "%s[]", k->path)), t->item[i],
                    job_text(job, "%s[%u]", path, i));
}

static void check_name(struct job *job, const struct tree *t, const char *path)
{
    if (!scalar_is_text(t))
        wrong_type(job, t, path, "a name (in quotes, if it is a number)");
    else if (!is_name(t->text))
        problem_at(job, t, path, NULL,
                   "'%.70s' is not a valid name: lowercase letters, digits and dashes, "
                   "starting with a letter or digit, at most 63",
                   t->text);
}

static void check_path(struct job *job, const struct tree *t, const char *path)
{
    if (!scalar_is_text(t) || !*t->text)
        wrong_type(job, t, path, "a file path");
    else if (store_is_address(t->text))
        problem_at(job, t, path, "mount the storage, or copy the files with a tool such as rclone",
                   "'%.100s' is a URL, but this must be a path in the file system", t->text);
    else if (t->text[0] == '~')
        problem_at(job, t, path, "for your home folder write ~/ or ${HOME}/",
                   "'%.100s' uses the home folder of another user: write the absolute path",
                   t->text);
}

static void check_number(struct job *job, const struct key *k, const struct tree *t,
                         const char *path)
{
    double v;
    if (k->type == KEY_STEPS && scalar_duration(t, &v))
        return;
    if (k->type == KEY_STEPS ? scalar_steps(t, &v) : scalar_number(t, &v))
        check_range(job, k, t, path, v);
    else if (k->type == KEY_STEPS)
        wrong_type(job, t, path, "a number of steps, like '200 steps', or a duration, like 30m");
    else
        wrong_number(job, k, t, path, "a number");
}

static void check_duration(struct job *job, const struct key *k, const struct tree *t,
                           const char *path)
{
    double v;
    char found[80];
    if (scalar_duration(t, &v))
        return;
    describe(t, found, sizeof found);
    problem_at(job, t, path, k->word ? NULL : slurm_time_hint(job, t),
               "expected %sa duration like 90s, 15m, 12h, 2d or D-HH:MM:SS, found %s",
               k->word ? job_text(job, "%s or ", k->word) : "", found);
}

static void check_value(struct job *job, const struct key *k, const struct tree *t,
                        const char *path)
{
    bool b;
    if (!is_given(job, k, t, path))
        return;
    if (scalar_is(t, k->word) || scalar_is(t, k->modes[0]) || scalar_is(t, k->modes[1]))
        return;
    if (k->modes[0] && t->kind == TREE_SCALAR) {
        const char *modes = job_text(job, "%s|%s|%s", k->modes[0], k->modes[1], k->word);
        problem_at(job, t, path, nearest_choice(job, modes, t->text),
                   "expected %s, %s, %s or a map of keys, found '%.60s'", k->modes[0], k->modes[1],
                   k->word, t->text);
        return;
    }
    if (k->type == KEY_MAP && k->word && t->kind == TREE_SCALAR) {
        wrong_type(job, t, path, job_text(job, "%s or a map of keys", k->word));
        return;
    }
    switch (k->type) {
    case KEY_MAP: check_map(job, t, path, k->path); break;
    case KEY_LIST: check_list(job, k, t, path); break;
    case KEY_NAME: check_name(job, t, path); break;
    case KEY_PATH: check_path(job, t, path); break;
    case KEY_INT: check_int(job, k, t, path); break;
    case KEY_NUMBER:
    case KEY_STEPS: check_number(job, k, t, path); break;
    case KEY_ENUM: check_enum(job, k, t, path); break;
    case KEY_INTS: check_ints(job, k, t, path); break;
    case KEY_VARIABLES: check_variables(job, k, t, path); break;
    case KEY_DURATION: check_duration(job, k, t, path); break;
    case KEY_ADDRESS:
        if (!scalar_address(t))
            wrong_type(job, t, path, "HOST:PORT with a port from 0 to 65535");
        break;
    case KEY_BOOL:
        if (!scalar_bool(t, &b))
            wrong_type(job, t, path, "true or false");
        break;
    case KEY_WORD:
        if (!scalar_word(t))
            wrong_type(job, t, path,
                       "a string of letters, digits, spaces and _.,:=+@%/*()&|?[]- that does not "
                       "begin with -");
        break;
    case KEY_TEXT:
        if (t->kind != TREE_SCALAR)
            wrong_type(job, t, path, "a string or a number");
        break;
    }
}

static const struct key *child_of(const char *key_path, const char *name,
                                  const struct key **children, unsigned count)
{
    (void)key_path;
    for (unsigned i = 0; i < count; i++)
        if (strcmp(key_last(children[i]), name) == 0)
            return children[i];
    return NULL;
}

/* The full path of the key with the nearest last word: right word, wrong place. */
static const char *nearest_path(const char *name)
{
    const char *words[256];
    unsigned n = 0;
    for (const struct key *k = keys; k->path && n < ARRAY_LEN(words); k++)
        words[n++] = key_last(k);
    const char *near = nearest_name(name, words, n);
    for (const struct key *k = keys; near && k->path; k++)
        if (strcmp(key_last(k), near) == 0)
            return k->path;
    return NULL;
}

/* {exclude: a,b} is a map of two keys to YAML, the second without a value: the person meant one
 * value. Whether key i is the end of the value before it. */
static bool is_cut_off(const struct tree *map, uint32_t i)
{
    const struct tree *before = i && i < map->count ? map->item[i - 1] : NULL;
    return before && before->kind == TREE_SCALAR && before->plain && *before->text &&
           before->line == map->key[i]->line && tree_is_null(map->item[i]) &&
           !*map->item[i]->text && map->key[i - 1]->text && map->key[i]->text;
}

/* k: the key of the value before, or NULL. */
static const char *comma_hint(struct job *job, const struct tree *map, uint32_t i,
                              const struct key *k)
{
    if (!is_cut_off(map, i))
        return NULL;
    const char *before = map->item[i - 1]->text, *rest = map->key[i]->text,
               *number = number_hint(job, k, before, rest);
    return number ? number
                  : job_text(job, "a value with a comma needs quotes: %.60s: \"%.100s,%.60s\"",
                             map->key[i - 1]->text, before, rest);
}

/* What stands in this key's place, or NULL. */
static const struct tree *replaced_by(const struct key *k, const struct tree *map)
{
    const struct tree *t = k->instead ? tree_get(map, k->instead) : NULL;
    return t && !tree_is_null(t) ? t : NULL;
}

static void missing_key(struct job *job, const struct key *k, const struct tree *map,
                        const char *path)
{
    const char *hint = NULL, *name = key_last(k);
    if (k->choices && !strchr(k->choices, '|'))
        hint = job_text(job, "write %s: %s", name, k->choices);
    else if (k->instead && !tree_get(map, "model") && !tree_get(map, "data"))
        hint = "for a training script of your own write worker: {program: train.py} and `parallel` "
               "instead of model and data";
    problem_at(job, map, *path ? job_text(job, "%s.%s", path, name) : name, hint,
               "the key '%s' is missing: %s", name, k->doc);
}

void check_map(struct job *job, const struct tree *t, const char *path, const char *key_path)
{
    const struct key *children[KEY_CHILDREN_MAX];
    const char *names[KEY_CHILDREN_MAX];
    unsigned n = key_children(key_path, children, KEY_CHILDREN_MAX);
    if (t->kind != TREE_MAP) {
        wrong_type(job, t, path, "a map of keys");
        return;
    }
    for (unsigned i = 0; i < n; i++)
        names[i] = key_last(children[i]);
    for (uint32_t i = 0; i < t->count; i++) {
        const char *name = t->key[i]->text;
        if (!name)
            continue; /* a key that is no word is told of by the parser */
        const char *child_path = *path ? job_text(job, "%s.%s", path, name) : name;
        const struct key *k = child_of(key_path, name, children, n);
        if (!k) {
            const struct key *before = i && t->key[i - 1]->text
                                           ? child_of(key_path, t->key[i - 1]->text, children, n)
                                           : NULL;
            const char *near = nearest_name(name, names, n),
                       *elsewhere = near ? NULL : nearest_path(name),
                       *hint = comma_hint(job, t, i, before);
            if (!hint && (near || elsewhere))
                hint = job_text(job, "did you mean '%s'?", near ? near : elsewhere);
            problem_at(job, t->key[i], child_path, hint, "unknown key '%.60s'", name);
        } else if (replaced_by(k, t) && strcmp(k->path, "data") == 0 &&
                   residency_of_script(job, t->item[i])) {
            const struct tree *sources = tree_get(t->item[i], "sources");
            if (sources)
                check_value(job, key_find("data.sources"), sources, "data.sources");
        } else if (replaced_by(k, t)) {
            if (!tree_is_null(t->item[i]))
                problem_at(job, t->key[i], child_path, NULL,
                           "the script of `%s` (%s) defines its own %s; remove this key",
                           k->instead, line_of(job, replaced_by(k, t)), name);
        } else if (!is_cut_off(t, i + 1)) { /* of a part of a value there is nothing to say */
            check_value(job, k, t->item[i], child_path);
        }
    }
    for (unsigned i = 0; i < n; i++)
        if (children[i]->required && !tree_get(t, names[i]) && !replaced_by(children[i], t))
            missing_key(job, children[i], t, path);
}
