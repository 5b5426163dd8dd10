/* JSON read back: a model card (card/model-card.json) as a registry keeps it. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "export/json_read.h"
#include "export/registry/registry_db.h"
#include "export/stage.h"

#define RESULT_BYTES ((size_t)1 << 20)
#define TOTAL_DROP 0.02

static bool text(const json_t *o, const char *key, char *out, size_t size)
{
    const char *s = json_string_value(json_object_get(o, key));
    return s && snprintf(out, size, "%s", s) < (int)size;
}

static bool hash(const json_t *o, const char *key, char out[SHA256_HEX])
{
    uint8_t bytes[SHA256_BYTES];
    const char *s = json_string_value(json_object_get(o, key));
    if (!s || hex_read(s, bytes, sizeof bytes) < 0)
        return false;
    hex_of(bytes, sizeof bytes, out);
    return true;
}

static bool count(const json_t *o, const char *key, int64_t *out)
{
    const json_t *v = json_object_get(o, key);
    *out = json_integer_value(v);
    return json_is_integer(v) && *out >= 0;
}

static bool dimension(const json_t *list, size_t i, int64_t *out)
{
    *out = json_integer_value(json_array_get(list, i));
    return *out > 0 && *out <= 1 << 20;
}

static bool read_lineage(const json_t *l, struct registry_version *out)
{
    text(l, "job", out->job, sizeof out->job);
    text(l, "commit", out->commit, sizeof out->commit);
    hash(l, "data_sha256", out->data_sha256);
    return count(l, "step", &out->step) && count(l, "generation", &out->generation) &&
           hash(l, "spec_sha256", out->spec_sha256) &&
           hash(l, "weights_sha256", out->weights_sha256) &&
           hash(l, "exported_sha256", out->exported_sha256);
}

static bool is_file_name(const char *name)
{
    return *name && *name != '.' && !strchr(name, '/');
}

/* The cards of releases have no `served`: their model is an ONNX file. */
static bool read_earlier(const json_t *export, struct registry_version *out,
                         struct version_source *from)
{
    const char *kind = json_is_object(json_object_get(export, "quantized")) ? "quantized" : "float";
    const json_t *file = json_object_get(export, kind);
    snprintf(out->kind, sizeof out->kind, "%s", kind);
    snprintf(out->format, sizeof out->format, "onnx");
    snprintf(from->folder, sizeof from->folder, "%s", kind);
    snprintf(from->main_file, sizeof from->main_file, "model.onnx");
    out->accuracy = real(file, "accuracy");
    from->pruned_by_release = real(json_object_get(export, "float"), "sparsity") > 0;
    if (!hash(file, "sha256", out->sha256))
        return false;
    memcpy(from->main_sha256, out->sha256, SHA256_HEX);
    return count(file, "bytes", &out->bytes);
}

/* A version's own figures are those of its quantization, and hide what was removed before it. */
static void read_total(const json_t *export, struct version_source *from)
{
    const json_t *shrink = json_object_get(export, "shrink");
    const char *loss =
                   json_string_value(json_object_get(json_object_get(export, "served"), "text")),
               *cut = json_string_value(json_object_get(shrink, "summary"));
    double sparsity = real(json_object_get(export, "float"), "sparsity");
    char pruned[64] = "", line[2 * REGISTRY_REASON_MAX];
    if (!loss || !(json_is_object(shrink) || sparsity > 0))
        return;
    if (sparsity > 0)
        snprintf(pruned, sizeof pruned, "pruned to a sparsity of %.2f", sparsity);
    cut = cut && *cut ? cut : pruned;
    snprintf(line, sizeof line, "%s%s%s", loss, *cut ? "; " : "", cut);
    text_shorten(from->total, sizeof from->total, line);
}

static bool read_served(const json_t *export, struct registry_version *out,
                        struct version_source *from)
{
    const json_t *served = json_object_get(export, "served"),
                 *evaluation = json_object_get(export, "evaluation");
    snprintf(out->kind, sizeof out->kind, "%s",
             json_is_true(json_object_get(served, "quantized")) ? "quantized" : "float");
    text(served, "method", out->method, sizeof out->method);
    text(served, "base_model", out->base_model, sizeof out->base_model);
    text(served, "metric", out->metric, sizeof out->metric);
    out->score = real(served, "score");
    text(json_object_get(served, "server"), "text", from->measured, sizeof from->measured);
    read_total(export, from);
    const char *warning = json_string_value(json_object_get(export, "warning"));
    text_shorten(from->warning, sizeof from->warning, warning ? warning : "");
    if (!text(served, "format", out->format, sizeof out->format) ||
        !text(served, "folder", from->folder, sizeof from->folder) ||
        !text(served, "file", from->main_file, sizeof from->main_file))
        return false;
    const json_t *file = registry_is_onnx(out) ? json_object_get(export, from->folder) : NULL;
    out->accuracy = strcmp(out->metric, "accuracy") == 0 ? out->score : real(file, "accuracy");
    if (!hash(served, "sha256", from->main_sha256))
        hash(file, "sha256", from->main_sha256);
    return is_file_name(from->folder) && is_file_name(from->main_file) &&
           (!json_is_object(evaluation) || hash(evaluation, "sha256", out->evaluation_sha256));
}

