/* report.html: the facts of a run as one JSON text inside a page that draws itself. Text of the run
 * goes into the page in two ways only: as JSON in which nothing can end the script element, and as
 * the escaped title; page.js puts text into text nodes. So no name and no cause of death can become
 * markup. */
#include "lib/report/report.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>

#include "lib/base/base.h"
#include "lib/report/curves.h"
#include "lib/report/whole.h"

#define EVENTS_SHOWN 300
#define EVENTS_CACHE "page-events"
#define RESTARTS_SHOWN 100
#define TEXT_SHOWN 300
#define LIST_BYTES 90000 /* of either list as it stands in the page */

static const char template_text[] = {
#embed "page.html" suffix(, 0)
};
static const char style_text[] = {
#embed "page.css" suffix(, 0)
};
static const char script_text[] = {
#embed "page_charts.js" suffix(, )
#embed "page_live.js" suffix(, )
#embed "page.js" suffix(, 0)
};

/* ---- curves ---- */
static double mean_of(const struct curve_mean *m)
{
    return m->count ? m->sum / (double)m->count : NAN;
}

static double point_rate(const struct point *p)
{
    double seconds = p->seconds - p->seconds_from;
    return seconds > 0 && p->samples ? (double)p->samples / seconds : NAN;
}

static double point_value(const struct point *p, unsigned series)
{
    enum { PLAIN = 11 };
    const double plain[PLAIN] = {(double)p->step, (double)p->epoch,  p->seconds,
                                 point_rate(p),   mean_of(&p->loss), p->loss_min,
                                 p->loss_max,     mean_of(&p->lr),   mean_of(&p->accuracy),
                                 p->accuracy_min, p->accuracy_max};
    if (series < PLAIN)
        return plain[series];
    series -= PLAIN;
    return mean_of(series < METRIC_PARTS ? &p->part[series] : &p->part_max[series - METRIC_PARTS]);
}

static void put_number(FILE *out, double v, int digits)
{
    if (isfinite(v))
        fprintf(out, "%.*g", digits, v);
    else
        fputs("null", out);
}

static void put_own(FILE *out, const struct curves *c)
{
    fputs(",\"values\":{", out);
    for (unsigned k = 0; k < curves_so_far(c).names; k++) {
        fprintf(out, "%s\"%s\":[", k ? "," : "", c->name[k]);
        for (unsigned i = 0; i < c->count; i++) {
            fputs(i ? "," : "", out);
            put_number(out, mean_of(&c->point[i].value[k]), 5);
        }
        fputc(']', out);
    }
    fputc('}', out);
}

/* Columns; one without any value is null. */
static void put_series(FILE *out, const struct curves *c)
{
    static const char *const names[] = {
        "step",        "epoch",    "seconds",       "rate",         "loss",         "loss_min",
        "loss_max",    "lr",       "accuracy",      "accuracy_min", "accuracy_max", "compute",
        "inside",      "between",  "data",          "checkpoint",   "compute_max",  "inside_max",
        "between_max", "data_max", "checkpoint_max"};
    struct so_far all = curves_so_far(c);
    fprintf(out, "{\"lines\":%llu,\"epoch_step\":[", (unsigned long long)all.lines);
    for (uint64_t i = 0; i < all.epochs && all.epochs <= EPOCHS_SHOWN; i++)
        fprintf(out, "%s%llu", i ? "," : "", (unsigned long long)c->epoch_step[i]);
    fputc(']', out);
    for (unsigned k = 0; k < ARRAY_LEN(names); k++) {
        bool any = false;
        for (unsigned i = 0; i < c->count && !any; i++)
            any = isfinite(point_value(&c->point[i], k));
        fprintf(out, ",\"%s\":%s", names[k], any ? "[" : "null");
        for (unsigned i = 0; i < c->count && any; i++) {
            double v = point_value(&c->point[i], k);
            fputs(i ? "," : "", out);
            put_number(out, v, k == 0 ? 15 : 5);
        }
        fputs(any ? "]" : "", out);
    }
    fprintf(out, ",\"newest_loss_step\":%llu,\"newest_loss\":", (unsigned long long)all.loss_step);
    put_number(out, all.loss_step ? all.loss : NAN, 9);
    put_own(out, c);
    fputc('}', out);
}

/* ---- events: when there are too many, first the routine ones go, then the oldest ---- */
static bool is_routine(const json_t *e)
{
    static const char *const kinds[] = {"view", "published", "checkpoint"};
    const char *kind = json_string_value(json_object_get(e, "event"));
    for (unsigned i = 0; kind && i < ARRAY_LEN(kinds); i++)
        if (strcmp(kind, kinds[i]) == 0)
            return true;
    return false;
}

