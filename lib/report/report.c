/* report.json, whole at every moment; the book of restarts and notices; lines of events.jsonl. */
#include "lib/report/report.h"

#include <ctype.h>
#include <limits.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/output.h"
#include "lib/report/whole.h"

#ifdef VIADUCT_COMMIT
#define COMMIT json_string(VIADUCT_COMMIT)
#else
#define COMMIT json_null()
#endif

static json_t *number_or_null(double v)
{
    return isfinite(v) ? json_real(v) : json_null();
}

/* Last words of other programs need not be UTF-8. */
json_t *text_value(const char *s)
{
    json_t *v = json_string(s);
    char *plain = v ? NULL : strdup(s);
    for (char *p = plain; p && *p; p++)
        if (!isascii((unsigned char)*p))
            *p = '?';
    if (plain)
        v = json_string(plain);
    free(plain);
    return v;
}

static json_t *text_or_null(const char *s)
{
    return s && *s ? text_value(s) : json_null();
}

/* ---- restarts ---- */
#define OPEN_MAX 256
#define DIED_AT "died_at" /* seconds since 1970, because another coordinator may see the step */

struct restarts {
    json_t *list, *notices;
    json_t *omitted;      /* by role: restarts that have left the list */
    json_t *split_before; /* step_seconds, or NULL */
    bool added;
    uint64_t died_ms; /* of the newest entry, if one was added */
    uint64_t planned_before, rounds_before, measured_from;
    double wall_before;
    struct speed speed_before;
    bool wan_known;
    uint64_t wan_before;
    unsigned open_count;
    struct {
        json_t *entry;
        uint64_t since_ms;
    } open[OPEN_MAX];
};

struct restarts *restarts_open(const char *run_dir, bool keep_old)
{
    char path[700];
    struct restarts *b = calloc(1, sizeof *b);
    CHECK(b != NULL);
    snprintf(path, sizeof path, "%s/report.json", run_dir);
    json_t *old = keep_old ? json_load_file(path, 0, NULL) : NULL;
    json_t *list = json_object_get(old, "restarts");
    b->list = json_is_array(list) ? json_incref(list) : json_array();
    list = json_object_get(old, "notices");
    b->notices = json_is_array(list) ? json_incref(list) : json_array();
    list = json_object_get(old, "restarts_omitted");
    b->omitted = json_is_object(list) ? json_incref(list) : json_object();
    b->split_before = json_incref(json_object_get(old, "step_seconds"));
    b->planned_before = count_at(old, "planned_steps");
    b->rounds_before = count_at(json_object_get(old, "wan"), "rounds");
    b->measured_from = count_at(old, "measured_from_step");
    b->speed_before = speed_of(old);
    b->wall_before = json_number_value(json_object_get(old, "wall_seconds"));
    const json_t *wan = json_object_get(json_object_get(old, "wan"), "bytes_sent");
    b->wan_known = json_is_integer(wan) && json_integer_value(wan) >= 0;
    b->wan_before = b->wan_known ? (uint64_t)json_integer_value(wan) : 0;
    json_decref(old);
    return b;
}

void restarts_close(struct restarts *b)
{
    if (!b)
        return;
    json_decref(b->list);
    json_decref(b->notices);
    json_decref(b->omitted);
    json_decref(b->split_before);
    free(b);
}

double restarts_wall_before(const struct restarts *b)
{
    return b->wall_before;
}

bool restarts_wan_before(const struct restarts *b, uint64_t *bytes)
{
    *bytes = b->wan_before;
    return b->wan_known;
}

uint64_t restarts_planned_before(const struct restarts *b)
{
    return b->planned_before;
}

uint64_t restarts_rounds_before(const struct restarts *b)
{
    return b->rounds_before;
}

uint64_t restarts_measured_from(const struct restarts *b)
{
    return b->measured_from;
}

bool restarts_added(const struct restarts *b)
{
    return b->added;
}

void restarts_settle(struct restarts *b)
{
    b->added = false;
}

double restarts_count(const struct restarts *b, const char *role)
{
    size_t length = strlen(role), i;
    json_t *e;
    double n = (double)count_at(b->omitted, role);
    json_array_foreach(b->list, i, e)
    {
        const char *who = json_string_value(json_object_get(e, "who"));
        n += who && strncmp(who, role, length) == 0 && (who[length] == ' ' || !who[length]);
    }
    return n;
}

