/* One line of metrics.jsonl, both ways; the lines of events. What was not measured is null in
 * the file and NAN in the struct. */
#include "lib/report/report.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/value_name.h"

#define VALUES_KEY ",\"values\":{"

const char *const metric_part_name[METRIC_PARTS] = {"compute", "inside", "between", "data",
                                                    "checkpoint"};

static void add_number(FILE *f, const char *key, const char *suffix, const char *format, double v)
{
    fprintf(f, ",\"%s%s\":", key, suffix);
    if (isfinite(v))
        fprintf(f, format, v);
    else
        fputs("null", f);
}

/* Last in the line: whoever looks for a key of ours finds that one first. */
static void add_values(FILE *f, const struct metric_values *values)
{
    char number[NUMBER_TEXT_BYTES];
    for (unsigned i = 0; i < values->count; i++) {
        number_text(number, values->at[i].value);
        fprintf(f, "%s\"%s\":%s", i ? "," : ",\"values\":{", values->at[i].name,
                isfinite(values->at[i].value) ? number : "null");
    }
    fputs(values->count ? "}" : "", f);
}

void report_metric(FILE *f, const struct metric *m, const struct metric_values *values)
{
    char rate[NUMBER_TEXT_BYTES]; /* a float's digits: 0.01 */
    if (!f)
        return;
    const bool counted = m->epoch || m->samples;
    fprintf(f, "{\"step\":%llu", (unsigned long long)m->step);
    add_number(f, "epoch", "", "%.0f", counted ? (double)m->epoch : NAN);
    if (m->round)
        fprintf(f, ",\"round\":%llu", (unsigned long long)m->round);
    add_number(f, "loss", "", "%.9g", m->loss);
    number_text_float(rate, (float)m->lr);
    fprintf(f, ",\"lr\":%s", isfinite(m->lr) ? rate : "null");
    add_number(f, "samples", "", "%.0f", counted ? (double)m->samples : NAN);
    add_number(f, "seconds", "", "%.3f", m->seconds);
    add_number(f, "accuracy", "", "%.6g", m->accuracy);
    for (unsigned k = 0; k < METRIC_PARTS; k++)
        add_number(f, metric_part_name[k], "_seconds", "%.5g", m->part[k]);
    for (unsigned k = 0; k < METRIC_PARTS; k++)
        add_number(f, metric_part_name[k], "_max_seconds", "%.5g", m->part_max[k]);
    if (values)
        add_values(f, values);
    fputs("}\n", f);
    fflush(f);
}

void report_anomaly(FILE *f, uint64_t step, enum anomaly_kind kind, const struct anomaly_seen *seen,
                    char text[200])
{
    static const struct {
        const char *key, *what, *unit;
    } of[ANOMALY_KINDS] = {{"loss", "the loss is", ""}, {"step_seconds", "this step took", " s"}};
    char stamp[32], quoted[420];
    snprintf(text, 200,
             "%s %.4g%s; the median of recent steps is %.4g%s (last %d steps, robust z-score %.1f)",
             of[kind].what, seen->value, of[kind].unit, seen->median, of[kind].unit, ANOMALY_WINDOW,
             seen->z);
    if (!f)
        return;
    time_text(stamp);
    json_quote(quoted, sizeof quoted, text);
    fprintf(f,
            "{\"time\":\"%s\",\"event\":\"anomaly\",\"who\":\"coordinator\",\"step\":%llu,\"text\":"
            "%s,\"of\":\"%s\",\"value\":%.9g,\"median\":%.9g,"
            "\"z\":%.4g}\n",
            stamp, (unsigned long long)step, quoted, of[kind].key, seen->value, seen->median,
            seen->z);
    fflush(f);
}

static double number_at(const char *line, const char *key, const char *suffix)
{
    char wanted[64];
    snprintf(wanted, sizeof wanted, "\"%s%s\":", key, suffix);
    const char *at = strstr(line, wanted);
    char *end;
    if (!at)
        return NAN;
    at += strlen(wanted);
    double v = strtod(at, &end);
    return end == at || !isfinite(v) ? NAN : v;
}

