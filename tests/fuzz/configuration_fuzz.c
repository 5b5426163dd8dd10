/* The configuration files for a joining site. No accepted name leads out of its folder. */
#include <stdlib.h>
#include <string.h>

#include "jobs/pack.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static uint8_t image[1 << 16];
    struct writer w = writer_over(image, sizeof image);
    put_str(&w, CONFIGURATION_MARK);
    put_bytes(&w, data, size);
    configuration_is_sound(data, size);
    if (!configuration_is_sound(image, w.pos))
        return 0;
    char *names = worker_pack_names(image, w.pos);
    for (const char *name = names; *name; name += strlen(name) + 1)
        CHECK(*name != '/' && *name != '.' && !strstr(name, "/."));
    free(names);
    return 0;
}
