/* RUN/export/result.json: merged into the run's report. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/training/prune.h"
#include "export/stage.h"

#define RESULT_MAX (1u << 20)

static void add_files(const struct stage *s, const char *name, const struct published *f,
                      bool evaluated, double accuracy, struct page *p)
{
    page_add(p, "{\"accuracy\":");
    page_number(p, evaluated, accuracy);
    page_add(p, ",\"bytes\":%lld,\"latency_ms\":", (long long)f->bytes);
    if (f->latency.p50 > 0)
        page_add(p, "{\"batch\":1,\"p50\":%.6g,\"p99\":%.6g,\"threads\":1}", f->latency.p50,
                 f->latency.p99);
    else
        page_add(p, "null"); /* a model without a graph does not run */
    page_add(p, ",\"path\":\"export/%s/%s%s\",\"sha256\":\"%s\"", name, f->file,
             *s->disk_dir ? CRYPT_SUFFIX : "", f->sha256);
}

static void add_bounds(const struct gate *g, struct page *p)
{
    page_add(p, "\"drop\":");
    page_number(p, true, g->drop);
    page_add(p, ",\"low95\":");
    page_number(p, true, g->low95);
    page_add(p, ",\"passed\":%s", g->passed ? "true" : "false");
}

static void add_gate(const struct stage *s, struct page *p)
{
    const struct gate *g = &stage_rung(s)->gate;
    page_add(p, "{");
    add_bounds(g, p);
    page_add(p, ",\"max_drop\":%.17g,\"metric\":\"%s\",\"rungs\":[", g->max_drop,
             s->verdicts.at[0].metric);
    for (unsigned i = 0; i < s->ladder.count; i++) {
        const struct rung *r = &s->ladder.rung[i];
        page_add(p, "%s{\"accuracy\":", i ? "," : "");
        page_number(p, true, r->eval.accuracy);
        page_add(p, ",\"name\":");
        page_quote(p, r->name);
        page_add(p, ",\"bytes\":");
        page_number(p, r->bytes > 0, (double)r->bytes);
        page_add(p, ",\"p50_ms\":");
        page_number(p, r->latency.p50 > 0, r->latency.p50);
        page_add(p, ",");
        add_bounds(&r->gate, p);
        page_add(p, "}");
    }
    page_add(p, "]}");
}

bool result_is_pruned(const struct stage *s, const struct layout *l, uint32_t tensor)
{
    return s->limited_pruning ? prune_cuts(l, tensor) : tensor_prunable(&l->tensors[tensor]);
}

double result_sparsity(const struct stage *s)
{
    const struct exported_model *m = &s->model;
    uint64_t zero = 0, total = 0;
    if (s->script.on)
        return s->script.last.sparsity;
    for (uint32_t k = 0; k < m->layout.tensor_count; k++) {
        const struct tensor_desc *t = &m->layout.tensors[k];
        bool pruned = result_is_pruned(s, &m->layout, k);
        for (uint64_t i = 0; pruned && i < t->elems; i++)
            zero += m->weights[t->offset + i] == 0;
        total += pruned ? t->elems : 0;
    }
    return total ? (double)zero / (double)total : NAN;
}

/* The report's `export`. */
void result_export(const struct stage *s, struct page *p)
{
    page_add(p, "{");
    verdicts_json(&s->verdicts, p);
    page_add(p, ",\"trained\":%s,\"float\":", stage_pruned(s) ? "\"export/trained\"" : "null");
    if (s->floats.done) {
        add_files(s, "float", &s->floats, s->evaluated, s->eval.accuracy, p);
        page_add(p, ",\"sparsity\":");
        page_number(p, stage_pruned(s), result_sparsity(s));
        page_add(p, "},");
    } else {
        page_add(p, "null,");
    }
    page_add(p, "\"gate\":");
    if (s->quantized)
        add_gate(s, p);
    else
        page_add(p, "null");
    page_add(p, ",\"quantized\":");
    if (s->integers.done) {
        add_files(s, "quantized", &s->integers, true, stage_rung(s)->eval.accuracy, p);
        page_add(p, ",\"rung\":");
        page_quote(p, stage_rung(s)->name);
        page_add(p, "}");
    } else {
        page_add(p, "null");
    }
    if (s->script.shrink)
        page_add(p, ",\"shrink\":%s", s->script.shrink);
    if (s->registered) {
        page_add(p, ",\"registered\":{\"model\":\"%s\",\"registry\":", s->job.spec.registry_model);
        page_quote(p, s->job.spec.registry);
        page_add(p, ",\"version\":%lld}", (long long)s->registered);
    }
    page_add(p, "}");
}

/* What a failed gate was decided on. */
static void add_decided(const struct stage *s, struct page *p)
{
    char eval[SHA256_HEX];
    hex_of(s->eval_data.sha256, SHA256_BYTES, eval);
    page_add(p, "\"gate_failed_on\":\"%llu/%u/%s/%s/%s\"", (unsigned long long)s->step,
             s->generation, s->exported_sha256, s->spec_sha256, eval);
}

static void add_missing(const struct stage *s, struct page *p)
{
    page_add(p, "{\"float\":null,\"gate\":null,\"quantized\":null,\"missing\":");
    page_quote(p, s->script.missing);
    page_add(p, "}");
}

static void add_hash(struct page *p, const char *key, const char *hash, const char *after)
{
    const char *quote = *hash ? "\"" : "";
    page_add(p, "\"%s\":%s%s%s%s", key, quote, *hash ? hash : "null", quote, after);
}

int result_publish(const struct stage *s, struct err *err)
{
    struct page p = {0};
    /* of this run's own weights: in a recovery run, `trained` is the teacher */
    const struct evaluation *own = s->job.spec.recovery.teacher ? &s->eval : &s->trained_eval;
    page_add(&p, "{\"eval_accuracy\":");
    page_number(&p, s->evaluated, own->accuracy);
    page_add(&p, ",\"eval_loss\":");
    page_number(&p, s->evaluated, own->loss);
    page_add(&p, ",\"export\":");
    if (s->verdicts.count)
        result_export(s, &p);
    else if (s->script.missing[0])
        add_missing(s, &p);
    else
        page_add(&p, "null");
    page_add(&p, ",");
    if (s->quantized && !stage_passed(s) && !verdicts_missed_limits(&s->verdicts)) {
        add_decided(s, &p);
        page_add(&p, ",");
    }
    add_hash(&p, "state_sha256", s->state_sha256, ",");
    add_hash(&p, "weights_sha256", s->weights_sha256, "}\n");
    return page_publish(&p, s->export_dir, "result.json", err);
}

bool result_is_of_failed_gate(const struct stage *s)
{
    char path[PATH_MAX];
    struct err ignored = ERR_INIT; /* without a result the stage simply does its work */
    struct page want = {0};
    void *text = NULL;
    size_t size;
    add_decided(s, &want);
    bool same = !want.failed && path_in(s->export_dir, "result.json", path, &ignored) == 0 &&
                fs_read_file(&fs_real, path, RESULT_MAX, &text, &size, &ignored) == 0 &&
                strstr(text, want.at) != NULL;
    free(text);
    page_free(&want);
    return same;
}
