/* The calls of kernels.h choose a grid and launch a kernel of device/cuda/. Each has a twin, which
 * devices without CUDA run instead. A twin takes the same pointers and parameters. */
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/training/magnitude.h"
#include "lib/device/device_ops.h"
#include "lib/optim/optim.h"

static_assert(BLOCK_ELEMS / PATH_TILES == PATH_TILE, "the tiles cover a block");

#define FLOAT4_BYTES 16
#define TWIN_CHUNK 1024u /* floats; the scratch of a lane sum fits the first-level cache */

static int check_aligned(void *const *pointer, unsigned count, unsigned bytes, struct err *err)
{
    for (unsigned i = 0; i < count; i++)
        if ((uintptr_t)pointer[i] % bytes)
            return err_set(err, ERR_USAGE,
                           "a kernel cannot use the array at %p; align it to %u bytes", pointer[i],
                           bytes);
    return 0;
}

static int launch(struct stream *s, enum device_kernel id, uint64_t blocks, void *const *pointer,
                  unsigned count, const void *params, size_t params_bytes, struct handle *out,
                  struct err *err)
{
    CHECK(blocks <= INT32_MAX);
    if (blocks == 0)
        return out ? stream_mark(s, out, err) : 0;
    struct kernel_grid grid = {{(uint32_t)blocks, 1, 1}, PATH_THREADS};
    return stream_kernel(s, id, grid, pointer, count, params, params_bytes, out, err);
}

/* ---- lane sums ---- */
void path_lane_sum_twin(void *const *pointer, const void *params)
{
    const struct sum_params *p = params;
    struct lane_range nodes[LANES_MAX], total = {p->edge[0], p->edge[p->count]};
    const float *parts[LANES_MAX];
    float sum[TWIN_CHUNK], scratch[LANE_DEPTH_MAX * TWIN_CHUNK];
    for (uint64_t at = 0; at < p->n; at += TWIN_CHUNK) {
        uint64_t n = MIN(p->n - at, TWIN_CHUNK);
        for (unsigned i = 0; i < p->count; i++) {
            nodes[i] = (struct lane_range){p->edge[i], p->edge[i + 1]};
            parts[i] = (const float *)pointer[1 + i] + at;
        }
        lane_sum_f32(p->lanes, total, nodes, parts, p->count, sum, n, scratch);
        memcpy((float *)pointer[0] + at, sum, n * sizeof *sum);
    }
}

/* Walks from `node` down to the part. The part completes each node below its last left turn. */
static void plan_part(struct lane_range node, struct lane_range part, uint8_t *add, uint8_t *keep)
{
    *add = 0;
    *keep = SUM_LEVELS;
    for (uint8_t depth = 0; !lane_range_eq(node, part); depth++) {
        CHECK(depth < SUM_LEVELS);
        uint16_t mid = (uint16_t)((node.lo + node.hi) / 2);
        if (part.lo < mid) {
            node.hi = mid;
            *add = 0;
            *keep = depth;
        } else {
            node.lo = mid;
            *add |= (uint8_t)(1 << depth);
        }
    }
}

int stream_lane_sum(struct stream *s, unsigned lanes, struct lane_range total,
                    const struct lane_range *nodes, const float *const *parts, unsigned count,
                    float *dst, uint64_t n, struct handle *out, struct err *err)
{
    struct sum_params p = {
        .n = n, .count = count, .lanes = (uint8_t)lanes, .edge = {(uint8_t)total.lo}};
    void *pointer[KERNEL_ARGUMENTS] = {dst};
    CHECK(count <= LANES_MAX && lane_is_node(lanes, total));
    for (unsigned i = 0; i < count; i++) {
        CHECK(nodes[i].lo == p.edge[i]);
        p.edge[i + 1] = (uint8_t)nodes[i].hi;
        plan_part(total, nodes[i], &p.add[i], &p.keep[i]);
        pointer[1 + i] = (void *)parts[i];
    }
    CHECK(count == 0 || p.edge[count] == total.hi);
    TRY(check_aligned(pointer, 1 + count, FLOAT4_BYTES, err));
    uint64_t blocks = count ? (n + PATH_SWEEP - 1) / PATH_SWEEP : 0;
    return launch(s, KERNEL_LANE_SUM, blocks, pointer, 1 + count, &p, sizeof p, out, err);
}

/* ---- parts of tensors ---- */
void piece_copy(const struct kernel_piece *p, enum piece_direction direction, float *flat,
                float *packed)
{
    uint64_t at = p->offset;
    for (uint32_t done = 0, skip = p->skip; done < p->elems; skip = 0) {
        uint32_t n = MIN(p->width - skip, p->elems - done);
        float *row = flat + at, *run = packed + p->packed_offset + done;
        memcpy(direction == PIECE_PACK ? run : row, direction == PIECE_PACK ? row : run,
               n * sizeof *row);
        at += n + p->gap;
        done += n;
    }
}

