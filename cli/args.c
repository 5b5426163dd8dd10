/* Command lines: options, positionals, overrides. */
#include <ctype.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/text/console.h"
#include "cli/cli.h"
#include "lib/store/store.h"

static bool is_override(const char *text)
{
    const char *eq = strchr(text, '=');
    if (!eq || eq == text || !isalpha((unsigned char)text[0]))
        return false;
    for (const char *p = text; p < eq; p++)
        if (!isalnum((unsigned char)*p) && !strchr("._-", *p))
            return false;
    return true;
}

static int option_index(const struct verb *v, const char *text, size_t length)
{
    for (int i = 0; i < CLI_OPTIONS_MAX && v->options[i].name; i++) {
        const struct option *o = &v->options[i];
        if ((strlen(o->name) == length && strncmp(o->name, text, length) == 0) ||
            (length == 2 && o->letter && text[0] == '-' && text[1] == o->letter))
            return i;
    }
    return -1;
}

const struct subcommand *args_subcommand(const struct verb *v, const char *const *words,
                                         unsigned count)
{
    for (unsigned i = 1; i < count; i++) {
        int k = option_index(v, words[i], strlen(words[i]));
        if (words[i][0] != '-' && !is_override(words[i]))
            return subcommand_find(v, words[i]);
        i += k >= 0 && v->options[k].value;
    }
    return NULL;
}

static int refuse(const struct args *a, const char *text, struct err *err)
{
    struct verb narrow;
    const struct verb *v =
        verb_narrow(a->verb, subcommand_find(a->verb, a->positional[0]), &narrow);
    char known[400] = "";
    const char *names[CLI_OPTIONS_MAX] = {NULL}, *nearest;
    unsigned count = 0;
    size_t n = 0;
    for (const struct option *o = v->options; o < v->options + CLI_OPTIONS_MAX && o->name; o++) {
        if (o->hidden)
            continue;
        names[count++] = o->name;
        n += (size_t)snprintf(known + n, sizeof known - n, "%s%s", n ? ", " : "", o->name);
    }
    nearest = nearest_name(text, names, count);
    return err_set(err, ERR_USAGE, "unknown option '%s'%s%s%s; the options of this command: %s",
                   text, nearest ? "; did you mean '" : "", nearest ? nearest : "",
                   nearest ? "'?" : "", n ? known : "none");
}

static bool takes_path(enum takes t)
{
    return t == TAKES_FILE || t == TAKES_DIR || t == TAKES_SPEC || t == TAKES_RUN ||
           t == TAKES_CKPT || t == TAKES_MODEL;
}

static int refuse_address(const char *name, const char *text, struct err *err)
{
    return err_set(err, ERR_USAGE,
                   "%s: '%.100s' is a URL, but this must be a path in the file system; mount "
                   "the storage, or copy the files with a tool such as rclone",
                   name, strpbrk(text, "@?") ? "..." : text); /* it may have credentials */
}

/* Whether the next word may name an object store. */
static bool takes_address(const struct args *a)
{
    if (strcmp(a->verb->name, "ckpt") != 0 || !a->positional_count)
        return !takes_path(a->verb->takes) || strcmp(a->verb->name, "models") == 0;
    /* An average records the paths of its sources, and reads the runs around them. */
    return strcmp(a->positional[0], "merge") != 0 &&
           a->positional_count == (strcmp(a->positional[0], "upload") == 0 ? 2 : 1);
}

/* A shell expands the ~ of `--dir ~/x`, but bash leaves that of `--dir=~/x` alone. The whole path
 * lives as long as argv does. */
static int expand_home(const struct option *o, unsigned k, const char **value, struct err *err)
{
    static char *whole[CLI_OPTIONS_MAX];
    const char *home, *below = path_below_home(*value, &home);
    if (strcmp(o->name, "--registry") == 0 && (path_is_url(*value) || store_is_address(*value)))
        return err_set(err, ERR_USAGE,
                       "--registry is a URL, but must be a folder. `viaduct models replicate URL` "
                       "keeps a copy in a store, and `viaduct models clone URL` makes a registry "
                       "from that copy");
    bool is_path = takes_path(o->takes);
    if (is_path && store_is_address(*value))
        return strcmp(o->name, "--from") == 0 ? store_check_address(*value, err)
                                              : refuse_address(o->name, *value, err);
    if (!below || !is_path)
        return 0;
    if (!home)
        return err_set(err, ERR_USAGE,
                       "%s %s: ~ needs the environment variable HOME, which is not set; write the "
                       "absolute path",
                       o->name, *value);
    size_t size = strlen(home) + strlen(below) + 1;
    free(whole[k]);
    whole[k] = malloc(size);
    CHECK(whole[k] != NULL);
    snprintf(whole[k], size, "%s%s", home, below);
    *value = whole[k];
    return 0;
}

