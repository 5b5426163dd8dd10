/* `viaduct models`: the registry for a person. */
#include <limits.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "cli/models/models.h"
#include "lib/report/report.h"

struct look {
    bool json;
    unsigned count;
    int64_t version;
    const char *comma;
    char total[REGISTRY_REASON_MAX]; /* of that version, from the log */
};

int models_integer(const char *what, const char *text, int64_t least, int64_t *out, struct err *err)
{
    char *end;
    bool digits = *text >= '0' && *text <= '9' && strlen(text) <= 10;
    *out = digits ? strtoll(text, &end, 10) : -1;
    return digits && !*end && *out >= least && *out <= INT32_MAX
               ? 0
               : err_set(err, ERR_USAGE, "%s '%.40s' is not an integer from %lld", what, text,
                         (long long)least);
}

/* ---- ls, show ---- */
static void number(double v, char out[32])
{
    snprintf(out, 32, isnan(v) ? "-" : "%.4f", v);
}

/* llama.cpp scores a text without the samples' special tokens and masks. For a chat model, that
 * perplexity can be a hundred times the one of its other formats. */
static bool is_on_plain_text(const struct registry_version *v)
{
    return strcmp(v->format, "gguf") == 0 && strcmp(v->metric, "perplexity") == 0;
}

static void quality_text(const struct registry_version *v, char out[48])
{
    if (*v->metric && !isnan(v->score))
        snprintf(out, 48, "%s %.4f%s", strcmp(v->metric, "custom") == 0 ? "score" : v->metric,
                 v->score, is_on_plain_text(v) ? " on plain text" : "");
    else
        snprintf(out, 48, isnan(v->accuracy) ? "-" : "accuracy %.4f", v->accuracy);
}

static void print_aliases_json(const char *aliases)
{
    printf(",\"aliases\":[");
    for (const char *comma = ""; *aliases; comma = ",") {
        int n = (int)strcspn(aliases, ",");
        printf("%s\"%.*s\"", comma, n, aliases);
        aliases += n + (aliases[n] == ',');
    }
    printf("]");
}

static int list_one(void *arg, const struct registry_version *v, const char *aliases,
                    struct err *err)
{
    struct look *to = arg;
    char quality[48];
    (void)err;
    if (to->version && v->version != to->version)
        return 0;
    if (to->json) {
        printf("%s{", to->count ? "," : "");
        registry_version_json(v, stdout);
        print_aliases_json(aliases);
        printf("}");
    } else {
        if (!to->count)
            printf("%-24s %7s  %-18s %-9s %-34s %10s  %-20s %-11s %s\n", "MODEL", "VERSION",
                   "ALIASES", "KIND", "QUALITY", "BYTES", "CREATED", "FORMAT", "RUN");
        quality_text(v, quality);
        printf("%-24s %7lld  %-18s %-9s %-34s %10lld  %.19sZ %-11s %s\n", v->model,
               (long long)v->version, *aliases ? aliases : "-", v->kind, quality,
               (long long)v->bytes, v->created, v->format, v->run);
    }
    to->count++;
    return 0;
}

static int count_one(void *arg, const struct registry_version *v, const char *aliases,
                     struct err *err)
{
    struct look *to = arg;
    (void)aliases, (void)err;
    to->count += !to->version || v->version == to->version;
    return 0;
}

/* Before anything is printed. */
static int check_there(struct registry *r, const char *model, int64_t version, struct err *err)
{
    struct look all = {0}, one = {.version = version};
    TRY(registry_versions(r, model, count_one, &all, err));
    TRY(registry_versions(r, model, count_one, &one, err));
    if (!all.count)
        return err_set(err, ERR_NOT_FOUND,
                       "there is no model '%.70s'; `viaduct models ls%s` lists all models", model,
                       REGISTRY_OPTION(registry_root(r)));
    return one.count ? 0
                     : err_set(err, ERR_NOT_FOUND,
                               "model '%.70s' has no version %lld; its versions are 1 to %u", model,
                               (long long)version, all.count);
}

static int ls(struct registry *r, const char *model, bool json, struct err *err)
{
    struct look to = {.json = json};
    char head[SHA256_HEX];
    TRY(registry_audit(r, NULL, NULL, NULL, head, err));
    if (model)
        TRY(check_there(r, model, 0, err));
    if (json)
        printf("[");
    TRY(registry_versions(r, model, list_one, &to, err));
    if (json)
        printf("]\n");
    else if (!to.count)
        fprintf(stderr, "viaduct models: the registry has no version yet\n");
    return 0;
}

