/* Fields of JSON objects that other processes wrote. The object or the field may be missing. */
#ifndef VIADUCT_CLI_JSON_FIELDS_H
#define VIADUCT_CLI_JSON_FIELDS_H

#include <jansson.h>

static inline const char *text_or(const json_t *o, const char *key, const char *fallback)
{
    const char *text = json_string_value(json_object_get(o, key));
    return text ? text : fallback;
}

static inline const char *text_at(const json_t *o, const char *key)
{
    return text_or(o, key, "");
}

static inline json_int_t number_at(const json_t *o, const char *key)
{
    return json_integer_value(json_object_get(o, key));
}

#endif
