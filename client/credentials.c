#include "client/credentials.h"

#include "lib/base/security/credentials.h"

bool viaduct_is_credential(const char *name, const char *text)
{
    return secrets_in_name(name) || secrets_in_text(text, false);
}