void path_pieces_twin(void *const *pointer, const void *params)
{
    const struct piece_params *p = params;
    const struct kernel_piece *pieces = pointer[0];
    for (uint32_t i = 0; i < p->count; i++)
        piece_copy(&pieces[i], p->direction, pointer[1], pointer[2]);
}

int stream_pieces(struct stream *s, const struct kernel_piece *pieces, uint32_t count,
                  enum piece_direction direction, float *flat, float *packed, struct handle *out,
                  struct err *err)
{
    void *pointer[] = {(void *)pieces, flat, packed};
    struct piece_params p = {count, direction};
    TRY(check_aligned(&pointer[1], 2, sizeof(float), err));
    return launch(s, KERNEL_PIECES, count, pointer, 3, &p, sizeof p, out, err);
}

/* ---- local steps ---- */
void path_convert_twin(void *const *pointer, const void *params)
{
    const struct convert_params *p = params;
    optim_convert(p->rule, p->factor, pointer[0], pointer[1], pointer[2], p->n);
}

int stream_convert(struct stream *s, enum local_rule rule, float factor, const float *a,
                   const float *b, float *to, uint64_t n, struct handle *out, struct err *err)
{
    void *pointer[] = {(void *)a, (void *)b, to};
    struct convert_params p = {n, rule, factor};
    TRY(check_aligned(pointer, 3, FLOAT4_BYTES, err));
    return launch(s, KERNEL_CONVERT, (n + PATH_SWEEP - 1) / PATH_SWEEP, pointer, 3, &p, sizeof p,
                  out, err);
}

/* ---- codecs ---- */
void path_encode_twin(void *const *pointer, const void *params)
{
    const struct table_params *p = params;
    const struct kernel_block *b = pointer[0];
    for (uint32_t i = 0; i < p->count; i++, b++)
        encoding_write(b->encoding, (const float *)pointer[1] + b->offset, b->elems,
                       (uint8_t *)pointer[2] + b->offset_bytes);
}

void path_decode_twin(void *const *pointer, const void *params)
{
    const struct table_params *p = params;
    const struct kernel_block *b = pointer[0];
    for (uint32_t i = 0; i < p->count; i++, b++)
        encoding_read(b->encoding, (const uint8_t *)pointer[2] + b->offset_bytes, 0, b->elems,
                      (float *)pointer[1] + b->offset);
}

static int launch_codec(struct stream *s, enum device_kernel id, const struct kernel_block *blocks,
                        uint32_t count, const float *floats, const uint8_t *bytes,
                        struct handle *out, struct err *err)
{
    void *pointer[] = {(void *)blocks, (void *)floats, (void *)bytes};
    struct table_params p = {count};
    TRY(check_aligned(&pointer[1], 1, FLOAT4_BYTES, err));
    TRY(check_aligned(&pointer[2], 1, sizeof(uint32_t), err));
    return launch(s, id, (uint64_t)count * PATH_TILES, pointer, 3, &p, sizeof p, out, err);
}

int stream_encode(struct stream *s, const struct kernel_block *blocks, uint32_t count,
                  const float *from, uint8_t *to, struct handle *out, struct err *err)
{
    return launch_codec(s, KERNEL_ENCODE, blocks, count, from, to, out, err);
}

int stream_decode(struct stream *s, const struct kernel_block *blocks, uint32_t count,
                  const uint8_t *from, float *to, struct handle *out, struct err *err)
{
    return launch_codec(s, KERNEL_DECODE, blocks, count, to, from, out, err);
}

/* ---- optimizers and norms ---- */
void optimize_block(enum block_update update, const struct kernel_step *s, float *weights,
                    float *const *slots, const float *sum, uint64_t n)
{
    switch (update) {
    case UPDATE_NONE: break;
    case UPDATE_PARAMETER:
    case UPDATE_AVERAGE:
        optim_apply(&s->config, update == UPDATE_AVERAGE ? TENSOR_STATE : TENSOR_PARAMETER, weights,
                    slots, sum, n, s->samples, s->lr, s->clip, s->step);
        break;
    case UPDATE_PRUNED:
        optim_apply_masked(&s->config, weights, slots, sum, n, s->samples, s->lr, s->clip, s->step,
                           s->threshold);
        break;
    case UPDATE_DELTA: optim_add_mean(weights, sum, n, (uint32_t)s->samples); break;
    case UPDATE_MASK: optim_mask(&s->config, weights, slots, n, s->threshold); break;
    }
}

