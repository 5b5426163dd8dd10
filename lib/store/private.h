/* What the files of store/ share. */
#ifndef VIADUCT_STORE_PRIVATE_H
#define VIADUCT_STORE_PRIVATE_H

#include "lib/store/store.h"

#define REMOTE_BYTES (STORE_ADDRESS_BYTES + 32)
/* Writes the address in rclone's notation. */
int store_remote(const char *address, char out[REMOTE_BYTES], struct err *err);

/* Decodes lines "SHA256  NAME" as store_files_parse does. */
int store_hashes_parse(const char *text, struct store_files *out, struct err *err);

/* Returns the caller's environment with rclone's defaults, in one block of malloc; or NULL. */
char **rclone_environment(const char *address);
/* Returns the cause in rclone's log, without credentials. It changes `log`. */
const char *rclone_cause(char *log);

struct rclone_call {
    const char *address, *action; /* for errors: "cannot ACTION ADDRESS" */
    const char *argv[16];
    const void *input;
    size_t input_bytes, output_max_bytes;
    uint64_t moved_bytes, moved_files; /* they extend the deadline */
    char *output;                      /* malloc and terminated, if output_max_bytes and no error */
    size_t output_bytes;
};
int rclone_run(struct rclone_call *call, struct err *err);

#endif
