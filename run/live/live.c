#include "run/live/live.h"

#include <limits.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/size_text.h"
#include "run/live/live_export.h"
#include "lib/report/report.h"

#define METRICS_TAIL_BYTES 8192
#define OLD_STEP_S 10 /* steps are reported at seals, which may be minutes apart */

/* ---- text ---- */
static void eta_text(double seconds, char *out, size_t size)
{
    if (!(seconds >= 0) || seconds > 1e7)
        snprintf(out, size, "-");
    else if (seconds < 60)
        snprintf(out, size, "%.0fs", seconds);
    else if (seconds < 3600)
        snprintf(out, size, "%dm%02ds", (int)seconds / 60, (int)seconds % 60);
    else
        snprintf(out, size, "%dh%02dm", (int)seconds / 3600, (int)seconds / 60 % 60);
}

static double number(const json_t *o, const char *key)
{
    const json_t *v = json_object_get(o, key);
    return json_is_number(v) ? json_number_value(v) : NAN;
}

static const char *string(const json_t *o, const char *key)
{
    const char *s = json_string_value(json_object_get(o, key));
    return s ? s : "";
}

enum { SITES_FULL, SITES_SHORT, SITES_NONE };

/* Ranks and shards that are up: by site, or in all. */
static void sites_text(const json_t *sites, int how, char *out, size_t size)
{
    double up = 0, ranks = 0, shards_up = 0, shards = 0;
    size_t n = 0, i;
    json_t *site;
    out[0] = '\0';
    json_array_foreach(sites, i, site)
    {
        double u = number(site, "up"), r = number(site, "ranks"), s = number(site, "shards"),
               su = number(site, "shards_up");
        up += isnan(u) ? 0 : u, ranks += isnan(r) ? 0 : r, shards += isnan(s) ? 0 : s,
            shards_up += isnan(su) ? 0 : su;
        if (how == SITES_FULL && n + 160 < size)
            n += (size_t)snprintf(out + n, size - n, "  %.60s %.0f/%.0f", string(site, "name"),
                                  isnan(u) ? 0 : u, isnan(r) ? 0 : r);
        if (how == SITES_FULL && s > 0 && n + 80 < size)
            n += (size_t)snprintf(out + n, size - n, " ps %.0f/%.0f", isnan(su) ? 0 : su, s);
    }
    if (how == SITES_SHORT && ranks > 0)
        n += (size_t)snprintf(out, size, "  ranks %.0f/%.0f", up, ranks);
    if (how == SITES_SHORT && shards > 0)
        snprintf(out + n, size - n, "  ps %.0f/%.0f", shards_up, shards);
}

/* With local steps: the step of the slowest site, and whether others wait for it. */
static void round_text(const json_t *status, char *out, size_t size)
{
    json_t *site, *slowest = NULL;
    bool waiting = false, exchanging = false;
    size_t i;
    json_array_foreach(json_object_get(status, "sites"), i, site)
    {
        const char *does = string(site, "activity");
        if (strcmp(does, "waiting") == 0)
            waiting = true;
        else if (strcmp(does, "exchanging") == 0)
            exchanging = true;
        else if (*does && strcmp(does, "idle") != 0 &&
                 (!slowest || number(site, "local_step") < number(slowest, "local_step")))
            slowest = site;
    }
    if (slowest)
        snprintf(out, size, "  local %.0f/%.0f%s%.60s", number(slowest, "local_step"),
                 number(status, "local_steps"), waiting ? ", waiting for " : "",
                 waiting ? string(slowest, "name") : "");
    else
        snprintf(out, size, "%s", exchanging ? "  exchanging" : "");
}

/* The sites that the run waits for: for how long at most, or for how long so far.
 * *empty: an own loop has begun, and has no rank at any site. */
