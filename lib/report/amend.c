/* Changes to the records of a run whose coordinator has ended. All files must then agree again. */
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/report/whole.h"

#define EXPORT_FAILED "the export failed" /* coordinator/core/core_end.c begins its errors so */
#define SCRAPE_BYTES_MAX ((size_t)1 << 20)

void page_renew(const char *run_dir)
{
    char path[PATH_MAX + 32];
    snprintf(path, sizeof path, "%s/report.html", run_dir);
    if (access(path, F_OK) == 0)
        (void)page_write(run_dir, &(struct err)ERR_INIT);
}

int report_amend(const char *run_dir, json_t *all, struct err *err)
{
    TRY(report_write_whole(run_dir, all, err));
    page_renew(run_dir);
    return 0;
}

/* Sets the last digit of a sample. sample: the end of its line, with the old digit. */
static void set_sample(char *text, const char *sample, char digit)
{
    char *at = strstr(text, sample);
    if (at)
        at[strlen(sample) - 1] = digit;
}

static int complete_scrape(const char *run_dir, struct err *err)
{
    char path[PATH_MAX + 32];
    void *text;
    size_t size;
    snprintf(path, sizeof path, "%s/metrics.prom", run_dir);
    if (access(path, F_OK) < 0)
        return 0;
    TRY(fs_read_file(&fs_real, path, SCRAPE_BYTES_MAX, &text, &size, err));
    set_sample(text, "phase=\"failed\"} 1", '0');
    set_sample(text, "phase=\"done\"} 0", '1');
    int rc = fs_publish_file(&fs_real, path, text, size, err);
    free(text);
    return rc;
}

static bool is_of_export(const char *error)
{
    return error && strncmp(error, EXPORT_FAILED, strlen(EXPORT_FAILED)) == 0;
}

bool report_failed_in_export(const char *run_dir)
{
    char error[256];
    report_text(run_dir, "error", error, sizeof error);
    return is_of_export(error);
}

int report_exported(const char *run_dir, struct err *err)
{
    char path[PATH_MAX + 32];
    snprintf(path, sizeof path, "%s/report.json", run_dir);
    json_t *all = json_load_file(path, 0, NULL);
    if (!is_of_export(json_string_value(json_object_get(all, "error")))) {
        json_decref(all);
        return 0;
    }
    json_object_del(all, "error");
    json_object_del(all, "error_code");
    json_object_set_new(all, "status", json_string("completed"));
    snprintf(path, sizeof path, "%s/events.jsonl", run_dir);
    FILE *events = lines_append(path);
    report_event(events, "completed", "export",
                 (uint64_t)json_integer_value(json_object_get(all, "steps")),
                 "`viaduct export` has made the export that had failed");
    if (events)
        fclose(events);
    TRY(report_amend(run_dir, all, err));
    return complete_scrape(run_dir, err);
}
