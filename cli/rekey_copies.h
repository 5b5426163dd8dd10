/* `viaduct rekey`: the copies of a run outside its directory. */
#ifndef VIADUCT_CLI_REKEY_COPIES_H
#define VIADUCT_CLI_REKEY_COPIES_H

#include "lib/base/security/crypt.h"

struct rekey_copies {
    struct crypt_keys new_key, all_keys; /* both begin with the new one */
    bool changes_stores;
    bool skips_sites;     /* joined sites do not count as unchecked */
    const char *registry; /* besides that of the spec, or NULL */
    unsigned replaced, old, unchecked;
};
/* Names and counts each copy that the new key does not open, and each place that it cannot read. */
void rekey_copies(struct rekey_copies *r, const char *run_dir);

#endif