static bool wait_text(const json_t *status, char *out, size_t size, bool *empty)
{
    char left[32];
    json_t *site;
    size_t i, n = 0;
    bool runs = strcmp(string(status, "phase"), "running") == 0, trains = false;
    *empty = runs && json_is_true(json_object_get(status, "own_loop")) &&
             json_array_size(json_object_get(status, "sites")) > 0;
    json_array_foreach(json_object_get(status, "sites"), i, site)
    {
        *empty = *empty && number(site, "up") == 0;
        trains = trains || (json_is_true(json_object_get(site, "takes_part")) &&
                            !json_is_true(json_object_get(site, "awaited")));
    }
    json_array_foreach(json_object_get(status, "sites"), i, site)
    {
        bool late = !isnan(number(site, "waited_seconds")),
             ends = !isnan(number(site, "wait_seconds")),
             awaited =
                 json_is_true(json_object_get(site, "awaited")) && (!runs || trains || *empty);
        if (!(late || awaited) || n + 110 > size)
            continue;
        eta_text(number(site, ends ? "wait_seconds" : "waited_seconds"), left, sizeof left);
        n += (size_t)snprintf(out + n, size - n, "%s%.60s", n ? ", " : "  waiting for ",
                              string(site, "name"));
        if (ends || late)
            n += (size_t)snprintf(out + n, size - n, " (%s %s)", left, ends ? "left" : "so far");
    }
    if (*empty && n == 0)
        snprintf(out, size, "  waiting for a site");
    return n > 0 || *empty;
}

/* The files that sites wait for, or else the ranks that others wait for, as far as they fit. */
static void awaited_text(const json_t *status, char *out, size_t size)
{
    json_t *site;
    size_t i, n = 0;
    *out = '\0';
    json_array_foreach(json_object_get(status, "sites"), i, site)
    {
        if (!*string(site, "waits_for"))
            continue;
        size_t length = (size_t)snprintf(out + n, size - n, "  site %s waits for %s",
                                         string(site, "name"), string(site, "waits_for"));
        n += length < size - n ? length : 0;
        out[n] = '\0';
    }
    const bool has_files = n > 0;
    json_array_foreach(json_object_get(status, "sites"), i, site)
    {
        if (!has_files && number(site, "awaited_rank") >= 0 && n + 100 < size)
            n += (size_t)snprintf(out + n, size - n, "%s rank %.10g (site %.60s)",
                                  n ? "," : "  waiting for", number(site, "awaited_rank"),
                                  string(site, "name"));
    }
    text_plain(out);
}

/* The phase and the step. A stop, as for `viaduct apply`, also ends in the phase "done". */
static void head_text(const json_t *s, char *out, size_t size)
{
    const double step = number(s, "step"), steps = number(s, "steps");
    const bool running = strcmp(string(s, "phase"), "running") == 0;
    const char *training = running ? string(s, "training_phase") : "";
    const char *key = strcmp(string(s, "status"), "stopped") == 0 ? "status" : "phase";
    char phase[48] = "starting";
    if (!isnan(step))
        snprintf(phase, sizeof phase, "%s%s%s", string(s, key), *training ? " " : "", training);
    if (running && json_is_true(json_object_get(s, "before_first_step")))
        snprintf(out, size,
                 step > 0 ? "started  step %.0f, no new step yet" : "started  no step yet", step);
    else if (steps > 0)
        snprintf(out, size, "%s  step %.0f/%.0f", phase, step, steps);
    else if (json_is_true(json_object_get(s, "own_loop")))
        snprintf(out, size, "%s  step %.0f", phase, step);
    else
        snprintf(out, size, "%s", phase);
}

static const json_t *sites_with_copy(const json_t *checkpoint)
{
    return json_object_get(checkpoint,
                           *string(checkpoint, "doubt") ? "copied_sites" : "verified_sites");
}

