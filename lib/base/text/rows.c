#include "lib/base/text/rows.h"

#include <string.h>

#include "lib/base/base.h"

enum { CHARACTER_BYTES_MAX = 4 };

const char *rows_text(const struct rows *r, unsigned index, char out[ROW_BYTES])
{
    const struct row *row = &r->row[index];
    size_t size = row->size;
    while (size && row->bytes[size - 1] == ' ')
        size--;
    memcpy(out, row->bytes, size);
    out[size] = '\0';
    return text_plain(out);
}

static void finish_first(struct rows *r)
{
    char text[ROW_BYTES];
    r->finished(r->arg, rows_text(r, 0, text));
    memmove(r->row, r->row + 1, r->last * sizeof *r->row);
    r->row[r->last].size = 0;
    r->top -= r->top > 0;
    r->cursor -= r->cursor > 0;
    r->last -= r->last > 0;
}

void rows_finish(struct rows *r, bool all)
{
    while (r->top || (all && (r->last || r->row[0].size)))
        finish_first(r);
}

static void move_down(struct rows *r)
{
    r->has_returned = true;
    if (r->cursor < r->last) {
        r->cursor++;
        return;
    }
    if (r->last + 1 == ROWS_MAX)
        finish_first(r);
    r->top = r->cursor = ++r->last;
    r->row[r->last].size = 0;
}

static void move_up(struct rows *r)
{
    char text[ROW_BYTES];
    if (r->cursor) {
        /* tqdm removes an inner bar by writing blanks over it. */
        if (r->cursor == r->last && r->row[r->last].size && !*rows_text(r, r->last, text))
            r->last--;
        r->cursor--;
    } else if (r->last + 1 < ROWS_MAX) { /* that row is finished, so a new one stands in */
        memmove(r->row + 1, r->row, ++r->last * sizeof *r->row);
        r->row[0].size = 0;
    }
    r->top = MIN(r->top, r->cursor);
}

static bool continues_character(char c)
{
    return ((unsigned char)c & 0xc0) == 0x80;
}

static void put(struct rows *r, char c)
{
    const size_t needed = continues_character(c) ? 1 : CHARACTER_BYTES_MAX;
    if (!r->has_returned && r->row[r->cursor].size + needed >= ROW_BYTES)
        move_down(r);
    struct row *row = &r->row[r->cursor];
    if (r->has_returned)
        row->size = 0;
    r->has_returned = false;
    row->bytes[row->size++] = c;
}

static void take_text(struct rows *r, char c)
{
    struct row *row = &r->row[r->cursor];
    if (c == '\r') {
        r->has_returned = true;
    } else if (c == '\b') {
        while (row->size && continues_character(row->bytes[--row->size]))
            continue;
    } else if (c == '\t' || (unsigned char)c >= ' ') {
        put(r, c);
    }
}

static void take_command(struct rows *r, char c)
{
    if (c >= '0' && c <= '9')
        r->number = MIN(10 * r->number + (unsigned)(c - '0'), (unsigned)ROWS_MAX);
    if (c >= ' ' && c < '@')
        return;
    r->state = IN_TEXT;
    for (unsigned i = 0; (c == 'A' || c == 'F') && i < MAX(r->number, 1U); i++)
        move_up(r);
    r->has_returned |= c == 'F' || c == 'G';
    if (c == 'K' && (r->number || r->has_returned))
        r->row[r->cursor].size = 0;
}

static void take(struct rows *r, char c)
{
    if (c == '\n') { /* in any state, so that a broken command hides only one line */
        r->state = IN_TEXT;
        move_down(r);
    } else if (c == '\033') {
        r->state = IN_ESCAPE;
        r->number = 0;
    } else if (r->state == IN_ESCAPE) {
        r->state = c == '[' ? IN_COMMAND : c == ']' ? IN_STRING : c == '(' ? IN_ESCAPE : IN_TEXT;
    } else if (r->state == IN_STRING) {
        r->state = c == '\a' ? IN_TEXT : IN_STRING;
    } else if (r->state == IN_COMMAND) {
        take_command(r, c);
    } else {
        take_text(r, c);
    }
}

void rows_feed(struct rows *r, const char *bytes, size_t size)
{
    for (size_t i = 0; i < size; i++)
        take(r, bytes[i]);
}