static int show_alias(void *arg, const struct registry_alias *a, struct err *err)
{
    struct look *to = arg;
    char previous[24] = "null";
    (void)err;
    if (a->previous)
        snprintf(previous, sizeof previous, "%lld", (long long)a->previous);
    if (to->json)
        printf("%s\"%s\":{\"version\":%lld,\"previous\":%s}", to->comma, a->name,
               (long long)a->version, previous);
    else
        printf("alias %-20s version %lld%s%s\n", a->name, (long long)a->version,
               a->previous ? ", previously " : "", a->previous ? previous : "");
    to->comma = ",";
    return 0;
}

static int show_line(void *arg, const struct registry_audit *a, struct err *err)
{
    struct look *to = arg;
    char from[24] = "-", target[24] = "-";
    (void)err;
    if (to->json) {
        printf("%s{", to->comma);
        registry_audit_json(a, stdout);
        printf("}");
        to->comma = ",";
        return 0;
    }
    if (a->from)
        snprintf(from, sizeof from, "%lld", (long long)a->from);
    if (a->to)
        snprintf(target, sizeof target, "%lld", (long long)a->to);
    printf("%5lld  %.19sZ  %-8s  %-12s %4s -> %-4s  %s(%lld)@%s  %s\n", (long long)a->position,
           a->at, a->action, *a->alias ? a->alias : "-", from, target, a->user, (long long)a->uid,
           a->host, a->reason);
    return 0;
}

static int find_total(void *arg, const struct registry_audit *a, struct err *err)
{
    struct look *to = arg;
    (void)err;
    if (a->to == to->version && strcmp(a->action, "total") == 0)
        snprintf(to->total, sizeof to->total, "%s", a->reason);
    return 0;
}

static int print_warning(void *arg, const struct registry_audit *a, struct err *err)
{
    const int64_t *version = arg;
    (void)err;
    if (a->to == *version && strcmp(a->action, "warning") == 0)
        fprintf(stderr, "viaduct models: warning from the export of version %lld: %s\n",
                (long long)*version, a->reason);
    return 0;
}

void models_repeat_warning(struct registry *r, const char *model, int64_t version)
{
    char head[SHA256_HEX];
    struct err ignored = ERR_INIT; /* `show` and `verify` report a damaged log */
    (void)registry_audit(r, model, print_warning, &version, head, &ignored);
}

/* A version of one model, as `key value` lines. */
static int show_version(void *arg, const struct registry_version *v, const char *aliases,
                        struct err *err)
{
    struct look *to = arg;
    char accuracy[32], floats[32], gate[REGISTRY_CHANGE_BYTES] = "none", parent[32];
    (void)err;
    if (v->version != to->version)
        return 0;
    to->count++;
    number(v->accuracy, accuracy), number(v->accuracy_float, floats);
    if (!isnan(v->drop))
        registry_change_text(v->metric, v->drop, v->low95, v->max_drop, gate);
    printf("%s version %lld\n  aliases     %s\n  kind        %s, %lld bytes\n  accuracy    %s, in "
           "float %s\n  gate        %s%s\n",
           v->model, (long long)v->version, *aliases ? aliases : "-", v->kind, (long long)v->bytes,
           accuracy, floats, isnan(v->drop) ? "" : "passed: ", gate);
    if (*to->total)
        printf("  in total    %s\n", to->total);
    printf("  format      %s%s%s\n  base model  %s\n  evaluation  %s\n", v->format,
           *v->method ? ", " : "", v->method, *v->base_model ? v->base_model : "-",
           *v->evaluation_sha256 ? v->evaluation_sha256 : "not stored");
    if (!isnan(v->score))
        printf("  score       %s %.4f%s\n", v->metric, v->score,
               is_on_plain_text(v) ? " on plain text, as llama.cpp measures it" : "");
    if (*v->signature)
        printf("  tensors     in triton/%s/config.pbtxt once it is promoted\n", v->model);
    else if (v->classes)
        printf("  input       %lld x %lld x %lld, %lld classes\n", (long long)v->channels,
               (long long)v->height, (long long)v->width, (long long)v->classes);
    printf("  sha256      %s\n  run         %s\n  "
           "job         %s, step %lld\n  commit      %s (of Viaduct)\n",
           v->sha256, v->run, v->job, (long long)v->step, *v->commit ? v->commit : "-");
    snprintf(parent, sizeof parent, "%lld", (long long)v->parent);
    printf("  spec        %s\n  data        %s\n  weights     %s trained, %s exported\n  parent    "
           "  %s\n  created     %s\n",
           v->spec_sha256, v->data_sha256, v->weights_sha256, v->exported_sha256,
           v->parent ? parent : "-", v->created);
    return 0;
}

