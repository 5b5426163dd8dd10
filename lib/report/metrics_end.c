/* The end of metrics.jsonl. It is read backwards, so only the lines that go are looked at. */
#include "lib/report/report.h"

#include <errno.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"

#define WINDOW_BYTES (8L * METRIC_LINE_BYTES)
#define STEP_KEY "{\"step\":"

static bool is_at_most(const char *line, uint64_t step, struct metric *m)
{
    size_t n = strlen(STEP_KEY);
    bool later = strncmp(line, STEP_KEY, n) == 0 && strtoull(line + n, NULL, 10) > step; /* quick */
    return !later && metric_read(line, m) && m->step <= step;
}

/* Finds the last line up to that step in a window of the file, whose first line is whole only at
 * the file's beginning. Returns the end of the line; 0: none. */
static long find_in(char *window, long size, bool is_first, uint64_t step, struct metric *m,
                    struct metric_values *values)
{
    for (char *end = memrchr(window, '\n', (size_t)size); end;) {
        char *before = memrchr(window, '\n', (size_t)(end - window));
        const char *line = before ? before + 1 : window;
        *end = '\0';
        if ((before || is_first) && is_at_most(line, step, m)) {
            if (values)
                metric_read_values(line, values);
            return end + 1 - window;
        }
        end = before;
    }
    return 0;
}

long metrics_find(FILE *f, uint64_t step, struct metric *last, struct metric_values *values)
{
    char window[WINDOW_BYTES];
    long end = fseek(f, 0, SEEK_END) == 0 ? ftell(f) : -1;
    while (end > 0) {
        long start = MAX(end - WINDOW_BYTES, 0L), size = end - start;
        if (fseek(f, start, SEEK_SET) < 0 || fread(window, 1, (size_t)size, f) != (size_t)size)
            return -1;
        long found = find_in(window, size, start == 0, step, last, values);
        if (found)
            return start + found;
        end = start ? start + METRIC_LINE_BYTES : 0;
    }
    *last = (struct metric){0};
    if (values)
        values->count = 0;
    return end;
}

bool metrics_newest(const char *run_dir, struct metric *out)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/metrics.jsonl", run_dir);
    FILE *f = fopen(path, "re");
    if (!f)
        return false;
    bool found = metrics_find(f, UINT64_MAX, out, NULL) > 0;
    fclose(f);
    return found;
}

bool metrics_oldest(const char *run_dir, struct metric *out)
{
    char path[PATH_MAX + 64], line[METRIC_LINE_BYTES];
    snprintf(path, sizeof path, "%s/metrics.jsonl", run_dir);
    FILE *f = fopen(path, "re");
    if (!f)
        return false;
    bool found = fgets(line, sizeof line, f) && metric_read(line, out);
    fclose(f);
    return found;
}

int metrics_cut(const char *run_dir, uint64_t step, struct metric *last,
                struct metric_values *values, struct err *err)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/metrics.jsonl", run_dir);
    if (access(path, F_OK) < 0 && errno == ENOENT)
        TRY(fs_publish_file(&fs_real, path, "", 0, err));
    FILE *f = fopen(path, "r+e");
    if (!f)
        return err_errno(err, errno, "cannot write %s", path);
    long end = metrics_find(f, step, last, values);
    bool done = end >= 0 && fseek(f, 0, SEEK_END) == 0 &&
                (ftell(f) == end || (ftruncate(fileno(f), end) == 0 && fdatasync(fileno(f)) == 0));
    int why = errno;
    fclose(f);
    return done ? 0 : err_errno(err, why, "cannot cut %s", path);
}
