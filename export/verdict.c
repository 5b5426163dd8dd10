#include "export/verdict.h"

#include <math.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"

const struct verdict *verdicts_published(const struct verdicts *all, const char *folder)
{
    for (const struct verdict *v = all->at; v < all->at + all->count; v++)
        if (v->published && strcmp(v->folder, folder) == 0)
            return v;
    return NULL;
}

/* Whether another way to write its format has passed. */
static bool is_replaced(const struct verdicts *all, const struct verdict *v)
{
    const struct verdict *chosen = verdicts_published(all, v->folder);
    return chosen && chosen->passed;
}

static bool asked_server(const struct verdicts *all)
{
    for (const struct verdict *v = all->at; v < all->at + all->count; v++)
        if (v->server.text[0])
            return true;
    return false;
}

/* The smallest model that has missed serve.limits with no other in its place, or NULL. */
static const struct verdict *missed_limits(const struct verdicts *all)
{
    const struct verdict *best = NULL;
    for (const struct verdict *v = all->at; v < all->at + all->count; v++)
        if (v->server.text[0] && v->server.outcome == REGISTRY_FAILED && !is_replaced(all, v) &&
            (!best || v->bytes < best->bytes))
            best = v;
    return best;
}

bool verdicts_missed_limits(const struct verdicts *all)
{
    return missed_limits(all) != NULL;
}

bool verdicts_unjudged(const struct verdicts *all)
{
    for (const struct verdict *v = all->at; v < all->at + all->count; v++)
        if (!v->metric[0] && (v->quantized || strcmp(v->method, "float") != 0))
            return true;
    return false;
}

const struct verdict *verdicts_failed(const struct verdicts *all)
{
    const struct verdict *best = NULL;
    if (verdicts_missed_limits(all))
        return missed_limits(all);
    for (const struct verdict *v = all->at; v < all->at + all->count; v++) {
        if (v->passed || is_replaced(all, v))
            continue;
        if (!best || (strcmp(best->folder, v->folder) == 0 &&
                      (v->total.low95 > best->total.low95 || isnan(best->total.low95))))
            best = v;
    }
    return best;
}

/* Not by size: the format decides the server and its API, so it must be the same in each run. */
static unsigned preference(const struct verdict *v)
{
    static const char *const formats[] = {"onnx", "huggingface", "compressed-tensors", "gguf"};
    for (unsigned i = 0; v->published && i < ARRAY_LEN(formats); i++)
        if (strcmp(v->format, formats[i]) == 0)
            return 1 + i + (v->quantized ? (unsigned)ARRAY_LEN(formats) : 0);
    return 0;
}

const struct verdict *verdicts_served(const struct verdicts *all)
{
    const struct verdict *best = NULL;
    if (all->failure[0] || verdicts_failed(all) || verdicts_unjudged(all))
        return NULL;
    for (const struct verdict *v = all->at; v < all->at + all->count; v++)
        if (preference(v) > (best ? preference(best) : 0))
            best = v;
    return best;
}

const struct verdict *verdicts_faster(const struct verdicts *all)
{
    constexpr double noise = 1.05;
    const struct verdict *served = verdicts_served(all), *best = NULL;
    if (!served || !served->quantized)
        return NULL;
    for (const struct verdict *v = all->at; v < all->at + all->count; v++)
        if (preference(v) && !v->quantized && v->speed.ms > 0 &&
            v->speed.per_token == served->speed.per_token &&
            noise * v->speed.ms < served->speed.ms && (!best || v->speed.ms < best->speed.ms))
            best = v;
    return best;
}

/* ---- for people ---- */
/* "" unless the quantized model is the slower one. */
static const char *slower_text(const struct verdicts *all, char out[VERDICT_TEXT_BYTES])
{
    const struct verdict *faster = verdicts_faster(all), *served = verdicts_served(all);
    if (!faster || !served)
        return "";
    snprintf(out, VERDICT_TEXT_BYTES,
             "The quantized file is slower than the one in export/%s on the machine of the export: "
             "%.3g ms against %.3g ms per %s. It has %.0f %% of the bytes, and the registry takes "
             "it. To register the faster file, export without %s.",
             faster->folder, served->speed.ms, faster->speed.ms,
             served->speed.per_token ? "token" : "sample",
             100 * (double)served->bytes / (double)MAX(faster->bytes, (int64_t)1),
             strcmp(served->format, "onnx") == 0 ? "export.quantize" : served->format);
    return out;
}

