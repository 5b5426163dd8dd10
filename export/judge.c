/* The verdicts that no script gives, and the stored evaluation of a built-in model. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "export/stage.h"

#define STORED_BYTES (256u << 20)
#define TRAINING_SAMPLES 10000U /* for the gate when there is no data.eval */

/* One sample of each of `count` equal stretches: the data may be sorted by class. Which one varies,
 * because it may also cycle through the classes. */
static uint64_t sample_of(uint64_t i, uint64_t count, uint64_t total)
{
    uint64_t first = i * total / count, end = (i + 1) * total / count;
    return first + ((i * 0x9e3779b9U) >> 16) % (end - first);
}

static struct verdict *add(struct stage *s, const char *folder, const char *method)
{
    bool onnx = s->model.graph && s->job.spec.export_to & (EXPORT_ONNX | EXPORT_TRITON);
    struct verdict *v = &s->verdicts.at[s->verdicts.count++];
    *v = (struct verdict){.passed = true, .published = true};
    snprintf(v->folder, sizeof v->folder, "%s", folder);
    snprintf(v->format, sizeof v->format, "%s", onnx ? "onnx" : "safetensors");
    snprintf(v->file, sizeof v->file, "model.%s", onnx ? "onnx" : "safetensors");
    snprintf(v->method, sizeof v->method, "%s", method);
    if (s->evaluated && s->model.graph) {
        snprintf(v->metric, sizeof v->metric, "accuracy");
        v->trained_score = s->trained_eval.accuracy;
    }
    return v;
}

static int compare_on(const struct stage *s, const struct dataset *d, struct verdict *v,
                      struct err *err)
{
    struct evaluation trained, pruned;
    uint8_t *with_trained = malloc(2 * d->count), *with_pruned = with_trained + d->count;
    CHECK(with_trained != NULL);
    int rc = exported_model_predict(&s->trained, d, 0, with_trained, &trained, err);
    if (rc == 0)
        rc = exported_model_predict(&s->model, d, 0, with_pruned, &pruned, err);
    if (rc == 0) {
        snprintf(v->metric, sizeof v->metric, "accuracy");
        v->trained_score = trained.accuracy;
        v->score = pruned.accuracy;
        v->total = gate_decide(d->labels, with_trained, with_pruned, d->count, s->job.spec.seed,
                               job_max_total_drop(&s->job.spec));
        v->passed = v->published = v->total.passed;
    }
    free(with_trained);
    return rc;
}

/* These samples are not published. */
static int judge_on_training_data(const struct stage *s, struct verdict *v, struct err *err)
{
    const struct job_spec *spec = &s->job.spec;
    const struct model_config *c = &s->model.config;
    struct dataset d;
    TRY(dataset_open_idx(&d, spec->train.images, spec->train.labels, c->channels, c->height,
                         c->width, c->classes, err));
    struct dataset some = d;
    some.count = MIN(d.count, (uint64_t)TRAINING_SAMPLES);
    for (uint64_t i = 0; i < some.count; i++) { /* in place: no sample comes from further ahead */
        uint64_t from = sample_of(i, some.count, d.count);
        memmove(d.pixels + i * d.sample_bytes, d.pixels + from * d.sample_bytes, d.sample_bytes);
        d.labels[i] = d.labels[from];
    }
    int rc = some.count ? compare_on(s, &some, v, err)
                        : err_set(err, ERR_USAGE, "%s contains no samples", spec->train.images);
    dataset_close(&d);
    return rc;
}

void judge_float(struct stage *s)
{
    const struct job_spec *spec = &s->job.spec;
    struct verdicts *all = &s->verdicts;
    struct verdict *v =
        all->count ? all->at : add(s, "float", stage_pruned(s) ? "pruned" : "float");
    struct err why = ERR_INIT;
    if (v->metric[0] && s->model.graph) {
        v->score = s->eval.accuracy;
        v->total = gate_decide(s->eval_data.labels, stage_with_trained(s), s->with_float,
                               s->eval_data.count, spec->seed, job_max_total_drop(spec));
        v->passed = v->total.passed;
        v->published = v->passed || !stage_pruned(s);
    } else if (s->model.graph && stage_pruned(s)) {
        all->on_training_samples = judge_on_training_data(s, v, &why) == 0;
        if (!all->on_training_samples) {
            (void)err_wrap(&why, "add data.eval to the spec");
            text_shorten(all->unjudged, sizeof all->unjudged, why.text);
        }
    }
    if (verdicts_unjudged(all))
        log_warn(&s->log,
                 "the gate cannot judge the pruned model, so it cannot be registered; compare it "
                 "with %s/trained before you use it%s%s",
                 s->export_dir, all->unjudged[0] ? "; " : "", all->unjudged);
}

