/* Plugins: shared objects viaduct-NAME.so near the program, or near libviaduct.so inside a training
 * program. VIADUCT_PLUGINS names another folder. A plugin shares structs with the program, so both
 * must come from the same sources. */
#ifndef VIADUCT_BASE_PLUGIN_H
#define VIADUCT_BASE_PLUGIN_H

#include "lib/base/err.h"

struct plugin {
    char build_id[48]; /* a hash of the shared sources; the Makefile computes it */
    const void *table;
};

/* Defines the only symbol that a plugin exports. */
#define PLUGIN(build_id, table) \
    __attribute__((visibility("default"))) const struct plugin viaduct_plugin = {build_id, table}

/* Loads a plugin for the life of the process. `needs` says what to install to build it.
 * ERR_NOT_FOUND: it is missing or cannot be loaded. ERR_CONFLICT: it is from another build. */
int plugin_open(const char *name, const char *build_id, const char *needs, const void **table,
                struct err *err);

#endif
