/* Turns a graph into calls of device/layers.h. Images keep the order of the graph (NCHW). So the
 * weights need no packing, and flattening needs no call.
 *
 * An own kernel computes the weight gradient of narrow convolutions, because the deterministic
 * engines of cuDNN 9.19 cannot split those long sums. */
#include <stdlib.h>
#include <string.h>

#include "worker/engine/gpu.h"

struct lowering {
    const struct graph *g;
    const struct layout *l;
    uint32_t samples;
    bool train;
    struct gpu_program *out;
    struct interval buffer[GRAPH_EDGES_MAX];
    uint32_t buffer_count;
    /* By edge. Until place_buffers, the offset of an operand in the arena is a buffer's number. */
    struct operand value[GRAPH_EDGES_MAX];
    struct operand where[GRAPH_EDGES_MAX], stats[GRAPH_EDGES_MAX]; /* by the input of a pool */
};

static const struct operand none = {AT_NONE, 0};

/* ---- operands ---- */
static uint64_t elems_of(const struct lowering *w, uint16_t edge)
{
    uint64_t elems = w->samples;
    for (uint32_t d = 0; d < w->g->edge[edge].dim_count; d++)
        elems *= w->g->edge[edge].dims[d];
    return elems;
}

static struct operand new_buffer(struct lowering *w, uint64_t bytes)
{
    CHECK(w->buffer_count < GRAPH_EDGES_MAX);
    w->buffer[w->buffer_count] = (struct interval){.bytes = bytes, .first = UINT32_MAX};
    return (struct operand){AT_ARENA, w->buffer_count++};
}

static struct operand new_sums(struct lowering *w, uint16_t image)
{
    return new_buffer(w, sizeof(double) * 2 * LAYER_PARTS_MAX * w->g->edge[image].dims[0]);
}

static struct operand at(struct lowering *w, uint16_t edge)
{
    const struct edge *e = &w->g->edge[edge];
    if (e->tensor >= 0)
        return (struct operand){e->is_gradient ? AT_GRADIENT : AT_WEIGHTS,
                                w->l->tensors[e->tensor].offset * sizeof(float)};
    if (w->value[edge].place == AT_NONE)
        w->value[edge] = new_buffer(w, sizeof(float) * elems_of(w, edge));
    return w->value[edge];
}

/* Appends a call whose input has the shape of the edge x. */
#define ADD(w, op, x, ...) add(w, op, x, (struct operand[LAYER_POINTERS]){__VA_ARGS__})
static struct layer_params *add(struct lowering *w, enum layer_op op, uint16_t x,
                                const struct operand *operands)
{
    const struct edge *e = &w->g->edge[x];
    CHECK(w->out->call_count < PROGRAM_CALLS_MAX);
    struct gpu_call *c = &w->out->call[w->out->call_count++];
    *c = (struct gpu_call){.op = op,
                           .params = {.channels = e->dims[0],
                                      .height = e->dim_count == 3 ? e->dims[1] : 1,
                                      .width = e->dim_count == 3 ? e->dims[2] : 1,
                                      .eps = MODEL_NORM_EPS}};
    memcpy(c->operand, operands, sizeof c->operand);
    return &c->params;
}

/* ---- nodes. Each function returns how many nodes it has lowered, or 0 if it cannot ---- */
/* Does the next node apply op to the result of n? */
static bool feeds(const struct lowering *w, const struct node *n, enum op op)
{
    return n + 1 < w->g->node + w->g->node_count && n[1].op == op && n[1].in[0] == n->out[0];
}

static unsigned lower_normalize(struct lowering *w, const struct node *n)
{
    struct layer_params *p = ADD(w, LAYER_NORMALIZE, n->in[0], {AT_PIXELS, 0}, at(w, n->out[0]));
    pixel_normalization(&w->g->config, p->scale, p->shift);
    return 1;
}

static unsigned lower_product(struct lowering *w, enum layer_op op, uint16_t x, uint16_t weights,
                              uint16_t y)
{
    ADD(w, op, x, at(w, x), at(w, weights), at(w, y))->outputs = w->g->edge[y].dims[0];
    return 1;
}

static unsigned lower_dense(struct lowering *w, const struct node *n)
{
    unsigned relu = feeds(w, n, OP_RELU);
    uint16_t x = n->in[0], y = n[relu].out[0];
    struct layer_params *p =
        ADD(w, LAYER_DENSE, x, at(w, x), at(w, n->in[1]), at(w, y), at(w, n->in[2]));
    p->outputs = w->g->edge[y].dims[0];
    p->relu = relu;
    return 1 + relu;
}

/* An optional gradient of a ReLU, then the gradients of a dense layer's weights and bias. */
static unsigned lower_dense_dw(struct lowering *w, const struct node *n)
{
    unsigned relu = n->op == OP_RELU_GRAD;
    if (relu && !feeds(w, n, OP_DENSE_DW))
        return 0;
    const struct node *dense = n + relu;
    uint16_t dy = dense->in[0];
    w->value[dy] = at(w, n->in[0]);
    ADD(w, LAYER_BIAS_GRAD, dy, at(w, dy), at(w, dense->out[1]), relu ? at(w, n->in[1]) : none);
    return relu + lower_product(w, LAYER_DENSE_DW, dense->in[1], dense->out[0], dy);
}

