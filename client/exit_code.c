/* Tells a rank's parent the rank's exit code. For python/viaduct, not for trainers. */
#include <stdint.h>
#include <stdlib.h>
#include <unistd.h>

#include "client/viaduct.h"

/* musl lacks it, and the preloaded library must load there too. */
#pragma weak on_exit

VIADUCT_API int viaduct_write_exit_code(int fd);

static int destination;

static void write_code(int status, void *unused)
{
    const uint64_t code = (uint8_t)status;
    (void)unused;
    if (write(destination, &code, sizeof code) < 0)
        return; /* the parent then has Python's guess */
}

/* exit() will write its code as 8 bytes to fd. Python's exit handlers do not learn that code. */
int viaduct_write_exit_code(int fd)
{
    destination = fd;
    return on_exit ? on_exit(write_code, NULL) : -1;
}
