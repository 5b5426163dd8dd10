/* The access list. Its entries survive a round trip, and a revocation holds. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/security/access.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct err err = ERR_INIT;
    struct access list, again;
    char *text = NULL;
    if (access_decode(data, size, &list, &err) < 0)
        return 0;
    CHECK(access_encode(&list, false, &text, &size, &err) == 0);
    CHECK(access_decode(text, size, &again, &err) == 0 && again.count == list.count);
    for (unsigned i = 0; i < list.count; i++) {
        struct access_entry e = again.entry[i];
        CHECK(strcmp(e.name, list.entry[i].name) == 0 && strcmp(e.key, list.entry[i].key) == 0);
        CHECK(e.revoked == list.entry[i].revoked && e.role == list.entry[i].role);
    }
    for (unsigned i = 0; i < list.count; i++) {
        struct access_entry e = list.entry[i];
        e.revoked = true;
        CHECK(access_put(&again, &e, &err) == 0);
        CHECK(access_check(&again, e.name, e.key, &err) == ERR_DENIED);
        CHECK(access_check(&again, e.name, "unlisted", &err) == ERR_DENIED);
    }
    free(text);
    access_free(&list);
    access_free(&again);
    return 0;
}
