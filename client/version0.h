/* Programs that were written for version 0 of viaduct.h, whose viaduct_config had no size. The
 * soname is the same, so the library tells them apart when they join. Pure. */
#ifndef VIADUCT_CLIENT_VERSION0_H
#define VIADUCT_CLIENT_VERSION0_H

#include "base/err.h"
#include "client/viaduct.h"

enum caller {
    CALLER_SIZED,  /* states viaduct_config.size */
    CALLER_SOURCE, /* version 0, compiled with a later header: later members may be unset */
    CALLER_BINARY, /* version 0, compiled with its own header: shorter structs, another order */
};

enum caller caller_of(const struct viaduct_config *config);
/* The config of a version 0 caller in the present form. *tensors is what out->tensor points to, for
 * free(), also after an error. */
int version0_config(enum caller caller, const struct viaduct_config *from,
                    struct viaduct_config *out, struct viaduct_tensor **tensors, struct err *err);
/* Element i of the caller's array. */
int caller_totals(enum caller caller, const struct viaduct_totals *all, unsigned i,
                  struct viaduct_totals *out, struct err *err);
/* Writes as much of `step` as the caller's struct holds. */
void caller_give_step(enum caller caller, const struct viaduct_step *step,
                      struct viaduct_step *out);

#endif
