/* lib/base/security/credentials.h for python/viaduct/machines/selection.py, which is of the same
 * version. No part of the public interface. */
#ifndef VIADUCT_CLIENT_CREDENTIALS_H
#define VIADUCT_CLIENT_CREDENTIALS_H

#include "client/viaduct.h"

/* Judges a file that is no code by its relative name, and by its text. */
VIADUCT_API bool viaduct_is_credential(const char *name, const char *text);

#endif
