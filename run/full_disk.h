/* A process on a full disk cannot log why it ends, so the command above it names that cause. */
#ifndef VIADUCT_RUN_FULL_DISK_H
#define VIADUCT_RUN_FULL_DISK_H

#include <stdint.h>

struct full_disk { /* zeroed: it has room */
    bool is_full;
    uint64_t due_ms;
};

/* Whether the disk has just become full. For a command that lives on, and may only seem to wait. */
bool full_disk_is_news(struct full_disk *d, const char *dir, uint64_t now_ms);
/* Returns ENOSPC or EDQUOT if that folder has no room left; else 0. */
int full_disk_error(const char *dir);
/* Prints a line if the disk or the quota has no room left in that folder. */
void full_disk_tell(const char *verb, const char *dir);

#endif
