/* Starts a script with its own loop without a run, so that `viaduct plan` can measure it. The
 * script gets VIADUCT_PHASE=probe and VIADUCT_PROBE, the file into which it writes what it found
 * in its first steps. It is started as all ranks of a site, once for each size of site. */
#ifndef VIADUCT_CLI_SCRIPT_PROBE_H
#define VIADUCT_CLI_SCRIPT_PROBE_H

#include "coordinator/plan/plan.h"

struct script_probe {
    struct plan_script told;
    struct tensor_desc *tensors; /* told.tensors */
    struct plan_loop *loop;      /* told.loop */
};
/* The error says what the script said last, when it did not get as far. */
int script_probe(const struct job_spec *spec, struct script_probe *out, struct err *err);
void script_probe_free(struct script_probe *p);

#endif
