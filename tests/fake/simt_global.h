/* What simt.c needs from simt_global.c. */
#ifndef VIADUCT_TESTS_FAKE_SIMT_GLOBAL_H
#define VIADUCT_TESTS_FAKE_SIMT_GLOBAL_H

#include "tests/fake/simt.h"

enum simt_access { SIMT_READ, SIMT_ATOMIC, SIMT_WRITE };

/* The accesses of one launch to global memory. It starts as zeros, and later launches reuse it. */
struct simt_history {
    struct simt_argument argument[KERNEL_ARGUMENTS];
    struct simt_cell *cells; /* those of the words, then those of their bytes */
    uint64_t *first_epoch;   /* of each block that has begun */
    size_t words, blocks;    /* there is room for so many */
    size_t begun;
    uint64_t launch_epoch;
};

/* The epoch lies between those of earlier launches and those of this one. False: no memory. */
bool simt_begin_launch(struct simt_history *h, const struct simt_pointer pointer[KERNEL_ARGUMENTS],
                       uint64_t epoch);
void simt_begin_block(struct simt_history *h);

#endif
