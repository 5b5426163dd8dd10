/* Two specs of one job, compared key by key as their resolved texts have them: what a resume must
 * keep, what it changes, what a site that joins was given. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"

#define PATH_BYTES 200

/* Told of each key that differs, in the order of the specs, with its values as a spec would have
 * them. */
struct comparison {
    void (*differs)(void *arg, const char *path, const char *first, const char *second);
    void *arg;
    const struct job *job[2]; /* set by compare_jobs */
};

static void print_value(const struct tree *t, FILE *out)
{
    if (t->kind == TREE_SCALAR) {
        fputs(t->text, out);
        return;
    }
    fputc(t->kind == TREE_MAP ? '{' : '[', out);
    for (uint32_t i = 0; i < t->count; i++) {
        fprintf(out, "%s%s%s", i ? ", " : "", t->kind == TREE_MAP ? t->key[i]->text : "",
                t->kind == TREE_MAP ? ": " : "");
        print_value(t->item[i], out);
    }
    fputc(t->kind == TREE_MAP ? '}' : ']', out);
}

static char *value_of(const struct tree *t)
{
    char *text;
    size_t size;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    if (t)
        print_value(t, f);
    else
        fputs("not set", f);
    CHECK(fclose(f) == 0);
    return text_plain(text);
}

/* The resolved text has each dollar sign twice. */
static bool is_written(const char *value, const char *text)
{
    for (; *value && *value == *text; value++)
        text += *text == '$' && text[1] == '$' ? 2 : 1;
    return !*value && !*text;
}

/* Returns whether one of them is private. Then neither value is shown. A value that is not at hand,
 * as in a checkpoint, counts as the same. */
static bool compare_private(const struct comparison *c, const char *path, const struct tree *a,
                            const struct tree *b)
{
    const struct tree *side[] = {a, b};
    const char *value[2] = {NULL, NULL};
    bool hidden[2];
    for (unsigned i = 0; i < 2; i++) {
        char key[PRIVATE_KEY_BYTES];
        hidden[i] = side[i] && side[i]->text && private_key_in(side[i]->text, key, sizeof key);
        if (side[i])
            value[i] = hidden[i] ? secrets_get(&c->job[i]->secrets, key) : side[i]->text;
    }
    if (!hidden[0] && !hidden[1])
        return false;
    if (!a || !b)
        c->differs(c->arg, path, a ? "a private value" : "not set",
                   b ? "a private value" : "not set");
    else if (value[0] && value[1] &&
             (hidden[0] == hidden[1] ? strcmp(value[0], value[1]) != 0
                                     : !is_written(value[hidden[1]], value[hidden[0]])))
        c->differs(c->arg, path, "a private value", "another");
    return true;
}

static void compare(const struct comparison *c, const char *path, const struct tree *a,
                    const struct tree *b)
{
    char below[PATH_BYTES];
    if (compare_private(c, path, a, b))
        return;
    if (!a || !b || a->kind != b->kind ||
        (a->kind == TREE_SCALAR && strcmp(a->text, b->text) != 0)) {
        char *first = value_of(a), *second = value_of(b);
        c->differs(c->arg, path, first, second);
        free(first);
        free(second);
        return;
    }
    for (uint32_t i = 0; a->kind == TREE_LIST && i < MAX(a->count, b->count); i++) {
        snprintf(below, sizeof below, "%.150s[%u]", path, i);
        compare(c, below, i < a->count ? a->item[i] : NULL, i < b->count ? b->item[i] : NULL);
    }
    for (unsigned side = 0; a->kind == TREE_MAP && side < 2; side++) {
        const struct tree *keys = side ? b : a;
        for (uint32_t i = 0; i < keys->count; i++) {
            const char *key = keys->key[i]->text;
            snprintf(below, sizeof below, "%.100s%s%.80s", path, *path ? "." : "", key);
            if (!side || !tree_get(a, key))
                compare(c, below, tree_get(a, key), tree_get(b, key));
        }
    }
}

static int compare_jobs(const struct comparison *c, const struct job *a, const struct job *b,
                        struct err *err)
{
    struct job *trees = calloc(1, sizeof *trees);
    CHECK(trees != NULL);
    int rc = arena_init(&trees->arena, 2 * SPEC_ARENA_BYTES, err);
    const struct tree *first = rc == 0 ? tree_parse(trees, "the one spec", a->resolved_yaml,
                                                    strlen(a->resolved_yaml), true)
                                       : NULL;
    const struct tree *second =
        first ? tree_parse(trees, "the other", b->resolved_yaml, strlen(b->resolved_yaml), true)
              : NULL;
    if (second)
        compare(&(struct comparison){c->differs, c->arg, {a, b}}, "", first, second);
    else if (rc == 0)
        rc = err_set(err, ERR_CORRUPT, "a resolved spec does not read again");
    job_fini(trees);
    free(trees);
    return rc;
}