static void shorten(json_t *e, const char *key)
{
    const char *text = json_string_value(json_object_get(e, key));
    char cut[TEXT_SHOWN + 8];
    if (!text || strlen(text) <= TEXT_SHOWN)
        return;
    size_t n = TEXT_SHOWN;
    while (n > 0 && ((unsigned char)text[n] & 0xc0) == 0x80) /* not inside a character */
        n--;
    snprintf(cut, sizeof cut, "%.*s...", (int)n, text);
    json_object_set_new(e, key, json_string(cut));
}

static void make_room(json_t *kept)
{
    size_t i = 0;
    while (i + 1 < json_array_size(kept) && !is_routine(json_array_get(kept, i)))
        i++;
    json_array_remove(kept, is_routine(json_array_get(kept, i)) ? i : 0);
}

/* As put_script_safe writes it. */
size_t bytes_in_page(const json_t *value)
{
    char *text = json_dumps(value, JSON_COMPACT | JSON_ENCODE_ANY);
    size_t n = 0;
    for (const char *p = text; p && *p; p++)
        n += *p == '<' || *p == '>' || *p == '&' ? 6 : 1;
    free(text);
    return n;
}

/* Those that state/page-events has, and where events.jsonl goes on after them. */
static json_t *events_so_far(const char *run_dir, FILE *f, long *end, uint64_t *all)
{
    size_t size = 0;
    json_int_t at = 0, sum = 0, count = 0;
    json_t *kept = NULL;
    char *text = cache_read(run_dir, EVENTS_CACHE, &size);
    json_t *cache = text ? json_loadb(text, size, 0, NULL) : NULL;
    bool fits = json_unpack(cache, "[IIIo]", &at, &sum, &count, &kept) == 0 &&
                json_is_array(kept) && cache_fits(f, (long)at, (uint64_t)sum);
    kept = fits ? json_incref(kept) : json_array();
    *end = fits ? (long)at : 0;
    *all = fits ? (uint64_t)count : 0;
    json_decref(cache);
    free(text);
    return kept;
}

static void keep_events(const char *run_dir, FILE *f, long end, uint64_t all, json_t *kept)
{
    json_t *cache =
        json_pack("[IIIO]", (json_int_t)end, (json_int_t)cache_sum(f, end), (json_int_t)all, kept);
    char *text = json_dumps(cache, JSON_COMPACT);
    if (text)
        cache_write(run_dir, EVENTS_CACHE, text, strlen(text));
    free(text);
    json_decref(cache);
}

static json_t *read_events(const char *run_dir, bool keep, uint64_t *all)
{
    char path[700], line[8000];
    long end = 0;
    snprintf(path, sizeof path, "%s/events.jsonl", run_dir);
    FILE *f = fopen(path, "re");
    if (!f)
        return json_array();
    json_t *kept = events_so_far(run_dir, f, &end, all);
    long begin = end;
    for (bool placed = fseek(f, end, SEEK_SET) == 0; placed && fgets(line, sizeof line, f);) {
        json_t *e = json_loads(line, 0, NULL);
        if (!json_is_object(e)) { /* the cut last line of a process that was killed */
            json_decref(e);
            continue;
        }
        end = ftell(f);
        shorten(e, "text");
        (*all)++;
        json_array_append_new(kept, e);
        if (json_array_size(kept) > EVENTS_SHOWN)
            make_room(kept);
    }
    if (keep && end > begin)
        keep_events(run_dir, f, end, *all, kept);
    fclose(f);
    while (!keep && bytes_in_page(kept) > LIST_BYTES)
        make_room(kept);
    return kept;
}

void page_keep_up(const char *run_dir)
{
    uint64_t events = 0;
    json_decref(read_events(run_dir, true, &events));
    free(curves_read(run_dir, true));
}

/* ---- the page ---- */
static json_t *load(const char *run_dir, const char *name)
{
    char path[700];
    snprintf(path, sizeof path, "%s/%s", run_dir, name);
    json_t *j = json_load_file(path, 0, NULL);
    return j ? j : json_null();
}

static void put_json(FILE *out, const char *key, json_t *value)
{
    char *text = json_dumps(value, JSON_COMPACT | JSON_ENCODE_ANY | JSON_REAL_PRECISION(10));
    fprintf(out, "\"%s\":%s,", key, text ? text : "null");
    free(text);
    json_decref(value);
}

static void cut_restarts(json_t *report)
{
    json_t *list = json_object_get(report, "restarts"), *e;
    size_t all = report_restart_count(report), i;
    json_object_set_new(report, "restart_count", json_integer((json_int_t)all));
    while (json_array_size(list) > RESTARTS_SHOWN)
        json_array_remove(list, 0);
    json_array_foreach(list, i, e) shorten(e, "cause");
    while (bytes_in_page(list) > LIST_BYTES)
        json_array_remove(list, 0);
}