/* Whether the float model is another one than the model as trained. */
static bool has_original(const struct verdicts *all)
{
    return all->count && strcmp(all->at[0].method, "float") != 0;
}

static const char *trained_quality(const struct verdict *v, char out[VERDICT_TEXT_BYTES])
{
    snprintf(out, VERDICT_TEXT_BYTES, "%s %.4g",
             strcmp(v->metric, "custom") == 0 ? "the script's metric" : v->metric,
             v->trained_score);
    return v->metric[0] ? out : "";
}

static bool is_by_max_drop(const struct verdict *v)
{
    return v->quantized && v->total.passed && !v->own.passed;
}

void registry_change_text(const char *metric, double drop, double low95, double max_drop,
                          char out[REGISTRY_CHANGE_BYTES])
{
    if (strcmp(metric, "perplexity") == 0 || strcmp(metric, "loss") == 0)
        snprintf(out, REGISTRY_CHANGE_BYTES,
                 "loss %+.2f %%, upper 95 %% bound %+.2f %%, allowed %+.2f %%", 100 * drop,
                 0 - 100 * low95, 100 * max_drop);
    else
        snprintf(out, REGISTRY_CHANGE_BYTES, "change %+.4f, lower 95 %% bound %+.4f, allowed %+.4f",
                 0 - drop, low95, 0 - max_drop);
}

/* Only a model that was wholly compared with the record is known to be the one that trained. */
static const char *original(const struct verdicts *all)
{
    return all->uncompared[0] ? "as loaded" : "as trained";
}

/* "perplexity 10.06, as trained 9.99; loss +0.30 % ...", with the limit that decided. */
static void verdict_text(const struct verdicts *all, const struct verdict *v,
                         char out[VERDICT_TEXT_BYTES])
{
    const struct gate *g = is_by_max_drop(v) ? &v->own : &v->total;
    const char *name = strcmp(v->metric, "custom") == 0 ? "the script's metric" : v->metric,
               *against = is_by_max_drop(v) ? "against the float model, " : "";
    if (!v->metric[0]) {
        snprintf(out, VERDICT_TEXT_BYTES, "not judged, because it was not evaluated");
        return;
    }
    size_t n = (size_t)snprintf(out, VERDICT_TEXT_BYTES, "%s %.4g%s, %s %.4g; %s", name, v->score,
                                strcmp(v->format, "gguf") == 0 ? " on plain text" : "",
                                original(all), v->trained_score, against);
    char change[REGISTRY_CHANGE_BYTES];
    registry_change_text(v->metric, g->drop, g->low95, g->max_drop, change);
    snprintf(out + n, VERDICT_TEXT_BYTES - n, "%s", change);
}

static const char *way_out(const struct verdict *v, bool recovered)
{
    bool pruned = strcmp(v->method, "pruned") == 0;
    if (recovered && v->quantized)
        return "change export.quantize, export.shrink or export.recover";
    if (recovered && pruned)
        return "remove less (export.shrink, export.prune) or raise export.recover.steps";
    return v->quantized ? "change or remove export.quantize"
           : pruned     ? "prune less or for more epochs"
                        : "choose another format";
}

int verdicts_check(const struct verdicts *all, const char *kept, bool recovered, struct err *err)
{
    char text[VERDICT_TEXT_BYTES];
    const struct verdict *v = verdicts_failed(all);
    if (!v)
        return all->failure[0] ? err_set(err, ERR_JOB, "%s. The uncompressed model is in %s",
                                         all->failure, kept)
                               : 0;
    if (verdicts_missed_limits(all))
        return err_set(err, ERR_JOB,
                       "the gate failed: %s (%.80s) misses serve.limits %s. The uncompressed model "
                       "is in %s. Change serve.limits or export.quantize with `viaduct export RUN "
                       "KEY=VALUE`%s",
                       v->format, v->method, v->server.text, kept,
                       recovered ? ", or change export.shrink or export.recover" : "");
    verdict_text(all, v, text);
    return err_set(
        err, ERR_JOB,
        "the gate failed: %s, %s (%.80s), has %s by export.gate.%s. The uncompressed model "
        "is in %s. Allow a larger drop with `viaduct export RUN KEY=VALUE`, evaluate on "
        "more samples, or %s",
        v->quantized ? "the best of the quantized models" : "the float model", v->format, v->method,
        text, is_by_max_drop(v) ? "max_drop" : "max_total_drop", kept, way_out(v, recovered));
}

