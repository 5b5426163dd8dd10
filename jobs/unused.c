/* Warnings: valid keys that have no effect in this run, or a bad one. Such a spec still trains.
 * A resolved spec has all defaults, so only another value counts as a wish. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"
#include "jobs/keys.h"

#define OPTIMIZER "train.optimizer"

void warning_at(struct job *job, const struct tree *where, const char *path, const char *hint,
                const char *text)
{
    struct problems *p = &job->problems;
    if (!where || p->count == PROBLEMS_MAX)
        return;
    p->item[p->count++] = (struct problem){.level = PROBLEM_WARNING,
                                           .file = where->file,
                                           .line = where->line,
                                           .column = where->column,
                                           .length = where->length,
                                           .path = path,
                                           .text = text,
                                           .hint = hint};
}

static void warn(struct job *job, const struct tree *where, const char *path, const char *why,
                 const char *hint)
{
    warning_at(job, where, path, hint, job_text(job, "has no effect: %s", why));
}

static bool has_default(const struct key *k, const struct job_spec *s)
{
    const void *member = (const char *)s + k->at;
    double number = strtod(k->fallback, NULL);
    if (k->type == KEY_ENUM)
        return strcmp(k->words[*(const uint32_t *)member], k->fallback) == 0;
    if (k->field == FIELD_BOOL)
        return *(const bool *)member == (strcmp(k->fallback, "true") == 0);
    if (k->field == FIELD_FLOAT)
        return *(const float *)member == (float)number;
    if (k->field == FIELD_U64)
        return *(const uint64_t *)member == (uint64_t)number;
    return k->field != FIELD_DOUBLE || *(const double *)member == number;
}

bool job_sets_optimizer(const struct job_spec *s)
{
    const struct key *child[KEY_CHILDREN_MAX];
    unsigned count = key_children(OPTIMIZER, child, KEY_CHILDREN_MAX);
    for (unsigned i = 0; i < count; i++)
        if (!has_default(child[i], s))
            return true;
    return false;
}

const char *optimizer_key_is_idle(const struct job_spec *s, const char *path)
{
    enum job_schedule schedule = s->optimizer.schedule;
    if (strncmp(path, OPTIMIZER, strlen(OPTIMIZER)) != 0)
        return NULL;
    if (s->worker.program && job_worker_is_python(&s->worker))
        return "a Python script trains with its own optimizer, schedule and clipping";
    if (schedule != SCHEDULE_STEP &&
        (strcmp(path, OPTIMIZER ".factor") == 0 || strcmp(path, OPTIMIZER ".every") == 0))
        return "it is for `schedule: step`";
    if (schedule != SCHEDULE_LINEAR && schedule != SCHEDULE_COSINE && s->prune.sparsity == 0 &&
        strcmp(path, OPTIMIZER ".final") == 0)
        return "it is for `schedule: linear` and `cosine`";
    return NULL;
}

static void warn_optimizer(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    const struct key *child[KEY_CHILDREN_MAX];
    unsigned count = key_children(OPTIMIZER, child, KEY_CHILDREN_MAX);
    const char *of_all = job_sets_optimizer(s) ? optimizer_key_is_idle(s, OPTIMIZER) : NULL;
    if (of_all) {
        warn(job, tree_at(root, OPTIMIZER), OPTIMIZER, of_all,
             "remove it, and set these values in the script");
        return;
    }
    for (unsigned i = 0; i < count; i++) {
        const char *path = child[i]->path,
                   *why = has_default(child[i], s) ? NULL : optimizer_key_is_idle(s, path);
        if (why)
            warn(job, tree_at(root, path), path, why, "remove it, or set train.optimizer.schedule");
    }
}

static void warn_sites(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    if (job_training_sites(s) == 1 && s->between.codec != ENCODING_FLOAT32)
        warn(job, tree_at(root, "sync.between.codec"), "sync.between.codec",
             "it compresses what goes between sites, and this run has one site", NULL);
    if (job_training_sites(s) == 1 && s->mode == MODE_TORCHRUN && s->between.lend.is_on)
        warn(job, tree_at(root, "sync.between.lend"), "sync.between.lend",
             "it moves work between sites, and this run has one site", NULL);
    if (job_training_sites(s) == 1 && s->between.overlap)
        warn(job, tree_at(root, "sync.between.overlap"), "sync.between.overlap",
             "it hides the time of a link between sites, and this run has one site", NULL);
    if (job_training_sites(s) == 1 && s->mode == MODE_TORCHRUN && s->between.mode == BETWEEN_LOCAL)
        warn(job, tree_at(root, "sync.between.mode"), "sync.between.mode",
             "local steps spare a link between sites, and this run has one site", NULL);
    /* A script may ask for local steps itself. The coordinator tells then. */
    if (!s->worker.program && s->ram_every > 1 && !job_every(s) && s->sites[0].ps_shards)
        warn(job, tree_at(root, "checkpoint.ram_every"), "checkpoint.ram_every",
             "without local steps, a restarted rank continues from the parameter servers",
             "remove it");
}

