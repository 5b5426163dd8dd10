#include "lib/base/value_name.h"

#include <string.h>

#include "lib/base/text/utf8.h"

static const char ascii[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_./-";

bool value_name_is_sound(const char *name)
{
    for (const char *p = name; *(p += strspn(p, ascii));) {
        uint32_t code = 0;
        const unsigned bytes = utf8_read((const unsigned char *)p, &code);
        if (bytes < 2 || code < 0xa0 || code == 0x2028 || code == 0x2029) /* a control or break */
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
