#include "client/snapshot_core.h"

#include "lib/base/base.h"
#include "client/rules.h"

/* Without checkpoint.ram_every, snapshots take 1 % of the time. A restart itself takes about a
 * second, so less work than that needs no snapshot. The upper limit bounds what a death repeats. */
#define WORK_PER_COST 100
#define UNSAVED_MIN_MS 1000
#define UNSAVED_MAX_MS 600000
#define GUESSED_BYTES_PER_MS 1000000

struct snapshot_label snapshot_label(const struct rank_origin *origin, uint32_t steps)
{
    return (struct snapshot_label){origin->version, origin->generation, steps};
}

uint32_t snapshot_steps(const struct rank_origin *origin, struct snapshot_label label)
{
    bool history = label.generation == origin->generation ||
                   (origin->inherited && label.generation + 1 == origin->generation);
    bool version = label.version == origin->version;
    return (history || !RULE_SNAPGEN) && (version || !RULE_SNAPVER) ? label.steps : 0;
}

int snapshot_newest(const struct rank_origin *origin,
                    const struct snapshot_label slot[SNAPSHOT_SLOTS], uint32_t max_steps)
{
    int newest = -1;
    for (int i = 0; i < SNAPSHOT_SLOTS; i++) {
        uint32_t steps = snapshot_steps(origin, slot[i]);
        if (steps && steps <= max_steps && (newest < 0 || steps > slot[newest].steps))
            newest = i;
    }
    return newest;
}

unsigned snapshot_target(const struct rank_origin *origin,
                         const struct snapshot_label slot[SNAPSHOT_SLOTS])
{
    return RULE_SNAPTWO && snapshot_newest(origin, slot, UINT32_MAX) == 0;
}

struct snapshot_cost snapshot_cost_guess(uint64_t size_bytes)
{
    uint64_t ms = 1 + size_bytes / GUESSED_BYTES_PER_MS;
    return (struct snapshot_cost){ms, ms};
}

void snapshot_cost_add(struct snapshot_cost *cost, uint64_t took_ms)
{
    *cost = (struct snapshot_cost){MIN(cost->last_ms, took_ms), took_ms};
}

bool snapshot_due(const struct snapshot_moment *m)
{
    if (m->steps <= m->saved_steps)
        return false;
    if (!m->every)
        return m->unsaved_ms >= UNSAVED_MIN_MS &&
               m->unsaved_ms >= MIN(WORK_PER_COST * m->cost_ms, UNSAVED_MAX_MS);
    /* A rank may compute more lanes after this one. Their unsaved steps must not add up. */
    bool finished = m->steps == m->round_steps && m->every <= m->round_steps;
    return finished || m->steps - m->saved_steps >= m->every;
}