/* An optional batch norm, then ReLU and pooling. */
static unsigned lower_pool(struct lowering *w, const struct node *n)
{
    unsigned norm = n->op == OP_BATCHNORM;
    if ((norm && !feeds(w, n, OP_RELU)) || !feeds(w, n + norm, OP_MAXPOOL))
        return 0;
    const struct node *pool = n + norm + 1;
    uint16_t image = n->in[0];
    struct operand x = at(w, image), y = at(w, pool->out[0]);
    struct operand where = w->where[pool->in[0]] = new_buffer(w, elems_of(w, pool->out[0]));
    if (!norm) {
        ADD(w, LAYER_POOL, image, x, y, where);
        return 2;
    }
    struct operand gamma = at(w, n->in[1]), beta = at(w, n->in[2]);
    if (!w->train) {
        ADD(w, LAYER_POOL, image, x, y, where, gamma, beta, none, none, at(w, n->in[3]),
            at(w, n->in[4]));
        return 3;
    }
    struct operand sums = new_sums(w, image);
    w->stats[pool->in[0]] = new_buffer(w, sizeof(float) * LAYER_STATS * w->g->edge[image].dims[0]);
    ADD(w, LAYER_NORM_SUMS, image, x, sums);
    ADD(w, LAYER_POOL, image, x, y, where, gamma, beta, sums, w->stats[pool->in[0]]);
    return 3;
}

static unsigned lower_pool_grad(struct lowering *w, const struct node *n)
{
    uint16_t image = n->in[1];
    struct operand dy = at(w, n->in[0]), where = w->where[image], stats = w->stats[image];
    if (!feeds(w, n, OP_RELU_GRAD))
        return 0;
    if (!feeds(w, n + 1, OP_BATCHNORM_GRAD)) {
        ADD(w, LAYER_POOL_GRAD, image, dy, where, at(w, n[1].out[0]));
        return 2;
    }
    const uint16_t *in = n[2].in, *out = n[2].out;
    struct operand x = at(w, in[1]), sums = new_sums(w, image);
    ADD(w, LAYER_POOL_SUMS, image, dy, where, x, stats, sums);
    ADD(w, LAYER_POOL_GRAD, image, dy, where, at(w, out[0]), x, stats, sums, at(w, in[2]),
        at(w, out[1]), at(w, out[2]), at(w, out[3]), at(w, out[4]));
    return 3;
}

static unsigned lower_loss(struct lowering *w, const struct node *n)
{
    unsigned gradient = w->train && n[1].op == OP_XENT_GRAD;
    ADD(w, LAYER_LOSS, n->in[0], at(w, n->in[0]), {AT_LABELS, 0}, {AT_METRICS, 0},
        gradient ? at(w, n[1].out[0]) : none);
    return 1 + gradient;
}

static unsigned lower_nodes(struct lowering *w, const struct node *n)
{
    switch (n->op) {
    case OP_NORMALIZE: return lower_normalize(w, n);
    case OP_CONV: return lower_product(w, LAYER_CONV, n->in[0], n->in[1], n->out[0]);
    case OP_CONV_DX: return lower_product(w, LAYER_CONV_DX, n->out[0], n->in[1], n->in[0]);
    case OP_CONV_DW: return lower_product(w, LAYER_CONV_DW, n->in[1], n->out[0], n->in[0]);
    case OP_DENSE: return lower_dense(w, n);
    case OP_DENSE_DX: return lower_product(w, LAYER_DENSE_DX, n->out[0], n->in[1], n->in[0]);
    case OP_RELU_GRAD:
    case OP_DENSE_DW: return lower_dense_dw(w, n);
    case OP_BATCHNORM:
    case OP_RELU: return lower_pool(w, n);
    case OP_MAXPOOL_GRAD: return lower_pool_grad(w, n);
    case OP_XENT: return lower_loss(w, n);
    case OP_FLATTEN:
    case OP_FLATTEN_GRAD: w->value[n->out[0]] = at(w, n->in[0]); return 1;
    default: return 0;
    }
}

static void place_buffers(struct lowering *w)
{
    struct gpu_program *p = w->out;
    for (uint32_t c = 0; c < p->call_count; c++)
        operands_use(p->call[c].operand, LAYER_POINTERS, c, w->buffer);
    p->arena_bytes = memory_plan(w->buffer, w->buffer_count);
    for (uint32_t c = 0; c < p->call_count; c++)
        operands_place(p->call[c].operand, LAYER_POINTERS, w->buffer);
}

static int lower_graph(struct lowering *w, struct err *err)
{
    const struct graph *g = w->g;
    for (uint16_t e = 0; e < g->edge_count; e++)
        if (g->edge[e].tensor < 0 && elems_of(w, e) > INT32_MAX)
            return err_set(err, ERR_USAGE,
                           "with %u samples per lane, '%s' exceeds the 2^31 elements that a tensor "
                           "on a GPU can have; raise train.lanes or lower train.batch",
                           w->samples, g->edge[e].name);
    for (uint32_t n = 0, done; n < (w->train ? g->node_count : g->forward_count); n += done) {
        done = lower_nodes(w, &g->node[n]);
        if (!done)
            return err_set(err, ERR_USAGE,
                           "the operation %s of '%s' has no GPU kernel; train with `gpus: 0`",
                           op_name(g->node[n].op), g->edge[g->node[n].out[0]].name);
    }
    place_buffers(w);
    return 0;
}

int gpu_lower(const struct graph *g, const struct layout *l, uint32_t samples_max, bool train,
              struct gpu_program *out, struct err *err)
{
    struct lowering *w = malloc(sizeof *w);
    if (!w)
        return err_set(err, ERR_NO_MEMORY, "no memory to compile the model");
    *w = (struct lowering){.g = g, .l = l, .samples = samples_max, .train = train, .out = out};
    out->call_count = 0;
    int rc = lower_graph(w, err);
    free(w);
    return rc;
}
