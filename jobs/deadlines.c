/* Time limits that the spec gives as durations. */
#include "lib/base/base.h"
#include "jobs/check.h"

#define STEP_MIN_S 15 /* the coordinator judges no step sooner */

void read_deadlines(struct job *job, const struct tree *root)
{
    const struct tree *step = tree_at(root, "coordinator.step_timeout");
    double seconds = 0;
    if (scalar_is(step, "forever"))
        job->spec.step_timeout_s = WAIT_FOREVER;
    if (!step || !scalar_duration(step, &seconds))
        return;
    job->spec.step_timeout_s = (uint32_t)seconds;
    if (seconds < STEP_MIN_S)
        problem_at(job, step, "coordinator.step_timeout", "for no limit, write forever",
                   "must be at least %ds", STEP_MIN_S);
}
