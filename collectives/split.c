#include "collectives/split.h"

#include <stdlib.h>

#include "lib/base/base.h"

/* ---- one part ---- */
static uint64_t aligned(uint64_t elems)
{
    return (elems + LAYOUT_ALIGN - 1) / LAYOUT_ALIGN * LAYOUT_ALIGN;
}

int coll_place_parts(const struct layout *l, struct tensor_part *parts, struct err *err)
{
    uint64_t offset = 0;
    for (uint32_t i = 0; i < l->tensor_count; i++) {
        const struct tensor_desc *t = &l->tensors[i];
        struct tensor_part *part = &parts[i];
        if (t->alias) {
            *part = parts[t->alias - 1];
            continue;
        }
        part->elems = 1;
        for (uint32_t d = 0; d < t->dim_count; d++) {
            if (part->first[d] > t->dims[d] || part->count[d] > t->dims[d] - part->first[d])
                return err_set(err, ERR_USAGE,
                               "the part of tensor '%s' has %llu indexes from %llu on in dimension "
                               "%u, whose size is %llu",
                               t->name, (unsigned long long)part->count[d],
                               (unsigned long long)part->first[d], d,
                               (unsigned long long)t->dims[d]);
            part->elems *= part->count[d];
        }
        part->offset = offset;
        offset += aligned(part->elems);
    }
    return 0;
}

struct coll_run coll_in_parts(const struct layout *l, const struct tensor_part *parts,
                              struct coll_run run)
{
    if (!parts || !run.block_count)
        return run;
    const struct tensor_part *last =
        &parts[l->blocks[run.first_block + run.block_count - 1].tensor];
    run.first_offset = parts[l->blocks[run.first_block].tensor].offset;
    run.elems = last->offset + last->elems - run.first_offset;
    return run;
}

/* How many elements of the part precede element `index` of the tensor. */
static uint64_t part_before(const struct tensor_desc *t, const struct tensor_part *part,
                            uint64_t index)
{
    uint64_t before = 0, stride = t->elems, inner = part->elems;
    if (!part->elems || index >= t->elems)
        return part->elems;
    for (uint32_t d = 0; d < t->dim_count; d++) {
        stride /= t->dims[d];
        inner /= part->count[d];
        uint64_t at = index / stride % t->dims[d];
        if (at < part->first[d])
            break;
        before += MIN(at - part->first[d], part->count[d]) * inner;
        if (at - part->first[d] >= part->count[d])
            break;
    }
    return before;
}

/* A row extends over the innermost dimension that is cut. The rows have one distance up to and
 * including the next dimension that is cut: they form a plane, and a piece stays inside it. */
struct kernel_piece part_piece(const struct tensor_desc *t, const struct tensor_part *part,
                               uint64_t first, uint64_t end)
{
    uint64_t offset = 0, stride = 1, inner = 1, width = part->elems, gap = 0, plane = part->elems;
    unsigned cuts = 0;
    for (uint32_t d = t->dim_count; d-- > 0;) {
        offset += (part->first[d] + first / inner % part->count[d]) * stride;
        stride *= t->dims[d];
        inner *= part->count[d];
        if (part->count[d] == t->dims[d])
            continue;
        if (++cuts == 1)
            width = inner, gap = stride - inner;
        else if (cuts == 2)
            plane = inner;
    }
    /* A piece crosses the end of a long row at most once, so a shorter row can stand for it. */
    uint64_t short_width = MIN(width, PATH_TILE), rest = MIN(width - first % width, PATH_TILE);
    return (struct kernel_piece){
        .offset = offset,
        .packed_offset = first,
        .gap = gap,
        .elems = (uint16_t)MIN(MIN(end - first, plane - first % plane), PATH_TILE),
        .width = (uint16_t)short_width,
        .skip = (uint32_t)(short_width - rest)};
}

/* ---- all parts ---- */
struct planner {
    const struct layout *layout;
    const struct tensor_part *parts;
    unsigned positions;
    /* By position and tensor, as `parts`. */
    uint8_t *giver;   /* the position that gives these elements */
    uint64_t *packed; /* of a giver: where its elements of the own blocks begin */
};

