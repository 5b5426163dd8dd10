/* What a script answers to the stage (python/viaduct/compress/pipeline.py). */
#include <math.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "export/json_read.h"
#include "export/stage.h"

static const char *string(const json_t *o, const char *key)
{
    const char *s = json_string_value(json_object_get(o, key));
    return s ? s : "";
}

static bool truth(const json_t *o, const char *key)
{
    return json_is_true(json_object_get(o, key));
}

static int64_t count(const json_t *o, const char *key)
{
    return MAX(json_integer_value(json_object_get(o, key)), 0);
}

/* words: ends with NULL. Some of them become parts of paths. */
static bool one_of(const char *word, const char *const *words, char *out, size_t size)
{
    for (; *words; words++)
        if (strcmp(word, *words) == 0)
            return snprintf(out, size, "%s", word) >= 0;
    return false;
}
#define ONE_OF(o, key, out, ...) \
    one_of(string(o, key), (const char *const[]){__VA_ARGS__, NULL}, out, sizeof(out))

bool script_framework(const char *model_json)
{
    json_t *o = json_loads(model_json, 0, NULL);
    bool named = json_is_string(json_object_get(o, "framework"));
    json_decref(o);
    return named;
}

static struct evaluation scores_of(const json_t *o)
{
    /* a metric of the script's own stands in the place of the accuracy */
    return (struct evaluation){
        .loss = real(o, "loss"),
        .accuracy = real(o, isnan(real(o, "accuracy")) ? "score" : "accuracy"),
        .samples = (uint64_t)count(o, "samples")};
}

static struct latency latency_of(const json_t *o)
{
    const json_t *ms = json_object_get(o, "latency_ms");
    return json_is_object(ms) ? (struct latency){real(ms, "p50"), real(ms, "p99")}
                              : (struct latency){0, 0};
}

static struct speed speed_of(const json_t *o)
{
    struct speed s = {.ms = real(o, "ms"), .per_token = strcmp(string(o, "per"), "token") == 0};
    text_shorten(s.engine, sizeof s.engine, string(o, "engine"));
    return s;
}

static struct gate gate_of(const json_t *o)
{
    return (struct gate){truth(o, "passed"), real(o, "drop"), real(o, "low95"),
                         real(o, "max_drop")};
}

static void read_server(const json_t *o, struct in_server *out)
{
    const char *outcome = string(o, "outcome");
    *out = (struct in_server){.outcome = strcmp(outcome, "passed") == 0   ? REGISTRY_PASSED
                                         : strcmp(outcome, "failed") == 0 ? REGISTRY_FAILED
                                                                          : REGISTRY_UNKNOWN,
                              .stand_in = truth(o, "stand_in"),
                              .score = real(o, "score"),
                              .p50_ms = real(o, "p50_ms"),
                              .p99_ms = real(o, "p99_ms"),
                              .samples = count(o, "samples"),
                              .memory_bytes = count(o, "memory_bytes")};
    text_shorten(out->text, sizeof out->text, string(o, "text"));
    text_shorten(out->name, sizeof out->name, string(o, "server"));
    ONE_OF(o, "metric", out->metric, "accuracy", "perplexity");
}

static bool read_verdict(const json_t *o, struct verdict *v)
{
    *v = (struct verdict){.quantized = truth(o, "quantized"),
                          .passed = truth(o, "passed"),
                          .published = truth(o, "published"),
                          .bytes = count(o, "bytes"),
                          .score = real(o, "value"),
                          .trained_score = real(o, "trained_value"),
                          .total = gate_of(json_object_get(o, "total")),
                          .own = gate_of(json_object_get(o, "gate")),
                          .speed = speed_of(json_object_get(o, "speed"))};
    text_shorten(v->method, sizeof v->method, string(o, "method"));
    if (json_is_object(json_object_get(o, "server")))
        read_server(json_object_get(o, "server"), &v->server);
    ONE_OF(o, "metric", v->metric, "accuracy", "perplexity", "loss", "custom");
    return ONE_OF(o, "folder", v->folder, "float", "quantized", "huggingface", "gguf",
                  "compressed-tensors") &&
           ONE_OF(o, "format", v->format, "onnx", "safetensors", "huggingface", "gguf",
                  "compressed-tensors") &&
           ONE_OF(o, "file", v->file, "model.onnx", "model.safetensors", "model.gguf",
                  "config.json", "adapter_model.safetensors");
}

/* The report has the ways to quantize the ONNX file as the rungs of its `gate`, too. */
static void add_rung(const json_t *o, const struct verdict *v, struct ladder *l)
{
    struct rung *r = &l->rung[l->count];
    *r = (struct rung){.eval = scores_of(o), .gate = v->own, .total = v->total, .bytes = v->bytes};
    r->latency.p50 = v->speed.ms;
    memcpy(r->name, v->method, sizeof r->name);
    r->gate.passed = v->passed;
    const struct gate *best = &l->rung[l->chosen].gate;
    if (v->published || (!best->passed && r->gate.low95 > best->low95))
        l->chosen = l->count;
    l->count++;
}