void live_line(const char *json, unsigned width, char *out, size_t size)
{
    /* Most columns first; each further row does without one thing more. */
    static const struct {
        bool loss, eta, rate, wan;
        int sites;
    } rows[] = {
        {true, true, true, true, SITES_FULL},     {true, true, true, true, SITES_SHORT},
        {true, true, true, false, SITES_SHORT},   {true, true, true, false, SITES_NONE},
        {true, true, false, false, SITES_NONE},   {true, false, false, false, SITES_NONE},
        {false, false, false, false, SITES_NONE},
    };
    json_t *s = json_loads(json, 0, NULL);
    char eta[32], age[32], saved[32], sites[400], head[128], local[256], awaited[256], alarm[200];
    double loss = number(s, "loss"), rate = number(s, "samples_per_second"),
           wan = number(s, "wan_bytes_per_second"), round = number(s, "round"),
           rounds = number(s, "rounds"); /* with local steps */
    const json_t *checkpoint = json_object_get(s, "checkpoint");
    double copies = (double)json_array_size(sites_with_copy(checkpoint)),
           replicas = number(checkpoint, "replicas");
    copies = fmax(copies, number(checkpoint, "copies")); /* with stores */
    /* else nothing is trained that a rate would tell of */
    bool running = strcmp(string(s, "phase"), "running") == 0;
    /* its processes leave, which is no loss */
    bool ends = !running && strcmp(string(s, "phase"), "starting") != 0;
    head_text(s, head, sizeof head);
    eta_text(number(s, "copy_age_seconds"), saved, sizeof saved);
    eta_text(number(s, "eta_seconds"), eta, sizeof eta);
    double age_s = number(s, "step_age_seconds");
    eta_text(age_s, age, sizeof age);
    round_text(s, local, sizeof local);
    awaited_text(s, awaited, sizeof awaited);
    snprintf(alarm, sizeof alarm, "%s", string(s, "alarm"));
    text_plain(alarm);
    bool empty, waits = wait_text(s, local, sizeof local, &empty);
    bool own = json_is_true(json_object_get(s, "own_loop"));
    for (unsigned i = 0; i < ARRAY_LEN(rows); i++) {
        size_t n = (size_t)snprintf(out, size, "%s", head);
#define ADD(have, ...)                                             \
    do {                                                           \
        if ((have) && n < size)                                    \
            n += (size_t)snprintf(out + n, size - n, __VA_ARGS__); \
    } while (0)
        ADD(rows[i].loss && running && age_s >= OLD_STEP_S, " (%s ago)", age);
        ADD(rows[i].eta && rounds > 0, "  round %.0f/%.0f", round, rounds);
        ADD(*alarm, "  %s", alarm);
        ADD(*awaited, "%s", awaited);
        ADD(own || waits || (rows[i].loss && running), "%s", local);
        ADD(rows[i].loss && !isnan(loss), "  loss %.4f", loss);
        ADD(rows[i].rate && running && rate > 0, "  %.0f samples/s", rate);
        ADD(rows[i].eta && running && !empty && (own ? *eta != '-' : rate > 0), "  ETA %s", eta);
        ADD(rows[i].rate && running && *saved != '-', "  copy %s old", saved);
        ADD(rows[i].rate && copies < replicas, "  checkpoint copies %.0f/%.0f", copies, replicas);
        sites_text(json_object_get(s, "sites"), rows[i].sites, sites, sizeof sites);
        ADD(!ends, "%s", sites);
        ADD(rows[i].wan && running && wan > 0, "  WAN %s/s", SIZE_TEXT(wan));
#undef ADD
        if (!width || n <= width)
            break;
        if (i + 1 == ARRAY_LEN(rows) && width < size)
            out[width] = '\0';
    }
    json_decref(s);
}

void live_causes(const char *json, FILE *out)
{
    static const char *const keys[] = {"waiting", "last_death"};
    char text[TEXT_LIMIT];
    json_t *s = json_loads(json, 0, NULL);
    for (unsigned i = 0; i < ARRAY_LEN(keys); i++)
        if (snprintf(text, sizeof text, "%s", string(s, keys[i])) > 0)
            fprintf(out, "%s\n", text_plain(text));
    const json_t *sites = json_object_get(s, "sites");
    for (size_t i = 0; i < json_array_size(sites); i++) {
        const double rank = number(json_array_get(sites, i), "awaited_rank");
        if (rank >= 0)
            fprintf(out, "`viaduct logs` at its site shows the Python stack of rank %.0f\n", rank);
    }
    json_decref(s);
}

bool live_metrics(const char *json, char *out, size_t size)
{
    json_t *s = json_loads(json, 0, NULL);
    snprintf(out, size, "%s", string(s, "metrics"));
    json_decref(s);
    return *out != '\0';
}

/* ---- summary ---- */
static json_t *report_of(const char *run_dir)
{
    char path[600];
    snprintf(path, sizeof path, "%s/report.json", run_dir);
    return json_load_file(path, 0, NULL);
}

void live_from_files(const char *run_dir, FILE *out)
{
    char path[600], line[METRIC_LINE_BYTES];
    struct metric m, newest = {0};
    snprintf(path, sizeof path, "%s/metrics.jsonl", run_dir);
    FILE *f = fopen(path, "re");
    if (f && fseek(f, -METRICS_TAIL_BYTES, SEEK_END) == 0 && !fgets(line, sizeof line, f))
        rewind(f);
    while (f && fgets(line, sizeof line, f))
        if (metric_read(line, &m))
            newest = m;
    if (f)
        fclose(f);
    json_t *report = report_of(run_dir);
    double steps = number(report, "planned_steps");
    if (number(report, "steps") > (double)newest.step) /* NFS holds appended lines back */
        newest = (struct metric){.step = (uint64_t)number(report, "steps"), .loss = NAN};
    if (newest.step)
        fprintf(out, steps > 0 ? "  step %llu/%.0f" : "  step %llu",
                (unsigned long long)newest.step, steps);
    if (newest.step && !isnan(newest.loss))
        fprintf(out, "  loss %.4f", newest.loss);
    json_decref(report);
}

