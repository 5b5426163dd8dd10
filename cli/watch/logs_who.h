/* `viaduct logs`: what --who names, and why the logs of a folder lack some ranks. */
#ifndef VIADUCT_CLI_LOGS_WHO_H
#define VIADUCT_CLI_LOGS_WHO_H

#include "lib/base/err.h"

/* Whether `who` names the service. "worker onprem/0" is also "worker", "onprem" and "onprem/0". */
bool logs_is_of(const char *service, const char *who);

struct logs_found {
    const char *who; /* NULL: all */
    bool has_lines;  /* of `who`, at any level */
    bool has_shown, follows;
};
/* Prints which of the wanted output is elsewhere. ERR_NOT_FOUND: the run has no such process. */
int logs_explain(const char *run_dir, const struct logs_found *found, struct err *err);

#endif
