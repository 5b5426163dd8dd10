/* Transports that live in a plugin. */
#include <string.h>

#include "lib/base/plugin.h"
#include "collectives/transport.h"

int coll_plugin_open(const char *transport, const struct coll_ops **out, struct err *err)
{
    const void *table;
    if (strcmp(transport, "mpi") != 0)
        return err_set(err, ERR_USAGE, "unknown transport '%s' inside a site; use shm, tcp or mpi",
                       transport);
    TRY(plugin_open(transport, COLL_BUILD_ID,
                    "the development files of Open MPI (apt-get install libopenmpi-dev)", &table,
                    err));
    *out = table;
    return 0;
}

int coll_plugin_check(const char *transport, struct err *err)
{
    const struct coll_ops *ops;
    return coll_plugin_open(transport, &ops, err);
}
