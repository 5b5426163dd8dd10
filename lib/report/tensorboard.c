/* RUN/tb: scalars as TensorBoard reads them. An events file is a row of records: length (u64),
 * masked CRC32C of it, a protocol buffer `Event`, masked CRC32C of that (TFRecord framing). Fields
 * used: Event{1 wall_time, 2 step, 3 file_version, 5 summary, 7 session_log}, Summary{1 value},
 * Value{1 tag, 2 simple_value}, SessionLog{1 status}.
 *
 * A rollback makes steps void that were written. They are cut from the end of the files, so the
 * folder never holds a step twice. A TensorBoard that watches cannot go back in a file. So a new
 * file follows each cut, and its START mark makes TensorBoard drop the steps that it had read.
 * Empty files stay for a while: the Python reader stops for ever when its file is gone. */
#include "lib/report/report.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"

#define SESSION_START 1
/* of empty files: how many starts a TensorBoard may miss between two looks */
#define NAMES_KEPT 20
#define RECORD_BYTES_MAX 16384L
#define WINDOW_BYTES (4 * RECORD_BYTES_MAX)

struct tb {
    FILE *file;
    double wall_at_zero, seconds; /* seconds: of the line before; NAN: none */
};

static void put_record(FILE *f, const struct pb *event)
{
    uint8_t head[12], tail[4];
    struct writer w = writer_over(head, sizeof head), end = writer_over(tail, sizeof tail);
    put_u64(&w, event->size);
    put_u32(&w, crc32c_masked(head, 8));
    put_u32(&end, crc32c_masked(event->data, event->size));
    fwrite(head, 1, sizeof head, f);
    fwrite(event->data, 1, event->size, f);
    fwrite(tail, 1, sizeof tail, f);
}

static double wall_now(void)
{
    struct timespec t;
    clock_gettime(CLOCK_REALTIME, &t);
    return (double)t.tv_sec + (double)t.tv_nsec / 1e9;
}

static void put_event(struct tb *t, double wall, uint64_t step, uint32_t field, struct pb *inner)
{
    struct pb event = {0};
    pb_double(&event, 1, wall);
    if (step)
        pb_uint(&event, 2, step);
    pb_message(&event, field, inner);
    if (!event.failed)
        put_record(t->file, &event);
    pb_free(&event);
}

static void begin_file(struct tb *t, uint64_t first_step)
{
    struct pb version = {0}, session = {0};
    pb_double(&version, 1, wall_now());
    pb_string(&version, 3, "brain.Event:2");
    if (!version.failed)
        put_record(t->file, &version);
    pb_free(&version);
    pb_uint(&session, 1, SESSION_START);
    put_event(t, wall_now(), first_step, 7, &session);
}

/* ---- the files of earlier starts ---- */
static int is_ours(const struct dirent *e)
{
    return strncmp(e->d_name, "events.out.tfevents.", 20) == 0 && strstr(e->d_name, ".viaduct");
}

static int list_files(const char *dir, struct dirent ***out, struct err *err)
{
    int n = scandir(dir, out, is_ours, alphasort);
    return n < 0 ? err_errno(err, errno, "cannot read %s", dir) : n;
}

static void free_list(struct dirent **list, int n)
{
    while (n > 0)
        free(list[--n]);
    free(list);
}

/* The size of the record at p, if it is whole and has the values of a step; else 0. */
static long step_record(const uint8_t *p, long room, uint64_t *step)
{
    struct reader r = reader_over(p, (size_t)room);
    uint64_t size = get_u64(&r);
    uint32_t head_sum = get_u32(&r);
    if (r.bad || size == 0 || size > RECORD_BYTES_MAX || head_sum != crc32c_masked(p, 8))
        return 0;
    const uint8_t *data = get_bytes(&r, size);
    uint32_t sum = get_u32(&r);
    if (r.bad || sum != crc32c_masked(data, size))
        return 0;
    struct pb_reader event = pb_over(data, size);
    bool has_values = false;
    *step = 0;
    for (struct pb_field f; pb_next(&event, &f);) {
        *step = f.number == 2 ? f.value : *step;
        has_values = has_values || f.number == 5;
    }
    return has_values ? (long)r.pos : 0;
}

/* Where the last record of that step or an earlier one ends; 0: none; -1: errno. Records have no
 * length at their end, so their checksums find them from behind. */
static long find_step(int fd, long end, uint64_t step, uint64_t *newest)
{
    uint8_t window[WINDOW_BYTES];
    while (end > 0) {
        long start = MAX(end - WINDOW_BYTES, 0L), size = end - start;
        if (pread(fd, window, (size_t)size, start) != size)
            return -1;
        for (long i = size; i-- > 0;) {
            uint64_t found;
            long bytes = step_record(window + i, size - i, &found);
            if (bytes && found <= step) {
                *newest = found;
                return start + i + bytes;
            }
        }
        end = start ? start + RECORD_BYTES_MAX : 0;
    }
    return 0;
}

/* *intact: it has steps, and nothing was cut. */
static int cut_file(const char *path, uint64_t step, uint64_t *newest, bool *intact,
                    struct err *err)
{
    int fd = open(path, O_RDWR | O_CLOEXEC);
    if (fd < 0)
        return err_errno(err, errno, "cannot write %s", path);
    long size = lseek(fd, 0, SEEK_END), end = size < 0 ? -1 : find_step(fd, size, step, newest);
    bool done = end >= 0 && (end == size || (ftruncate(fd, end) == 0 && fdatasync(fd) == 0));
    int why = errno;
    close(fd);
    *intact = end > 0 && end == size;
    return done ? 0 : err_errno(err, why, "cannot cut %s", path);
}