static void remove_entry(struct restarts *b, size_t at)
{
    for (unsigned i = b->open_count; i-- > 0;)
        if (b->open[i].entry == json_array_get(b->list, at))
            b->open[i] = b->open[--b->open_count];
    json_array_remove(b->list, at);
}

/* The first and the newest ones stay. */
static void omit_one(struct restarts *b)
{
    char role[32];
    const json_t *e = json_array_get(b->list, RESTARTS_LISTED_MAX / 10);
    const char *who = json_string_value(json_object_get(e, "who"));
    snprintf(role, sizeof role, "%.*s", who ? (int)strcspn(who, " ") : 0, who ? who : "");
    json_object_set_new(b->omitted, role, json_integer((json_int_t)count_at(b->omitted, role) + 1));
    remove_entry(b, RESTARTS_LISTED_MAX / 10);
}

bool restart_is_open(const struct restarts *b, const json_t *entry)
{
    for (unsigned i = 0; i < b->open_count; i++)
        if (b->open[i].entry == entry)
            return true;
    return false;
}

void restarts_died(struct restarts *b, const char *who, uint64_t at_step, const char *cause,
                   uint64_t now_ms)
{
    json_t *e =
        json_pack("{s:o, s:I, s:o, s:i, s:n}", "who", text_value(who), "at_step",
                  (json_int_t)at_step, "cause", text_value(cause), "lost_steps", 0, "seconds");
    restart_mark(b, b->list, e);
    b->added = true;
    b->died_ms = now_ms;
    while (json_array_size(b->list) >= RESTARTS_LISTED_MAX)
        omit_one(b);
    if (json_array_append_new(b->list, e) < 0 || b->open_count == OPEN_MAX)
        return;
    b->open[b->open_count].entry = e;
    b->open[b->open_count++].since_ms = now_ms;
}

void restarts_until_step(struct restarts *b)
{
    json_object_set_new(json_array_get(b->list, json_array_size(b->list) - 1), DIED_AT,
                        json_real((double)output_now_ms() / 1e3));
}

void restarts_back(struct restarts *b, const char *who, uint64_t now_ms)
{
    for (unsigned i = 0; i < b->open_count;) {
        const char *name = json_string_value(json_object_get(b->open[i].entry, "who"));
        if (!name || strcmp(name, who) != 0) {
            i++;
            continue;
        }
        if (json_is_null(json_object_get(b->open[i].entry, "seconds")) &&
            !json_object_get(b->open[i].entry, DIED_AT))
            json_object_set_new(b->open[i].entry, "seconds",
                                json_real((double)(now_ms - b->open[i].since_ms) / 1e3));
        b->open[i] = b->open[--b->open_count];
    }
}

void restarts_withdraw(struct restarts *b, const char *who)
{
    const json_t *e;
    for (size_t i = json_array_size(b->list); (e = json_array_get(b->list, --i));)
        if (restart_is_open(b, e) && strcmp(json_string_value(json_object_get(e, "who")), who) == 0)
            remove_entry(b, i);
}

void restarts_lost(struct restarts *b, uint64_t steps)
{
    json_object_set_new(json_array_get(b->list, json_array_size(b->list) - 1), "lost_steps",
                        json_integer((json_int_t)steps));
}

void restarts_lost_seconds(struct restarts *b, double seconds)
{
    json_object_set_new(json_array_get(b->list, json_array_size(b->list) - 1), "lost_seconds",
                        number_or_null(seconds));
}

static void set_newest(struct restarts *b, const char *key, json_t *value)
{
    json_object_set_new(b->added ? json_array_get(b->list, json_array_size(b->list) - 1) : NULL,
                        key, value);
}

void restarts_were_at(struct restarts *b, uint64_t step)
{
    set_newest(b, "at_step", json_integer((json_int_t)step));
}

