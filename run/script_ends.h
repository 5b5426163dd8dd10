/* What a person is told of scripts that failed as ranks: which, where, and what they printed. */
#ifndef VIADUCT_RUN_SCRIPT_ENDS_H
#define VIADUCT_RUN_SCRIPT_ENDS_H

#include "run/run.h" /* script_ends_tell */

/* Those of an earlier start are not told of again. */
void script_ends_forget(const char *run_dir);

#endif
