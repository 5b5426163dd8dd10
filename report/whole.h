/* report.json as a tree, for the files that add to it. */
#ifndef VIADUCT_REPORT_WHOLE_H
#define VIADUCT_REPORT_WHOLE_H

#include <jansson.h>

#include "base/err.h"

/* Takes `all`. */
int report_write_whole(const char *run_dir, json_t *all, struct err *err);
void report_add_stores(const char *run_dir, json_t *all);

#endif