/* Language models have no tensors that a client must know. */
static bool read_interface(const json_t *card, struct registry_version *out)
{
    const json_t *in = json_object_get(json_object_get(card, "input"), "shape"),
                 *logits = json_object_get(json_object_get(card, "output"), "shape");
    return !registry_is_onnx(out) ||
           (dimension(in, 1, &out->channels) && dimension(in, 2, &out->height) &&
            dimension(in, 3, &out->width) && dimension(logits, 1, &out->classes)) ||
           text(card, "signature", out->signature, sizeof out->signature);
}

static bool has_only_safetensors(const json_t *export)
{
    const json_t *models = json_object_get(export, "models");
    const char *format = json_string_value(json_object_get(json_array_get(models, 0), "format"));
    return json_array_size(models) == 1 && format && strcmp(format, "safetensors") == 0 &&
           json_array_size(json_object_get(export, "rejected")) == 0;
}

static int read_card(const json_t *card, struct registry_version *out, struct version_source *from,
                     struct err *err)
{
    const json_t *export = json_object_get(card, "export"), *gate = json_object_get(export, "gate"),
                 *served = json_object_get(export, "served");
    out->accuracy_float = real(json_object_get(export, "float"), "accuracy");
    text(card, "changed_serve", out->serve, sizeof out->serve);
    out->drop = real(gate, "drop");
    out->low95 = real(gate, "low95");
    out->max_drop = real(gate, "max_drop");
    if (!served && json_is_object(gate) && !json_is_true(json_object_get(gate, "passed")))
        return err_set(
            err, ERR_JOB,
            "its gate failed: accuracy dropped by %.4f with a lower 95 %% bound of %+.4f, and "
            "export.gate.max_drop is %g; only models that pass the gate can be registered",
            out->drop, out->low95, out->max_drop);
    if (json_is_null(served) && has_only_safetensors(export))
        return err_set(err, ERR_JOB,
                       "its export has only safetensors, which no server loads. First run "
                       "`viaduct export RUN 'export.to=[onnx]'`, or the same with huggingface for "
                       "a model of transformers");
    if (json_is_null(served))
        return err_set(err, ERR_JOB,
                       "its gate failed or could not judge it, or export.to names no format that a "
                       "server loads; see model-card.md beside this file");
    if (!text(card, "name", out->model, sizeof out->model) ||
        !(served ? read_served(export, out, from) : read_earlier(export, out, from)) ||
        !read_interface(card, out) || !read_lineage(json_object_get(card, "lineage"), out))
        return err_set(err, ERR_CORRUPT,
                       "its model card is incomplete, perhaps because an earlier version of "
                       "viaduct wrote it; export the model again");
    return 0;
}

int registry_card_decode(const void *bytes, size_t size, struct registry_version *out,
                         struct version_source *from, struct err *err)
{
    json_error_t why;
    json_t *card = json_loadb(bytes, size, JSON_REJECT_DUPLICATES, &why);
    if (!card)
        return err_set(err, ERR_CORRUPT, "line %d is not valid JSON: %s", why.line, why.text);
    *out = (struct registry_version){.drop = NAN, .low95 = NAN, .max_drop = NAN, .score = NAN};
    *from = (struct version_source){0};
    int rc = read_card(card, out, from, err);
    json_decref(card);
    return rc;
}

int version_check_pruned(const char *run, const struct registry_version *v, struct err *err)
{
    char path[PATH_MAX];
    void *bytes;
    size_t size;
    if (snprintf(path, sizeof path, "%s/export/result.json", run) >= (int)sizeof path)
        return err_set(err, ERR_USAGE, "the path %.200s is too long", run);
    TRY(fs_read_file(&fs_real, path, RESULT_BYTES, &bytes, &size, err));
    json_t *result = json_loadb(bytes, size, 0, NULL);
    double trained = real(result, "eval_accuracy");
    json_decref(result);
    free(bytes);
    if (trained - v->accuracy <= TOTAL_DROP)
        return 0;
    return err_set(err, ERR_JOB,
                   "an earlier version of viaduct pruned this model, and %s. Let the gate judge it "
                   "with `viaduct export %s`",
                   isnan(trained - v->accuracy) ? "did not evaluate it"
                                                : "it lost more than 2 points of accuracy",
                   SHELL_WORD(run));
}

int registry_comparison_decode(const void *bytes, size_t size, struct comparison *out,
                               struct err *err)
{
    json_t *o = json_loadb(bytes, size, JSON_REJECT_DUPLICATES, NULL);
    const char *error = json_string_value(json_object_get(o, "error"));
    *out = (struct comparison){.candidate = real(o, "candidate"),
                               .champion = real(o, "champion"),
                               .gate = {json_is_true(json_object_get(o, "passed")), real(o, "drop"),
                                        real(o, "low95"), real(o, "max_drop")}};
    int rc = 0;
    if (error)
        rc = err_set(err, ERR_JOB, "%s", error);
    else if (!text(o, "metric", out->metric, sizeof out->metric) ||
             !count(o, "samples", &out->samples))
        rc = err_set(err, ERR_CORRUPT, "the comparison printed no result");
    json_decref(o);
    return rc;
}
