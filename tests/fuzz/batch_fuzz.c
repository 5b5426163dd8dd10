/* A batch script, as `viaduct init` reads it: any bytes. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "cli/batch/batch.h"

static const char *environment(const char *name)
{
    return strcmp(name, "HOME") == 0 ? "/home/a $b" : NULL;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static char first[] = "one word";
    static char second[] = "\2$x\4";
    char *const args[] = {first, second, NULL};
    struct err err = ERR_INIT;
    struct batch b = {.environment = environment};
    char *text = calloc(1, size + 1);
    CHECK(text != NULL);
    memcpy(text, data, size);
    if (batch_read(&b, text, args, &err) == 0) {
        CHECK(b.nodes > 0 && (!b.launch_line || b.word_count > 0));
        for (unsigned i = 0; i < b.word_count; i++)
            CHECK(batch_written(&b, b.word[i]) && batch_expanded(&b, b.word[i]));
        for (unsigned i = 1; i < b.note_count; i++)
            CHECK(b.note[i - 1].line <= b.note[i].line);
    }
    batch_fini(&b);
    free(text);
    return 0;
}