/* A run that was killed still says "running", and its page may be made much later. */
static void report_time_text(const char *run_dir, char out[32])
{
    char path[700];
    struct stat st;
    struct tm utc;
    snprintf(path, sizeof path, "%s/report.json", run_dir);
    if (stat(path, &st) == 0 && gmtime_r(&st.st_mtime, &utc))
        strftime(out, 32, "%Y-%m-%dT%H:%M:%SZ", &utc);
}

static void put_data(FILE *out, const char *run_dir, json_t *report, const char *status_json)
{
    char stamp[32];
    uint64_t events = 0;
    struct curves *c = curves_read(run_dir, false);
    json_t *plan = load(run_dir, "plan.json"), *kept = read_events(run_dir, false, &events);
    time_text(stamp);
    fprintf(out, "{\"made\":\"%s\",\"event_count\":%llu,", stamp, (unsigned long long)events);
    if (!status_json)
        report_time_text(run_dir, stamp);
    fprintf(out, "\"as_of\":\"%s\",", stamp);
    if (status_json)
        put_json(out, "status", json_loads(status_json, 0, NULL));
    if (json_is_false(json_object_get(report, "samples_counted")))
        put_json(out, "output", page_output(run_dir, report));
    cut_restarts(report);
    put_json(out, "report", json_incref(report));
    put_json(out, "events", kept);
    put_json(out, "topology", load(run_dir, "topology.json"));
    put_json(out, "plan_shards", json_incref(json_object_get(plan, "shards")));
    put_json(out, "phases", json_incref(json_object_get(plan, "phases")));
    put_json(out, "plan_step_seconds",
             json_incref(json_object_get(plan, "step_seconds_predicted")));
    json_decref(plan);
    fputs("\"series\":", out);
    put_series(out, c);
    fputc('}', out);
    free(c);
}

/* Inside a script element nothing may look like a tag or a comment; these stand in strings only. */
static void put_script_safe(FILE *out, const char *json)
{
    for (const char *p = json; *p; p++) {
        if (*p == '<' || *p == '>' || *p == '&')
            fprintf(out, "\\u%04x", *p);
        else
            fputc(*p, out);
    }
}

static void put_escaped(FILE *out, const char *text)
{
    for (const char *p = text; *p; p++)
        switch (*p) {
        case '<': fputs("&lt;", out); break;
        case '>': fputs("&gt;", out); break;
        case '&': fputs("&amp;", out); break;
        case '"': fputs("&quot;", out); break;
        default: fputc(*p, out);
        }
}

static void put_part(FILE *out, const char *name, size_t length, const char *title,
                     const char *data)
{
    if (strncmp(name, "title", length) == 0)
        put_escaped(out, title);
    else if (strncmp(name, "style", length) == 0)
        fputs(style_text, out);
    else if (strncmp(name, "script", length) == 0)
        fputs(script_text, out);
    else
        put_script_safe(out, data);
}

static void put_page(FILE *out, const char *title, const char *data)
{
    const char *p = template_text;
    for (const char *open; (open = strstr(p, "{{")); p = strstr(open, "}}") + 2) {
        fwrite(p, 1, (size_t)(open - p), out);
        put_part(out, open + 2, strcspn(open + 2, "}"), title, data);
    }
    fputs(p, out);
}

int page_write(const char *run_dir, struct err *err)
{
    return page_write_live(run_dir, NULL, err);
}

int page_write_live(const char *run_dir, const char *status_json, struct err *err)
{
    char path[700], title[300], *data = NULL, *page = NULL;
    size_t data_size, page_size;
    snprintf(path, sizeof path, "%s/report.json", run_dir);
    json_t *report = json_load_file(path, 0, NULL);
    if (!json_is_object(report)) {
        json_decref(report);
        return err_set(err, ERR_NOT_FOUND,
                       "%s is missing or damaged; a run writes this file when it starts", path);
    }
    const char *name = json_string_value(json_object_get(report, "name")),
               *status = json_string_value(json_object_get(report, "status"));
    snprintf(title, sizeof title, "%s: %s", name ? name : "run", status ? status : "unknown");
    FILE *out = open_memstream(&data, &data_size);
    CHECK(out != NULL);
    put_data(out, run_dir, report, status_json);
    CHECK(fclose(out) == 0);
    json_decref(report);
    out = open_memstream(&page, &page_size);
    CHECK(out != NULL);
    put_page(out, title, data);
    CHECK(fclose(out) == 0);
    free(data);
    snprintf(path, sizeof path, "%s/report.html", run_dir);
    int rc = fs_publish_file(&fs_real, path, page, page_size, err);
    free(page);
    return rc;
}
