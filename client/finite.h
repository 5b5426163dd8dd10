/* Exports finite.h for python/viaduct/common/native/finite.py, which is of the same version.
 * No part of the public interface. */
#ifndef VIADUCT_CLIENT_FINITE_H
#define VIADUCT_CLIENT_FINITE_H

#include "lib/base/training/finite.h"
#include "client/viaduct.h"

VIADUCT_API const char *viaduct_finite_parameter(void);
VIADUCT_API bool viaduct_finite_is_broken(const struct finite_tensor *t);
VIADUCT_API const struct finite_tensor *viaduct_finite_diverged(const struct finite_tensor *all,
                                                                size_t count);
VIADUCT_API void viaduct_finite_warning(const struct finite_tensor *all, size_t count,
                                        char out[static FINITE_WARNING_BYTES]);

#endif
