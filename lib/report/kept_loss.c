/* The mean loss of the newest epoch, without the steps that a fault has taken out of the weights.
 * Their notices come from events.jsonl, because the report keeps only so many. */
#include <limits.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/report/report.h"
#include "lib/report/whole.h"

#define RETURN_WORDS "return to step " /* of stepping/rollback.py; page.js reads them too */

struct span {
    uint64_t after, last; /* steps */
};

static FILE *open_in(const char *run_dir, const char *name)
{
    char path[PATH_MAX + 64];
    (void)snprintf(path, sizeof path, "%s/%s", run_dir, name);
    return fopen(path, "re");
}

/* Returns the steps that a rollback or a dropped round undoes. Empty for all other events. */
static struct span span_of(json_t *event, uint64_t round_steps)
{
    const char *kind = "", *text = "";
    json_int_t step = 0;
    struct span s = {0};
    if (json_unpack(event, "{s:s, s:I, s:s}", "kind", &kind, "step", &step, "text", &text) == 0) {
        const char *words = strstr(text, RETURN_WORDS);
        s.after = s.last = (uint64_t)MAX(step, 0);
        if (strcmp(kind, "rolled_back") == 0 && words)
            s.after = strtoull(words + strlen(RETURN_WORDS), NULL, 10);
        else if (strcmp(kind, "round_dropped") == 0)
            s.after -= MIN(s.last, round_steps);
    }
    return s;
}

/* Drops the spans whose steps the event repeats. Returns how many are left. */
static size_t drop_repeated(json_t *event, struct span *spans, size_t count)
{
    const char *name = "";
    json_int_t step = 0;
    if (json_unpack(event, "{s:s, s:I}", "event", &name, "step", &step) != 0 ||
        strcmp(name, EVENT_STEPS_REPEATED) != 0)
        return count;
    for (size_t i = count; i-- > 0;)
        if (spans[i].last > (uint64_t)step)
            spans[i] = spans[--count];
    return count;
}

static int by_start(const void *one, const void *other)
{
    const struct span *a = one, *b = other;
    return (a->after > b->after) - (a->after < b->after);
}

static size_t read_spans(const char *run_dir, uint64_t round_steps, struct span **out)
{
    char line[METRIC_LINE_BYTES];
    size_t count = 0;
    FILE *f = open_in(run_dir, "events.jsonl");
    if (!f)
        return 0;
    while (fgets(line, sizeof line, f)) {
        json_t *event = json_loads(line, 0, NULL);
        const struct span s = span_of(event, round_steps);
        count = drop_repeated(event, *out, count);
        json_decref(event);
        if (s.after >= s.last)
            continue;
        struct span *more = realloc(*out, (count + 1) * sizeof s);
        CHECK(more != NULL);
        more[count++] = s;
        *out = more;
    }
    (void)fclose(f);
    if (count > 0)
        qsort(*out, count, sizeof **out, by_start);
    return count;
}

bool metrics_kept_loss(const char *run_dir, uint64_t round_steps, double *mean)
{
    char line[METRIC_LINE_BYTES];
    struct span *spans = NULL;
    size_t count = read_spans(run_dir, round_steps, &spans), begun = 0;
    FILE *f = count > 0 ? open_in(run_dir, "metrics.jsonl") : NULL;
    struct metric_sums sums = {0};
    struct metric m;
    uint64_t step_before = 0, void_until = 0;
    bool differs = false;
    while (f && fgets(line, sizeof line, f)) {
        if (!metric_read(line, &m))
            continue;
        for (; begun < count && spans[begun].after < m.step; begun++)
            void_until = MAX(void_until, spans[begun].last);
        bool is_void = step_before < void_until; /* a line has the steps since the one before */
        differs = is_void || (differs && m.epoch == sums.epoch);
        m.loss = is_void ? NAN : m.loss;
        metric_sums_add(&sums, &m);
        step_before = m.step;
    }
    if (f)
        (void)fclose(f);
    free(spans);
    if (differs)
        *mean = sums.weight > 0 ? sums.loss_sum / sums.weight : NAN;
    return differs;
}
