/* `viaduct ckpt unpack`: writes a save of an unchanged program out of a copy. */
#ifndef VIADUCT_CLI_CKPT_UNPACK_H
#define VIADUCT_CLI_CKPT_UNPACK_H

#include "cli/cli.h"

int cli_ckpt_unpack(const struct args *a, struct err *err);

#endif
