#include "run/live/live_export.h"

#include <math.h>
#include <string.h>

#include "lib/base/text/size_text.h"

void live_print_saved(FILE *out, const json_t *export)
{
    const json_t *saved = json_object_get(export, "saved");
    const char *missing = json_string_value(json_object_get(export, "missing")),
               *path = json_string_value(json_object_get(saved, "path"));
    const char *warning = json_string_value(json_object_get(export, "warning"));
    if (warning)
        fprintf(out, "  %-18s %s\n", "export warning", warning);
    if (missing)
        fprintf(out, "  %-18s %s\n", "not exported", missing);
    if (path)
        fprintf(out, "  %-18s %s, of step %.0f\n", "saved model", path,
                json_number_value(json_object_get(saved, "step")));
    const char *left_out = json_string_value(json_object_get(saved, "left_out"));
    if (left_out)
        fprintf(out, "  %-18s %s\n", "left out", left_out);
    if (json_is_true(json_object_get(export, "on_generated_text")))
        fprintf(out, "  %-18s text that this model wrote; export.script can give your samples\n",
                "judged on");
}

static const char *string(const json_t *o, const char *key)
{
    const char *text = json_string_value(json_object_get(o, key));
    return text ? text : "";
}

static double number(const json_t *o, const char *key)
{
    const json_t *value = json_object_get(o, key);
    return json_is_number(value) ? json_number_value(value) : NAN;
}

struct row {
    const char *name, *metric;
    double bytes, score;
    const json_t *speed;
    bool on_plain_text;
};

static void print_row(FILE *out, const char *label, const struct row *r)
{
    char size[SIZE_TEXT_BYTES] = "", quality[64] = "not scored";
    if (r->bytes > 0)
        size_text(r->bytes, size);
    if (*r->metric && isfinite(r->score))
        (void)snprintf(quality, sizeof quality, "%.12s %.4f%s",
                       strcmp(r->metric, "custom") == 0 ? "score" : r->metric, r->score,
                       r->on_plain_text ? " on plain text" : "");
    fprintf(out, "  %-18s %-12s %9s, %s, ", label, r->name, size, quality);
    if (number(r->speed, "ms") > 0)
        fprintf(out, "%.3g ms per %s in %s\n", number(r->speed, "ms"), string(r->speed, "per"),
                string(r->speed, "engine"));
    else
        fprintf(out, "not timed\n");
}

/* Prints the accuracies in the report of an earlier release, which has no list of models. */
static void print_earlier(FILE *out, const json_t *export)
{
    const double floats = number(json_object_get(export, "float"), "accuracy"),
                 quantized = number(json_object_get(export, "quantized"), "accuracy");
    if (isfinite(floats))
        fprintf(out, "  %-18s %.4f\n", "float accuracy", floats);
    if (isfinite(quantized))
        fprintf(out, "  %-18s %.4f\n", "quantized accuracy", quantized);
}

void live_print_files(FILE *out, const char *run_dir, const json_t *export)
{
    const json_t *models = json_object_get(export, "models"), *first = json_array_get(models, 0),
                 *faster = json_object_get(export, "faster");
    const bool has_original = first && strcmp(string(first, "method"), "float") != 0;
    if (!models)
        print_earlier(out, export);
    if (has_original)
        print_row(out, "files",
                  &(struct row){.name = *string(export, "uncompared") ? "as loaded" : "as trained",
                                .metric = string(first, "metric"),
                                .bytes = number(export, "trained_bytes"),
                                .score = number(first, "trained_score"),
                                .speed = json_object_get(export, "trained_speed")});
    for (size_t i = 0; i < json_array_size(models); i++) {
        const json_t *m = json_array_get(models, i);
        print_row(out, i || has_original ? "" : "files",
                  &(struct row){.name = string(m, "folder"),
                                .metric = string(m, "metric"),
                                .bytes = number(m, "bytes"),
                                .score = number(m, "score"),
                                .speed = json_object_get(m, "speed"),
                                .on_plain_text = strcmp(string(m, "format"), "gguf") == 0});
    }
    const char *best = string(faster ? faster : json_object_get(export, "served"), "folder");
    if (*best)
        fprintf(out, "  %-18s %s/export/%s\n", "to serve", run_dir, best);
    if (faster)
        fprintf(out, "  %-18s %s\n", "", string(faster, "text"));
}

void live_print_registered(FILE *out, const json_t *export)
{
    const json_t *registered = json_object_get(export, "registered");
    const char *model = json_string_value(json_object_get(registered, "model")),
               *registry = json_string_value(json_object_get(registered, "registry"));
    if (model && registry)
        fprintf(out, "  %-18s %s version %.0f in %s\n", "registered", model,
                json_number_value(json_object_get(registered, "version")), registry);
}
