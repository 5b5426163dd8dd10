/* The trainer's arguments, checked. */
#ifndef VIADUCT_CLIENT_DECLARE_H
#define VIADUCT_CLIENT_DECLARE_H

#include "lib/base/training/declaration.h"
#include "client/viaduct.h"

struct tensor_part;

/* As much of `from` as this library knows; the rest must be zero. */
int config_take(const struct viaduct_config *from, struct viaduct_config *out, struct err *err);
int config_declare(const struct viaduct_config *c, struct declaration *out, struct err *err);
/* *out: the placed parts, for free(), also after an error; NULL if the config has none. */
int config_parts(const struct viaduct_config *c, const struct layout *l, struct tensor_part **out,
                 struct err *err);

#endif
