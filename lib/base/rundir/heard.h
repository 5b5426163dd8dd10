/* DIR/state/run-status: the status of the run as a joined site last heard it. The agent of the
 * first node writes it; `viaduct join`, `status` and `top` show it. No decision depends on it.
 * On a network file system, the coordinator leaves one in the run directory for other hosts. */
#ifndef VIADUCT_BASE_HEARD_H
#define VIADUCT_BASE_HEARD_H

#include <stdint.h>

struct heard {
    int64_t at_s;   /* since 1970 */
    bool connected; /* the link that brought it is still open */
    char *json;     /* malloc */
    int64_t file_s; /* from heard_read: when it was stored, by the clock of the file system */
};
void heard_write(const char *dir, const struct heard *h);
/* Reads what heard_write has stored. False: there is nothing, and *out is zero. */
bool heard_read(const char *dir, struct heard *out);
bool heard_parse(const char *text, struct heard *out);
void heard_remove(const char *dir);

#endif