static size_t index_of(const struct planner *p, unsigned position, uint32_t tensor)
{
    return (size_t)position * p->layout->tensor_count + tensor;
}

static uint64_t common_elems(const struct tensor_desc *t, const struct tensor_part *a,
                             const struct tensor_part *b)
{
    uint64_t elems = 1;
    for (uint32_t d = 0; d < t->dim_count; d++) {
        uint64_t lo = MAX(a->first[d], b->first[d]);
        elems *= MAX(MIN(a->first[d] + a->count[d], b->first[d] + b->count[d]), lo) - lo;
    }
    return elems;
}

static int find_givers(struct planner *p, uint32_t tensor, struct err *err)
{
    const struct tensor_desc *t = &p->layout->tensors[tensor];
    uint64_t given = 0;
    for (unsigned m = 0; m < p->positions; m++) {
        const struct tensor_part *own = &p->parts[index_of(p, m, tensor)];
        unsigned giver = m, givers = 0;
        for (unsigned k = 0; k < p->positions; k++) {
            const struct tensor_part *other = &p->parts[index_of(p, k, tensor)];
            uint64_t common = other->gives ? common_elems(t, own, other) : 0;
            if (common && (common != own->elems || common != other->elems || givers++))
                return err_set(err, ERR_USAGE,
                               "ranks %u and %u of a model overlap in tensor '%s'; parts must be "
                               "disjoint, or equal and given by one rank",
                               m, k == m ? giver : k, t->name);
            giver = common ? k : giver;
        }
        p->giver[index_of(p, m, tensor)] = (uint8_t)giver;
        given += own->gives ? own->elems : 0;
    }
    if (given != t->elems)
        return err_set(err, ERR_USAGE,
                       "the ranks of a model give only %llu of the %llu elements of tensor '%s'",
                       (unsigned long long)given, (unsigned long long)t->elems, t->name);
    return 0;
}

struct range {
    uint64_t first, end;
};

static struct range tensors_of(const struct layout *l, struct coll_run run)
{
    if (!run.block_count)
        return (struct range){0};
    return (struct range){l->blocks[run.first_block].tensor,
                          l->blocks[run.first_block + run.block_count - 1].tensor + 1};
}

/* The elements of a part that lie in the run, for one of the run's tensors. */
static struct range clip(const struct planner *p, unsigned position, uint32_t tensor,
                         struct coll_run run)
{
    const struct tensor_desc *t = &p->layout->tensors[tensor];
    const struct tensor_part *part = &p->parts[index_of(p, position, tensor)];
    if (t->alias)
        return (struct range){0};
    return (struct range){part_before(t, part, MAX(run.first_offset, t->offset) - t->offset),
                          part_before(t, part, run.first_offset + run.elems - t->offset)};
}

static bool is_frozen(const struct planner *p, uint32_t tensor)
{
    return p->layout->tensors[tensor].rules & TENSOR_FROZEN;
}

/* The packed array keeps the padding of the part arenas, so that a span can cover many tensors. */
static uint64_t pack(struct planner *p, struct coll_run own)
{
    struct range tensors = tensors_of(p->layout, own);
    uint64_t at = 0;
    for (unsigned m = 0; m < p->positions; m++)
        for (uint32_t t = (uint32_t)tensors.first; t < tensors.end; t++) {
            struct range r = clip(p, m, t, own);
            if (r.first == r.end || !p->parts[index_of(p, m, t)].gives)
                continue;
            p->packed[index_of(p, m, t)] = at;
            at += aligned(r.end) - r.first;
        }
    return at;
}

