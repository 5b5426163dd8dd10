/* Addresses, and what rclone prints: listings with the names of copies, hashes, and its log. */
#include <stdlib.h>
#include <string.h>

#include "ckpt/backup/pool.h"
#include "lib/store/private.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

/* The hash in a list would keep a fuzzer out, so its lines get a head, and one byte may change. */
static void check_list(const char *lines, size_t at)
{
    struct backup_copy written = {.job = "0a", .site = "a"}, read = written;
    if (!pool_lines_decode(lines, &written.objects))
        return;
    char *list = pool_list_encode(&written);
    read.list_bytes = strlen(list);
    ((uint8_t *)list)[at / 2 % read.list_bytes] ^= (uint8_t)(at % 2);
    pool_list_decode(&read, list, read.list_bytes);
    CHECK(read.objects.count == written.objects.count || (at % 2 && !read.objects.count));
    store_files_fini(&written.objects);
    store_files_fini(&read.objects);
    free(list);
}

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
    for (uint32_t i = 0; i < c.count; i++)
        pool_list_decode(&c.copy[i], (const char *)data, size);
    (void)pool_has_garbage(&c, "0a");
    backup_catalog_fini(&c);
    check_list(text, size);
    (void)request_decode(text, &(struct request){0}, &err);
    (void)rclone_cause(text);
    free(text);
    return 0;
}
