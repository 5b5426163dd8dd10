/* Turns a program's output into rows of plain text. It follows the moves with which progress bars
 * redraw themselves, and drops all other commands for a terminal. Pure. */
#ifndef VIADUCT_BASE_ROWS_H
#define VIADUCT_BASE_ROWS_H

#include <stddef.h>

enum { ROWS_MAX = 8, ROW_BYTES = 4096 }; /* a longer line becomes several rows */

/* Set `finished` and `arg`, and the rest to zero. */
struct rows {
    void (*finished)(void *arg, const char *text);
    void *arg;
    struct row {
        size_t size;
        char bytes[ROW_BYTES];
    } row[ROWS_MAX];
    unsigned top, cursor, last; /* the program may still redraw the rows from `top` to `last` */
    bool has_returned;          /* the next text replaces the cursor's row */
    enum { IN_TEXT, IN_ESCAPE, IN_COMMAND, IN_STRING } state;
    unsigned number; /* of that command */
};

void rows_feed(struct rows *r, const char *bytes, size_t size);
/* Finishes the rows above `top`, or all that have a text. */
void rows_finish(struct rows *r, bool all);
/* Returns a row's text in `out`, without control characters and without blanks at its end. */
const char *rows_text(const struct rows *r, unsigned index, char out[ROW_BYTES]);

#endif
