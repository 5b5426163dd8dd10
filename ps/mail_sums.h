/* Adds up the addends that ranks at several sites send under one key. No I/O.
 *
 * An addend of ENCODING_FLOAT32 is its values. Any other is a list of spans, as
 * python/viaduct/torchrun/gradients/codec.py writes it. The sum has the form of its addends. */
#ifndef VIADUCT_PS_MAIL_SUMS_H
#define VIADUCT_PS_MAIL_SUMS_H

#include "ps/spool.h"

struct mail_sums { /* begins as zeros */
    void *open;    /* a tree of the sums that lack an addend */
    struct sum_memory *memory;
    uint64_t held_bytes; /* the cost of their addends */
};

/* Takes the addend, also after an error. ranks: who give one, in the order of the sum.
 * *out: after the last addend, the sum as MAIL_DATA of ranks[0]; else NULL. Its body is empty if
 * the addends do not fit together, because the ranks can tell the cause better. */
int mail_sums_add(struct mail_sums *s, const uint16_t *ranks, unsigned count,
                  struct mail_item *addend, struct mail_item **out, struct err *err);
void mail_sums_clear(struct mail_sums *s);

#endif