static int option(struct args *a, int argc, char **argv, int *i, struct err *err)
{
    const char *text = argv[*i];
    size_t length = strcspn(text, "=");
    int k = option_index(a->verb, text, length);
    if (k < 0)
        return refuse(a, text, err);
    const struct option *o = &a->verb->options[k];
    if (!o->value && text[length] == '=')
        return err_set(err, ERR_USAGE, "option %s does not take a value", o->name);
    if (o->value && text[length] != '=' && *i + 1 >= argc)
        return err_set(err, ERR_USAGE, "option %s needs a value", text);
    a->value[k] = !o->value ? "" : text[length] == '=' ? text + length + 1 : argv[++*i];
    if (strcmp(o->name, "--json") == 0)
        console_quote_stdout();
    return expand_home(o, (unsigned)k, &a->value[k], err);
}

int args_parse(struct args *a, int argc, char **argv, struct err *err)
{
    *a = (struct args){.verb = verb_find(argv[0])};
    CHECK(a->verb != NULL);
    for (int i = 1; i < argc; i++) {
        const char *text = argv[i];
        if (strcmp(text, "--") == 0 && strcmp(a->verb->name, "init") == 0)
            break; /* the rest is for the user's program */
        if (text[0] == '-' && text[1] != '\0') {
            TRY(option(a, argc, argv, &i, err));
        } else if (is_override(text)) {
            if (a->override_count == CLI_OVERRIDES_MAX)
                return err_set(err, ERR_USAGE, "more than %d overrides", CLI_OVERRIDES_MAX);
            a->override[a->override_count++] = text;
        } else {
            if (a->positional_count == CLI_POSITIONALS_MAX)
                return err_set(err, ERR_USAGE, "too many arguments: '%s'", text);
            if (store_is_address(text) && !takes_address(a))
                return refuse_address("an argument", text, err);
            a->positional[a->positional_count++] = text;
        }
    }
    return 0;
}

const char *args_value(const struct args *a, const char *name)
{
    int k = option_index(a->verb, name, strlen(name));
    CHECK(k >= 0);
    return a->value[k];
}

const char *args_choices(const struct args *a, const char *name)
{
    int k = option_index(a->verb, name, strlen(name));
    CHECK(k >= 0 && a->verb->options[k].choices != NULL);
    return a->verb->options[k].choices;
}

static int refuse_subcommand(const struct verb *v, const char *given, struct err *err)
{
    char known[300] = "";
    size_t n = 0;
    for (const struct subcommand *s = v->subcommands; s->name && n < sizeof known; s++)
        n += (size_t)snprintf(known + n, sizeof known - n, "%s%s",
                              !n          ? ""
                              : s[1].name ? ", "
                                          : " or ",
                              s->name);
    return given ? err_set(err, ERR_USAGE, "unknown command '%s %.60s'; use %s", v->name, given,
                           known)
                 : err_set(err, ERR_USAGE, "the subcommand is missing; use %s", known);
}

int args_usage(const struct args *a, struct err *err)
{
    char synopsis[600];
    struct verb narrow;
    const struct subcommand *s = subcommand_find(a->verb, a->positional[0]);
    if (a->verb->subcommands && !s)
        return refuse_subcommand(a->verb, a->positional[0], err);
    verb_synopsis(verb_narrow(a->verb, s, &narrow), synopsis, sizeof synopsis);
    return err_set(err, ERR_USAGE, "use: viaduct %s", synopsis);
}

int args_one_spec(const struct args *a, const char *usage, struct err *err)
{
    if (a->positional_count == 0)
        return err_set(err, ERR_USAGE, "the spec is missing: viaduct %s", usage);
    if (a->positional_count > 1 && strncmp(a->positional[1], "sites[", 6) == 0)
        return err_set(err, ERR_USAGE, "'%s': write the index after a dot, as in sites.0.ranks=2",
                       a->positional[1]);
    if (a->positional_count > 1)
        return err_set(err, ERR_USAGE,
                       "'%s' is not an override of the form key.path=value, and %s already is the "
                       "spec: viaduct %s",
                       a->positional[1], a->positional[0], usage);
    return 0;
}

int args_number(const struct args *a, const char *name, uint64_t max, uint64_t *out,
                struct err *err)
{
    const char *text = args_value(a, name);
    char *end;
    if (!text)
        return 0;
    unsigned long long v = strtoull(text, &end, 10);
    if (!isdigit((unsigned char)*text) || *end || v < 1 || v > max)
        return err_set(err, ERR_USAGE, "%s takes an integer from 1 to %llu, not '%s'", name,
                       (unsigned long long)max, text);
    *out = v;
    return 0;
}

int cli_unknown_verb(const char *name)
{
    const char *names[64];
    unsigned count = 0;
    for (const struct verb *v = verb_after(NULL); v && count < ARRAY_LEN(names); v = verb_after(v))
        if (!v->role)
            names[count++] = v->name;
    const char *nearest = nearest_name(name, names, count);
    fprintf(stderr, "viaduct: unknown command '%s'", name);
    if (nearest)
        fprintf(stderr, "; did you mean '%s'?", nearest);
    fprintf(stderr, "\n"
                    "viaduct --help lists the commands\n");
    return 2;
}

int cli_load_spec(const char *verb, struct job *job, const char *file, const struct args *a,
                  bool check_files)
{
    return job_load_or_print(job, verb, file, a->override, a->override_count, check_files);
}
