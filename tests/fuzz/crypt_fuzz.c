/* What Viaduct itself reads of encrypted files: headers, names, and the record of a run's keys. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/security/crypt.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static const char *const starts[] = {"", "age-encryption.org/v1\n",
                                         "viaduct-encryption-1 8000000000000001\n"};
    static struct crypt_keys keys;
    uint64_t file_bytes;
    char *text;
    if (size < sizeof file_bytes)
        return 0;
    memcpy(&file_bytes, data, sizeof file_bytes);
    char *rest = strndup((const char *)data + sizeof file_bytes, size - sizeof file_bytes);
    CHECK(rest && asprintf(&text, "%s%s", starts[size % 3], rest) >= 0);
    int64_t plain_bytes = crypt_plain_bytes(text, strlen(text), file_bytes);
    CHECK(plain_bytes == -1 || (uint64_t)plain_bytes < file_bytes);
    if (crypt_has_tag(text, NULL, NULL))
        CHECK(!strchr(text + strlen(text) - CRYPT_TAG_BYTES, '/'));
    if (crypt_keys_decode(text, &keys))
        CHECK(keys.count >= 1 && keys.count <= CRYPT_KEYS_MAX && keys.path[0][0] == '/');
    free(text);
    free(rest);
    return 0;
}
