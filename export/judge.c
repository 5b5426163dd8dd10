/* The verdicts that no script gives, and the stored evaluation of a built-in model. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/base.h"
#include "export/stage.h"

#define STORED_BYTES (256u << 20)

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

void judge_float(struct stage *s)
{
    const struct job_spec *spec = &s->job.spec;
    struct verdict *v =
        s->verdicts.count ? s->verdicts.at : add(s, "float", stage_pruned(s) ? "pruned" : "float");
    if (v->metric[0] && s->model.graph) {
        v->score = s->eval.accuracy;
        v->total = gate_decide(s->eval_data.labels, stage_with_trained(s), s->with_float,
                               s->eval_data.count, spec->seed, job_max_total_drop(spec));
        v->passed = v->total.passed;
        v->published = v->passed || !stage_pruned(s);
    }
    if (!v->metric[0] && stage_pruned(s))
        log_warn(&s->log,
                 "the gate cannot judge the pruned model, because it was not evaluated; compare it "
                 "with %s/trained before you use it",
                 s->export_dir);
}

void judge_quantized(struct stage *s)
{
    const struct rung *r = stage_rung(s);
    struct verdict *v = add(s, "quantized", r->name);
    v->quantized = true;
    v->passed = v->published = r->gate.passed;
    v->score = r->eval.accuracy;
    v->total = r->total;
    v->own = r->gate;
    v->own.passed = r->gate.low95 >= -r->gate.max_drop;
}

/* ---- RUN/export/evaluation; python/viaduct/compress/evaluation.py reads it ---- */
/* One sample of each of `count` equal stretches: the data may be sorted by class. Which one varies,
 * because it may also cycle through the classes. */
static uint64_t sample_of(uint64_t i, uint64_t count, uint64_t total)
{
    uint64_t first = i * total / count, end = (i + 1) * total / count;
    return first + ((i * 0x9e3779b9U) >> 16) % (end - first);
}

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
    int rc = fs_publish_shared(path, file, head + size, err);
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