static int show(const struct models_command *c, struct err *err)
{
    const struct args *a = c->a;
    struct registry *r = c->r;
    const char *model = a->positional[1];
    bool json = args_value(a, "--json") != NULL;
    char head[SHA256_HEX];
    struct look to = {.json = json, .comma = ""};
    if (a->positional_count == 3)
        TRY(models_integer("version", a->positional[2], 1, &to.version, err));
    TRY(check_there(r, model, to.version, err));
    if (to.version)
        models_repeat_warning(r, model, to.version);
    struct err later = ERR_INIT; /* the log is read again below */
    if (json)                    /* half of it would be none */
        TRY(registry_audit(r, NULL, NULL, NULL, head, err));
    else if (to.version)
        (void)registry_audit(r, model, find_total, &to, head, &later);
    if (json)
        printf("{\"aliases\":{");
    TRY(registry_aliases(r, model, show_alias, &to, err));
    if (json)
        printf("},\"versions\":[");
    else
        models_servers(c, stdout);
    TRY(registry_versions(r, model, to.version && !json ? show_version : list_one, &to, err));
    to.comma = "";
    if (json)
        printf("],\"audit\":[");
    TRY(registry_audit(r, model, args_value(a, "--audit") || json ? show_line : NULL, &to, head,
                       err));
    if (json)
        printf("],\"audit_head\":\"%s\"}\n", head);
    else if (args_value(a, "--audit"))
        printf("audit log verified, head hash %s\n", head);
    return 0;
}

/* ---- register, verify ---- */
static int enter(struct registry *r, const struct args *a, const char *model, struct err *err)
{
    struct registry_version *v = calloc(1, sizeof *v);
    CHECK(v != NULL);
    char second[PATH_MAX];
    const char *run = recovery_follow(a->positional[1], second);
    if (run == second)
        fprintf(stderr, "viaduct models: takes the model of the recovery run in %s\n", run);
    int rc = registry_register(r, run, model, v, err);
    if (rc == 0)
        models_repeat_warning(r, v->model, v->version);
    char slower[REGISTRY_REASON_MAX];
    report_text(run, "export.faster.text", slower, sizeof slower);
    if (rc == 0 && *slower)
        fprintf(stderr, "viaduct models: %s\n", slower);
    if (rc == 0 && v->needs_vnni)
        fprintf(stderr,
                "viaduct models: warning: an earlier version wrote this model with 8-bit weights. "
                "ONNX Runtime can be far less accurate with it on CPUs without VNNI.\n"
                "Run `viaduct export %s` and register it again.\n",
                SHELL_WORD(v->run));
    if (rc == 0 && args_value(a, "--json")) {
        printf("{");
        registry_version_json(v, stdout);
        printf("}\n");
    } else if (rc == 0) {
        printf("%s version %lld\n", v->model, (long long)v->version);
    }
    free(v);
    return rc;
}

static void wrong(void *arg, const char *text)
{
    char quoted[2000];
    struct look *to = arg;
    json_quote(quoted, sizeof quoted, text);
    if (to->json)
        printf("%s%s", to->comma, quoted);
    else
        printf("%s\n", text);
    to->comma = ",";
}

static int warn_of_hidden(void *root, const struct registry_version *v, const char *aliases,
                          struct err *err)
{
    (void)aliases, (void)err;
    if (registry_hides_samples(*(const char **)root, v))
        fprintf(stderr,
                "viaduct models: warning: you may not read the evaluation of version %lld of '%s', "
                "so only its model is checked\n",
                (long long)v->version, v->model);
    return 0;
}

