/* Both parts of the digest in a decision log. What is read can be written again. */
#include <stdlib.h>

#include "coordinator/core/core_private.h"
#include "coordinator/log/digest.h"
#include "coordinator/shell/shell.h"

static void code(struct codec *c, struct history *history, struct core *core)
{
    if (history)
        digest_history(c, history);
    else
        digest_core(c, core);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static struct core core;
    static struct history history;
    static uint8_t again[1 << 20];
    struct history *which = size % 2 ? &history : NULL;
    memset(&core, 0, offsetof(struct core, norm2));
    memset(&history, 0, sizeof history);
    struct reader r = reader_over(data, size);
    struct writer w = writer_over(again, sizeof again);
    code(&(struct codec){.r = &r}, which, &core);
    if (r.bad)
        return 0;
    code(&(struct codec){.w = &w}, which, &core);
    CHECK(!w.bad);
    return 0;
}
