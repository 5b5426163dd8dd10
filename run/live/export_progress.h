/* What the export of a script is doing, for the live line. */
#ifndef VIADUCT_RUN_EXPORT_PROGRESS_H
#define VIADUCT_RUN_EXPORT_PROGRESS_H

#include <stddef.h>
#include <time.h>

/* Gives the newest line of progress in an export's log that has changed since `since`. Leaves `out`
 * as it is if there is none. */
bool export_progress(const char *run_dir, time_t since, char *out, size_t size);

#endif
