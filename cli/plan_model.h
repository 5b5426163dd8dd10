/* The options of `viaduct plan` that describe a model instead of measuring it. */
#ifndef VIADUCT_CLI_PLAN_MODEL_H
#define VIADUCT_CLI_PLAN_MODEL_H

#include "cli/cli.h"
#include "jobs/jobs.h"
#include "coordinator/plan/plan.h"

/* Without --model, out->parameters is 0. */
int plan_model_read(const struct args *a, const struct job_spec *spec, struct plan_shapes *out,
                    struct err *err);

#endif
