#include "client/finite.h"

const char *viaduct_finite_parameter(void)
{
    return FINITE_PARAMETER;
}

bool viaduct_finite_is_broken(const struct finite_tensor *t)
{
    return finite_is_broken(t);
}

const struct finite_tensor *viaduct_finite_diverged(const struct finite_tensor *all, size_t count)
{
    return finite_diverged(all, count);
}

void viaduct_finite_warning(const struct finite_tensor *all, size_t count,
                            char out[static FINITE_WARNING_BYTES])
{
    finite_warning(all, count, out);
}
