/* The rank of an own-loop run, as python/viaduct/common/native/link.py calls it; that file
 * describes the calls. The library exports them for the Python package of its own version only.
 * They are no part of the promise of viaduct.h, whose codes they return. */
#ifndef VIADUCT_CLIENT_LINK_H
#define VIADUCT_CLIENT_LINK_H

#include "client/viaduct.h"

/* Not an error: the run ends. The code is this plus the enum stop_why. */
#define VIADUCT_LINK_STOPPED 1

struct viaduct_link;

struct viaduct_link_tensor {
    const char *name;
    uint64_t elems;
    bool exact;
};

struct viaduct_link_place {
    char job[40];
    uint32_t site, generation;
    uint32_t encoding; /* enum encoding, of tensors that are not exact */
};

struct viaduct_link_totals {
    uint64_t step, samples;
    double loss_sum, weight;
    float lr;
    uint32_t pass;
    bool meets, last;
    uint64_t offered; /* see struct totals */
    bool has_quorum;  /* sync.between.quorum is set */
    uint8_t merges;   /* 1: a round of local steps ends; 2: a check inside one has a grace too */
};

struct viaduct_link_used {
    uint64_t tensor, elems;
    uint64_t is_encoded; /* it lies in the codebox */
};

struct viaduct_link_server {
    char address[512], site_name[64];
    uint32_t site, instance;
    bool is_public, is_expected; /* other sites can dial it; this rank should have its address */
};

/* The rank gives and takes tensors [own_first, own_first + own_count). */
VIADUCT_API int viaduct_link_open(const struct viaduct_link_tensor *tensor, uint32_t tensor_count,
                                  uint32_t own_first, uint32_t own_count, struct viaduct_link **out,
                                  struct viaduct_link_place *place, struct viaduct_error *error);
/* NULL, and 0: not an own tensor. */
VIADUCT_API float *viaduct_link_outbox(const struct viaduct_link *l, uint32_t tensor);
VIADUCT_API float *viaduct_link_inbox(const struct viaduct_link *l, uint32_t tensor);
VIADUCT_API uint8_t *viaduct_link_codebox(const struct viaduct_link *l, uint32_t tensor,
                                          uint64_t *size_bytes);
VIADUCT_API uint64_t viaduct_link_received(const struct viaduct_link *l, uint32_t tensor);

/* These two, and the four above, come from one thread at a time. */
VIADUCT_API int viaduct_link_wait(struct viaduct_link *l, uint64_t at_least, uint64_t *version,
                                  struct viaduct_error *error);
VIADUCT_API int viaduct_link_give(struct viaduct_link *l, uint64_t round,
                                  const struct viaduct_link_used *used, uint32_t used_count,
                                  const struct viaduct_link_totals *totals, bool raw,
                                  struct viaduct_error *error);

VIADUCT_API void viaduct_link_hold_from(struct viaduct_link *l, uint32_t tensor);
/* These two may be called while another thread waits. is_once: by own tensor. */
VIADUCT_API void viaduct_link_arrived_once(struct viaduct_link *l, bool *is_once);
/* Returns the bytes that the inbox has of a tensor, and copies at most room_bytes of them. */
VIADUCT_API uint64_t viaduct_link_peek(struct viaduct_link *l, uint32_t tensor, void *to,
                                       uint64_t room_bytes);

/* False: the link has ended. */
VIADUCT_API bool viaduct_link_order(struct viaduct_link *l, uint64_t *version, uint64_t *step);
VIADUCT_API int viaduct_link_saved(struct viaduct_link *l, uint64_t step, bool final,
                                   const char *why_not, const char *summary_json,
                                   struct viaduct_error *error);
VIADUCT_API int viaduct_link_sealed(struct viaduct_link *l, uint64_t step,
                                    struct viaduct_error *error);
VIADUCT_API int viaduct_link_finish(struct viaduct_link *l, struct viaduct_error *error);
VIADUCT_API int viaduct_link_value(struct viaduct_link *l, const char *name, double value,
                                   uint64_t step, struct viaduct_error *error);
VIADUCT_API int viaduct_link_notice(struct viaduct_link *l, const char *kind, uint64_t step,
                                    const char *text, struct viaduct_error *error);
VIADUCT_API int viaduct_link_waits_for(struct viaduct_link *l, const char *text,
                                       struct viaduct_error *error);
/* False: the run has no such slot. public_sites: a bit for each site whose servers all count as
 * public, even if they hold no shard. */
VIADUCT_API bool viaduct_link_server(struct viaduct_link *l, uint32_t slot, uint32_t public_sites,
                                     struct viaduct_link_server *out);
VIADUCT_API void viaduct_link_sent(struct viaduct_link *l, uint64_t size_bytes);
VIADUCT_API void viaduct_link_times(struct viaduct_link *l, uint64_t step, float compute_s,
                                    float sums_s, float seals_s, float link_s);
VIADUCT_API void viaduct_link_progress(struct viaduct_link *l);
/* Whether a notice would mask or cut a part of that text. */
VIADUCT_API bool viaduct_link_has_secret(struct viaduct_link *l, const char *text);
VIADUCT_API void viaduct_link_fail(struct viaduct_link *l, int code, const char *text);

/* For a seal, which is seldom read: the copy leaves the caches to the script. */
VIADUCT_API void viaduct_link_copy(void *to, const void *from, uint64_t bytes);

/* topk_shape_of, topk_encode and topk_add of lib/base/training/topk.h */
VIADUCT_API uint64_t viaduct_link_code_words(uint64_t elems, double density);
VIADUCT_API void viaduct_link_encode(float *values, uint64_t elems, double density, uint32_t *code);
VIADUCT_API const char *viaduct_link_decode(float *total, uint64_t elems, double density,
                                            const uint32_t *code, uint64_t words, float factor);

/* Calls that wait in other threads return. When they have, viaduct_link_free may follow. */
VIADUCT_API void viaduct_link_leave(struct viaduct_link *l);
VIADUCT_API void viaduct_link_free(struct viaduct_link *l);

#endif