/* The report may still say "running" of a run that nobody ended. */
static json_t *summary_of(const char *run_dir, const char *status, const char *resume)
{
    static const char *const taken[][2] = {{"step", "steps"},
                                           {"steps", "planned_steps"},
                                           {"error", "error"},
                                           {"error_code", "error_code"},
                                           {"stopped_by", "stopped_by"},
                                           {"discarded_steps", "discarded_steps"},
                                           {"samples", "samples"},
                                           {"epochs", "epochs"},
                                           {"wall_seconds", "wall_seconds"},
                                           {"checkpoint", "checkpoint"},
                                           {"notices", "notices"},
                                           {"final", "final"},
                                           {"weights_sha256", "weights_sha256"},
                                           {"export", "export"}};
    json_t *r = report_of(run_dir), *o = json_object();
    json_object_set_new(o, "phase", json_string(status));
    json_object_set_new(o, "status", json_string(status));
    for (unsigned i = 0; i < ARRAY_LEN(taken); i++) {
        json_t *v = json_object_get(r, taken[i][1]);
        json_object_set_new(o, taken[i][0], v ? json_incref(v) : json_null());
    }
    json_object_set_new(o, "resume", resume ? json_string(resume) : json_null());
    json_decref(r);
    return o;
}

/* Frees it. */
static int print_summary(json_t *o, FILE *out, struct err *err)
{
    char *text = json_dumps(o, JSON_REAL_PRECISION(17));
    if (text)
        json_print_short(out, text);
    fputc('\n', out);
    bool ok = text && fflush(out) == 0;
    free(text);
    json_decref(o);
    return ok ? 0 : err_set(err, ERR_IO, "the status could not be written to stdout");
}

int live_summary_json(const char *run_dir, const char *status, const char *resume, FILE *out,
                      struct err *err)
{
    return print_summary(summary_of(run_dir, status, resume), out, err);
}

int live_queued_json(const char *run_dir, const char *status, const char *resume, uint64_t job,
                     FILE *out, struct err *err)
{
    json_t *o = summary_of(run_dir, status, resume);
    json_object_set_new(o, "slurm_job", json_integer((json_int_t)job));
    return print_summary(o, out, err);
}

int live_heard_json(const char *dir, const char *heard, FILE *out, struct err *err)
{
    json_t *o = summary_of(dir, "running", NULL), *more = json_loads(heard, 0, NULL);
    json_object_update(o, more);
    json_decref(more);
    return print_summary(o, out, err);
}

static void print_number(FILE *out, const char *label, double v, const char *format)
{
    if (isnan(v))
        return;
    fprintf(out, "  %-18s ", label);
    fprintf(out, format, v);
    fputc('\n', out);
}

/* In the last line of metrics.jsonl; NAN: it has no such value. */
static double last_logged(const char *run_dir, const char *name)
{
    char path[PATH_MAX + 64];
    struct metric last;
    struct metric_values values;
    snprintf(path, sizeof path, "%s/metrics.jsonl", run_dir);
    FILE *f = fopen(path, "re");
    if (!f)
        return NAN;
    bool found = metrics_find(f, UINT64_MAX, &last, &values) > 0;
    fclose(f);
    for (unsigned i = 0; found && i < values.count; i++)
        if (strcmp(values.at[i].name, name) == 0)
            return values.at[i].value;
    return NAN;
}

/* A script's own figure may be of other weights, samples or units, so `final` never has it. */
static void print_evaluation(FILE *out, const char *label, const char *run_dir, const json_t *final,
                             const char *key)
{
    if (isnan(number(final, key)))
        print_number(out, label, last_logged(run_dir, key),
                     "%.4f, as the script logged it; see metrics.jsonl");
    else
        print_number(out, label, number(final, key), "%.4f");
}

static void print_steps(FILE *out, const json_t *r)
{
    double steps = number(r, "steps"), planned = number(r, "planned_steps");
    if (planned > 0 && planned != steps)
        fprintf(out, "  %-18s %.0f of %.0f\n", "steps", steps, planned);
    else
        print_number(out, "steps", steps, "%.0f");
}

/* The report's paths count from the run directory; on the terminal they can be opened as they
 * stand. */
