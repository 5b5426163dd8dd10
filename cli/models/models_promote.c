/* `viaduct models promote`, `rollout` and `rollback`: the checks before an alias moves, and
 * whether the servers follow. Every result becomes a line of the audit log. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "cli/models/models.h"

#define MAX_DROP 0.02

struct promotion {
    struct registry_move move;
    struct registry_version candidate, champion; /* champion.version 0: there is none */
    double max_drop;
    bool force;
};

static bool is_champion(const struct registry_move *m)
{
    return strcmp(m->alias, REGISTRY_CHAMPION) == 0;
}

/* ---- the command line ---- */
static int read_move(const struct args *a, struct registry_move *m, struct err *err)
{
    const char *alias = args_value(a, "--alias"), *expect = args_value(a, "--expect");
    *m = (struct registry_move){.model = a->positional[1],
                                .alias = alias ? alias : REGISTRY_CHAMPION,
                                .expect = -1,
                                .reason = args_value(a, "--reason")};
    if (a->positional_count == 3)
        TRY(models_integer("version", a->positional[2], 1, &m->version, err));
    if (m->reason && strlen(m->reason) >= REGISTRY_REASON_MAX)
        return err_set(err, ERR_USAGE, "the reason is longer than %d bytes",
                       REGISTRY_REASON_MAX - 1);
    return expect ? models_integer("--expect", expect, 0, &m->expect, err) : 0;
}

static int read_real(const struct args *a, const char *name, double least, double most, double *out,
                     struct err *err)
{
    const char *text = args_value(a, name);
    char *end;
    if (!text)
        return 0;
    *out = strtod(text, &end);
    return end != text && !*end && *out >= least && *out <= most && !strpbrk(text, "xX")
               ? 0
               : err_set(err, ERR_USAGE, "%s takes a number from %g to %g, not '%.40s'", name,
                         least, most, text);
}

/* Checks the options that Python reads, because a mistake must show before an alias moves. */
static int check_options(const struct args *a, struct err *err)
{
    const char *server = args_value(a, "--server");
    double unused;
    TRY(read_real(a, "--timeout", 1, 1e6, &unused, err));
    TRY(read_real(a, "--watch", 1, 1e6, &unused, err));
    TRY(read_real(a, "--share", 1, 99, &unused, err));
    TRY(read_real(a, "--max-slowdown", 1, 1e6, &unused, err));
    if (server && strncmp(server, "http://", 7) != 0 && strncmp(server, "https://", 8) != 0)
        return err_set(err, ERR_USAGE, "--server takes a URL such as http://127.0.0.1:8000");
    return 0;
}

static int read_promotion(const struct args *a, struct promotion *p, struct err *err)
{
    TRY(read_move(a, &p->move, err));
    TRY(check_options(a, err));
    p->max_drop = MAX_DROP;
    p->force = args_value(a, "--force") != NULL;
    if (p->force && (!p->move.reason || !*p->move.reason))
        return err_set(err, ERR_USAGE, "--force needs --reason TEXT for the audit log");
    return read_real(a, "--max-drop", -1, 1, &p->max_drop, err);
}

/* ---- checks ---- */
static int note(const struct models_command *c, const struct promotion *p, const char *action,
                const char *text, struct err *err)
{
    return registry_note(c->r, action, p->move.model, p->champion.version, p->move.version, text,
                         err);
}

/* Logs a verdict, as `action` if it passed. Else it refuses the promotion, unless forced. */
static int settle(const struct models_command *c, const struct promotion *p, const char *action,
                  const char *what_failed, const struct registry_verdict *v, struct err *err)
{
    bool refused = v->outcome != REGISTRY_PASSED;
    TRY(note(c, p, refused ? (p->force ? "override" : "refuse") : action, v->text, err));
    if (refused && !p->force)
        return err_set(err, ERR_JOB,
                       "version %lld of '%s' is not promoted, because %s: %s. %sTo promote it "
                       "anyway, add --force --reason TEXT",
                       (long long)p->move.version, p->move.model,
                       v->outcome == REGISTRY_FAILED ? what_failed : "it could not be checked",
                       v->text,
                       v->outcome == REGISTRY_FAILED && strcmp(action, "compare") == 0
                           ? "Few samples widen the bound; --max-drop sets the limit. "
                           : "");
    fprintf(stderr, "viaduct models: %s: %s\n",
            refused ? "warning: --force overrides this result" : "passed", v->text);
    return 0;
}

/* Runs a promotion's checks. *is_new: the version is about to become the champion. */
static int check(const struct models_command *c, struct promotion *p, bool *is_new, struct err *err)
{
    struct registry_move *m = &p->move;
    struct registry_verdict verdict;
    struct err why = ERR_INIT;
    int64_t champion;
    TRY(registry_champion(c->r, m->model, &champion, err));
    /* registry_move reports a wrong --expect */
    *is_new = is_champion(m) && champion != m->version && (m->expect < 0 || m->expect == champion);
    if (is_champion(m) && m->expect < 0)
        m->expect = champion; /* the checks hold for this champion only */
    if (!*is_new)
        return 0;
    TRY(registry_candidate(c->r, m->model, m->version, &p->candidate, err));
    if (!p->force) /* an owner may promote without the key */
        TRY(registry_plain(c->root, &p->candidate, NULL, err));
    if (champion) {
        TRY(registry_get(c->r, m->model, champion, &p->champion, err));
        registry_compare(c->root, &p->candidate, &p->champion, p->max_drop, &verdict);
        if (verdict.outcome == REGISTRY_UNKNOWN && !p->force &&
            registry_plain(c->root, &p->champion, NULL, &why) == ERR_DENIED)
            return err_set(err, ERR_DENIED, "the comparison needs the champion's key too: %s",
                           why.text);
        TRY(settle(c, p, "compare", "it may be worse than the champion", &verdict, err));
    }
    if (!strstr(p->candidate.serve, "\"limits\": {\""))
        return 0;
    if (models_ask(c, "limits", m->version, &verdict, &why) < 0) {
        verdict.outcome = REGISTRY_UNKNOWN;
        text_shorten(verdict.text, sizeof verdict.text, why.text);
    }
    return settle(c, p, "measure", "it misses serve.limits", &verdict, err);
}

