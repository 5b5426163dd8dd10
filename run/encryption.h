/* The keys of a run directory, or of a joined site's folder. */
#ifndef VIADUCT_RUN_ENCRYPTION_H
#define VIADUCT_RUN_ENCRYPTION_H

#include "ckpt/ckpt.h"
#include "run/run.h"

/* Returns ERR_DENIED unless the keys of the spec open that checkpoint. */
int encryption_check_origin(const char *checkpoint, const struct ckpt_manifest *m,
                            const struct job_spec *spec, struct err *err);
/* From now on, files below dir have the keys of the spec. */
int encryption_record(const char *dir, const struct job_spec *spec, struct err *err);
/* Of a locked run: records the keys, and encrypts what earlier starts have left in plain. */
int encryption_begin(const char *dir, const struct job_spec *spec, struct err *err);
/* Checks the keys of a joining site. The first node also does encryption_check and _begin. */
int encryption_join(const char *dir, const struct job_spec *spec, bool first, struct err *err);

/* ---- rekey.c ---- */
#define ENCRYPTION_PROBE "state/key-check" CRYPT_SUFFIX
int rekey_check(const char *dir, const struct crypt_keys *keys, struct err *err);
int rekey_plain_files(const char *dir, const struct crypt_keys *keys, unsigned *count,
                      struct err *err);

#endif
