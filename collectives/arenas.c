#include "collectives/arenas.h"

#include <string.h>

#include "lib/base/base.h"
#include "collectives/transport.h"

int coll_wait_copy(struct coll *gang, struct handle copy, uint64_t timeout_ms, struct err *err)
{
    struct err unused = ERR_INIT;
    while (gang && handle_wait(copy, WATCH_MS, &unused) == ERR_ABORTED &&
           gang->ops->watch(gang, &unused) == 0)
        ;
    return handle_wait(copy, timeout_ms, err);
}

static void begin(struct arenas *a)
{
    a->over = false;
    memset(a->slot, 0, sizeof a->slot);
    for (unsigned i = 0; a->fixed && i < a->count; i++)
        a->slot[i] = (struct arena_slot){
            .state = ARENA_OPEN,
            .node = {(uint16_t)(a->mine.lo + i), (uint16_t)(a->mine.lo + i + 1)}};
}

void arenas_open(struct arenas *a, unsigned lanes, struct lane_range mine, unsigned at_once)
{
    a->lanes = lanes;
    a->mine = mine;
    a->count = lane_buffers(lanes, mine, at_once);
    a->fixed = a->count == (unsigned)(mine.hi - mine.lo);
    pthread_mutex_init(&a->lock, NULL);
    begin(a);
}

void arenas_close(struct arenas *a)
{
    pthread_mutex_destroy(&a->lock);
}

float *arenas_memory(const struct arenas *a, const struct arena_slot *slot)
{
    return a->memory + (size_t)(slot - a->slot) * a->stride;
}

/* The whole arenas inside a node, in lane order; 0 unless they are all of it. */
static unsigned whole_inside(struct arenas *a, struct lane_range node,
                             struct arena_slot *out[LANES_MAX])
{
    unsigned n = 0;
    for (unsigned lane = node.lo; lane < node.hi; lane = out[n++]->node.hi) {
        unsigned i = 0;
        while (i < a->count && (a->slot[i].state != ARENA_WHOLE || a->slot[i].node.lo != lane ||
                                a->slot[i].node.hi > node.hi))
            i++;
        if (i == a->count)
            return 0;
        out[n] = &a->slot[i];
    }
    return n;
}

/* Of the largest node that is whole in several arenas, makes one. */
static bool add_up(struct arenas *a, struct lane_range node)
{
    struct arena_slot *part[LANES_MAX];
    struct lane_range nodes[LANES_MAX];
    const float *at[LANES_MAX];
    struct err unused = ERR_INIT;
    uint16_t mid = (uint16_t)((node.lo + node.hi) / 2);
    unsigned n = whole_inside(a, node, part);
    if (n < 2)
        return n == 0 && node.hi - node.lo > 1 &&
               (add_up(a, (struct lane_range){node.lo, mid}) ||
                add_up(a, (struct lane_range){mid, node.hi}));
    for (unsigned i = 0; i < n; i++) {
        nodes[i] = part[i]->node;
        at[i] = arenas_memory(a, part[i]);
        if (coll_wait_copy(a->gang, part[i]->copy, COPY_TIMEOUT_MS, &unused) < 0)
            return false; /* whoever contributes waits for it too, and says so */
    }
    if (!a->add)
        coll_sum(a->lanes, node, nodes, at, n, arenas_memory(a, part[0]), a->elems);
    else if (!a->add(a->add_arg, node, nodes, at, n, arenas_memory(a, part[0])))
        return false;
    part[0]->node = node;
    part[0]->copy = (struct handle){0};
    for (unsigned i = 1; i < n; i++)
        *part[i] = (struct arena_slot){0};
    return true;
}

static struct arena_slot *free_slot(struct arenas *a)
{
    struct lane_range node[LANE_NODES_MAX];
    unsigned nodes = lane_nodes(a->lanes, a->mine, node);
    for (;;) {
        for (unsigned i = 0; i < a->count; i++)
            if (a->slot[i].state == ARENA_FREE)
                return &a->slot[i];
        unsigned n = 0;
        while (n < nodes && !add_up(a, node[n]))
            n++;
        if (n == nodes)
            return NULL;
    }
}

struct arena_slot *arenas_take(struct arenas *a, unsigned lane)
{
    struct arena_slot *found = NULL;
    bool gone = false;
    pthread_mutex_lock(&a->lock);
    if (a->over)
        begin(a);
    for (unsigned i = 0; i < a->count; i++) {
        const struct arena_slot *s = &a->slot[i];
        if (s->state == ARENA_FREE || lane < s->node.lo || lane >= s->node.hi)
            continue;
        found = s->state == ARENA_OPEN ? &a->slot[i] : NULL;
        gone = !found;
    }
    if (!found && !gone && (found = free_slot(a)))
        *found = (struct arena_slot){.state = ARENA_OPEN,
                                     .node = {(uint16_t)lane, (uint16_t)(lane + 1)}};
    pthread_mutex_unlock(&a->lock);
    return found;
}

int arenas_refused(unsigned lane, struct err *err)
{
    return err_set(err, ERR_USAGE,
                   "lane %u has ended already, or more lanes are open than the program declared; "
                   "end each lane with viaduct_lane_done after its last gradient",
                   lane);
}

int arenas_copying(struct arenas *a, struct arena_slot *slot, struct handle copy, struct err *err)
{
    if (!copy.ticket)
        return 0;
    pthread_mutex_lock(&a->lock);
    struct handle before = slot->copy;
    if (before.stream != copy.stream || before.ticket < copy.ticket)
        slot->copy = copy;
    pthread_mutex_unlock(&a->lock);
    return before.stream == copy.stream ? 0 : coll_wait_copy(a->gang, before, COPY_TIMEOUT_MS, err);
}

int arenas_wait(struct arenas *a, struct err *err)
{
    int rc = 0;
    for (unsigned i = 0; i < a->count; i++) {
        struct arena_slot *s = &a->slot[i];
        if (coll_wait_copy(a->gang, s->copy, COPY_TIMEOUT_MS, err) < 0)
            rc = err_wrap(err, "copying the gradient of lane %u from its device", s->node.lo);
        else
            s->copy = (struct handle){0};
    }
    return rc;
}

void arenas_done(struct arenas *a, unsigned lane)
{
    pthread_mutex_lock(&a->lock);
    for (unsigned i = 0; i < a->count && !a->fixed; i++)
        if (a->slot[i].state == ARENA_OPEN && a->slot[i].node.lo == lane)
            a->slot[i].state = ARENA_WHOLE;
    pthread_mutex_unlock(&a->lock);
}

int arenas_finish(struct arenas *a, struct err *err)
{
    uint64_t filled = 0;
    for (unsigned i = 0; i < a->count; i++)
        if (a->slot[i].state != ARENA_FREE)
            filled |= lane_mask(a->slot[i].node);
    a->over = true;
    uint64_t missing = lane_mask(a->mine) & ~filled;
    return missing
               ? err_set(err, ERR_USAGE, "lane %d has no gradient; request its memory and fill it",
                         __builtin_ctzll(missing))
               : 0;
}
