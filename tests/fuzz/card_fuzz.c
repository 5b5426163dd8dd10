/* A model card, as the registry reads it: what is taken has hashes, and a folder in the run. */
#include <string.h>

#include "lib/base/base.h"
#include "export/registry/registry_db.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static struct registry_version v;
    static struct version_source from;
    struct comparison compared;
    struct err e = ERR_INIT;
    int rc = registry_card_decode(data, size, &v, &from, &e);
    CHECK(rc == 0 || *e.text);
    if (rc == 0)
        CHECK(*from.folder && !strchr(from.folder, '/') &&
              strlen(v.spec_sha256) == SHA256_HEX - 1 && v.bytes >= 0);
    rc = registry_comparison_decode(data, size, &compared, &e);
    CHECK(rc < 0 || compared.samples >= 0);
    return 0;
}
