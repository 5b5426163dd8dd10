/* What the shell may read of the core. */
#include "coordinator/core/core_private.h"

enum core_phase core_phase(const struct core *c)
{
    return c->phase;
}

const struct view *core_view(const struct core *c)
{
    return &c->view;
}

const struct msg_plan *core_plan(const struct core *c)
{
    return &c->plan;
}

uint64_t core_log_waits(const struct core *c)
{
    return c->log_waits;
}
