/* What the stores of checkpoint.to have. Each uploader writes one file, RUN/state/store-INDEX, with
 * the lines "HAS_COPY STEP WRITTEN_NS", the address, and the error. */
#include <inttypes.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/report/report.h"
#include "lib/report/whole.h"

#define STATUS_FILE "%s/state/store-%u"
#define UPLOAD_FAILED_KEY "upload_failed"
#define UPLOAD_FAILED_TEXT                                                                  \
    "the training is complete, but its last upload has failed; `viaduct ckpt upload` or a " \
    "resume completes the run"

void store_status_write(const char *run_dir, unsigned index, const struct store_status *s)
{
    char path[PATH_MAX + 32], text[sizeof *s + 64];
    struct err none = ERR_INIT;
    (void)snprintf(path, sizeof path, STATUS_FILE, run_dir, index);
    int n = s ? snprintf(text, sizeof text, "%d %" PRIu64 " %" PRIu64 "\n%s\n%s\n", s->has_copy,
                         s->step, s->written_ns, s->address, s->error)
              : 0;
    /* An outdated file could count a copy that is gone. */
    if (!s || fs_publish_file(&fs_real, path, text, (size_t)n, &none) < 0)
        unlink(path);
}

static void read_line(FILE *f, char *out, int size)
{
    /* NOLINTNEXTLINE(*unix.Stream): a line that is missing counts as empty */
    if (!fgets(out, size, f))
        *out = '\0';
    out[strcspn(out, "\n")] = '\0';
}

bool store_status_read(const char *run_dir, unsigned index, struct store_status *out)
{
    char path[PATH_MAX + 32], numbers[64], *at = numbers;
    (void)snprintf(path, sizeof path, STATUS_FILE, run_dir, index);
    FILE *f = fopen(path, "re");
    if (!f)
        return false;
    read_line(f, numbers, sizeof numbers);
    read_line(f, out->address, sizeof out->address);
    read_line(f, out->error, sizeof out->error);
    (void)fclose(f);
    out->has_copy = strtoull(at, &at, 10) == 1;
    out->step = strtoull(at, &at, 10);
    out->written_ns = strtoull(at, &at, 10);
    return *out->address;
}

bool store_status_counts(const struct store_status *s, const char *run_dir, const char *path,
                         uint64_t step)
{
    char manifest[2 * PATH_MAX];
    struct stat st;
    if (!s->has_copy || s->step != step)
        return false;
    (void)snprintf(manifest, sizeof manifest, "%s/%s/manifest.json", run_dir, path);
    return stat(manifest, &st) < 0 ||
           (uint64_t)st.st_mtim.tv_sec * 1000000000 + (uint64_t)st.st_mtim.tv_nsec <= s->written_ns;
}

const char *stores_json(const char *run_dir, const char *path, uint64_t step, unsigned sites,
                        bool has_doubt, char out[STORES_JSON_BYTES])
{
    struct store_status s;
    char address[600], error[600], shorter[280], number[24];
    const char *held = has_doubt ? "false,\"copied\":true" : "true";
    size_t n = 0;
    *out = '\0';
    for (unsigned i = 0; i < REPORT_STORES_MAX; i++) {
        if (!store_status_read(run_dir, i, &s))
            continue;
        bool counts = store_status_counts(&s, run_dir, path ? path : "", step);
        sites += counts;
        text_shorten(shorter, sizeof shorter, s.error);
        json_quote(address, sizeof address, s.address);
        json_quote(error, sizeof error, shorter);
        (void)snprintf(number, sizeof number, "%" PRIu64, s.step);
        n += (size_t)snprintf(out + n, STORES_JSON_BYTES - n,
                              "%s{\"address\":%s,\"step\":%s,\"verified\":%s,\"error\":%s}",
                              n ? "," : "{\"stores\":[", address, s.has_copy ? number : "null",
                              counts ? held : "false", *s.error ? error : "null");
    }
    if (n)
        (void)snprintf(out + n, STORES_JSON_BYTES - n, "],\"copies\":%u}", sites);
    return out;
}

json_t *report_copies(const struct report *r)
{
    if (!r->have_checkpoint)
        return json_null();
    json_t *sites = json_array();
    for (unsigned i = 0; i < r->site_count; i++)
        if (r->checkpoint_sites >> i & 1)
            json_array_append_new(sites, json_string(r->site[i].name));
    json_t *all = json_pack("{s:s, s:I, s:o}", "path", r->checkpoint_path, "step",
                            (json_int_t)r->checkpoint_step, "verified_sites", sites);
    if (r->checkpoint_doubt)
        json_object_update_new(all, json_pack("{s:s, s:O, s:[]}", "doubt", r->checkpoint_doubt,
                                              "copied_sites", sites, "verified_sites"));
    if (r->checkpoint_replicas)
        json_object_set_new(all, "replicas", json_integer(r->checkpoint_replicas));
    return all;
}

