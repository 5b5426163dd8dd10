/* The summary's lines about the model that a `parallel: torchrun` program has saved. */
#ifndef VIADUCT_RUN_LIVE_SAVED_H
#define VIADUCT_RUN_LIVE_SAVED_H

#include <jansson.h>
#include <stdio.h>

void live_print_saved(FILE *out, const json_t *export); /* export: of the report */

#endif
