/* What every transport needs, also in a plugin: who has which lanes and blocks, and sums in tree
 * order that read and write memory once. */
#if defined(__x86_64__)
#include <immintrin.h>
#endif
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "collectives/transport.h"
#include "lib/net/msg.h"

#define PIECE 2048u /* floats: all levels of a piece fit the nearest cache */
/* a result this long leaves the caches before anyone reads it: then its lines need not be read to
 * be written */
#define STREAM_FLOATS (1u << 20)

struct lane_range coll_lanes_of(const struct coll_config *c, unsigned rank)
{
    unsigned together = coll_model_ranks(c);
    struct lane_range part =
        lanes_of_part(coll_gang_lanes(c), rank / together, c->ranks / together);
    return (struct lane_range){(uint16_t)(c->gang.lo + part.lo), (uint16_t)(c->gang.lo + part.hi)};
}

struct lane_range coll_given_by(const struct coll_config *c, unsigned rank)
{
    return rank % coll_model_ranks(c) == 0 ? coll_lanes_of(c, rank) : (struct lane_range){0, 0};
}

struct lane_range coll_kept_by(const struct coll_config *c, unsigned rank)
{
    unsigned first = rank - rank % coll_model_ranks(c);
    while (c->where && c->where->host[first] != c->where->host[rank])
        first++;
    return rank == first ? coll_lanes_of(c, rank) : (struct lane_range){0, 0};
}

struct coll_run coll_blocks(const struct layout *l, uint32_t first, uint32_t end)
{
    if (end <= first)
        return (struct coll_run){0};
    uint64_t offset = l->blocks[first].offset;
    const struct block_desc *last = &l->blocks[end - 1];
    return (struct coll_run){first, end - first, offset, last->offset + last->elems - offset};
}

int coll_runs(const struct coll_config *c, struct coll_run *out, struct err *err)
{
    const struct layout *l = c->layout;
    uint32_t *owner = calloc(l->block_count, sizeof *owner);
    if (!owner)
        return err_set(err, ERR_NO_MEMORY, "no memory for the block table");
    layout_shards(l, c->ranks, owner);
    for (unsigned r = 0; r < c->ranks; r++)
        out[r] = (struct coll_run){0};
    /* owners follow each other, so a rank's blocks are one run */
    for (uint32_t b = 0; b < l->block_count; b++) {
        struct coll_run *run = &out[owner[b]];
        if (run->block_count++ == 0) {
            run->first_block = b;
            run->first_offset = l->blocks[b].offset;
        }
        run->elems = l->blocks[b].offset + l->blocks[b].elems - run->first_offset;
    }
    free(owner);
    return 0;
}

/* ---- sums ---- */
struct summation {
    unsigned lanes, count;
    const struct lane_range *nodes;
    const float *const *parts; /* at the piece under way */
};

/* Where the sum of `node` over a piece lies: a part that is there, or `memory`. */
static const float *sum_of(const struct summation *s, struct lane_range node, uint64_t n,
                           float *memory, float *scratch)
{
    unsigned first = 0, end;
    while (s->nodes[first].lo < node.lo)
        first++;
    if (lane_range_eq(s->nodes[first], node))
        return s->parts[first];
    for (end = first; end < s->count && s->nodes[end].hi <= node.hi; end++)
        ;
    lane_sum_f32(s->lanes, node, s->nodes + first, s->parts + first, end - first, memory, n,
                 scratch);
    return memory;
}

/* Reading and writing in turn keeps memory busy both ways; what is overwritten is not read. */
static void add_streaming(float *dst, const float *left, const float *right, uint64_t n)
{
    uint64_t i = 0;
#if defined(__x86_64__)
    for (; i < n && ((uintptr_t)(dst + i) & 15); i++)
        dst[i] = left[i] + right[i];
    for (; i + 4 <= n; i += 4)
        _mm_stream_ps(dst + i, _mm_add_ps(_mm_loadu_ps(left + i), _mm_loadu_ps(right + i)));
#endif
    for (; i < n; i++)
        dst[i] = left[i] + right[i];
}

void coll_sum(unsigned lanes, struct lane_range total, const struct lane_range *nodes,
              const float *const *parts, unsigned count, float *dst, uint64_t n)
{
    alignas(64) float scratch[LANE_DEPTH_MAX * PIECE], half[2][PIECE];
    const float *at[LANES_MAX];
    uint16_t mid = (uint16_t)((total.lo + total.hi) / 2);
    bool streams = n >= STREAM_FLOATS && count > 1;
    struct summation s = {lanes, count, nodes, at};
    CHECK(count <= LANES_MAX);
    for (uint64_t i = 0; i < n; i += PIECE) {
        uint64_t piece = n - i < PIECE ? n - i : PIECE;
        for (unsigned k = 0; k < count; k++)
            at[k] = parts[k] + i;
        if (streams)
            add_streaming(
                dst + i, sum_of(&s, (struct lane_range){total.lo, mid}, piece, half[0], scratch),
                sum_of(&s, (struct lane_range){mid, total.hi}, piece, half[1], scratch), piece);
        else
            lane_sum_f32(lanes, total, nodes, at, count, dst + i, piece, scratch);
    }
#if defined(__x86_64__)
    _mm_sfence();
#endif
}

void terms_add(struct terms *t, const struct lane_range *node, unsigned count, const float *memory,
               uint64_t stride)
{
    for (unsigned i = 0; i < count; i++) {
        unsigned at = t->count;
        if (node[i].lo == node[i].hi)
            continue;
        CHECK(t->count < LANES_MAX);
        for (; at > 0 && t->node[at - 1].lo > node[i].lo; at--) {
            t->node[at] = t->node[at - 1];
            t->at[at] = t->at[at - 1];
        }
        t->node[at] = node[i];
        t->at[at] = memory + i * stride;
        t->count++;
    }
}

void terms_sum(const struct terms *t, unsigned lanes, struct lane_range total, uint64_t offset,
               float *out, uint64_t n)
{
    const float *part[LANES_MAX];
    unsigned first = 0, end;
    while (first < t->count && t->node[first].lo < total.lo)
        first++;
    for (end = first; end < t->count && t->node[end].hi <= total.hi; end++)
        part[end - first] = t->at[end] + offset;
    coll_sum(lanes, total, t->node + first, part, end - first, out, n);
}

/* Not a sum: 0.0 + -0.0 would lose the sign. */
void terms_join(float *whole, const float *part, uint64_t n)
{
    uint64_t i = 0;
#if defined(__x86_64__)
    for (; i + 4 <= n; i += 4)
        _mm_storeu_ps(whole + i, _mm_or_ps(_mm_loadu_ps(whole + i), _mm_loadu_ps(part + i)));
#endif
    for (; i < n; i++) {
        uint32_t bits, more;
        memcpy(&bits, whole + i, sizeof bits);
        memcpy(&more, part + i, sizeof more);
        bits |= more;
        memcpy(whole + i, &bits, sizeof bits);
    }
}
