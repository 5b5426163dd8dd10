/* Addresses, and what rclone prints: listings with the names of copies, hashes, and its log. */
#include <stdlib.h>
#include <string.h>

#include "backup/private.h"
#include "store/private.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    char remote[REMOTE_BYTES], *text = strndup((const char *)data, size);
    struct err err = ERR_INIT;
    struct store_files hashes;
    struct backup_catalog c = {0};
    CHECK(text != NULL);
    (void)store_remote(text, remote, &err);
    (void)store_hashes_parse(text, &hashes, &err);
    store_files_fini(&hashes);
    if (store_files_parse(text, &c.listing, &err) == 0)
        (void)catalog_decode(
            &c,
            size % 2 ? "s3://b/0a/site"
                     : "s3://b/0a/site/step-00000001-train-1-0-0-000000000000000000000000",
            &err);
    backup_catalog_fini(&c);
    (void)request_decode(text, &(struct request){0}, &err);
    (void)rclone_cause(text);
    free(text);
    return 0;
}
