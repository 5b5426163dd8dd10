/* JSON that another program wrote. A value of the wrong kind counts as missing. */
#ifndef VIADUCT_EXPORT_JSON_READ_H
#define VIADUCT_EXPORT_JSON_READ_H

#include <jansson.h>
#include <math.h>

static inline double real(const json_t *o, const char *key)
{
    const json_t *v = json_object_get(o, key);
    return json_is_number(v) ? json_number_value(v) : NAN;
}

#endif
