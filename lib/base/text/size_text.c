#include "lib/base/text/size_text.h"

#include <math.h>
#include <stdio.h>

#include "lib/base/base.h"

const char *size_text(double size_bytes, char out[static SIZE_TEXT_BYTES])
{
    static const char *const units[] = {"B", "kB", "MB", "GB", "TB", "PB"};
    double size = size_bytes;
    unsigned unit = 0;
    /* No size may be rounded up to 1000 of its unit. */
    for (; size >= (unit ? 999.95 : 999.5) && unit + 1 < ARRAY_LEN(units); unit++)
        size /= 1e3;
    if (isfinite(size))
        (void)snprintf(out, SIZE_TEXT_BYTES, "%.*f %s", unit > 0, size, units[unit]);
    else
        (void)snprintf(out, SIZE_TEXT_BYTES, "-");
    return out;
}
