/* Options and overrides that a command takes, but that do nothing beside its other arguments. They
 * get a warning and no error, because the command still does its work. */
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "cli/cli.h"

static void warn(const struct args *a, const char *what, size_t length, const char *why)
{
    fprintf(stderr, "viaduct %s: warning: %.*s has no effect %s\n", a->verb->name, (int)length,
            what, why);
}

static void warn_of_pairs(const struct args *a)
{
    static const struct {
        const char *verb, *option, *other, *why;
        bool with; /* the option is idle with the other one; else without it */
    } pairs[] = {
        {"bench", "--steps", "--full", "with --full, which trains as long as the spec says", true},
        {"clean", "--force", "--remove", "without --remove", false},
        {"help", "--markdown", "--man", "with --man", true},
        {"run", "--logs", "--coordinator", "without --coordinator", false},
        {"schema", "--markdown", "--man", "with --man", true},
        {"slurm", "--logs", "--site", "without --site", false},
        {"slurm", "--patience", "--site", "without --site", false},
        {"slurm", "--token", "--site", "without --site", false},
    };
    for (unsigned i = 0; i < ARRAY_LEN(pairs); i++)
        if (strcmp(a->verb->name, pairs[i].verb) == 0 && args_value(a, pairs[i].option) &&
            (args_value(a, pairs[i].other) != NULL) == pairs[i].with)
            warn(a, pairs[i].option, strlen(pairs[i].option), pairs[i].why);
}

static bool is_below(const char *override, const char *keys)
{
    char key[32];
    while (words_next(&keys, key, sizeof key))
        if (strncmp(override, key, strlen(key)) == 0 && strchr(".=", override[strlen(key)]))
            return true;
    return false;
}

/* Why the command ignores this key of the spec, or NULL. */
static const char *why_idle(const char *verb, const char *noun, const char *override)
{
    bool bench = strcmp(verb, "bench") == 0;
    if (bench && strcmp(noun, "allreduce") == 0)
        return "with allreduce, which reads no spec";
    if (bench && is_below(override, "sites|sync|checkpoint|coordinator|export"))
        return "here: one process trains synchronously, with --threads, and saves nothing";
    if (strcmp(verb, "eval") == 0 && !is_below(override, "data.eval") &&
        strncmp(override, "data=", strlen("data=")) != 0)
        return "here: only data.eval of the spec counts";
    if (strcmp(verb, "rehearse") == 0 && is_below(override, "export|coordinator|checkpoint") &&
        !is_below(override, "checkpoint.folder"))
        return "here: a rehearsal sets that key itself";
    if (strcmp(noun, "drill") == 0 && is_below(override, "checkpoint.every|checkpoint.keep"))
        return "here: a drill sets that key itself";
    return NULL;
}

void cli_warn_of_idle_arguments(int argc, char **argv)
{
    struct args a;
    struct err none = ERR_INIT; /* the verb reports it */
    char why[80];
    if (args_parse(&a, argc, argv, &none) < 0)
        return;
    const struct verb *v = a.verb;
    const struct subcommand *s = subcommand_find(v, a.positional[0]);
    const char *noun = s ? s->name : "";
    snprintf(why, sizeof why, "with `%s %.20s`", v->name, noun);
    for (unsigned i = 0; s && i < CLI_OPTIONS_MAX && v->options[i].name; i++)
        if (a.value[i] && !words_have(s->options, v->options[i].name) &&
            strcmp(v->options[i].name, "--json") != 0)
            warn(&a, v->options[i].name, strlen(v->options[i].name), why);
    warn_of_pairs(&a);
    for (unsigned i = 0; i < a.override_count; i++) {
        bool applies = v->overrides || (s && s->overrides);
        const char *idle = applies ? why_idle(v->name, noun, a.override[i])
                           : words_have("init|relay|models", v->name) ? NULL
                                                                      : "with this command";
        if (idle)
            warn(&a, a.override[i], strcspn(a.override[i], "="), idle);
    }
}
