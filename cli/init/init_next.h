/* What `viaduct init` does besides the spec: the key, and the commands that come next. */
#ifndef VIADUCT_CLI_INIT_NEXT_H
#define VIADUCT_CLI_INIT_NEXT_H

#include "jobs/jobs.h"

/* Creates encryption.key unless that file exists, and checks that age accepts it. */
int init_key(const struct job_spec *spec, struct err *err);
void init_print_next(const struct job_spec *spec, const char *file); /* on stderr */

#endif
