/* What the supervisor adds to the audit log. */
#ifndef VIADUCT_RUN_AUDIT_ENTRIES_H
#define VIADUCT_RUN_AUDIT_ENTRIES_H

#include "run/supervisor.h"

/* Logs the keys that differ from the last start. old: the stored spec. */
int record_changes(const char *dir, struct job *old, const struct job *now, struct err *err);
int record_start(struct supervisor *s, const char *from, struct err *err);
void record_end(struct supervisor *s, int code, bool refused);

#endif