static const char *outcome(const struct verdict *v)
{
    if (v->server.text[0] && v->server.outcome == REGISTRY_FAILED)
        return "misses serve.limits";
    return !v->passed ? "failed" : v->published ? "published" : "passed, but larger";
}

static const char *speed_text(const struct speed *s, char out[VERDICT_TEXT_BYTES])
{
    snprintf(out, VERDICT_TEXT_BYTES, "%.3g ms per %s in %s", s->ms,
             s->per_token ? "token" : "sample", s->engine);
    return s->ms > 0 ? out : "";
}

#define LEFT_OUT "The program saved more beside the weights, which the export leaves out: "

#define TWO_TEXTS                                                                           \
    "llama.cpp scores the samples as one plain text, without special tokens and masks. So " \
    "compare the perplexity of gguf only with the other one in the same row."

static bool has_two_texts(const struct verdicts *all)
{
    for (const struct verdict *v = all->at; v < all->at + all->count; v++)
        if (strcmp(v->format, "gguf") == 0 && v->metric[0])
            return true;
    return false;
}

static const char *remark(const struct verdicts *all)
{
    if (verdicts_unjudged(all))
        return "The gate could not judge the compressed model, so it cannot be registered. ";
    if (all->saved.on_generated_text)
        return "Without evaluation data, the gate used text that the saved model wrote. ";
    return all->on_training_samples ? "Without evaluation data, the gate used training samples. "
                                    : "";
}

static void markdown_line(const char *words, const char *text, const char *end, struct page *p)
{
    page_add(p, "\n%s", words);
    page_markdown(p, text);
    page_add(p, "%s\n", end);
}

static void markdown_row(const char *format, const char *method, int64_t bytes,
                         const struct speed *speed, const char *quality, const char *result,
                         struct page *p)
{
    char text[VERDICT_TEXT_BYTES];
    page_add(p, "| %s | ", format);
    page_markdown(p, method);
    page_add(p, " | %lld | ", (long long)bytes);
    page_markdown(p, speed_text(speed, text));
    page_add(p, " | %s | %s |\n", quality, result);
}

void verdicts_markdown(const struct verdicts *all, struct page *p)
{
    char text[VERDICT_TEXT_BYTES];
    if (all->warning[0])
        markdown_line("**Warning.** ", all->warning, "", p);
    page_add(p,
             "\n## Against the model %s\n\n| format | method | bytes | on one thread | "
             "quality | result |\n| --- | --- | --- | --- | --- | --- |\n",
             original(all));
    if (has_original(all))
        markdown_row("", original(all), all->trained_bytes, &all->trained_speed,
                     trained_quality(all->at, text), "kept", p);
    for (const struct verdict *v = all->at; v < all->at + all->count; v++) {
        verdict_text(all, v, text);
        markdown_row(v->format, v->method, v->bytes, &v->speed, text, outcome(v), p);
    }
    if (*slower_text(all, text))
        page_add(p, "\n%s\n", text);
    if (*remark(all))
        markdown_line(remark(all), all->unjudged, "", p);
    if (has_two_texts(all))
        page_add(p, "\n" TWO_TEXTS "\n");
    if (all->uncompared[0])
        page_add(p, "\n%s\n", all->uncompared);
    if (all->saved.left_out[0])
        markdown_line(LEFT_OUT, all->saved.left_out, ".", p);
    if (all->base_model[0])
        markdown_line("Base model: ", all->base_model, ".", p);
    if (asked_server(all))
        page_add(p, "\n## In the server\n");
    for (const struct verdict *v = all->at; v < all->at + all->count; v++)
        if (v->server.text[0]) {
            page_add(p, "\n%s (", v->format);
            page_markdown(p, v->method);
            page_add(p, "), ");
            page_markdown(p, v->server.text);
            page_add(p, ".\n");
        }
}

