/* The configuration files for a joining site. No accepted name leads out of its folder.
 * Also the texts in which Viaduct looks for the names of files. */
#include <stdlib.h>
#include <string.h>

#include "jobs/names.h"
#include "lib/base/security/credentials.h"
#include "jobs/travel/travel.h"

static void check_name(void *arg, enum name_kind kind, const char *name)
{
    char joined[PACK_NAME_BYTES];
    (void)arg, (void)kind;
    CHECK(*name && strlen(name) < NAME_BYTES);
    if (travel_join(joined, "a", name) >= 0)
        CHECK(*joined != '/' && !strstr(joined, "/../") && strncmp(joined, "../", 3) != 0);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static uint8_t image[1 << 16];
    struct writer w = writer_over(image, sizeof image);
    for (enum text_kind kind = TEXT_PYTHON; kind <= TEXT_ARGUMENTS && size; kind++)
        names_scan(kind, (const char *)data, size, check_name, NULL);
    char *text = strndup(size ? (const char *)data : "", size);
    CHECK(text != NULL);
    secrets_in_text(text, size % 2);
    secrets_in_name(text);
    free(text);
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
