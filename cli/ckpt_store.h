/* `viaduct ckpt` on object stores. */
#ifndef VIADUCT_CLI_CKPT_STORE_H
#define VIADUCT_CLI_CKPT_STORE_H

#include "ckpt/backup/backup.h"
#include "cli/cli.h"

/* Whether cli_ckpt_store handles this command line. */
bool cli_ckpt_is_of_store(const struct args *a);
int cli_ckpt_store(const struct args *a, struct err *err);
/* The manifest of the newest copy. */
int cli_store_manifest(const char *address, struct ckpt_manifest *m, struct err *err);
/* Downloads the newest valid copy below TMPDIR, where it stays until this process ends. */
int cli_store_fetch(const char *address, char dir[PATH_MAX], struct err *err);
/* The address of a folder that cli_store_fetch has filled; any other folder itself. */
const char *cli_store_origin(const char *dir);

#endif