static void paragraph(const char *words, const char *code, struct page *p)
{
    if (!*code)
        return;
    page_add(p, "<p>%s<code>", words);
    page_escape(p, code);
    page_add(p, "</code>.</p>");
}

void verdicts_html(const struct verdicts *all, struct page *p)
{
    char text[VERDICT_TEXT_BYTES];
    if (all->warning[0]) {
        page_add(p, "<p><b>Warning.</b> ");
        page_escape(p, all->warning);
        page_add(p, "</p>");
    }
    page_add(p,
             "<h2>Against the model %s</h2><table><tr><th>format</th><th>method</th>"
             "<th>bytes</th><th>on one thread</th><th>quality</th><th>result</th></tr>",
             original(all));
    if (has_original(all)) {
        page_add(p, "<tr><td></td><td>%s</td><td>%lld</td><td>", original(all),
                 (long long)all->trained_bytes);
        page_escape(p, speed_text(&all->trained_speed, text));
        page_add(p, "</td><td>%s</td><td>kept</td></tr>", trained_quality(all->at, text));
    }
    for (const struct verdict *v = all->at; v < all->at + all->count; v++) {
        page_add(p, "<tr><td>%s</td><td>", v->format);
        page_escape(p, v->method);
        page_add(p, "</td><td>%lld</td><td>", (long long)v->bytes);
        page_escape(p, speed_text(&v->speed, text));
        page_add(p, "</td><td>");
        verdict_text(all, v, text);
        page_escape(p, text);
        page_add(p, "</td><td>%s</td></tr>", outcome(v));
    }
    page_add(p, "</table>");
    if (*slower_text(all, text))
        page_add(p, "<p>%s</p>", text);
    if (*remark(all)) {
        page_add(p, "<p>%s", remark(all));
        page_escape(p, all->unjudged);
        page_add(p, "</p>");
    }
    if (has_two_texts(all))
        page_add(p, "<p>" TWO_TEXTS "</p>");
    if (all->uncompared[0]) {
        page_add(p, "<p>");
        page_escape(p, all->uncompared);
        page_add(p, "</p>");
    }
    paragraph(LEFT_OUT, all->saved.left_out, p);
    paragraph("Base model: ", all->base_model, p);
    if (asked_server(all))
        page_add(p, "<h2>In the server</h2>");
    for (const struct verdict *v = all->at; v < all->at + all->count; v++)
        if (v->server.text[0]) {
            page_add(p, "<p>%s (", v->format);
            page_escape(p, v->method);
            page_add(p, "), ");
            page_escape(p, v->server.text);
            page_add(p, ".</p>");
        }
}

/* ---- JSON ---- */
static void add_text(struct page *p, const char *key, const char *text)
{
    page_add(p, ",\"%s\":", key);
    if (text[0])
        page_quote(p, text);
    else
        page_add(p, "null");
}

static void add_number(struct page *p, const char *key, bool have, double value)
{
    page_add(p, ",\"%s\":", key);
    page_number(p, have, value);
}

static void add_speed(struct page *p, const char *key, const struct speed *s)
{
    page_add(p, ",\"%s\":", key);
    if (!(s->ms > 0)) {
        page_add(p, "null");
        return;
    }
    page_add(p, "{\"per\":\"%s\"", s->per_token ? "token" : "sample");
    add_number(p, "ms", true, s->ms);
    add_text(p, "engine", s->engine);
    page_add(p, "}");
}