/* From the last file on, until one has a step that stays. *goes_on: the last file can take more. */
static int cut_files(const char *dir, struct dirent **list, int n, uint64_t step, uint64_t *newest,
                     bool *goes_on, struct err *err)
{
    char path[1000];
    struct stat st;
    *newest = 0;
    *goes_on = false;
    for (int i = n - 1; i >= 0 && !*newest; i--) {
        bool intact = false;
        snprintf(path, sizeof path, "%s/%s", dir, list[i]->d_name);
        TRY(cut_file(path, step, newest, &intact, err));
        *goes_on = intact && i == n - 1;
    }
    for (int i = n - NAMES_KEPT - 1; i >= MAX(n - 2 * NAMES_KEPT, 0); i--) {
        snprintf(path, sizeof path, "%s/%s", dir, list[i]->d_name);
        if (stat(path, &st) == 0 && st.st_size == 0 && unlink(path) < 0)
            return err_errno(err, errno, "cannot remove %s", path);
    }
    return 0;
}

/* TensorBoard goes from file to file in the order of their names, so the new name must follow the
 * last one, also when the clock went back. */
static void name_file(const char *last, char out[80])
{
    struct timespec t;
    clock_gettime(CLOCK_REALTIME, &t);
    long long seconds = t.tv_sec, before;
    for (int i = 0; i < 2; i++) {
        snprintf(out, 80, "events.out.tfevents.%010lld.%06ld.viaduct", seconds, t.tv_nsec / 1000);
        if (!last || strcmp(out, last) > 0 ||
            sscanf(last, "events.out.tfevents.%lld", &before) != 1)
            return;
        seconds = before + 1;
    }
}

static int open_file(const char *dir, const char *last, bool goes_on, uint64_t first_step,
                     struct tb **out, struct err *err)
{
    char path[1000], name[80];
    name_file(last, name);
    snprintf(path, sizeof path, "%s/%s", dir, goes_on ? last : name);
    FILE *f = fopen(path, goes_on ? "ae" : "wxe");
    if (!f)
        return err_errno(err, errno, "cannot write %s", path);
    struct tb *t = calloc(1, sizeof *t);
    CHECK(t != NULL);
    t->file = f;
    if (!goes_on)
        begin_file(t, first_step);
    *out = t;
    return 0;
}

int tb_open(const char *dir, uint64_t step, uint64_t *newest, struct tb **out, struct err *err)
{
    struct dirent **list;
    bool goes_on;
    TRY(fs_mkdirs(&fs_real, dir, err));
    int n = list_files(dir, &list, err);
    if (n < 0)
        return n;
    int rc = cut_files(dir, list, n, step, newest, &goes_on, err);
    if (rc == 0)
        rc = open_file(dir, n ? list[n - 1]->d_name : NULL, goes_on, *newest + 1, out, err);
    free_list(list, n);
    return rc;
}

int tb_follow(const char *run_dir, uint64_t step, double wall_at_zero, struct tb **out,
              struct err *err)
{
    char path[PATH_MAX + 64], line[METRIC_LINE_BYTES];
    uint64_t newest;
    struct metric m = {0};
    struct metric_values values;
    snprintf(path, sizeof path, "%s/tb", run_dir);
    TRY(tb_open(path, step, &newest, out, err));
    snprintf(path, sizeof path, "%s/metrics.jsonl", run_dir);
    FILE *f = fopen(path, "re");
    long from = f ? metrics_find(f, newest, &m, NULL) : -1;
    (*out)->wall_at_zero = wall_at_zero;
    (*out)->seconds = m.step ? m.seconds : NAN;
    for (bool placed = from >= 0 && fseek(f, from, SEEK_SET) == 0;
         placed && fgets(line, sizeof line, f);) {
        metric_read_values(line, &values);
        if (metric_read(line, &m))
            tb_line(*out, &m, &values);
    }
    if (f)
        fclose(f);
    return 0;
}

void tb_line(struct tb *t, const struct metric *m, const struct metric_values *values)
{
    double seconds = m->seconds - t->seconds;
    t->seconds = m->seconds;
    tb_step(t, m, values, t->wall_at_zero + m->seconds,
            seconds > 0 && m->samples ? (double)m->samples / seconds : NAN);
}

void tb_close(struct tb *t)
{
    if (!t)
        return;
    fclose(t->file);
    free(t);
}

static void add_value(struct pb *summary, const char *tag, double v)
{
    struct pb value = {0};
    if (!isfinite(v))
        return;
    pb_string(&value, 1, tag);
    pb_float(&value, 2, (float)v);
    pb_message(summary, 1, &value);
}

void tb_step(struct tb *t, const struct metric *m, const struct metric_values *values, double wall,
             double samples_per_second)
{
    struct pb summary = {0};
    char tag[METRIC_NAME_BYTES + 16];
    add_value(&summary, "train/loss", m->loss);
    add_value(&summary, "train/accuracy", m->accuracy);
    add_value(&summary, "train/learning_rate", m->lr);
    add_value(&summary, "speed/samples_per_second", samples_per_second);
    for (unsigned k = 0; k < METRIC_PARTS; k++) {
        snprintf(tag, sizeof tag, "step_seconds/%s", metric_part_name[k]);
        add_value(&summary, tag, m->part[k]);
    }
    for (unsigned i = 0; values && i < values->count; i++) {
        snprintf(tag, sizeof tag, "values/%s", values->at[i].name);
        add_value(&summary, tag, values->at[i].value);
    }
    put_event(t, wall, m->step, 5, &summary);
}

bool tb_flush(struct tb *t)
{
    return fflush(t->file) == 0;
}
