/* Which copy of a decided checkpoint is read, and how long the reader waits for one. */
#include <string.h>

#include "ckpt/core.h"
#include "ckpt/rules.h"

/* A rollback may name a checkpoint that has no manifest yet, because an agent still verifies its
 * parts. A network file system may hide the new file for another minute. */
#define MANIFEST_WAIT_MS 120000
#define VERIFY_BYTES_PER_MS 10000 /* a slow disk */

uint64_t load_wait_ms(uint64_t checkpoint_bytes)
{
    return MANIFEST_WAIT_MS + checkpoint_bytes / VERIFY_BYTES_PER_MS;
}

void load_init(struct load_core *l, const char *site, uint64_t step, uint32_t generation,
               uint64_t until_ms)
{
    *l = (struct load_core){
        .site = site, .step = step, .generation = generation, .until_ms = until_ms};
}

static bool is_own(const struct load_core *l, const struct ckpt_found *f)
{
    return strcmp(f->site, l->site) == 0;
}

void load_listed(struct load_core *l, const struct ckpt_found *found, uint32_t count, int rc)
{
    l->found = found;
    l->count = count;
    l->cursor = 0;
    l->rc = rc < 0 ? rc : ERR_NOT_FOUND;
    l->own_may_come = false;
    for (uint32_t i = 0; i < count; i++) {
        const struct ckpt_found *f = &found[i];
        l->own_may_come |= f->step == l->step && is_own(l, f) &&
                           (!f->published || (!f->damaged && f->generation < l->generation));
    }
}

/* The own site's folder first, because it is near. */
const struct ckpt_found *load_next(struct load_core *l)
{
    while (l->rc < 0 && l->cursor < 2 * l->count) {
        bool own_turn = l->cursor < l->count;
        const struct ckpt_found *f = &l->found[l->cursor++ % l->count];
        if (f->published && f->step == l->step && is_own(l, f) == own_turn)
            return f;
    }
    return NULL;
}

bool load_accepts(const struct load_core *l, uint32_t generation)
{
    return generation == l->generation || !RULE_LOADGEN;
}

bool load_read(struct load_core *l, int rc)
{
    if (rc == ERR_NOT_FOUND)
        return false;
    l->rc = rc;
    if (!RULE_LOADNEXT)
        l->cursor = 2 * l->count;
    return true;
}

enum load_verdict load_verdict(const struct load_core *l, uint64_t now_ms)
{
    if (l->rc == 0)
        return LOAD_DONE;
    /* the own one may come although another site's copy is damaged */
    bool may_come = (l->count > 0 && l->rc == ERR_NOT_FOUND) || l->own_may_come;
    return may_come && RULE_LOADWAIT && (now_ms < l->until_ms || !RULE_LOADEND) ? LOAD_AGAIN
                                                                                : LOAD_FAILED;
}
