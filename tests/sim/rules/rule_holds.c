#include <stdlib.h>
#include <string.h>
#include "lib/base/rule.h"

bool rule_holds(const char *name)
{
    static const char *off;
    if (!off && !(off = getenv("RULE_OFF")))
        off = "";
    return name[0] != off[0] || strcmp(name, off) != 0;
}