static void add_server(const struct in_server *m, struct page *p)
{
    bool figures = m->name[0];
    if (!m->text[0]) {
        page_add(p, ",\"server\":null");
        return;
    }
    page_add(p, ",\"server\":{\"passed\":%s,\"stand_in\":%s",
             m->outcome == REGISTRY_PASSED   ? "true"
             : m->outcome == REGISTRY_FAILED ? "false"
                                             : "null",
             m->stand_in ? "true" : "false");
    add_text(p, "name", m->name);
    add_text(p, "metric", m->metric);
    add_number(p, "score", figures, m->score);
    add_number(p, "requests", figures, (double)m->samples);
    add_number(p, "p50_ms", figures, m->p50_ms);
    add_number(p, "p99_ms", figures, m->p99_ms);
    add_number(p, "memory_bytes", figures, (double)m->memory_bytes);
    add_text(p, "text", m->text);
    page_add(p, "}");
}

static void add_verdict(const struct verdicts *all, const struct verdict *v, struct page *p)
{
    char text[VERDICT_TEXT_BYTES];
    bool judged = v->metric[0];
    verdict_text(all, v, text);
    page_add(p, "{\"bytes\":%lld,\"passed\":%s,\"quantized\":%s", (long long)v->bytes,
             !judged && all->saved.path[0] ? "null"
             : v->passed                   ? "true"
                                           : "false",
             v->quantized ? "true" : "false");
    add_text(p, "folder", v->folder);
    add_text(p, "format", v->format);
    add_text(p, "file", v->file);
    add_text(p, "sha256", v->sha256);
    add_text(p, "method", v->method);
    add_text(p, "base_model", all->base_model);
    add_text(p, "metric", v->metric);
    add_number(p, "score", judged, v->score);
    add_number(p, "trained_score", judged, v->trained_score);
    add_number(p, "total_drop", judged, v->total.drop);
    add_number(p, "total_low95", judged, v->total.low95);
    add_number(p, "max_total_drop", judged, v->total.max_drop);
    add_number(p, "drop", judged && v->quantized, v->own.drop);
    add_number(p, "low95", judged && v->quantized, v->own.low95);
    add_number(p, "max_drop", judged && v->quantized, v->own.max_drop);
    add_text(p, "text", text);
    add_speed(p, "speed", &v->speed);
    add_server(&v->server, p);
    page_add(p, "}");
}

static void add_list(const struct verdicts *all, const char *key, bool published, struct page *p)
{
    const char *comma = "";
    page_add(p, ",\"%s\":[", key);
    for (const struct verdict *v = all->at; v < all->at + all->count; v++)
        if (v->published == published) {
            page_add(p, "%s", comma);
            add_verdict(all, v, p);
            comma = ",";
        }
    page_add(p, "]");
}

void verdicts_json(const struct verdicts *all, struct page *p)
{
    const struct verdict *served = verdicts_served(all);
    if (all->evaluation_samples)
        page_add(p,
                 "\"evaluation\":{\"path\":\"export/evaluation\",\"samples\":%llu,\"sha256\":"
                 "\"%s\"}",
                 (unsigned long long)all->evaluation_samples, all->evaluation_sha256);
    else
        page_add(p, "\"evaluation\":null");
    page_add(p, ",\"on_training_samples\":%s", all->on_training_samples ? "true" : "false");
    if (all->warning[0])
        add_text(p, "warning", all->warning);
    if (all->uncompared[0])
        add_text(p, "uncompared", all->uncompared);
    if (all->saved.path[0]) {
        page_add(p, ",\"on_generated_text\":%s,\"saved\":{\"step\":%llu",
                 all->saved.on_generated_text ? "true" : "false",
                 (unsigned long long)all->saved.step);
        add_text(p, "path", all->saved.path);
        if (all->saved.left_out[0])
            add_text(p, "left_out", all->saved.left_out);
        page_add(p, "}");
    }
    add_number(p, "trained_bytes", all->trained_bytes > 0, (double)all->trained_bytes);
    add_speed(p, "trained_speed", &all->trained_speed);
    const struct verdict *faster = verdicts_faster(all);
    if (faster) {
        char text[VERDICT_TEXT_BYTES];
        page_add(p, ",\"faster\":{\"folder\":\"%s\"", faster->folder);
        add_text(p, "text", slower_text(all, text));
        page_add(p, "}");
    }
    add_list(all, "models", true, p);
    add_list(all, "rejected", false, p);
    page_add(p, ",\"served\":");
    if (served)
        add_verdict(all, served, p);
    else
        page_add(p, "null");
}
