/* What the export of a script lacks on this machine, for `validate` and `doctor`. */
#ifndef VIADUCT_CLI_EXPORT_NEEDS_H
#define VIADUCT_CLI_EXPORT_NEEDS_H

#include "jobs/jobs.h"

/* Asks the script's Python. formats: as in VIADUCT_EXPORT. out: a line for each lack, or "". */
int export_needs(const struct job_worker *script, const char *formats, char *out, size_t size,
                 struct err *err);
/* Only a warning, because the spec may be meant for another machine. */
void export_needs_warn(const struct job_spec *spec);

/* The same as export_needs for a recovery run; request: as VIADUCT_SHRINK. */
int recovery_needs(const struct job_worker *script, const char *request, char *out, size_t size,
                   struct err *err);

#endif
