#include "run/agent/tail.h"

#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "run/agent/scripts.h"
#include "lib/base/base.h"
#include "lib/base/security/mask.h"

enum { WINDOW_BYTES = 1 << 16, TIMES_BYTES = 1 << 20 };

/* ---- lines ---- */
struct piece {
    enum { PIECE_LINE, PIECE_REDRAWN, PIECE_OPEN } kind;
    size_t text_bytes, bytes; /* bytes: with its end */
};

static struct piece first_piece(const char *bytes, size_t size)
{
    size_t text = 0;
    while (text < size && text <= OUTPUT_LINE_BYTES && bytes[text] != '\n' && bytes[text] != '\r')
        text++;
    if (text > OUTPUT_LINE_BYTES) {
        text = OUTPUT_LINE_BYTES;
        for (unsigned i = 0; i < 3 && (bytes[text] & 0xc0) == 0x80; i++) /* inside a character */
            text--;
        return (struct piece){PIECE_LINE, text, text};
    }
    size_t end = text;
    while (end < size && bytes[end] == '\r' && end - text < OUTPUT_LINE_BYTES)
        end++;
    if (end == size)
        return (struct piece){PIECE_OPEN, text, end};
    return bytes[end] == '\n' ? (struct piece){PIECE_LINE, text, end + 1}
                              : (struct piece){PIECE_REDRAWN, text, end};
}

/* ---- times ---- */
static FILE *open_times(struct tail *t, const char *stem)
{
    char path[PATH_MAX], rest[80];
    (void)snprintf(path, sizeof path, "%s.times", stem);
    const uint64_t size = script_output_size(path);
    const bool jumps = size > t->times_offset + TIMES_BYTES;
    if (size < t->times_offset)
        t->times_offset = t->timed_end = 0;
    FILE *f = fopen(path, "re");
    if (f && fseeko(f, (off_t)(jumps ? size - TIMES_BYTES : t->times_offset), SEEK_SET) == 0 &&
        jumps && fgets(rest, sizeof rest, f))
        t->times_offset = (uint64_t)ftello(f);
    return f;
}

/* Returns the age of the output at `end`. Bytes that have no time yet are new. */
static uint64_t age_ms(struct tail *t, FILE *times, uint64_t end, uint64_t now_ms)
{
    char line[80], *time = NULL;
    while (t->timed_end < end && times && fgets(line, sizeof line, times)) {
        const uint64_t size = strtoull(line, &time, 10),
                       time_ms = *time == ' ' ? output_time_parse(time + 1) : 0;
        t->times_offset = (uint64_t)ftello(times);
        if (time_ms) {
            t->timed_end = size;
            t->timed_ms = time_ms;
        }
    }
    return t->timed_end < end ? 0 : now_ms - MIN(now_ms, t->timed_ms);
}

/* ---- reading ---- */
struct window {
    char *room, *bytes; /* bytes: from read_end on */
    size_t size;
    size_t safe; /* the rest may be the beginning of a secret */
    bool is_end; /* of the file */
};

/* Reads the bytes around the window too, because a secret may cross its ends. */
static struct window read_window(const struct tail_source *source, uint64_t offset)
{
    char path[PATH_MAX];
    const size_t margin = secrets_longest_mask(source->masks), before = MIN(margin, offset),
                 room = before + WINDOW_BYTES + margin;
    struct window w = {.room = malloc(room)};
    CHECK(w.room != NULL);
    (void)snprintf(path, sizeof path, "%s.out", source->stem);
    const int fd = open(path, O_RDONLY | O_CLOEXEC);
    const ssize_t got = fd < 0 ? 0 : pread(fd, w.room, room, (off_t)(offset - before));
    if (fd >= 0)
        close(fd);
    const size_t size = got > 0 ? (size_t)got : 0;
    secrets_mask(source->masks, w.room, size);
    w.bytes = w.room + before;
    w.size = size - MIN(size, before);
    w.safe = w.size - MIN(w.size, secrets_open_end(source->masks, w.room, size));
    w.is_end = size < room;
    return w;
}

static bool put_line(struct writer *w, const struct secrets *masks, uint64_t age, const char *bytes,
                     size_t size)
{
    char text[OUTPUT_LINE_BYTES + 1];
    size_t length = 0;
    /* Without commands for a terminal, because a colour inside a secret would hide it. */
    for (size_t i = 0; i < size; i++)
        if (bytes[i] == '\033' && i + 1 < size && bytes[i + 1] == '[')
            for (i += 2; i < size && bytes[i] >= ' ' && bytes[i] < '@';)
                i++;
        else
            text[length++] = (char)(bytes[i] ? bytes[i] : '?');
    text[length] = '\0';
    return output_line_put(w, age, secrets_mask_values(masks, text));
}

static bool open_line_is_due(struct tail *t, uint64_t end, uint64_t now_ms, bool is_last)
{
    if (end == t->sent.open_end)
        return false;
    if (!t->open_since_ms || t->open_since_ms > now_ms)
        t->open_since_ms = now_ms;
    return is_last || now_ms - t->open_since_ms >= TAIL_OPEN_LINE_MS;
}

bool tail_read(struct tail *t, const struct tail_source *source, bool is_last, struct writer *w)
{
    const struct window window = read_window(source, t->read_end);
    FILE *times = window.size ? open_times(t, source->stem) : NULL;
    const uint64_t first = t->read_end;
    size_t at = 0;
    struct piece p;
    while ((p = first_piece(window.bytes + at, window.safe - at)).kind != PIECE_OPEN) {
        const uint64_t line_end = first + at + p.bytes;
        /* The end of a line that was sent unfinished adds nothing. */
        const bool is_known = p.text_bytes && first + at + p.text_bytes <= t->sent.open_end;
        if (p.kind == PIECE_LINE && !is_known && !t->has_skipped &&
            !put_line(w, source->masks, age_ms(t, times, line_end, source->now_ms),
                      window.bytes + at, p.text_bytes))
            break;
        if (p.kind == PIECE_LINE)
            t->open_since_ms = 0;
        t->has_skipped = false;
        at += p.bytes;
    }
    t->read_end += at;
    const struct piece open = first_piece(window.bytes + at, window.size - at);
    const uint64_t end = t->read_end + open.bytes;
    if (p.kind == PIECE_OPEN && window.is_end && open.text_bytes &&
        open_line_is_due(t, end, source->now_ms, is_last) &&
        put_line(w, source->masks, age_ms(t, times, end, source->now_ms), window.bytes + at,
                 open.text_bytes)) {
        t->sent.open_end = end;
        t->open_since_ms = 0;
    }
    if (times)
        (void)fclose(times);
    free(window.room);
    if (w->pos)
        t->sent.end = t->read_end;
    return w->pos > 0;
}

struct tail tail_at(struct printed_place place)
{
    return (struct tail){.sent = place, .read_end = place.end};
}

uint64_t tail_limit(struct tail *t, const char *stem, uint64_t most_bytes, uint64_t kept_bytes)
{
    char path[PATH_MAX];
    (void)snprintf(path, sizeof path, "%s.out", stem);
    const uint64_t size = script_output_size(path);
    if (size < t->read_end) { /* someone has emptied the file, whose times no longer fit */
        (void)snprintf(path, sizeof path, "%s.times", stem);
        *t = (struct tail){.times_offset = script_output_size(path)};
    }
    if (size - t->read_end > most_bytes) {
        t->read_end = t->sent.end = size - kept_bytes;
        t->has_skipped = true;
    }
    return size;
}
