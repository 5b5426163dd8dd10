/* The history in a registry's copy: what is taken has safe names, and each alias has a version. */
#include "lib/base/base.h"
#include "export/registry/registry_history.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static struct alias_stack stack;
    struct history h;
    struct err e = ERR_INIT;
    bool taken = history_decode(data, size, &h, &e) == 0;
    for (size_t i = 0; taken && i < h.version_count; i++)
        CHECK(!strpbrk(h.version[i].model, "/.") && !strpbrk(h.version[i].files_sha256, "/."));
    for (size_t i = 0; taken && i < h.event_count; i++) {
        const struct registry_audit *move = &h.event[i].line;
        if (!*move->alias || history_stack(&h, move, &stack, &e) < 0)
            continue;
        CHECK(stack.depth);
        for (size_t k = 0; k < stack.depth; k++)
            CHECK(history_version(&h, move->model, stack.version[k]));
    }
    history_fini(&h);
    return 0;
}