static int verify(struct registry *r, const char *root, const struct args *a, struct err *err)
{
    unsigned files = 0;
    struct look to = {.json = args_value(a, "--json") != NULL, .comma = ""};
    TRY(registry_versions(r, NULL, warn_of_hidden, (void *)&root, err));
    if (to.json)
        printf("{\"wrong\":[");
    int rc = registry_verify(r, wrong, &to, &files, err);
    if (to.json)
        printf("],\"checked\":%u}\n", files);
    else if (rc == 0)
        printf("%u files and the audit log are valid\n", files);
    return rc;
}

/* Registry and name that the run itself would have taken, where the command line says nothing. */
static const struct job_spec *spec_of(const char *run, struct job *job)
{
    char file[PATH_MAX];
    /* an export of a run whose spec is gone has a name, too: in its card */
    struct err ignored = ERR_INIT;
    bool loaded = snprintf(file, sizeof file, "%s/spec.yaml", run) < (int)sizeof file &&
                  job_load(job, file, NULL, 0, false, &ignored) == 0;
    return loaded ? &job->spec : NULL;
}

enum noun { LS, SHOW, REGISTER, VERIFY, PROMOTE, ROLLBACK, ROLLOUT, SERVE, DEPLOY };
/* PULLS, PUSHES: an exchange with the copies before, and after. No store delays a rollback. */
enum { PULLS = 1, PUSHES = 2, NAMES_COPY = 4 };
static const struct {
    const char *name;
    unsigned least, most;
    int (*run)(const struct models_command *c, struct err *err);
    enum registry_role role;
    unsigned traits;
} nouns[] = {[LS] = {"ls", 1, 2},
             [SHOW] = {"show", 2, 3},
             [REGISTER] = {"register", 2, 2, NULL, REGISTRY_OPERATOR, PULLS | PUSHES},
             [VERIFY] = {"verify", 1, 1},
             [PROMOTE] = {"promote", 3, 3, models_promote, REGISTRY_PROMOTER, PULLS | PUSHES},
             [ROLLBACK] = {"rollback", 2, 2, models_rollback, REGISTRY_OPERATOR, PUSHES},
             [ROLLOUT] = {"rollout", 3, 3, models_rollout, REGISTRY_PROMOTER, PULLS | PUSHES},
             [SERVE] = {"serve", 2, 2, models_serve},
             [DEPLOY] = {"deploy", 2, 3, models_deploy},
             {"open", 3, 3, models_open},
             {"roles", 1, 1, models_roles},
             {"grant", 3, 3, models_grant, REGISTRY_OWNER, PUSHES},
             {"sync", 1, 1, models_sync},
             {"replicate", 2, 2, models_replicate, REGISTRY_OWNER, NAMES_COPY},
             {"clone", 2, 2, models_clone, REGISTRY_OWNER, NAMES_COPY},
             {"restore", 2, 2, models_restore, REGISTRY_OWNER, NAMES_COPY}};

static int permit(struct registry *r, const struct args *a, unsigned n, struct err *err)
{
    TRY(registry_permit(r, nouns[n].role, nouns[n].name, err));
    if (args_value(a, "--force") && nouns[n].role == REGISTRY_PROMOTER)
        return registry_permit(r, REGISTRY_OWNER, "--force", err);
    return args_value(a, "--repair") ? registry_permit(r, REGISTRY_OPERATOR, "--repair", err) : 0;
}

struct wanted_alias {
    const char *name;
    int64_t version;
};

static int check_alias(void *arg, const struct registry_alias *a, struct err *err)
{
    const struct wanted_alias *w = arg;
    return strcmp(a->name, w->name) != 0 || a->version == w->version
               ? 0
               : err_set(err, ERR_CONFLICT,
                         "a change in another registry has overruled this promotion; '%s' points "
                         "to version %lld",
                         a->name, (long long)a->version);
}

