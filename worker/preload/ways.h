/* ways.c: how the program has opened a file for writing. */
#ifndef VIADUCT_PRELOAD_WAYS_H
#define VIADUCT_PRELOAD_WAYS_H

#include <sys/stat.h>

/* Records that in the table `appends`. `file` is the status of the new descriptor. */
void note_way(int fd, const struct stat *file, int flags);

#endif
