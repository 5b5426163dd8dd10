#include "lib/base/training/lanes.h"

#include <string.h>

#include "lib/base/base.h"

struct lane_range lanes_of_part(unsigned lanes, unsigned i, unsigned n)
{
    CHECK(n > 0 && i < n);
    return (struct lane_range){(uint16_t)(lanes * i / n), (uint16_t)(lanes * (i + 1) / n)};
}

static unsigned nodes_under(struct lane_range node, struct lane_range range, struct lane_range *out,
                            unsigned count)
{
    if (node.hi <= range.lo || node.lo >= range.hi)
        return count;
    if (node.lo >= range.lo && node.hi <= range.hi) {
        CHECK(count < LANE_NODES_MAX);
        out[count] = node;
        return count + 1;
    }
    uint16_t mid = (uint16_t)((node.lo + node.hi) / 2);
    count = nodes_under((struct lane_range){node.lo, mid}, range, out, count);
    return nodes_under((struct lane_range){mid, node.hi}, range, out, count);
}

unsigned lane_nodes(unsigned lanes, struct lane_range range, struct lane_range out[LANE_NODES_MAX])
{
    CHECK(lanes >= 1 && lanes <= LANES_MAX);
    if (range.lo >= range.hi)
        return 0;
    return nodes_under((struct lane_range){0, (uint16_t)lanes}, range, out, 0);
}

struct part {
    uint32_t units, turn;
    unsigned least; /* lanes */
};

/* Lanes that a part computes in so much time. */
static unsigned lanes_in(const struct part *p, uint64_t time)
{
    return (unsigned)MAX((uint64_t)p->least, MIN(p->units * (time / p->turn), LANES_MAX));
}

/* Time of the busiest part in the quickest cut. */
static uint64_t quickest(unsigned lanes, const struct part *part, unsigned n)
{
    uint64_t lo = 0, hi = (uint64_t)LANES_MAX * LANE_TURN_MAX;
    while (lo < hi) {
        uint64_t time = (lo + hi) / 2;
        unsigned done = 0;
        for (unsigned i = 0; i < n; i++)
            done += lanes_in(&part[i], time);
        if (done >= lanes)
            hi = time;
        else
            lo = time + 1;
    }
    return lo;
}

/* False: nobody computes. */
static bool parts_of(unsigned lanes, const uint32_t *units, const uint32_t *turn, unsigned n,
                     struct part part[LANE_PARTS_MAX])
{
    uint64_t total = 0;
    unsigned parts = 0;
    for (unsigned i = 0; i < n; i++) {
        part[i] = (struct part){units[i], turn && turn[i] ? turn[i] : LANE_TURN, 0};
        total += units[i];
        parts += units[i] > 0;
    }
    for (unsigned i = 0; i < n; i++)
        part[i].least = total <= lanes ? units[i] : units[i] > 0 && parts <= lanes;
    return total > 0;
}

/* of the cheapest way to give the first lanes to the first parts; where the last of them begins */
struct cut {
    uint64_t cost;
    uint16_t from;
};
#define NO_CUT UINT64_MAX
#define NODE_COST ((uint64_t)1 << 48) /* above all differences from proportion */

void lanes_over(unsigned lanes, const uint32_t *units, const uint32_t *turn, unsigned n,
                struct lane_range *out)
{
    struct cut best[LANE_PARTS_MAX + 1][LANES_MAX + 1];
    struct lane_range node[LANE_NODES_MAX];
    struct part part[LANE_PARTS_MAX];
    uint64_t speed[LANE_PARTS_MAX], total = 0, before = 0;
    CHECK(lanes >= 1 && lanes <= LANES_MAX && n <= LANE_PARTS_MAX);
    if (!parts_of(lanes, units, turn, n, part)) {
        memset(out, 0, n * sizeof *out);
        return;
    }
    uint64_t time = quickest(lanes, part, n);
    time += time / 8;
    for (unsigned i = 0; i < n; i++)
        total += speed[i] = (uint64_t)units[i] * LANE_TURN_MAX / part[i].turn;
    for (unsigned hi = 0; hi <= lanes; hi++)
        best[0][hi] = (struct cut){hi == 0 ? 0 : NO_CUT, 0};
    for (unsigned i = 0; i < n; i++) {
        before += speed[i];
        for (unsigned hi = 0; hi <= lanes; hi++) {
            uint64_t ideal = before * lanes, at = hi * total,
                     off = at > ideal ? at - ideal : ideal - at;
            best[i + 1][hi].cost = NO_CUT;
            for (unsigned lo = 0; lo + part[i].least <= hi; lo++) {
                if (best[i][lo].cost == NO_CUT || hi - lo > lanes_in(&part[i], time))
                    continue;
                uint64_t cost =
                    best[i][lo].cost + off +
                    NODE_COST *
                        lane_nodes(lanes, (struct lane_range){(uint16_t)lo, (uint16_t)hi}, node);
                if (cost < best[i + 1][hi].cost)
                    best[i + 1][hi] = (struct cut){cost, (uint16_t)lo};
            }
        }
    }
    uint16_t hi = (uint16_t)lanes;
    CHECK(best[n][lanes].cost != NO_CUT);
    for (unsigned i = n; i-- > 0;) {
        out[i] = (struct lane_range){best[i + 1][hi].from, hi};
        hi = out[i].lo;
    }
}

