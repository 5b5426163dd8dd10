/* A digest stands in the decision log for all entries before it: it holds what a replay of them
 * leaves in the history and in the core. One function reads or writes each part, as in
 * net/decision.h. Stored logs have these bytes, so a new field needs a new version of the log. */
#ifndef VIADUCT_COORDINATOR_DIGEST_H
#define VIADUCT_COORDINATOR_DIGEST_H

#include <string.h>

#include "coordinator/core/core.h"

/* Writes a core that has only replayed, or reads into one fresh from core_init (digest_core.c). */
void digest_core(struct codec *c, struct core *core);
/* Whether a digest can hold the core's whole state. If not, the log must keep its entries. */
bool digest_can_hold(const struct core *core);

/* log_entry.c */
void log_code_checkpoint(struct codec *c, struct checkpoint_entry *k);
void log_code_own(struct codec *c, struct own_entry *e);

static inline void digest_refuse(struct codec *c)
{
    *(c->w ? &c->w->bad : &c->r->bad) = true;
}

static inline void digest_u64(struct codec *c, uint64_t *v)
{
    if (c->w)
        put_u64(c->w, *v);
    else
        *v = get_u64(c->r);
}

static inline void digest_u32(struct codec *c, uint32_t *v)
{
    if (c->w)
        put_u32(c->w, *v);
    else
        *v = get_u32(c->r);
}

static inline void digest_u8(struct codec *c, uint8_t *v)
{
    if (c->w)
        put_u8(c->w, *v);
    else
        *v = get_u8(c->r);
}

static inline void digest_f64(struct codec *c, double *v)
{
    uint64_t bits; /* all of them, also of a NaN */
    memcpy(&bits, v, sizeof bits);
    digest_u64(c, &bits);
    memcpy(v, &bits, sizeof bits);
}

static inline void digest_bool(struct codec *c, bool *v)
{
    uint8_t byte = *v;
    digest_u8(c, &byte);
    *v = byte;
}

static inline void digest_text(struct codec *c, char *text, size_t size)
{
    if (c->w)
        put_str(c->w, text);
    else
        get_str(c->r, text, size);
}

/* Writes or reads a count, and returns it; 0 for one above the limit. */
static inline uint32_t digest_count(struct codec *c, uint32_t count, uint32_t limit)
{
    digest_u32(c, &count);
    if (count <= limit)
        return count;
    digest_refuse(c);
    return 0;
}

#endif
