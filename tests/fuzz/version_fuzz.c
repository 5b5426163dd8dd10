/* The image of a version. No accepted name leads out of its folder. */
#include <string.h>

#include "jobs/travel/pack.h"

static void check_name(void *arg, const struct version_change *c)
{
    (void)arg;
    CHECK(*c->name != '/' && *c->name != '.' && !strstr(c->name, "/."));
}

static void decode(const uint8_t *data, size_t size)
{
    struct version v;
    if (version_decode(data, size, &v, &(struct err)ERR_INIT) < 0)
        return;
    version_compare(&(struct version){0}, &v, check_name, NULL);
    version_free(&v);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static uint8_t image[1 << 16];
    struct writer w = writer_over(image, sizeof image);
    put_str(&w, "viaduct-version-1");
    for (unsigned i = 0; i < VERSION_PARTS; i++) {
        put_u32(&w, i == PART_CODE ? (uint32_t)size : 0);
        put_bytes(&w, data, i == PART_CODE ? size : 0);
    }
    decode(data, size);
    decode(image, w.pos);
    return 0;
}