int judge_check_registry(const struct stage *s, struct err *err)
{
    if (!s->job.spec.registry || !verdicts_unjudged(&s->verdicts))
        return 0;
    return err_set(err, ERR_JOB,
                   "the pruned model is in %s/float, but it is not registered, because the gate "
                   "cannot judge it: %s. Then run `viaduct export RUN`",
                   s->export_dir,
                   s->verdicts.unjudged[0] ? s->verdicts.unjudged
                                           : "only a built-in model or a PyTorch script is "
                                             "evaluated; remove export.registry");
}

static struct speed own_speed(double ms)
{
    return (struct speed){.ms = ms, .engine = "Viaduct"};
}

static int64_t weights_bytes(const char *dir)
{
    static const char *const names[] = {"model.onnx", "model.safetensors"};
    char path[PATH_MAX];
    struct err none = ERR_INIT;
    int64_t bytes = -1;
    for (unsigned i = 0; i < ARRAY_LEN(names) && bytes < 0; i++)
        if (path_in(dir, names[i], path, &none) == 0)
            bytes = fs_real.size(fs_real.state, path);
    return bytes;
}

int judge_complete(struct stage *s, struct err *err)
{
    char dir[PATH_MAX];
    struct verdicts *all = &s->verdicts;
    struct latency latency = s->floats.latency;
    TRY(path_in(s->attempt_dir, "trained", dir, err));
    if (stage_pruned(s))
        all->trained_bytes = weights_bytes(dir);
    if (!s->model.graph)
        return 0;
    /* Zeros change neither size nor speed. */
    if (!s->floats.done)
        TRY(measure_latency(&s->model, &latency, err));
    all->at[0].speed = own_speed(latency.p50);
    all->at[0].bytes = s->floats.done ? s->floats.bytes : all->trained_bytes;
    if (stage_pruned(s))
        all->trained_speed = all->at[0].speed;
    if (s->quantized)
        all->at[1].speed = own_speed(stage_rung(s)->latency.p50);
    return 0;
}

void judge_quantized(struct stage *s)
{
    const struct rung *r = stage_rung(s);
    struct verdict *v = add(s, "quantized", r->name);
    v->quantized = true;
    v->passed = v->published = r->gate.passed;
    v->score = r->eval.accuracy;
    v->bytes = r->bytes;
    v->total = r->total;
    v->own = r->gate;
    v->own.passed = r->gate.low95 >= -r->gate.max_drop;
}

/* ---- RUN/export/evaluation; python/viaduct/compress/evaluation.py reads it ---- */
/* data: `total` samples, of which dims[0] are written. */
static int write_idx(const char *dir, const char *name, const uint32_t *dims, unsigned dim_count,
                     const uint8_t *data, uint64_t total, struct sha256 *sum, struct err *err)
{
    char path[PATH_MAX];
    size_t head = 4 + 4 * (size_t)dim_count, size = 1;
    TRY(path_in(dir, name, path, err));
    for (unsigned d = 0; d < dim_count; d++)
        size *= dims[d];
    uint8_t *file = calloc(head + size, 1);
    if (!file)
        return err_set(err, ERR_NO_MEMORY, "no memory for %s", path);
    file[2] = 8; /* unsigned bytes */
    file[3] = (uint8_t)dim_count;
    for (unsigned i = 0; i < 4 * dim_count; i++)
        file[4 + i] = (uint8_t)(dims[i / 4] >> (24 - 8 * (i % 4)));
    for (size_t i = 0, each = size / dims[0]; i < dims[0]; i++)
        memcpy(file + head + i * each, data + sample_of(i, dims[0], total) * each, each);
    sha256_add(sum, file, head + size);
    int rc = fs_publish_file(&fs_real, path, file, head + size, err);
    free(file);
    return rc;
}

int judge_store_evaluation(struct stage *s, struct err *err)
{
    char dir[PATH_MAX];
    uint8_t digest[SHA256_BYTES];
    const struct dataset *d = &s->eval_data;
    struct verdicts *all = &s->verdicts;
    struct page p = {0};
    uint32_t count = (uint32_t)MIN(d->count, (uint64_t)MAX(STORED_BYTES / d->sample_bytes, 1u));
    const uint32_t dims[] = {count, d->channels, d->height, d->width};
    if (s->job.spec.residency.count) /* they would go to registries, stores and servers */
        return 0;
    TRY(path_in(s->attempt_dir, "evaluation", dir, err));
    TRY(fs_mkdirs(&fs_real, dir, err));
    struct sha256 *sum = sha256_new();
    int rc = write_idx(dir, "images.idx", dims, 4, d->pixels, d->count, sum, err);
    if (rc == 0)
        rc = write_idx(dir, "labels.idx", dims, 1, d->labels, d->count, sum, err);
    sha256_end(sum, digest);
    TRY(rc);
    hex_of(digest, sizeof digest, all->evaluation_sha256);
    all->evaluation_samples = count;
    page_add(&p,
             "{\"version\":1,\"kind\":\"idx\",\"metric\":\"accuracy\",\"samples\":%u,\"sha256\":"
             "\"%s\"}\n",
             count, all->evaluation_sha256);
    return page_publish(&p, dir, "evaluation.json", err);
}