static void print_file(FILE *out, const char *label, const char *run_dir, const char *path)
{
    if (*path)
        fprintf(out, "  %-18s %s%s%s\n", label, *path == '/' ? "" : run_dir,
                *path == '/' ? "" : "/", path);
}

/* The ledger counts indices, not what they stand for. */
static bool data_differ(const json_t *r)
{
    const json_t *notices = json_object_get(r, "notices");
    for (size_t i = 0; i < json_array_size(notices); i++)
        if (strcmp(string(json_array_get(notices, i), "kind"), "data_differ") == 0)
            return true;
    return false;
}

/* The coordinator cannot tell an agent that has died from one that has only lost its link. */
static void print_restarts(FILE *out, const json_t *report)
{
    const json_t *list = json_object_get(report, "restarts");
    size_t lost = 0;
    for (size_t i = 0; i < json_array_size(list); i++)
        lost += strncmp(string(json_array_get(list, i), "who"), "agent", strlen("agent")) == 0;
    print_number(out, "restarts", (double)report_restart_count(report), "%.0f");
    if (lost)
        fprintf(out, "  %-18s %zu of them only concern an agent or its connection\n", "", lost);
}

static void print_notices(FILE *out, const json_t *list)
{
    size_t all = json_array_size(list), resolved = 0;
    for (size_t i = 0; i < all; i++)
        resolved += json_is_true(json_object_get(json_array_get(list, i), "resolved"));
    if (resolved)
        fprintf(out, "  %-18s %zu (%zu resolved), see report.json\n", "notices", all, resolved);
    else if (all)
        fprintf(out, "  %-18s %zu, see report.json\n", "notices", all);
}

/* Whole epochs, or how many samples a run trained that ended within one. */
static void print_ledger(FILE *out, const json_t *r, const json_t *ledger)
{
    double passes = number(ledger, "passes"), epochs = number(r, "epochs");
    if (!json_is_object(ledger))
        return;
    if (epochs < passes)
        fprintf(out, "  %-18s %.0f samples trained (%.2f epochs)", "ledger", number(r, "samples"),
                epochs);
    else
        fprintf(out, "  %-18s %.0f epoch%s", "ledger", passes, passes == 1 ? "" : "s");
    if (number(ledger, "skipped") > 0)
        fprintf(out, ", %.0f samples skipped", number(ledger, "skipped"));
    fprintf(out, ", %.0f samples missing, %.0f duplicated%s\n", number(ledger, "missing"),
            number(ledger, "duplicated"),
            data_differ(r) ? " (not reliable: the training data differ, see the notices)" : "");
}

static void print_checkpoint(FILE *out, const char *run_dir, const json_t *ckpt)
{
    size_t i;
    json_t *site;
    const char *path = string(ckpt, "path"), *doubt = string(ckpt, "doubt");
    const json_t *sites = sites_with_copy(ckpt);
    bool whole = *path == '/' || !*path; /* no path: only sites that joined a hub have it */
    if (!*path && !json_array_size(sites))
        return;
    fprintf(out, "  %-18s %s%s%s%sstep %.0f, %s%s", "checkpoint", whole ? "" : run_dir,
            whole ? "" : "/", path, *path ? ", " : "", number(ckpt, "step"),
            *doubt ? "copied to" : "verified at", json_array_size(sites) ? "" : " no site");
    json_array_foreach(sites, i, site) fprintf(out, "%s %s", i ? "," : "", json_string_value(site));
    double copies = fmax((double)json_array_size(sites), number(ckpt, "copies")),
           all = number(ckpt, "replicas");
    fprintf(out, copies < all ? " (%.0f of %.0f copies)\n" : "\n", copies, all);
    if (*doubt)
        fprintf(out, "  %-18s but %s\n", "", doubt);
    stores_print(run_dir, out);
}