/* A key, or one below it. */
static bool is_of(const char *path, const char *key)
{
    size_t n = strlen(key);
    return strncmp(path, key, n) == 0 && (!path[n] || path[n] == '.' || path[n] == '[');
}

static bool is_of_one(const char *path, const char *const *keys)
{
    while (*keys && !is_of(path, *keys))
        keys++;
    return *keys != NULL;
}

/* ---- a resume ---- */
/* The training data may move: its hash is compared, not its path. */
static bool must_stay(const struct job_spec *spec, const char *path)
{
    static const char *const kept[] = {"model", "train", NULL};
    static const char *const free_to_change[] = {"train.epochs", "train.steps", "train.on_spike",
                                                 "train.deterministic", NULL};
    return is_of_one(path, kept) && !is_of_one(path, free_to_change) &&
           !optimizer_key_is_idle(spec, path);
}

static bool is_script(const struct job_spec *spec)
{
    return spec->mode == MODE_SCRIPT;
}

/* They leave the optimizer's state as it is. Without a change of them, a run that goes back would
 * repeat its steps bit for bit. */
static bool is_rate(const char *path)
{
    static const char *const rates[] = {
        "train.optimizer.lr",       "train.optimizer.clip",   "train.optimizer.weight_decay",
        "train.optimizer.schedule", "train.optimizer.warmup", "train.optimizer.final",
        "train.optimizer.factor",   "train.optimizer.every",  NULL};
    return is_of_one(path, rates);
}

/* The resolved text has `sync` only where it says something. */
static void pace_text(const struct job_spec *spec, char out[80])
{
    struct pace p = job_pace(spec);
    if (spec->mode != MODE_LANES && spec->between.mode == BETWEEN_LOCAL)
        p = (struct pace){.every = spec->between.every, .growth = spec->between.growth};
    if (pace_is_local(p))
        snprintf(out, 80, "{mode: local, every: %u, growth: %u%s}", p.every, p.growth,
                 p.span_epochs               ? ", span_epochs: true"
                 : spec->between.density > 0 ? ", codec: top-k" /* it has a residual */
                                             : "");
    else
        snprintf(out, 80, "{mode: sync}");
}

struct resume {
    const struct job_spec *spec; /* of the new start */
    FILE *kept, *changed;
    unsigned kept_count, changed_count;
    const char *follows_ranks; /* a key that changes with the number of ranks, or "" */
    bool goes_back, may_reseed;
    unsigned rate_count; /* of the kept ones */
};

static void on_resume(void *arg, const char *path, const char *was, const char *is)
{
    struct resume *r = arg;
    bool needs_from = is_rate(path) || (r->may_reseed && strcmp(path, "train.seed") == 0);
    r->rate_count += must_stay(r->spec, path) && !r->goes_back && needs_from;
    if (must_stay(r->spec, path) && !(r->goes_back && needs_from) &&
        strcmp(path, r->follows_ranks) != 0)
        fprintf(r->kept, "%s%s was %.100s and is %.100s now", r->kept_count++ ? ", " : "", path,
                was, is);
    else
        fprintf(r->changed, "%s  %s was %.300s and is %.300s now", r->changed_count++ ? "\n" : "",
                path, was, is);
}

/* A first run may change what its second one will do. */
static int check_same_recovery(const struct job_spec *was, const struct job_spec *now,
                               struct err *err)
{
    if (!was->recovery.teacher && !now->recovery.teacher)
        return 0;
    char *before = job_recovery_json(was, true), *after = job_recovery_json(now, true);
    bool same = !was->recovery.teacher == !now->recovery.teacher && strcmp(before, after) == 0;
    free(before);
    free(after);
    return same ? 0
                : err_set(err, ERR_USAGE,
                          "a recovery run must keep export.shrink, prune, recover and what it "
                          "trains for in quantize. Resume it with its own spec.yaml, or start "
                          "another one: viaduct export FIRST_RUN KEY=VALUE");
}

