/* Caches of what long files say. Nothing depends on them but time, so they are never synced, and a
 * checksum at their end tells a torn one. */
#include "lib/report/curves.h"

#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"

#define CACHE_BYTES_MAX ((size_t)8 << 20)
#define SUM_BYTES 1024L

void *cache_read(const char *run_dir, const char *name, size_t *size)
{
    char path[PATH_MAX + 64];
    struct err ignored = ERR_INIT;
    void *bytes;
    uint64_t sum;
    snprintf(path, sizeof path, "%s/state/%s", run_dir, name);
    if (fs_read_file(&fs_real, path, CACHE_BYTES_MAX, &bytes, size, &ignored) < 0)
        return NULL;
    if (*size >= sizeof sum) {
        *size -= sizeof sum;
        memcpy(&sum, (const char *)bytes + *size, sizeof sum);
        if (sum == xxh64_of(bytes, *size, 0))
            return bytes;
    }
    free(bytes);
    return NULL;
}

void cache_write(const char *run_dir, const char *name, const void *bytes, size_t size)
{
    char path[PATH_MAX + 64], made[PATH_MAX + 80];
    uint64_t sum = xxh64_of(bytes, size, 0);
    snprintf(path, sizeof path, "%s/state/%s", run_dir, name);
    snprintf(made, sizeof made, "%s.new", path);
    FILE *f = fopen(made, "we");
    if (!f)
        return;
    bool whole = fwrite(bytes, 1, size, f) == size && fwrite(&sum, sizeof sum, 1, f) == 1;
    if (fclose(f) != 0 || !whole || rename(made, path) < 0)
        unlink(made);
}

uint64_t cache_sum(FILE *f, long end)
{
    char bytes[SUM_BYTES];
    long size = MIN(end, SUM_BYTES);
    if (size <= 0 || pread(fileno(f), bytes, (size_t)size, end - size) != size)
        return 0;
    return xxh64_of(bytes, (size_t)size, 0) >> 1 | 1; /* JSON has 63 bits */
}

bool cache_fits(FILE *f, long end, uint64_t sum)
{
    return sum && cache_sum(f, end) == sum;
}
