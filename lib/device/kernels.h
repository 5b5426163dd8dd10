/* The kernels of the data path. device.h includes this header.
 *
 * Each call submits one launch. All arrays and tables lie in the memory of the stream's device, and
 * float arrays start at multiples of 16 bytes. The results are bitwise identical to those of the
 * named CPU function, except for the sign and payload of a NaN. A count of 0 does nothing.
 * Errors: ERR_USAGE for a misaligned pointer, and the errors of the stream. */
#ifndef VIADUCT_DEVICE_KERNELS_H
#define VIADUCT_DEVICE_KERNELS_H

#include "lib/base/err.h"
#include "lib/device/kernel_abi.h"

struct stream;
struct handle;

/* lane_sum_f32 without scratch memory. nodes and parts are host arrays; dst may be any part. */
int stream_lane_sum(struct stream *s, unsigned lanes, struct lane_range total,
                    const struct lane_range *nodes, const float *const *parts, unsigned count,
                    float *dst, uint64_t n, struct handle *out, struct err *err);

/* Copies each piece into the packed array, or out of it. Both arrays may start at any float. */
int stream_pieces(struct stream *s, const struct kernel_piece *pieces, uint32_t count,
                  enum piece_direction direction, float *flat, float *packed, struct handle *out,
                  struct err *err);
/* The same for one piece in host memory. */
void piece_copy(const struct kernel_piece *p, enum piece_direction direction, float *flat,
                float *packed);

/* optim_convert. */
int stream_convert(struct stream *s, enum local_rule rule, float factor, const float *a,
                   const float *b, float *to, uint64_t n, struct handle *out, struct err *err);

/* encoding_write and encoding_read for each block. The bytes start at a multiple of 4. */
int stream_encode(struct stream *s, const struct kernel_block *blocks, uint32_t count,
                  const float *from, uint8_t *to, struct handle *out, struct err *err);
int stream_decode(struct stream *s, const struct kernel_block *blocks, uint32_t count,
                  const uint8_t *from, float *to, struct handle *out, struct err *err);

/* One step on each block, as its `update` says. slots: a host array of optim_slots() pointers. */
int stream_optimize(struct stream *s, const struct kernel_block *blocks, uint32_t count,
                    const struct kernel_step *step, float *weights, float *const *slots,
                    const float *sum, struct handle *out, struct err *err);
/* The same for one block of n elements in host memory. */
void optimize_block(enum block_update update, const struct kernel_step *step, float *weights,
                    float *const *slots, const float *sum, uint64_t n);

/* magnitude_count for each block with UPDATE_PRUNED. It adds to the MAGNITUDE_BINS counters. */
int stream_magnitudes(struct stream *s, const struct kernel_block *blocks, uint32_t count,
                      const float *weights, uint32_t *bins, struct handle *out, struct err *err);

/* block_square_sum for each block. squares and nonfinite have `count` elements. */
int stream_square_sums(struct stream *s, const struct kernel_block *blocks, uint32_t count,
                       const float *from, double *squares, uint32_t *nonfinite, struct handle *out,
                       struct err *err);

/* Adds the checksum of p->n floats to the first checksum_cells(p->n) cells. `from` may start at any
 * float. Sum and magnitude equal those of the twin only up to rounding. */
int stream_checksum(struct stream *s, const struct checksum_params *p, const float *from,
                    struct checksum *cells, struct err *err);
unsigned checksum_cells(uint64_t n);

#endif