/* ---- moving ---- */
static void print_move(const struct args *a, const struct registry_move *m, int64_t from,
                       int64_t to)
{
    char was[24] = "null";
    if (from)
        snprintf(was, sizeof was, "%lld", (long long)from);
    if (args_value(a, "--json"))
        printf("{\"alias\":\"%s\",\"from\":%s,\"model\":\"%s\",\"to\":%lld}\n", m->alias, was,
               m->model, (long long)to);
    else
        printf("%s: %s %s version %lld%s%s\n", m->model, m->alias,
               from == to ? "already points to" : "now points to", (long long)to,
               from && from != to ? ", previously " : "", from && from != to ? was : "");
}

/* Whether a server is named or runs. Without a server, no Python is needed. */
static bool has_servers(const struct models_command *c)
{
    return args_value(c->a, "--server") || models_servers(c, NULL);
}

/* Waits for the servers to load `to`. If one cannot, it takes back a promotion, but no rollback. */
static int await_servers(const struct models_command *c, const struct registry_move *m,
                         int64_t from, int64_t to, struct err *err)
{
    struct registry_verdict v;
    if (models_ask(c, "loaded", to, &v, err) < 0)
        return err_wrap(err, "the champion is version %lld now, but its servers were not checked",
                        (long long)to);
    if (v.outcome == REGISTRY_UNMEASURED)
        return 0;
    TRY(registry_note(c->r, v.outcome == REGISTRY_PASSED ? "loaded" : "unloaded", m->model, from,
                      to, v.text, err));
    if (v.outcome == REGISTRY_PASSED) {
        fprintf(stderr, "viaduct models: %s\n", v.text);
        return 0;
    }
    if (!m->version || !from || from == to)
        return err_set(err, ERR_JOB, "the champion is version %lld now, but %s", (long long)to,
                       v.text);
    struct registry_move back = {m->model, m->alias, 0, to, v.text};
    int64_t left, returned;
    if (registry_move(c->r, &back, &left, &returned, err) < 0)
        return err_wrap(err, "%s; the rollback failed", v.text);
    return err_set(err, ERR_JOB, "%s; the champion is version %lld again", v.text,
                   (long long)returned);
}

static int move(const struct models_command *c, const struct registry_move *m, struct err *err)
{
    int64_t from, to;
    TRY(registry_move(c->r, m, &from, &to, err));
    if (is_champion(m) && has_servers(c))
        TRY(await_servers(c, m, from, to, err));
    print_move(c->a, m, from, to);
    return 0;
}

int models_rollback(const struct models_command *c, struct err *err)
{
    struct registry_move m;
    TRY(read_move(c->a, &m, err));
    TRY(check_options(c->a, err));
    return move(c, &m, err);
}

static int try_canary(const struct models_command *c, const struct promotion *p, struct err *err)
{
    struct registry_verdict v;
    struct err ignored = ERR_INIT; /* the first error counts */
    TRY(note(c, p, "rollout", p->move.reason ? p->move.reason : "", err));
    if (models_ask(c, "canary", p->move.version, &v, err) < 0) {
        note(c, p, "withdraw", err->text, &ignored);
        return err->code;
    }
    bool is_forced = v.outcome == REGISTRY_UNMEASURED, /* only its replay was worse */
        stays = is_forced || v.outcome == REGISTRY_PASSED;
    TRY(note(c, p, is_forced ? "override" : stays ? "canary" : "withdraw", v.text, err));
    if (!stays)
        return err_set(err, ERR_JOB,
                       "the canary, version %lld of '%s', is rolled back: %s. Version %lld has all "
                       "traffic",
                       (long long)p->move.version, p->move.model, v.text,
                       (long long)p->champion.version);
    fprintf(stderr, "viaduct models: %s: %s\n",
            is_forced ? "warning: --force overrides the replay" : "passed", v.text);
    return 0;
}

static int promote(const struct models_command *c, struct promotion *p, bool as_canary,
                   struct err *err)
{
    bool is_new;
    TRY(read_promotion(c->a, p, err));
    if (as_canary && !is_champion(&p->move))
        return err_set(err, ERR_USAGE, "a rollout moves the champion; remove --alias");
    if (as_canary && !has_servers(c))
        return err_set(err, ERR_NOT_FOUND,
                       "no server of model '%.70s' is running; start one with `viaduct models "
                       "serve %.70s%s`, or use `promote`. `rollout` does not control pods: "
                       "for Kubernetes, see \"A new version\" in docs/manual/serving.md",
                       p->move.model, p->move.model, REGISTRY_OPTION(c->root));
    models_repeat_warning(c->r, p->move.model, p->move.version);
    TRY(check(c, p, &is_new, err));
    if (as_canary && is_new)
        TRY(try_canary(c, p, err));
    return move(c, &p->move, err);
}

int models_promote(const struct models_command *c, struct err *err)
{
    struct promotion p = {0};
    return promote(c, &p, false, err);
}

int models_rollout(const struct models_command *c, struct err *err)
{
    struct promotion p = {0};
    return promote(c, &p, true, err);
}