void path_optimize_twin(void *const *pointer, const void *params)
{
    const struct optimize_params *p = params;
    const struct kernel_block *b = pointer[0];
    for (uint32_t i = 0; i < p->count; i++, b++) {
        const float *sum = (const float *)pointer[1] + b->offset;
        float *weights = (float *)pointer[2] + b->offset, *slots[2] = {0};
        for (unsigned k = 0; k < p->slots; k++)
            slots[k] = (float *)pointer[3 + k] + b->offset;
        optimize_block(b->update, &p->step, weights, slots, sum, b->elems);
    }
}

int stream_optimize(struct stream *s, const struct kernel_block *blocks, uint32_t count,
                    const struct kernel_step *step, float *weights, float *const *slots,
                    const float *sum, struct handle *out, struct err *err)
{
    struct optimize_params p = {.step = *step, .count = count, .slots = optim_slots(&step->config)};
    void *pointer[5] = {(void *)blocks, (void *)sum, weights};
    p.factors = optim_factors_of(&step->config, step->samples, step->lr, step->clip, step->step);
    for (unsigned k = 0; k < p.slots; k++)
        pointer[3 + k] = slots[k];
    TRY(check_aligned(&pointer[1], 2 + p.slots, FLOAT4_BYTES, err));
    return launch(s, KERNEL_OPTIMIZE, (uint64_t)count * PATH_TILES, pointer, 3 + p.slots, &p,
                  sizeof p, out, err);
}

void path_magnitudes_twin(void *const *pointer, const void *params)
{
    const struct table_params *p = params;
    const struct kernel_block *b = pointer[0];
    for (uint32_t i = 0; i < p->count; i++, b++)
        if (b->update == UPDATE_PRUNED)
            magnitude_count(pointer[2], (const float *)pointer[1] + b->offset, b->elems);
}

int stream_magnitudes(struct stream *s, const struct kernel_block *blocks, uint32_t count,
                      const float *weights, uint32_t *bins, struct handle *out, struct err *err)
{
    void *pointer[] = {(void *)blocks, (void *)weights, bins};
    struct table_params p = {count};
    return launch(s, KERNEL_MAGNITUDES, (uint64_t)count * PATH_TILES, pointer, 3, &p, sizeof p, out,
                  err);
}

void path_square_sums_twin(void *const *pointer, const void *params)
{
    const struct table_params *p = params;
    const struct kernel_block *b = pointer[0];
    double *squares = pointer[2];
    uint32_t *nonfinite = pointer[3];
    for (uint32_t i = 0; i < p->count; i++, b++)
        squares[i] =
            block_square_sum((const float *)pointer[1] + b->offset, b->elems, &nonfinite[i]);
}

int stream_square_sums(struct stream *s, const struct kernel_block *blocks, uint32_t count,
                       const float *from, double *squares, uint32_t *nonfinite, struct handle *out,
                       struct err *err)
{
    void *pointer[] = {(void *)blocks, (void *)from, squares, nonfinite};
    struct table_params p = {count};
    return launch(s, KERNEL_SQUARE_SUMS, count, pointer, 4, &p, sizeof p, out, err);
}

/* ---- checksums ---- */
unsigned checksum_cells(uint64_t n)
{
    return (unsigned)MIN((n + PATH_TILE - 1) / PATH_TILE, (uint64_t)CHECKSUM_CELLS);
}

void path_checksum_twin(void *const *pointer, const void *params)
{
    const struct checksum_params *p = params;
    const float *from = pointer[0];
    for (uint64_t i = 0; i < p->n; i++) {
        struct checksum *cell = (struct checksum *)pointer[1] + i / PATH_TILE % CHECKSUM_CELLS;
        uint32_t word, key = (uint32_t)i + p->salt;
        CHECKSUM_MIX(key);
        memcpy(&word, &from[i], sizeof word);
        if (p->adds) {
            cell->sum += p->factor * (double)(key & 1 ? from[i] : -from[i]);
            cell->magnitude += p->factor <= 0 ? 0 : from[i] < 0 ? -from[i] : from[i];
        } else {
            cell->hash += (uint64_t)(int64_t)p->factor * word * (key | 1);
        }
    }
}

int stream_checksum(struct stream *s, const struct checksum_params *p, const float *from,
                    struct checksum *cells, struct err *err)
{
    void *pointer[] = {(void *)from, cells};
    TRY(check_aligned(pointer, 1, sizeof(float), err));
    return launch(s, KERNEL_CHECKSUM, checksum_cells(p->n), pointer, 2, p, sizeof *p, NULL, err);
}
