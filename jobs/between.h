/* The keys below sync.between, as a part of struct job_spec. */
#ifndef VIADUCT_JOBS_BETWEEN_H
#define VIADUCT_JOBS_BETWEEN_H

#include <stdint.h>

#define LEND_SHARES_MAX 8
#define LEND_TRUST_MAX 32

/* Of an unchanged program: a slow site lends micro-batches. */
struct job_lend {
    bool is_on;
    uint32_t shares[LEND_SHARES_MAX], share_count; /* of the sites with ranks; 0: measured */
    const char *trust[LEND_TRUST_MAX];
    uint32_t trust_count;
};

struct job_sync {
    uint32_t mode;       /* enum job_between */
    uint32_t every;      /* local: most steps of a round */
    uint32_t growth;     /* local: of rounds, see lib/base/training/pace.h */
    bool span_epochs;    /* local */
    bool auto_outer;     /* own loop: `outer: auto` */
    double lr, momentum; /* local: outer optimizer */
    uint32_t wait_s;     /* own loop: for a site that is away; or WAIT_FOREVER */
    uint32_t codec;      /* enum encoding, or CODEC_TOP_K */
    uint32_t overlap;    /* own loop: steps between giving a change and merging; 0: none */
    uint32_t quorum;     /* own loop: sites that go on without a late one; 0: all wait */
    const char *replay;  /* own loop: the text of a run's rounds.txt, or NULL */
    double density;      /* of CODEC_TOP_K; 0: another codec */
    struct job_lend lend;
};

#endif
