#ifndef VIADUCT_CLI_CKPT_MERGE_H
#define VIADUCT_CLI_CKPT_MERGE_H

#include "ckpt/ckpt.h"
#include "cli/cli.h"

/* A checkpoint's folder, or the newest of a run that verifies. */
int cli_open_verified(const char *path, char dir[PATH_MAX], struct ckpt_manifest *m,
                      struct err *err);
int cli_ckpt_merge(const struct args *a, struct err *err);

#endif
