/* RUN/rounds.txt: who took part in each round. The sites keep that record in their checkpoints. */
#ifndef VIADUCT_REPORT_ROUNDS_H
#define VIADUCT_REPORT_ROUNDS_H

#include "base/err.h"

/* script_json: of a manifest, or NULL. Without a record there, nothing is written. */
int report_rounds(const char *run_dir, const char *script_json, struct err *err);

#endif