void restarts_train_again(struct restarts *b, uint64_t now_ms)
{
    for (size_t i = 0; i < json_array_size(b->list); i++) {
        json_t *e = json_array_get(b->list, i);
        const json_t *died = json_object_get(e, DIED_AT);
        const double seconds = (double)output_now_ms() / 1e3 - json_number_value(died);
        if (died)
            json_object_set_new(e, "seconds", json_real(fmax(round(seconds * 1e3) / 1e3, 0)));
        json_object_del(e, DIED_AT);
    }
    set_newest(b, "seconds", json_real((double)(now_ms - b->died_ms) / 1e3));
}

void restarts_unmended(struct restarts *b, uint64_t steps)
{
    const json_t *newest = json_array_get(b->list, json_array_size(b->list) - 1);
    for (unsigned i = 0; newest && i < b->open_count; i++)
        if (b->open[i].entry == newest)
            json_object_set_new(b->open[i].entry, "lost_steps", json_integer((json_int_t)steps));
}

json_t *notices_list(const struct restarts *b)
{
    return b->notices;
}

/* ---- report.json ---- */
static json_t *world_of(const struct report *r)
{
    json_t *sites = json_array();
    unsigned ranks = 0;
    for (unsigned i = 0; i < r->site_count; i++) {
        json_array_append_new(sites, json_pack("{s:s, s:i}", "name", r->site[i].name, "ranks",
                                               (int)r->site[i].ranks));
        ranks += r->site[i].ranks;
    }
    char words[sizeof r->kernels], *rest = words;
    json_t *kernels = *r->kernels ? json_array() : json_null();
    memcpy(words, r->kernels, sizeof words);
    for (char *word; *r->kernels && (word = strsep(&rest, " "));)
        json_array_append_new(kernels, text_value(word));
    return json_pack("{s:o, s:i, s:o, s:o}", "sites", sites, "ranks", (int)ranks, "lanes",
                     r->mode != MODE_LANES ? json_null() : json_integer(r->lanes), "kernels",
                     kernels);
}

static json_t *from_result(json_t *result, const char *key)
{
    json_t *v = json_object_get(result, key);
    return v ? json_incref(v) : json_null();
}

static json_t *ledger_of(const struct report *r)
{
    if (!r->have_ledger)
        return json_null();
    return json_pack("{s:I, s:I, s:I, s:o*}", "passes", (json_int_t)r->passes, "missing",
                     (json_int_t)r->missing, "duplicated", (json_int_t)r->duplicated, "skipped",
                     r->skipped ? json_integer((json_int_t)r->skipped) : NULL);
}

static json_t *lineage_of(const struct report *r)
{
    return json_pack("{s:o, s:o, s:o, s:{s:s}}", "commit", COMMIT, "spec_sha256",
                     text_or_null(r->spec_sha256), "data_sha256", text_or_null(r->data_sha256),
                     "versions", "viaduct", VIADUCT_VERSION);
}

static json_t *final_of(const struct report *r, json_t *result)
{
    return json_pack("{s:o, s:o, s:o}", "train_loss", number_or_null(r->train_loss), "eval_loss",
                     from_result(result, "eval_loss"), "eval_accuracy",
                     from_result(result, "eval_accuracy"));
}

static json_t *export_of(json_t *result)
{
    json_t *e = json_object_get(result, "export");
    return json_is_object(e) ? json_incref(e)
                             : json_pack("{s:n, s:n, s:n}", "float", "quantized", "gate");
}

static json_t *wan_of(const struct report *r)
{
    json_t *bytes = r->have_wan ? json_integer((json_int_t)r->wan_bytes_sent) : json_null();
    bool unknown = r->mode == MODE_TORCHRUN ||
                   (r->mode != MODE_LANES && r->measured_from_step && r->site_count > 1);
    json_t *rounds = unknown ? json_null() : json_integer((json_int_t)r->wan_rounds);
    return json_pack("{s:o, s:o}", "bytes_sent", bytes, "rounds", rounds);
}

static json_t *split_of(const struct report *r, const struct restarts *b)
{
    char text[TIME_SPLIT_BYTES];
    if (!r->split.steps && b->split_before)
        return json_incref(b->split_before);
    const struct time_split split = time_split_with(r, b->split_before);
    return json_loads(time_split_json(&split, r, text), JSON_DECODE_ANY, NULL);
}

/* code: NULL when it is not known, as of a coordinator that was killed. */
static void set_error(json_t *all, const char *error, const char *code)
{
    json_object_set_new(all, "error", text_value(error));
    json_object_set_new(all, "error_code", text_or_null(code));
}