bool metric_read(const char *line, struct metric *m)
{
    double step = number_at(line, "step", ""), epoch = number_at(line, "epoch", ""),
           samples = number_at(line, "samples", ""), round = number_at(line, "round", "");
    const char *values = strstr(line, VALUES_KEY), *own = strstr(line, "\"round\":");
    if (strstr(line, "\"epoch\":null") && isnan(samples)) /* of `parallel: torchrun` */
        epoch = samples = 0;
    if (!strchr(line, '}') || !(step >= 1 && step < 9e15) || !(epoch >= 0 && epoch < 9e15) ||
        !(samples >= 0 && samples < 9e15))
        /* the last line of a process that was killed may be cut */
        return false;
    *m = (struct metric){
        .step = (uint64_t)step,
        .epoch = (uint64_t)epoch,
        .samples = (uint64_t)samples,
        /* a value of the trainer's may have that name */
        .round = round >= 1 && round < 9e15 && (!values || own < values) ? (uint64_t)round : 0,
        .loss = number_at(line, "loss", ""),
        .lr = number_at(line, "lr", ""),
        .seconds = number_at(line, "seconds", ""),
        .accuracy = number_at(line, "accuracy", "")};
    for (unsigned k = 0; k < METRIC_PARTS; k++) {
        m->part[k] = number_at(line, metric_part_name[k], "_seconds");
        m->part_max[k] = number_at(line, metric_part_name[k], "_max_seconds");
    }
    return true;
}

void metric_read_values(const char *line, struct metric_values *out)
{
    const char *at = strstr(line, VALUES_KEY);
    out->count = 0;
    out->has_dropped = false;
    if (!at)
        return;
    at += sizeof VALUES_KEY - 1;
    while (*at == '"' && out->count < METRIC_VALUES_MAX) {
        size_t length = strcspn(++at, "\"");
        char *end;
        if (length == 0 || length >= METRIC_NAME_BYTES || strncmp(at + length, "\":", 2) != 0)
            return;
        double value = strtod(at + length + 2, &end);
        if (end == at + length + 2 || (*end != ',' && *end != '}')) /* a line that was cut */
            return;
        snprintf(out->at[out->count].name, METRIC_NAME_BYTES, "%.*s", (int)length, at);
        out->at[out->count++].value = value;
        at = end + (*end == ',');
    }
}

void metric_sums_add(struct metric_sums *sums, const struct metric *m)
{
    double weight = m->samples ? (double)m->samples : 1;
    if (m->epoch != sums->epoch)
        sums->loss_sum = sums->weight = 0;
    if (isfinite(m->loss)) {
        sums->loss_sum += m->loss * weight;
        sums->weight += weight;
    }
    sums->epoch = m->epoch;
    sums->samples += m->samples;
}

void metric_values_put(struct metric_values *of, const char *name, double value)
{
    unsigned k = 0;
    while (k < of->count && strcmp(of->at[k].name, name) != 0)
        k++;
    if (k == METRIC_VALUES_MAX) {
        of->has_dropped = true;
        if (!value_name_is_reserved(name))
            return;
        while (--k && value_name_is_reserved(of->at[k].name))
            continue;
    }
    snprintf(of->at[k].name, METRIC_NAME_BYTES, "%s", name);
    of->at[k].value = value;
    of->count = MAX(of->count, k + 1);
}

void metric_values_renew(struct metric_values *of, const struct metric_values *newer)
{
    of->has_dropped = of->has_dropped || newer->has_dropped;
    for (unsigned i = 0; i < newer->count; i++)
        metric_values_put(of, newer->at[i].name, newer->at[i].value);
}

void report_event(FILE *f, const char *kind, const char *who, uint64_t step, const char *text)
{
    char stamp[32], k[100], w[300], t[3000];
    if (!f)
        return;
    time_text(stamp);
    json_quote(k, sizeof k, kind);
    json_quote(w, sizeof w, who);
    json_quote(t, sizeof t, text);
    fprintf(f, "{\"time\":\"%s\",\"event\":%s,\"who\":%s,\"step\":%llu,\"text\":%s}\n", stamp, k, w,
            (unsigned long long)step, t);
    fflush(f);
}