bool lane_is_node(unsigned lanes, struct lane_range node)
{
    if (node.lo >= node.hi || node.hi > lanes)
        return false;
    struct lane_range n = {0, (uint16_t)lanes};
    while (!lane_range_eq(n, node)) {
        uint16_t mid = (uint16_t)((n.lo + n.hi) / 2);
        if (node.hi <= mid)
            n.hi = mid;
        else if (node.lo >= mid)
            n.lo = mid;
        else
            return false;
    }
    return true;
}

struct sample_span lane_samples(uint32_t n, unsigned lanes, unsigned lane)
{
    uint64_t first = (uint64_t)n * lane / lanes, end = (uint64_t)n * (lane + 1) / lanes;
    return (struct sample_span){first, (uint32_t)(end - first)};
}

struct summation {
    const struct lane_range *nodes;
    const float *const *parts;
    unsigned count;
    uint64_t n;
};

/* Sum of `node` written to dst, or the part itself when the node is one; scratch holds one level of
 * n floats per call depth. */
static const float *sum_node(const struct summation *s, struct lane_range node, float *dst,
                             float *scratch)
{
    for (unsigned i = 0; i < s->count; i++)
        if (lane_range_eq(s->nodes[i], node))
            return s->parts[i];
    CHECK(node.hi - node.lo > 1);
    uint16_t mid = (uint16_t)((node.lo + node.hi) / 2);
    const float *left = sum_node(s, (struct lane_range){node.lo, mid}, dst, scratch + s->n);
    const float *right = sum_node(s, (struct lane_range){mid, node.hi}, scratch, scratch + s->n);
    for (uint64_t i = 0; i < s->n; i++)
        dst[i] = left[i] + right[i];
    return dst;
}

void lane_sum_f32(unsigned lanes, struct lane_range total, const struct lane_range *nodes,
                  const float *const *parts, unsigned count, float *dst, uint64_t n, float *scratch)
{
    CHECK(lane_is_node(lanes, total));
    struct summation s = {nodes, parts, count, n};
    const float *sum = sum_node(&s, total, dst, scratch);
    if (sum != dst)
        memmove(dst, sum, n * sizeof *dst);
}

static double sum_node_f64(struct lane_range node, const struct lane_range *nodes,
                           const double *parts, unsigned count)
{
    for (unsigned i = 0; i < count; i++)
        if (lane_range_eq(nodes[i], node))
            return parts[i];
    CHECK(node.hi - node.lo > 1);
    uint16_t mid = (uint16_t)((node.lo + node.hi) / 2);
    double left = sum_node_f64((struct lane_range){node.lo, mid}, nodes, parts, count);
    return left + sum_node_f64((struct lane_range){mid, node.hi}, nodes, parts, count);
}

double lane_sum_f64(unsigned lanes, struct lane_range total, const struct lane_range *nodes,
                    const double *parts, unsigned count)
{
    CHECK(lane_is_node(lanes, total));
    return sum_node_f64(total, nodes, parts, count);
}

/* ---- how many buffers ----
 * Of the lanes that were begun, some are open; the others are whole, in as few nodes as the tree
 * allows. most[j]: the largest number of such nodes when j lanes are open. */
struct most {
    int all[LANES_MAX + 1];  /* every lane of the node was begun */
    int some[LANES_MAX + 1]; /* not every lane: the first ones */
};
#define NEVER (-1000)

/* Two ranges of lanes, one after the other. */
static void join_most(const struct most *left, const struct most *right, unsigned open,
                      struct most *out)
{
    for (unsigned j = 0; j <= open; j++) {
        out->all[j] = NEVER;
        out->some[j] = left->some[j];
        for (unsigned k = 0; k <= j; k++) {
            out->all[j] = MAX(out->all[j], left->all[k] + right->all[j - k]);
            out->some[j] = MAX(out->some[j], left->all[k] + right->some[j - k]);
        }
    }
}

static void most_of_node(struct lane_range node, unsigned open, struct most *out)
{
    struct most left, right;
    uint16_t mid = (uint16_t)((node.lo + node.hi) / 2);
    if (node.hi - node.lo > 1) {
        most_of_node((struct lane_range){node.lo, mid}, open, &left);
        most_of_node((struct lane_range){mid, node.hi}, open, &right);
        join_most(&left, &right, open, out);
        out->all[0] = 1;
        return;
    }
    for (unsigned j = 0; j <= open; j++) {
        out->all[j] = j == 0 ? 1 : j == 1 ? 0 : NEVER;
        out->some[j] = j == 0 ? 0 : NEVER;
    }
}

unsigned lane_buffers(unsigned lanes, struct lane_range mine, unsigned at_once)
{
    unsigned width = (unsigned)(mine.hi - mine.lo), nodes;
    struct lane_range node[LANE_NODES_MAX];
    struct most sum, next, both;
    if (at_once == 0 || at_once >= width)
        return width;
    /* The lane that was begun last may be open, and at_once - 1 before it: who is open keeps the
     * others from beginning. */
    unsigned others = at_once - 1;
    nodes = lane_nodes(lanes, mine, node);
    most_of_node(node[0], others, &sum);
    for (unsigned n = 1; n < nodes; n++) {
        most_of_node(node[n], others, &next);
        join_most(&sum, &next, others, &both);
        sum = both;
    }
    int most = 1;
    for (unsigned j = 0; j <= others; j++)
        most = MAX(most, (int)j + MAX(sum.all[j], sum.some[j] + 1));
    return MIN((unsigned)most, width);
}
