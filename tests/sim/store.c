/* The store, its uploaders and its faults. backup/core.c decides what is uploaded and deleted. */
#include <stdlib.h>
#include <string.h>

#include "ckpt/backup/private.h"
#include "lib/base/base.h"
#include "tests/sim/sim.h"

enum { USER_WAITS_US = 10000000 };

/* ---- faults ---- */
void store_knobs(struct world *w)
{
    static const enum fault_kind kinds[] = {FAULT_ALL, FAULT_STOP, FAULT_SITE};
    struct knobs *k = &w->k;
    k->only_drains = false;
    k->checkpoint_every = 1 + (uint32_t)chance(w, 3);
    k->fault_count = MAX(k->fault_count, 1U);
    for (unsigned i = 0; i < k->fault_count; i++)
        if (i == 0 || odds(w, 300))
            k->fault[i] = (struct fault){.kind = kinds[chance(w, ARRAY_LEN(kinds))],
                                         .message = odds(w, 500) ? MSG_SAVED : MSG_COMMIT,
                                         .nth = 2 + (uint32_t)chance(w, 2ULL * k->rounds)};
    w->store.keep = 1 + (unsigned)chance(w, 3);
    w->store.pass_us = odds(w, 800) ? 100000 : 1500000;
    at(w, w->store.pass_us, EV_STORE, 0, 0, 0, 0);
}

void store_restart(struct world *w)
{
    for (unsigned site = 1; site < w->k.sites; site++)
        if (odds(w, 600)) {
            script_lose_memory(w, site);
            w->faults_done++;
            hub_lose_disk(w, site);
        }
    if (odds(w, 250))
        w->store.down_until_us = w->now_us + chance(w, 10000000);
}

bool store_is_down(const struct world *w)
{
    return w->now_us < w->store.down_until_us;
}

/* ---- listings ---- */
static struct backup_copy name_of(const struct state *state, unsigned site)
{
    return (struct backup_copy){.site = {(char)('0' + site)},
                                .steps = state->key.step,
                                .generation = state->key.generation,
                                .sequence = (2 * state->key.round) + state->final,
                                .site_index = state->site,
                                .id.manifest = {state->site},
                                .state = BACKUP_VERIFIED};
}

static void list(const struct world *w, struct backup_copy out[STORE_COPIES])
{
    for (unsigned i = 0; i < w->store.count; i++)
        out[i] = name_of(&w->store.copy[i].state, w->store.copy[i].site);
    qsort(out, w->store.count, sizeof *out, copy_order);
}

static unsigned index_of(const struct world *w, const struct backup_copy *name)
{
    for (unsigned i = 0;; i++) {
        CHECK(i < w->store.count);
        struct backup_copy other = name_of(&w->store.copy[i].state, w->store.copy[i].site);
        if (copy_order(name, &other) == 0)
            return i;
    }
}

const struct stored *store_find(const struct world *w, unsigned site, struct key key)
{
    for (const struct stored *c = w->store.copy; c < w->store.copy + w->store.count; c++)
        if (c->site == site && key_order(c->state.key, key) == 0)
            return c;
    return NULL;
}

const struct stored *store_newest(const struct world *w, uint32_t generation)
{
    struct backup_copy names[STORE_COPIES];
    list(w, names);
    if (backup_select_history(names, w->store.count, "", BACKUP_ANY, generation) == 0)
        return NULL;
    return &w->store.copy[index_of(w, &names[0])];
}

/* ---- an uploader ---- */
static void upload(struct world *w, unsigned site, uint64_t step)
{
    const struct state *state = w->site[site].script.checkpoint;
    while (state->key.step != step)
        state++;
    CHECK(w->store.count < STORE_COPIES);
    w->store.copy[w->store.count++] = (struct stored){*state, (uint8_t)site, w->now_us};
    trace(w, "site %u uploads step %lu", site, step);
}

static void pass(struct world *w, unsigned site)
{
    const struct state *disk = w->site[site].script.checkpoint;
    struct backup_copy local[SCRIPT_CHECKPOINTS], stored[STORE_COPIES];
    struct holdings h = {.local = local,
                         .stored = stored,
                         .stored_count = w->store.count,
                         .keep = w->store.keep,
                         .site = local[0].site};
    for (unsigned i = 0; i < SCRIPT_CHECKPOINTS && disk[i].key.generation; i++)
        local[h.local_count++] = name_of(&disk[i], site);
    qsort(local, h.local_count, sizeof *local, copy_order);
    list(w, stored);
    for (unsigned i = h.stored_count; i-- > 0;)
        if (holdings_may_delete(&h, &stored[i])) {
            struct stored *copy = &w->store.copy[index_of(w, &stored[i])];
            struct key key = copy->state.key;
            *copy = w->store.copy[--w->store.count];
            trace(w, "site %u deletes step %lu in the store", site, key.step);
            floor_check_deleted(w, key);
        }
    uint32_t next = holdings_next(&h);
    if (next < h.local_count)
        upload(w, site, local[next].steps);
}

void store_event(struct world *w)
{
    struct sim_store *s = &w->store;
    if (s->count == 0 && s->needed_us && w->now_us > s->needed_us + USER_WAITS_US &&
        !w->leaders.no_hub) {
        trace(w, "the user resumes without the empty store");
        s->on = false;
        world_restart(w);
        at(w, 500000, EV_COORDINATOR, 0, 1, 0, 0);
        return;
    }
    unsigned site = 1 + (unsigned)chance(w, w->k.sites - 1);
    if (!store_is_down(w) && proc_find(w, ROLE_AGENT, (uint8_t)site, 0, 0))
        pass(w, site);
    at(w, 1000 + chance(w, s->pass_us), EV_STORE, 0, 0, 0, 0);
}