static json_t *whole(const struct report *r, const struct restarts *b, json_t *result)
{
    json_t *planned = r->planned_steps ? json_integer((json_int_t)r->planned_steps) : json_null();
    json_t *all =
        json_pack("{s:o, s:o, s:I, s:o, s:o, s:I, s:o, s:o}", "name", text_or_null(r->name),
                  "status", text_or_null(r->status), "steps", (json_int_t)r->steps, "planned_steps",
                  planned, "epochs", number_or_null(r->epochs), "samples", (json_int_t)r->samples,
                  "wall_seconds", number_or_null(r->wall_seconds), "samples_per_second",
                  number_or_null(r->samples_per_second));
    speed_put(all, r, b->speed_before);
    if (r->error)
        set_error(all, r->error, r->error_code);
    if (r->measured_from_step)
        json_object_set_new(all, "measured_from_step",
                            json_integer((json_int_t)r->measured_from_step));
    if (r->discarded_steps)
        json_object_set_new(all, "discarded_steps", json_integer(r->discarded_steps));
    if (r->mode == MODE_TORCHRUN)
        json_object_set_new(all, "samples_counted", json_false());
    if (r->mode == MODE_TORCHRUN || (r->mode != MODE_LANES && r->steps && !r->samples))
        json_object_set_new(all, "samples", json_null());
    if (r->mode != MODE_LANES)
        json_object_set_new(all, "batch",
                            r->batch ? json_integer((json_int_t)r->batch) : json_null());
    if (r->mode != MODE_LANES)
        json_object_set_new(all, "step_seconds", split_of(r, b));
    json_object_set_new(all, "world", world_of(r));
    json_object_set_new(all, "final", final_of(r, result));
    json_object_set_new(all, "weights_sha256", from_result(result, "weights_sha256"));
    json_object_set_new(all, "state_sha256", from_result(result, "state_sha256"));
    json_object_set_new(all, "ledger", ledger_of(r));
    if (r->sources_json && *r->sources_json)
        json_object_set_new(all, "sources", json_loads(r->sources_json, 0, NULL));
    json_object_set(all, "restarts", b->list);
    if (json_object_size(b->omitted))
        json_object_set(all, "restarts_omitted", b->omitted);
    json_object_set(all, "notices", b->notices);
    json_object_set_new(all, "wan", wan_of(r));
    json_object_set_new(all, "checkpoint", report_copies(r));
    json_object_set_new(all, "export", export_of(result));
    json_object_set_new(all, "lineage", lineage_of(r));
    return all;
}

/* Of a run that was told to stop: who told it. */
static void add_stopped_by(const char *run_dir, json_t *all)
{
    char who[200] = "";
    const char *status = json_string_value(json_object_get(all, "status"));
    bool stopped =
        status && strcmp(status, "stopped") == 0 && rundir_stop_asked(run_dir, who) && *who;
    if (all)
        json_object_set_new(all, "stopped_by", stopped ? text_value(who) : json_null());
}

/* Of a run that began with the weights of others. */
static void add_from(const char *run_dir, json_t *all)
{
    char path[700];
    snprintf(path, sizeof path, "%s/from.json", run_dir);
    json_t *from = json_load_file(path, 0, NULL);
    if (from)
        json_object_set_new(json_object_get(all, "lineage"), "from", from);
    snprintf(path, sizeof path, "%s/" REPORT_LINEAGE_FILE, run_dir);
    json_object_update_new(json_object_get(all, "lineage"), json_load_file(path, 0, NULL));
}

int report_write_whole(const char *run_dir, json_t *all, struct err *err)
{
    add_stopped_by(run_dir, all);
    add_from(run_dir, all);
    report_add_stores(run_dir, all);
    report_add_site_time(run_dir, all);
    char path[700], *dump = all ? json_dumps(all, JSON_INDENT(2) | JSON_REAL_PRECISION(17)) : NULL,
                    *text = NULL;
    size_t size = 0;
    json_decref(all);
    FILE *f = dump ? open_memstream(&text, &size) : NULL;
    if (f)
        json_print_short(f, dump);
    free(dump);
    if (!f || fclose(f) != 0) {
        free(text);
        return err_set(err, ERR_NO_MEMORY, "no memory for the report");
    }
    snprintf(path, sizeof path, "%s/report.json", run_dir);
    int rc = fs_publish_file(&fs_real, path, text, size, err);
    free(text);
    return rc;
}