void report_add_stores(const char *run_dir, json_t *all)
{
    char text[STORES_JSON_BYTES];
    json_t *c = json_object_get(all, "checkpoint");
    const json_t *copied = json_object_get(c, "copied_sites");
    stores_json(run_dir, json_string_value(json_object_get(c, "path")),
                (uint64_t)json_integer_value(json_object_get(c, "step")),
                (unsigned)json_array_size(copied ? copied : json_object_get(c, "verified_sites")),
                copied, text);
    json_object_update_new(c, json_loads(text, 0, NULL));
}

/* Returns a member of the report's `checkpoint`, or NULL. The caller owns it. */
static json_t *of_checkpoint(const char *run_dir, const char *key)
{
    char path[PATH_MAX + 32];
    (void)snprintf(path, sizeof path, "%s/report.json", run_dir);
    json_t *all = json_load_file(path, 0, NULL);
    json_t *value = json_incref(json_object_get(json_object_get(all, "checkpoint"), key));
    json_decref(all);
    return value;
}

uint64_t report_checkpoint_step(const char *run_dir)
{
    json_t *value = of_checkpoint(run_dir, "step");
    json_int_t step = json_integer_value(value);
    json_decref(value);
    return (uint64_t)step;
}

bool stores_have_failed(const char *run_dir)
{
    struct store_status s;
    for (unsigned i = 0; i < REPORT_STORES_MAX; i++)
        if (store_status_read(run_dir, i, &s) && *s.error)
            return true;
    return false;
}

const char *report_status_of_training(const json_t *all)
{
    return json_is_true(json_object_get(all, UPLOAD_FAILED_KEY))
               ? "completed"
               : json_string_value(json_object_get(all, "status"));
}

static json_t *load_report(const char *run_dir)
{
    char path[PATH_MAX + 32];
    (void)snprintf(path, sizeof path, "%s/report.json", run_dir);
    return json_load_file(path, JSON_REJECT_DUPLICATES, NULL);
}

void report_training_status(const char *run_dir, char *out, size_t size)
{
    json_t *all = load_report(run_dir);
    const char *status = report_status_of_training(all);
    (void)snprintf(out, size, "%s", status ? status : "");
    json_decref(all);
}

void report_upload_failed(const char *run_dir)
{
    json_t *all = load_report(run_dir);
    const char *status = report_status_of_training(all);
    if (!status || strcmp(status, "completed") != 0) {
        json_decref(all);
        return;
    }
    json_object_set_new(all, UPLOAD_FAILED_KEY, json_true());
    json_object_set_new(all, "status", json_string("failed"));
    if (!json_is_string(json_object_get(all, "error")))
        json_object_set_new(all, "error", json_string(UPLOAD_FAILED_TEXT));
    (void)report_amend(run_dir, all, &(struct err)ERR_INIT);
}

/* Marks a run whose upload failed as completed, once all stores have a copy. A start clears the
 * errors of the stores before they have anything. */
static void complete_if_uploaded(const char *run_dir, json_t *all)
{
    struct store_status s;
    for (unsigned i = 0; i < REPORT_STORES_MAX; i++)
        if (store_status_read(run_dir, i, &s) && (*s.error || !s.has_copy))
            return;
    if (json_object_del(all, UPLOAD_FAILED_KEY) < 0)
        return;
    json_object_set_new(all, "status", json_string("completed"));
    const char *error = json_string_value(json_object_get(all, "error"));
    if (error && strcmp(error, UPLOAD_FAILED_TEXT) == 0)
        json_object_del(all, "error");
}

void report_refresh(const char *run_dir)
{
    char path[PATH_MAX + 32], who[200];
    struct store_status any;
    struct err none = ERR_INIT;
    (void)snprintf(path, sizeof path, "%s/report.json", run_dir);
    json_t *all = json_load_file(path, 0, NULL);
    const char *by = json_string_value(json_object_get(all, "stopped_by"));
    const bool is_renamed = by && rundir_stop_asked(run_dir, who) && strcmp(by, who) != 0;
    complete_if_uploaded(run_dir, all);
    if (!report_add_site_time(run_dir, all) && !is_renamed && !store_status_read(run_dir, 0, &any))
        json_decref(all);
    else if (all && report_write_whole(run_dir, all, &none) == 0)
        (void)page_write(run_dir, &none);
}

void stores_print(const char *run_dir, FILE *out)
{
    struct store_status s;
    json_t *doubt = of_checkpoint(run_dir, "doubt");
    const char *word = doubt ? "copied" : "verified";
    json_decref(doubt);
    for (unsigned i = 0; i < REPORT_STORES_MAX; i++) {
        if (!store_status_read(run_dir, i, &s))
            continue;
        (void)fprintf(out, "  %-18s %s, ", "store", text_plain(s.address));
        (void)fprintf(out, s.has_copy ? "step %" PRIu64 " %s" : "no verified copy", s.step, word);
        (void)fprintf(out, "%s%s\n", *s.error ? "; " : "", text_plain(s.error));
    }
}
