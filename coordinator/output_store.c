#include "coordinator/output_store.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"

#define PLACE_FILE "%s/joined-%s-%u.place"
#define AGE_MAX_MS (365ULL * 86400 * 1000)

enum { SITE_BYTES = 256 << 20, SEGMENT_MAX_BYTES = 8 << 20, STORED_FIELDS = 4 };

uint64_t output_segment_bytes(unsigned ranks)
{
    return MIN(SITE_BYTES / 2 / MAX(ranks, 1U), (unsigned)SEGMENT_MAX_BYTES);
}

/* Overwrites a short text of constant length. Nothing here is synced, like any log. */
static int overwrite(const char *path, const char *text, struct err *err)
{
    const int fd = open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0644);
    const bool is_written = fd >= 0 && write(fd, text, strlen(text)) == (ssize_t)strlen(text);
    const int rc = is_written ? 0 : err_errno(err, errno, "cannot write %s", path);
    if (fd >= 0)
        close(fd);
    return rc;
}

int output_store_policy(const char *log_dir, const char *site, enum output_policy policy,
                        struct err *err)
{
    char path[PATH_MAX], text[16];
    (void)snprintf(path, sizeof path, OUTPUT_POLICY_FILE, log_dir, site);
    (void)snprintf(text, sizeof text, "%02u\n", (unsigned)policy);
    return overwrite(path, text, err);
}

/* ---- how far a rank's output has come ---- */
struct stored {
    bool is_known;
    unsigned segment;
    uint64_t stream;
    struct printed_place place;
};

static struct stored read_stored(const struct output_rank *r)
{
    char path[PATH_MAX], line[100] = "", *at = line;
    uint64_t field[STORED_FIELDS];
    (void)snprintf(path, sizeof path, PLACE_FILE, r->log_dir, r->site, r->rank);
    FILE *f = fopen(path, "re");
    const bool is_read = f && fgets(line, sizeof line, f);
    if (f)
        (void)fclose(f);
    for (unsigned i = 0; i < STORED_FIELDS; i++)
        field[i] = strtoull(at, &at, 16);
    if (is_read && at != line && *at == '\n')
        return (struct stored){true, (unsigned)field[0], field[1], {field[2], field[3]}};
    struct stored none = {0};
    if (f) /* a power cut has damaged it */
        output_segment_newest(r->log_dir, r->site, r->rank, &none.segment);
    return none;
}

static int write_stored(const struct output_rank *r, const struct stored *s, struct err *err)
{
    char path[PATH_MAX], text[100];
    (void)snprintf(path, sizeof path, PLACE_FILE, r->log_dir, r->site, r->rank);
    (void)snprintf(text, sizeof text, "%08x %016" PRIx64 " %016" PRIx64 " %016" PRIx64 "\n",
                   s->segment, s->stream, s->place.end, s->place.open_end);
    return overwrite(path, text, err);
}

int output_store_ask(const struct output_rank *r, const struct msg_printed *m,
                     struct printed_place *place, struct err *err)
{
    const struct stored s = read_stored(r);
    const bool is_known = s.is_known && s.stream == m->stream && s.place.end >= m->from;
    *place = is_known ? s.place : (struct printed_place){.end = m->from};
    return is_known ? 0
                    : write_stored(r, &(struct stored){true, s.segment, m->stream, *place}, err);
}

/* ---- segments ---- */
struct appender {
    const struct output_rank *rank;
    struct stored stored;
    FILE *file;
    uint64_t size_bytes;
    char path[PATH_MAX];
};

static int open_segment(struct appender *a, struct err *err)
{
    const struct output_rank *r = a->rank;
    (void)snprintf(a->path, sizeof a->path, OUTPUT_SEGMENT_FILE, r->log_dir, r->site, r->rank,
                   a->stored.segment);
    a->file = lines_append(a->path);
    if (!a->file || fseeko(a->file, 0, SEEK_END) < 0)
        return err_errno(err, errno, "cannot write %s", a->path);
    a->size_bytes = (uint64_t)ftello(a->file);
    return 0;
}

static int close_segment(struct appender *a, struct err *err)
{
    const bool has_failed = ferror(a->file), is_closed = fclose(a->file) == 0;
    a->file = NULL;
    return is_closed && !has_failed ? 0 : err_errno(err, errno, "cannot write %s", a->path);
}

static int begin_segment(struct appender *a, struct err *err)
{
    char oldest[PATH_MAX];
    const struct output_rank *r = a->rank;
    TRY(close_segment(a, err));
    (void)snprintf(oldest, sizeof oldest, OUTPUT_SEGMENT_FILE, r->log_dir, r->site, r->rank,
                   a->stored.segment - 1);
    if (a->stored.segment && unlink(oldest) < 0 && errno != ENOENT)
        return err_errno(err, errno, "cannot remove %s", oldest);
    a->stored.segment++;
    TRY(write_stored(r, &a->stored, err));
    return open_segment(a, err);
}

static int append(struct appender *a, uint64_t time_ms, const char *text, struct err *err)
{
    char time[32];
    output_time_text(time_ms, time);
    const size_t size = strlen(time) + strlen(text) + 2;
    if (a->size_bytes && a->size_bytes + size > a->rank->segment_bytes)
        TRY(begin_segment(a, err));
    a->size_bytes += size;
    /* NOLINTNEXTLINE(*unix.Stream): err_errno never returns 0 */
    return fprintf(a->file, "%s %s\n", time, text) > 0
               ? 0
               : err_errno(err, errno, "cannot write %s", a->path);
}

static int append_all(struct appender *a, uint64_t gap_bytes, struct bytes lines,
                      uint64_t arrival_ms, struct err *err)
{
    char note[160];
    struct output_line line;
    struct reader r = reader_over(lines.data, lines.size);
    (void)snprintf(note, sizeof note,
                   "[%" PRIu64 " bytes of output are left out here; `viaduct logs` at the site has "
                   "them]",
                   gap_bytes);
    TRY(open_segment(a, err));
    for (; output_line_get(&r, &line); gap_bytes = 0) {
        const uint64_t time_ms = arrival_ms - MIN(line.age_ms, MIN(AGE_MAX_MS, arrival_ms));
        if (gap_bytes)
            TRY(append(a, time_ms, note, err));
        TRY(append(a, time_ms, line.text, err));
    }
    TRY(close_segment(a, err));
    return r.bad ? err_set(err, ERR_CORRUPT, "a message with its lines is damaged") : 0;
}

int output_store_lines(const struct output_rank *r, const struct msg_printed *m, struct bytes lines,
                       uint64_t arrival_ms, struct err *err)
{
    struct appender a = {.rank = r, .stored = read_stored(r)};
    const bool continues = a.stored.is_known && a.stored.stream == m->stream;
    const uint64_t gap_bytes = continues ? m->from - MIN(m->from, a.stored.place.end) : 0;
    const int rc = append_all(&a, gap_bytes, lines, arrival_ms, err);
    if (a.file)
        (void)fclose(a.file);
    TRY(rc);
    return write_stored(r, &(struct stored){true, a.stored.segment, m->stream, m->place}, err);
}