void report_text(const char *run_dir, const char *key, char *out, size_t size)
{
    char path[PATH_MAX + 64], names[100], *rest = names;
    snprintf(path, sizeof path, "%s/report.json", run_dir);
    snprintf(names, sizeof names, "%s", key);
    json_t *report = json_load_file(path, JSON_REJECT_DUPLICATES, NULL);
    const json_t *at = report;
    for (char *name; (name = strsep(&rest, "."));)
        at = json_object_get(at, name);
    const char *text = json_string_value(at);
    snprintf(out, size, "%s", text ? text : "");
    json_decref(report);
}

static json_t *result_of(const char *run_dir)
{
    char path[700];
    snprintf(path, sizeof path, "%s/export/result.json", run_dir);
    return json_load_file(path, 0, NULL);
}

int report_write(const char *run_dir, const struct report *r, const struct restarts *b,
                 struct err *err)
{
    json_t *result = result_of(run_dir), *all = whole(r, b, result);
    json_decref(result);
    return report_write_whole(run_dir, all, err);
}

int report_close(const char *run_dir, const char *name, const char *status, const char *error,
                 struct err *err)
{
    char path[700];
    snprintf(path, sizeof path, "%s/report.json", run_dir);
    json_t *all = json_load_file(path, 0, NULL);
    const char *told = report_status_of_training(all);
    /* it was stopped because something gave up */
    bool fell = told && strcmp(told, "stopped") == 0 && strcmp(status, "failed") == 0;
    bool adds = told && error && strcmp(told, "completed") == 0 && strcmp(status, told) == 0;
    if (told && strcmp(told, "running") != 0 && !fell && !adds) {
        json_decref(all);
        return 0;
    }
    if (!told) {
        struct report none = {.name = name,
                              .epochs = NAN,
                              .wall_seconds = NAN,
                              .samples_per_second = NAN,
                              .train_loss = NAN};
        struct restarts *b = restarts_open(run_dir, false);
        json_decref(all);
        all = whole(&none, b, NULL);
        restarts_close(b);
    }
    if (!adds)
        json_object_set_new(all, "status", text_value(status));
    if (error)
        set_error(all, error, NULL);
    return report_amend(run_dir, all, err);
}

int report_renew(const char *run_dir, struct err *err)
{
    char path[700];
    snprintf(path, sizeof path, "%s/report.json", run_dir);
    json_t *all = json_load_file(path, 0, NULL), *result = result_of(run_dir);
    if (!json_is_object(all) || !json_is_object(result)) {
        json_decref(all);
        json_decref(result);
        return err_set(
            err, ERR_CORRUPT,
            "cannot read %s, or export/result.json beside it; a resume writes both again", path);
    }
    json_t *final = json_object_get(all, "final");
    json_object_set_new(final, "eval_loss", from_result(result, "eval_loss"));
    json_object_set_new(final, "eval_accuracy", from_result(result, "eval_accuracy"));
    json_object_set_new(all, "weights_sha256", from_result(result, "weights_sha256"));
    json_object_set_new(all, "state_sha256", from_result(result, "state_sha256"));
    json_object_set_new(all, "export", export_of(result));
    json_decref(result);
    return report_amend(run_dir, all, err);
}

int report_link_recovery(const char *run_dir, struct err *err)
{
    char path[700];
    snprintf(path, sizeof path, "%s/report.json", run_dir);
    json_t *all = json_load_file(path, 0, NULL);
    if (!all)
        return err_set(err, ERR_CORRUPT, "cannot read %s", path);
    snprintf(path, sizeof path, "%s/" REPORT_RECOVERY_DIR "/report.json", run_dir);
    json_t *second = json_load_file(path, 0, NULL);
    json_object_set_new(
        all, "recovery",
        json_pack("{s:s, s:o, s:o}", "dir", REPORT_RECOVERY_DIR, "status",
                  from_result(second, "status"), "error", from_result(second, "error")));
    json_decref(second);
    return report_amend(run_dir, all, err);
}
