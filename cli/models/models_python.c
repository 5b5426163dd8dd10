/* `viaduct models`: the commands that python/viaduct/serve carries out. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "cli/models/models.h"

#define MODULE "viaduct.serve"
#define WORDS_MAX 20

struct words {
    char *word[WORDS_MAX + 1];
    unsigned count;
};

static void add_option(struct words *w, const char *name, const char *value)
{
    if (!value)
        return;
    CHECK(w->count < WORDS_MAX);
    CHECK(asprintf(&w->word[w->count++], "%s=%s", name, value) >= 0);
}

static void words_free(struct words *w)
{
    for (unsigned i = 0; i < w->count; i++)
        free(w->word[i]);
}

static void words_of(const struct models_command *c, const char *verb, int64_t version,
                     struct words *w)
{
    static const char *const passed_on[] = {
        "--listen",   "--share",  "--watch",        "--out",          "--timeout",
        "--max-drop", "--server", "--max-slowdown", "--replay-every", "--sync-every"};
    char program[PATH_MAX], number[24];
    ssize_t n = readlink("/proc/self/exe", program, sizeof program - 1);
    program[MAX(n, (ssize_t)0)] = '\0';
    snprintf(number, sizeof number, "%lld", (long long)version);
    *w = (struct words){0};
    add_option(w, "--verb", verb);
    add_option(w, "--program", program);
    add_option(w, "--registry", c->root);
    add_option(w, "--model", c->a->positional[1]);
    add_option(w, "--version", number);
    add_option(w, "--force", args_value(c->a, "--force") ? "yes" : NULL);
    for (unsigned i = 0; i < ARRAY_LEN(passed_on); i++)
        add_option(w, passed_on[i], args_value(c->a, passed_on[i]));
}

/* Parses "passed|failed|unknown|unmeasured TEXT" or "error ERR_CODE TEXT". */
static int read_verdict(const char *line, struct registry_verdict *out, struct err *err)
{
    static const char *const outcomes[] = {[REGISTRY_PASSED] = "passed ",
                                           [REGISTRY_FAILED] = "failed ",
                                           [REGISTRY_UNKNOWN] = "unknown ",
                                           [REGISTRY_UNMEASURED] = "unmeasured "};
    for (unsigned i = 0; i < ARRAY_LEN(outcomes); i++)
        if (strncmp(line, outcomes[i], strlen(outcomes[i])) == 0) {
            out->outcome = (enum registry_outcome)i;
            text_shorten(out->text, sizeof out->text, line + strlen(outcomes[i]));
            return 0;
        }
    char *text = NULL;
    long code = strncmp(line, "error ", 6) == 0 ? strtol(line + 6, &text, 10) : 0;
    return code > 0 && code <= -ERR_TEMPORARY && *text
               ? err_set(err, (int)-code, "%s", text + 1)
               : err_set(err, ERR_FAILED, "%s printed: %s", MODULE, line);
}

int models_ask(const struct models_command *c, const char *verb, int64_t version,
               struct registry_verdict *out, struct err *err)
{
    char line[sizeof err->text];
    struct words w;
    words_of(c, verb, version, &w);
    int rc = registry_python(MODULE, (const char *const *)w.word, line, sizeof line, err);
    words_free(&w);
    return rc < 0 ? rc : read_verdict(line, out, err);
}

/* Loads the section `serve` of --spec, or else `stored`, with the overrides. */
static int load_settings(const struct args *a, const char *stored, struct job *job, struct err *err)
{
    const char *spec = args_value(a, "--spec");
    for (unsigned i = 0; i < a->override_count; i++)
        if (strncmp(a->override[i], "serve.", 6) != 0)
            return err_set(err, ERR_USAGE, "'%.100s': only keys below `serve` apply here",
                           a->override[i]);
    return spec ? job_load(job, spec, a->override, a->override_count, false, err)
                : job_load_serve(job, stored, a->override, a->override_count, err);
}

/* Replaces this process with Python's verb. stored NULL: versions change, so Python applies the
 * overrides to the settings of each. */
static int become(const struct models_command *c, const char *verb, int64_t version,
                  const char *stored, struct err *err)
{
    struct words w;
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    words_of(c, verb, version, &w);
    int rc = load_settings(c->a, stored, job, err);
    if (rc == 0) {
        add_option(&w, stored || args_value(c->a, "--spec") ? "--settings" : "--changes",
                   job->spec.serve ? job->spec.serve : "{}");
        rc = registry_python_exec(MODULE, (const char *const *)w.word, err);
    }
    words_free(&w);
    job_fini(job);
    free(job);
    return rc;
}

static int version_or_champion(const struct models_command *c, struct registry_version *v,
                               struct err *err)
{
    const char *model = c->a->positional[1];
    int64_t version;
    TRY(c->a->positional_count == 3
            ? models_integer("version", c->a->positional[2], 1, &version, err)
            : registry_champion(c->r, model, &version, err));
    TRY(registry_get(c->r, model, MAX(version, (int64_t)1), v, err));
    return version ? 0
                   : err_set(err, ERR_NOT_FOUND,
                             "model '%s' has no champion yet; choose one, as in: viaduct models "
                             "promote %s 1%s",
                             model, model, REGISTRY_OPTION(c->root));
}

int models_serve(const struct models_command *c, struct err *err)
{
    struct registry_version v;
    TRY(version_or_champion(c, &v, err));
    TRY(registry_plain(c->root, &v, NULL, err));
    return become(c, "serve", 0, NULL, err);
}

int models_deploy(const struct models_command *c, struct err *err)
{
    struct registry_version v;
    if (!args_value(c->a, "--out"))
        return err_set(err, ERR_USAGE, "name the folder for the manifests with --out DIR");
    TRY(version_or_champion(c, &v, err));
    return become(c, "deploy", v.version, v.serve, err);
}