/* A line for each compressed model. The report of an earlier version has only `gate`. */
static void print_gate(FILE *out, const char *run_dir, const json_t *export)
{
    static const char *const lists[] = {"rejected", "models"};
    const json_t *gate = json_object_get(export, "gate"), *m;
    size_t i;
    print_file(out, "before pruning", run_dir, string(export, "trained"));
    for (unsigned k = 0; k < ARRAY_LEN(lists); k++)
        json_array_foreach(json_object_get(export, lists[k]), i, m)
        {
            bool passed = !json_is_false(json_object_get(m, "passed"));
            const char *server = string(json_object_get(m, "server"), "text");
            if (*server)
                fprintf(out, "  %-18s %s (%s), %s\n", "serve.limits", string(m, "format"),
                        string(m, "method"), server);
            if (passed && strcmp(string(m, "folder"), "float") == 0 &&
                strcmp(string(m, "method"), "float") == 0)
                continue;
            const char *word = !*string(m, "metric") ? "" : passed ? "passed: " : "failed: ";
            fprintf(out, "  %-18s %s%s (%s, %s): %s\n", "gate", word, string(m, "format"),
                    string(m, "method"), SIZE_TEXT(number(m, "bytes")), string(m, "text"));
        }
    if (json_is_object(gate) && !json_object_get(export, "models"))
        fprintf(out, "  %-18s %s: accuracy %+.4f, lower 95 %% bound %+.4f, allowed %+.4f\n", "gate",
                json_is_true(json_object_get(gate, "passed")) ? "passed" : "failed",
                0 - number(gate, "drop"), number(gate, "low95"), 0 - number(gate, "max_drop"));
}

/* Last words of other programs may hold anything, and a terminal obeys some of it. */
static void make_plain(json_t *v)
{
    const char *key;
    json_t *below;
    size_t i;
    json_object_foreach(v, key, below) make_plain(below);
    json_array_foreach(v, i, below) make_plain(below);
    char *text = json_is_string(v) ? strdup(json_string_value(v)) : NULL;
    if (text)
        json_string_set(v, text_plain(text));
    free(text);
}

void live_print_checkpoint(const char *run_dir, FILE *out)
{
    json_t *r = report_of(run_dir);
    make_plain(r);
    print_checkpoint(out, run_dir, json_object_get(r, "checkpoint"));
    json_decref(r);
}

void live_print_export(const char *run_dir, FILE *out)
{
    json_t *r = report_of(run_dir);
    make_plain(r);
    live_print_files(out, run_dir, json_object_get(r, "export"));
    json_decref(r);
}

void live_summary(const char *run_dir, FILE *out)
{
    char path[600];
    json_t *r = report_of(run_dir);
    if (!r) {
        fprintf(out, "the run wrote no report; see %s/log/ for the reason\n", run_dir);
        return;
    }
    make_plain(r);
    const json_t *final = json_object_get(r, "final"), *ledger = json_object_get(r, "ledger"),
                 *ckpt = json_object_get(r, "checkpoint");
    const json_t *wan = json_object_get(r, "wan"), *export = json_object_get(r, "export"),
                 *floats = json_object_get(export, "float");
    const char *status = string(r, "status");
    fprintf(out, "%s: %s\n", string(r, "name"),
            strcmp(status, "running") == 0 ? "interrupted" : status);
    if (*string(r, "error"))
        fprintf(out, "  %-18s %s\n", "error", string(r, "error"));
    if (*string(r, "stopped_by"))
        fprintf(out, "  %-18s %s\n", "stopped by", string(r, "stopped_by"));
    print_steps(out, r);
    print_number(out, "discarded", number(r, "discarded_steps"),
                 "%.0f local steps of the open round; a resume repeats them");
    print_number(out, "samples/s", number(r, "samples_per_second"), "%.0f");
    live_print_times(out, r);
    print_number(out, "train loss", number(final, "train_loss"), "%.4f");
    print_evaluation(out, "eval loss", run_dir, final, "eval_loss");
    print_evaluation(out, "eval accuracy", run_dir, final, "eval_accuracy");
    print_ledger(out, r, ledger);
    print_number(out, "MB between sites", number(wan, "bytes_sent") / 1e6, "%.1f");
    print_restarts(out, r);
    print_number(out, "measured", number(r, "measured_from_step"),
                 "duration, MB and restarts since step %.0f");
    print_notices(out, json_object_get(r, "notices"));
    print_checkpoint(out, run_dir, ckpt);
    live_print_saved(out, export);
    print_file(out, "exported", run_dir, string(floats, "path"));
    print_gate(out, run_dir, export);
    print_file(out, "quantized", run_dir, string(json_object_get(export, "quantized"), "path"));
    live_print_files(out, run_dir, export);
    live_print_registered(out, export);
    if (*string(r, "weights_sha256"))
        fprintf(out, "  %-18s %s\n", "weights_sha256", string(r, "weights_sha256"));
    snprintf(path, sizeof path, "%s/report.html", run_dir);
    print_file(out, "HTML report", run_dir, access(path, R_OK) == 0 ? "report.html" : "");
    json_decref(r);
}