/* An absent copy gets a warning and fails no command. */
static int carry_out(const struct models_command *c, unsigned n, const char *model, struct err *err)
{
    const struct args *a = c->a;
    struct registry_copies copies;
    struct err printed = ERR_INIT;
    TRY(permit(c->r, a, n, err));
    TRY(registry_copies(c->r, &copies, err));
    unsigned traits = copies.count ? nouns[n].traits : 0;
    if (traits & PULLS && registry_sync_all(c->r, false, &copies, &printed) == ERR_TEMPORARY &&
        copies.count == 1)
        traits = 0; /* one wait is enough */
    int rc = n == LS         ? ls(c->r, a->positional_count > 1 ? a->positional[1] : NULL,
                                  args_value(a, "--json") != NULL, err)
             : n == SHOW     ? show(c, err)
             : n == REGISTER ? enter(c->r, a, model, err)
             : n == VERIFY   ? verify(c->r, c->root, a, err)
                             : nouns[n].run(c, err);
    if (!(traits & PUSHES) || rc == ERR_USAGE)
        return rc;
    (void)registry_sync_all(c->r, false, &copies, &printed);
    if (rc < 0 || nouns[n].role != REGISTRY_PROMOTER)
        return rc;
    const char *alias = args_value(a, "--alias");
    struct wanted_alias w = {alias ? alias : REGISTRY_CHAMPION,
                             strtoll(a->positional[2], NULL, 10)};
    return registry_aliases(c->r, a->positional[1], check_alias, &w, err);
}

static int warn_of_stale(void *arg, const struct registry_alias *a, struct err *err)
{
    const struct models_command *c = arg;
    struct registry_version v;
    TRY(registry_get(c->r, a->model, a->version, &v, err));
    if (registry_check_stale(c->root, a, &v, err) < 0)
        fprintf(stderr, "viaduct models: warning: %s\n", err->text);
    return 0;
}

static int act(const struct args *a, struct job *job, struct err *err)
{
    const char *root = args_value(a, "--registry"),
               *noun = a->positional_count ? a->positional[0] : "";
    unsigned n = 0;
    struct registry *r;
    while (n < ARRAY_LEN(nouns) && strcmp(nouns[n].name, noun) != 0)
        n++;
    if (n == ARRAY_LEN(nouns) || (a->override_count && n != SERVE && n != DEPLOY) ||
        a->positional_count < nouns[n].least || a->positional_count > nouns[n].most)
        return args_usage(a, err);
    char second[PATH_MAX];
    const char *run = n == REGISTER ? recovery_follow(a->positional[1], second) : NULL;
    const struct job_spec *spec = run ? spec_of(run, job) : NULL;
    const char *model = args_value(a, "--model") ? args_value(a, "--model")
                        : spec                   ? spec->registry_model
                                                 : NULL;
    if (!root)
        root = spec && spec->registry ? spec->registry : "models";
    const char *bad = failpoint_init(root);
    if (bad)
        return err_set(err, ERR_USAGE, "%s", bad);
    if (n == REGISTER)
        TRY(registry_check_run(run, model, err));
    bool takes_copy = nouns[n].traits & NAMES_COPY && !args_value(a, "--remove");
    struct registry_copy copy = {0};
    if (takes_copy)
        TRY(models_check_copy(a, &copy, err));
    if (takes_copy && nouns[n].run != models_replicate)
        TRY(models_check_origin(root, &copy, err));
    TRY(registry_open(root, n == REGISTER || takes_copy, &r, err));
    struct err behind = ERR_INIT; /* told, and what was asked for is done all the same */
    bool looks = n == LS || n == SHOW || n == VERIFY;
    if (looks) {
        registry_complete(r, &behind);
        models_warn_of_copies(r);
    }
    struct models_command c = {a, root, r};
    struct err ignored = ERR_INIT; /* `verify` reports a damaged database */
    int rc = carry_out(&c, n, model, err);
    if (n != VERIFY)
        (void)registry_aliases(r, NULL, warn_of_stale, &c, &ignored);
    if (rc == 0 && !looks && registry_complete(r, &behind) < 0)
        fprintf(stderr,
                "viaduct models: the command succeeded, but an earlier change is still incomplete: "
                "%s\n",
                behind.text);
    registry_close(r);
    if (rc == 0 && looks && behind.code)
        return *err = behind, behind.code;
    return rc < 0 || fflush(stdout) == 0
               ? rc
               : err_set(err, ERR_IO, "the result could not be written to stdout");
}

int verb_models(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    int rc = args_parse(&a, argc, argv, &err);
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    if (rc == 0)
        rc = act(&a, job, &err);
    job_fini(job);
    free(job);
    return rc < 0 ? err_print("models", &err) : 0;
}