/* Appends the spans of one position in one run. out: room for one span per tensor of the run. */
static size_t list_spans(const struct planner *p, unsigned position, struct coll_run run,
                         unsigned peer, struct split_span *out)
{
    struct range tensors = tensors_of(p->layout, run);
    size_t count = 0;
    uint64_t last_shift = 0;
    unsigned last_giver = 0;
    for (uint32_t t = (uint32_t)tensors.first; t < tensors.end; t++) {
        struct range r = clip(p, position, t, run);
        if (r.first == r.end)
            continue;
        unsigned giver = p->giver[index_of(p, position, t)];
        uint64_t offset = p->parts[index_of(p, position, t)].offset;
        /* It changes if the giver has elements between two parts of this position. */
        uint64_t shift = p->parts[index_of(p, giver, t)].offset - offset;
        if (!count || giver != last_giver || shift != last_shift ||
            is_frozen(p, t) != out[count - 1].frozen)
            out[count++] = (struct split_span){.offset = offset + r.first,
                                               .packed_offset = p->packed[index_of(p, giver, t)],
                                               .peer = (uint8_t)peer,
                                               .given = giver == position,
                                               .frozen = is_frozen(p, t)};
        out[count - 1].elems = offset + r.end - out[count - 1].offset;
        last_giver = giver;
        last_shift = shift;
    }
    return count;
}

/* out: NULL only counts. */
static uint32_t list_pieces(const struct planner *p, struct coll_run own, bool frozen,
                            struct kernel_piece *out)
{
    struct range tensors = tensors_of(p->layout, own);
    uint32_t count = 0;
    for (uint32_t t = (uint32_t)tensors.first; t < tensors.end; t++)
        for (unsigned m = 0; m < p->positions && is_frozen(p, t) == frozen; m++) {
            const struct tensor_part *part = &p->parts[index_of(p, m, t)];
            struct range r = clip(p, m, t, own);
            for (uint64_t at = r.first; part->gives && at < r.end; count++) {
                struct kernel_piece piece = part_piece(&p->layout->tensors[t], part, at, r.end);
                piece.offset += p->layout->tensors[t].offset - own.first_offset;
                piece.packed_offset += p->packed[index_of(p, m, t)] - r.first;
                if (out)
                    out[count] = piece;
                at += piece.elems;
            }
        }
    return count;
}

static int plan(struct planner *p, const struct coll_config *c, const struct coll_run *run,
                struct split_plan *out, struct err *err)
{
    struct coll_run own = run[c->rank];
    struct range tensors = tensors_of(p->layout, own);
    for (uint32_t t = 0; t < p->layout->tensor_count; t++)
        if (!p->layout->tensors[t].alias)
            TRY(find_givers(p, t, err));
    out->packed_elems = pack(p, own);
    out->moving_pieces = list_pieces(p, own, false, NULL);
    out->piece_count = out->moving_pieces + list_pieces(p, own, true, NULL);
    out->piece = calloc(out->piece_count + 1, sizeof *out->piece);
    out->mine = calloc(p->layout->tensor_count + c->ranks, sizeof *out->mine);
    out->theirs = calloc(p->positions * (tensors.end - tensors.first) + 1, sizeof *out->theirs);
    if (!out->piece || !out->mine || !out->theirs)
        return err_set(err, ERR_NO_MEMORY, "no memory for the parts of a split model");
    list_pieces(p, own, false, out->piece);
    list_pieces(p, own, true, out->piece + out->moving_pieces);
    for (unsigned r = 0; r < c->ranks; r++)
        out->mine_count +=
            list_spans(p, c->rank % p->positions, run[r], r, out->mine + out->mine_count);
    for (unsigned m = 0; m < p->positions; m++)
        out->theirs_count += list_spans(p, m, own, m, out->theirs + out->theirs_count);
    return 0;
}

int split_plan_init(struct split_plan *out, const struct coll_config *c,
                    const struct tensor_part *parts, const struct coll_run *run, struct err *err)
{
    size_t count = (size_t)coll_model_ranks(c) * c->layout->tensor_count;
    struct planner p = {c->layout, parts, coll_model_ranks(c), calloc(count, sizeof *p.giver),
                        calloc(count, sizeof *p.packed)};
    *out = (struct split_plan){0};
    int rc = p.giver && p.packed
                 ? plan(&p, c, run, out, err)
                 : err_set(err, ERR_NO_MEMORY, "no memory for the parts of a split model");
    free(p.giver);
    free(p.packed);
    return rc;
}

void split_plan_fini(struct split_plan *p)
{
    free(p->mine);
    free(p->theirs);
    free(p->piece);
}