static int read_verdicts(const json_t *o, struct stage *s, struct err *err)
{
    struct verdicts *all = &s->verdicts;
    uint8_t digest[SHA256_BYTES];
    const json_t *models = json_object_get(o, "models"), *stored = json_object_get(o, "evaluation");
    if (json_array_size(models) > VERDICTS_MAX)
        return err_set(err, ERR_CORRUPT, "the answer of the script has too many models");
    s->ladder.count = s->ladder.chosen = all->count = 0;
    for (size_t i = 0; i < json_array_size(models); i++) {
        struct verdict *v = &all->at[i];
        if (!read_verdict(json_array_get(models, i), v))
            return err_set(err, ERR_CORRUPT,
                           "the answer of the script names an unknown format; use the Python "
                           "package of this version of viaduct");
        if (strcmp(v->folder, "quantized") == 0)
            add_rung(json_array_get(models, i), v, &s->ladder);
        all->count++;
    }
    s->quantized = s->ladder.count > 0;
    text_shorten(all->base_model, sizeof all->base_model, string(o, "base_model"));
    text_shorten(all->failure, sizeof all->failure, string(o, "failure"));
    text_shorten(all->unjudged, sizeof all->unjudged, string(o, "unjudged"));
    text_shorten(all->warning, sizeof all->warning, string(o, "warning"));
    all->on_training_samples = truth(o, "on_training_samples");
    all->trained_bytes = count(o, "trained_bytes");
    all->trained_speed = speed_of(json_object_get(o, "trained_speed"));
    if (hex_read(string(stored, "sha256"), digest, sizeof digest) == 0) {
        hex_of(digest, sizeof digest, all->evaluation_sha256);
        all->evaluation_samples = (uint64_t)count(stored, "samples");
    }
    return 0;
}

/* A copy has no tensors of its own, so the saved file's hash stands for the weights. */
static int read_saved(const json_t *o, struct stage *s, struct err *err)
{
    uint8_t digest[SHA256_BYTES];
    const json_t *saved = json_object_get(o, "saved");
    struct saved_file *out = &s->verdicts.saved;
    if (hex_read(string(saved, "sha256"), digest, sizeof digest) < 0)
        return err_set(err, ERR_CORRUPT, "the answer of the export names no saved model");
    hex_of(digest, sizeof digest, s->weights_sha256);
    memcpy(s->exported_sha256, s->weights_sha256, SHA256_HEX);
    text_shorten(out->path, sizeof out->path, string(saved, "path"));
    text_shorten(out->left_out, sizeof out->left_out, string(saved, "left_out"));
    s->trained_steps = out->step = (uint64_t)count(saved, "step");
    out->on_generated_text = truth(o, "on_generated_text");
    return 0;
}

static int read_answer(const json_t *o, struct stage *s, struct err *err)
{
    char error[520]; /* with the words before it, it fits the text of an event */
    if (json_is_string(json_object_get(o, "error"))) {
        text_shorten(error, sizeof error, string(o, "error"));
        return err_set(err, ERR_JOB, "%s", error);
    }
    snprintf(s->script.signature, sizeof s->script.signature, "%s", string(o, "signature"));
    if (s->is_trial)
        return *string(o, "untried") ? err_set(err, ERR_TEMPORARY, "%s", string(o, "untried")) : 0;
    if (s->job.spec.recovery.teacher && !json_is_object(json_object_get(o, "shrink")))
        return err_set(err, ERR_JOB,
                       "the script did not make a recovery run, so nothing is published; use the "
                       "Python package of this version of viaduct");
    const json_t *eval = json_object_get(o, "eval"), *trained = json_object_get(o, "trained");
    if (s->job.spec.mode == MODE_TORCHRUN)
        TRY(read_saved(o, s, err));
    TRY(read_verdicts(o, s, err));
    text_shorten(s->verdicts.uncompared, sizeof s->verdicts.uncompared, string(o, "uncompared"));
    s->evaluated = json_is_object(eval);
    s->eval = scores_of(eval);
    s->trained_eval = json_is_object(trained) ? scores_of(trained) : s->eval;
    s->floats.latency = latency_of(json_object_get(o, "float"));
    s->integers.latency = latency_of(json_object_get(o, "quantized"));
    s->script.pretrained = truth(o, "pretrained");
    s->script.trained_pretrained = truth(o, "trained_pretrained");
    s->script.difference = real(json_object_get(o, "float"), "difference");
    if (json_is_object(json_object_get(o, "shrink")))
        s->script.shrink = json_dumps(json_object_get(o, "shrink"), JSON_COMPACT);
    if (json_is_object(json_object_get(o, "tensors")))
        s->script.tensors = json_dumps(json_object_get(o, "tensors"), JSON_COMPACT);
    const json_t *sizes = json_object_get(o, "sizes");
    if (json_is_object(sizes))
        s->script.sizes = json_dumps(sizes, JSON_COMPACT);
    text_shorten(s->script.sizes_text, sizeof s->script.sizes_text, string(sizes, "text"));
    return 0;
}

int script_answer_decode(const void *text, size_t size, struct stage *s, struct err *err)
{
    json_error_t why;
    json_t *o = json_loadb(text, size, JSON_REJECT_DUPLICATES, &why);
    int rc =
        json_is_object(o)
            ? read_answer(o, s, err)
            : err_set(err, ERR_CORRUPT, "the answer of the script is not valid JSON: %s", why.text);
    json_decref(o);
    return rc;
}

int server_answer_decode(const void *text, size_t size, struct in_server *out, struct err *err)
{
    json_t *o = json_loadb(text, size, JSON_REJECT_DUPLICATES, NULL);
    read_server(o, out);
    int rc = out->text[0] ? 0
                          : err_set(err, ERR_FAILED, "%s",
                                    *string(o, "error") ? string(o, "error") : "no valid answer");
    json_decref(o);
    return rc;
}
