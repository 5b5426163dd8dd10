/* The summary's lines about where an exported model came from, and where it went. */
#ifndef VIADUCT_RUN_LIVE_EXPORT_H
#define VIADUCT_RUN_LIVE_EXPORT_H

#include <jansson.h>
#include <stdio.h>

void live_print_saved(FILE *out, const json_t *export); /* export: of the report */
void live_print_registered(FILE *out, const json_t *export);

#endif