int job_resume_check(const struct job *was, const struct job *now, char **changes, struct err *err)
{
    char *kept;
    size_t size, changed_size;
    *changes = NULL;
    if ((was->spec.mode == MODE_TORCHRUN) != (now->spec.mode == MODE_TORCHRUN))
        return err_set(err, ERR_USAGE,
                       "the run began %s `parallel: torchrun`, whose checkpoints are the program's "
                       "own files; resume it as it was, or start the changed run in another --dir",
                       was->spec.mode == MODE_TORCHRUN ? "with" : "without");
    if (was->spec.mode == MODE_TORCHRUN && was->spec.checkpoint_folder &&
        !now->spec.checkpoint_folder)
        return err_set(
            err, ERR_USAGE,
            "the run has copies of checkpoint.folder, and without that key the program would start "
            "from the beginning; keep it, or start a new run in another --dir");
    if (was->spec.mode != now->spec.mode)
        return err_set(err, ERR_USAGE,
                       "the run began %s `parallel: script`, and the checkpoints of one interface "
                       "do not load into the other; resume it as it was, or start the changed run "
                       "in another --dir",
                       was->spec.mode != MODE_LANES ? "with" : "without");
    TRY(check_same_recovery(&was->spec, &now->spec, err));
    if (!was->is_of_checkpoint || job_has_hub(&now->spec))
        TRY(hub_check_resume(&was->spec, &now->spec, !was->is_of_checkpoint, err));
    struct resume r = {
        .spec = &now->spec,
        .kept = open_memstream(&kept, &size),
        .changed = open_memstream(changes, &changed_size),
        .goes_back = now->goes_back,
        .may_reseed = is_script(&now->spec) && !was->is_of_checkpoint && !job_has_hub(&now->spec),
        .follows_ranks = now->spec.mode != MODE_LANES ? "train.batch"
                         : now->lanes_follow_ranks    ? "train.lanes"
                                                      : ""};
    CHECK(r.kept && r.changed);
    char before[80], after[80];
    pace_text(&was->spec, before);
    pace_text(&now->spec, after);
    if (strcmp(before, after) != 0 && !is_script(&now->spec))
        fprintf(r.kept, "%ssync.between was %s and is %s now", r.kept_count++ ? ", " : "", before,
                after);
    if (was->spec.worker.lost)
        fprintf(
            r.changed,
            "%s  private values, such as worker.%s, may differ: a checkpoint does not have them",
            r.changed_count++ ? "\n" : "", was->spec.worker.lost);
    if (job_renewed_variable(was)) /* so both specs have its new value */
        fprintf(r.changed, "%s  ${%s} has a new value", r.changed_count++ ? "\n" : "",
                job_renewed_variable(was));
    int rc = compare_jobs(&(struct comparison){.differs = on_resume, .arg = &r}, was, now, err);
    CHECK(fclose(r.kept) == 0 && fclose(r.changed) == 0);
    if (rc == 0 && r.kept_count)
        rc = err_set(err, ERR_USAGE,
                     "%.600s; a resume must keep %s; start the changed run in another --dir%s",
                     kept, r.kept_count == 1 ? "it" : "them",
                     r.rate_count == r.kept_count
                         ? ", or add --from STEP to go on from that checkpoint with the change"
                         : "");
    free(kept);
    if (rc < 0 || !r.changed_count) {
        free(*changes);
        *changes = NULL;
    }
    return rc;
}

/* ---- for the audit log ---- */
static void on_change(void *out, const char *path, const char *was, const char *is)
{
    (void)was, (void)is;
    fprintf(out, "%s%s", ftell(out) ? ", " : "", path);
}

int job_changed_keys(const struct job *was, const struct job *now, FILE *out, struct err *err)
{
    if (job_renewed_variable(was))
        fprintf(out, "${%s}", job_renewed_variable(was));
    return compare_jobs(&(struct comparison){.differs = on_change, .arg = out}, was, now, err);
}

/* ---- a site that joins ---- */
struct joining {
    const char *own[16];
    enum run_mode mode;
    struct err *err;
};

static void on_joining(void *arg, const char *path, const char *run, const char *here)
{
    struct joining *j = arg;
    /* The first release stored this default. */
    if (strcmp(path, "checkpoint.ram_every") == 0 && strcmp(run, "1") == 0 &&
        strcmp(here, "not set") == 0)
        return;
    /* Its default follows the GPUs and the release. Agents start the servers that a view names. */
    if (j->mode != MODE_LANES && strncmp(path, "sites[", 6) == 0 && strstr(path, "].ps_shards"))
        return;
    if (!is_of_one(path, j->own) && !j->err->code)
        err_set(j->err, ERR_USAGE,
                "%s is %.200s in the run and %.200s here; give this site the run's spec", path, run,
                here);
}

int job_agree(const struct job *run, const struct job *here, const char *site, struct err *err)
{
    char ranks[40], gpus[40];
    unsigned s = 0;
    while (s < run->spec.site_count && strcmp(run->spec.sites[s].name, site) != 0)
        s++;
    snprintf(ranks, sizeof ranks, "sites[%u].ranks", s);
    snprintf(gpus, sizeof gpus, "sites[%u].gpus", s);
    struct err found = ERR_INIT;
    struct joining j = {.own = {"data.train.images", "data.train.labels", "data.eval.images",
                                "data.eval.labels", "worker.program", "worker.folder",
                                "coordinator", "serve.labels", "encryption", "accept", gpus,
                                /* a release did not store it, and it always names all sites */
                                "data.residency",
                                /* in an own-loop run, all sites number their ranks by the spec */
                                run->spec.mode != MODE_LANES ? NULL : ranks,
                                here->lanes_follow_ranks ? "train.lanes" : NULL},
                        .mode = run->spec.mode,
                        .err = &found};
    TRY(compare_jobs(&(struct comparison){.differs = on_joining, .arg = &j}, run, here, err));
    if (found.code)
        *err = found;
    return found.code;
}
