/* checkpoint.every as a duration. The table of keys reads it as steps. */
#include "jobs/check.h"

void read_checkpoint_time(const struct tree *root, struct job_spec *s)
{
    const struct tree *every = tree_at(root, "checkpoint.every");
    double seconds;
    if (every && scalar_duration(every, &seconds)) {
        s->checkpoint_every = 0;
        s->checkpoint_every_s = (uint32_t)seconds;
    }
}
