/* The summary's lines about an exported model: its origin, its files, and where it went. */
#ifndef VIADUCT_RUN_LIVE_EXPORT_H
#define VIADUCT_RUN_LIVE_EXPORT_H

#include <stdio.h>

#include "run/json.h"

void live_print_saved(FILE *out, const json_t *export); /* export: of the report */
/* Prints bytes, quality and time of each file beside the original's, and which one to serve. */
void live_print_files(FILE *out, const char *run_dir, const json_t *export);
void live_print_registered(FILE *out, const json_t *export);

#endif
