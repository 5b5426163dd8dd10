#include "base/value_name.h"

#include <string.h>

#include "base/log.h"

static const char ascii[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_./-";

static bool is_control_or_break(const unsigned char *p)
{
    return (p[0] == 0xc2 && p[1] < 0xa0) ||
           (p[0] == 0xe2 && p[1] == 0x80 && (p[2] == 0xa8 || p[2] == 0xa9));
}

bool value_name_is_sound(const char *name)
{
    for (const char *p = name; *(p += strspn(p, ascii));) {
        const unsigned bytes = utf8_length((const unsigned char *)p);
        if (bytes < 2 || is_control_or_break((const unsigned char *)p))
            return false;
        p += bytes;
    }
    return *name && strlen(name) < VALUE_NAME_BYTES;
}

bool value_name_is_ascii(const char *name)
{
    return !name[strspn(name, ascii)] && value_name_is_sound(name);
}

bool value_name_is_reserved(const char *name)
{
    return strncmp(name, "viaduct.", strlen("viaduct.")) == 0;
}