/* A step of twice the change ends as far behind the goal as it began before it. */
static void warn_outer_rate(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    const char *path = "sync.between.outer.lr";
    const struct tree *t = tree_at(root, path);
    struct problems *p = &job->problems;
    bool is_sparse = s->between.codec == CODEC_TOP_K && s->between.density < TOP_K_DENSITY;
    if (!t || s->between.lr <= 2 || is_sparse || p->count == PROBLEMS_MAX)
        return;
    p->item[p->count++] =
        (struct problem){.level = PROBLEM_WARNING,
                         .file = t->file,
                         .line = t->line,
                         .column = t->column,
                         .length = t->length,
                         .path = path,
                         .text = "above 2, the weights can overshoot more with each round",
                         .hint = "use at most 1; higher rates are for top-k with a low density"};
}

static void warn_threads(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    const struct tree *env = tree_at(root, "worker.env"), *sites = tree_at(root, "sites");
    const char *threads = job_worker_variable(&s->worker, "OMP_NUM_THREADS");
    for (uint32_t i = 0; threads && sites && i < s->site_count; i++)
        if (s->sites[i].threads > 1 && s->sites[i].threads != strtoul(threads, NULL, 10) &&
            (s->sites[i].via != VIA_JOIN || tree_at(env, "OMP_NUM_THREADS")))
            warn(job, tree_at(sites->item[i], "threads"), job_text(job, "sites[%u].threads", i),
                 "the variable OMP_NUM_THREADS is set, and the script takes its value",
                 "unset the variable, or remove this key");
}

#define NORM_SAMPLES_MIN 4

/* Batch norm takes mean and variance from one lane. */
static void warn_small_lanes(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    const struct tree *lanes = tree_at(root, "train.lanes"),
                      *t = lanes ? lanes : tree_at(root, "train.batch");
    struct problems *p = &job->problems;
    uint32_t each = s->batch / s->lanes, fewer = MAX(s->batch / (2 * NORM_SAMPLES_MIN), 1u),
             ranks = 0;
    for (uint32_t i = 0; i < s->site_count; i++)
        ranks += s->sites[i].ranks;
    if (!s->model.batch_norm || each >= NORM_SAMPLES_MIN || p->count == PROBLEMS_MAX)
        return;
    p->item[p->count++] = (struct problem){
        .level = PROBLEM_WARNING,
        .file = t ? t->file : "",
        .line = t ? t->line : 0,
        .column = t ? t->column : 0,
        .length = t ? t->length : 0,
        .path = "train.lanes",
        .text = job_text(job,
                         "a lane has only %u sample%s (train.batch %u, train.lanes %u). Batch norm "
                         "uses the statistics of one lane, so the model can lose accuracy",
                         each, each == 1 ? "" : "s", s->batch, s->lanes),
        .hint = ranks <= fewer && fewer < s->lanes
                    ? job_text(job, "use train.lanes=%u, a larger train.batch, or model.norm=none",
                               fewer)
                    : "use a larger train.batch, or model.norm=none"};
}

static void warn_gate(struct job *job, const struct tree *root)
{
    static const char path[] = "export.gate.max_drop";
    const struct job_spec *s = &job->spec;
    if (!s->quantize.on && !(s->export_to & EXPORT_GGUF) && !has_default(key_find(path), s) &&
        job_max_total_drop(s) != s->quantize.max_drop)
        warn(job, tree_at(root, path), path, "it judges a quantized model, and this run makes none",
             "add export.quantize; for a pruned model, set export.gate.max_total_drop");
}

void warn_whole(struct job *job, const struct tree *root)
{
    warn_arguments(job, root);
    warn_gate(job, root);
    warn_small_lanes(job, root);
    if (job->spec.mode == MODE_LANES)
        warn_optimizer(job, root);
    warn_sites(job, root);
    warn_outer_rate(job, root);
    if (job->spec.worker.program)
        warn_threads(job, root);
}
