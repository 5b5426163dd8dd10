/* Checkpoint folders: what is in them, what goes wrong with them, and what must stay. */
#include "tests/sim/sim.h"

#include <string.h>

#include "lib/base/err.h"

/* An agent or a site is lost together with all servers, while checkpoints are being published. */
static void aim_at_publishing(struct knobs *k, uint64_t own)
{
    k->fault[0] = (struct fault){.kind = hash2(own, 1) % 2 ? FAULT_SITE : FAULT_AGENT,
                                 .message = hash2(own, 2) % 2 ? MSG_MANIFEST : MSG_PUBLISHED,
                                 .nth = (uint32_t)(1 + hash2(own, 3) % 8)};
    k->fault[1] = k->fault[0];
    k->fault[1].kind = FAULT_BOTH_COPIES;
    k->checkpoint_every = (uint32_t)(1 + hash2(own, 4) % 2);
    k->checkpoint_ms = 0;
}

void disks_choose(struct world *w, uint64_t span_us)
{
    uint64_t own = hash2(w->seed, 2730);
    if (w->k.sites > 1 && w->k.fault_count >= 2 && hash2(own, 5) % 4 == 0)
        aim_at_publishing(&w->k, hash2(own, 6));
    w->k.limit_us += load_wait_ms(0) * 1000;
    w->k.disk =
        (struct disk_knobs){.fault = own % 3 ? DISK_WELL : (enum disk_fault)(1 + hash2(own, 1) % 3),
                            .site = (unsigned)(hash2(own, 2) % w->k.sites),
                            .from_us = hash2(own, 3) % span_us,
                            .keep = (uint32_t)(1 + hash2(own, 4) % 5 / 2)};
}

/* In a quarter of the seeds. Rollbacks alone leave too few void checkpoints in the way. */
void disks_plant_void(struct world *w)
{
    if (w->k.script || hash2(w->seed, 2731) % 4)
        return;
    w->part_count[0] = 1;
    for (unsigned site = 0; site < w->k.sites; site++)
        for (uint64_t step = 1; step <= w->k.rounds; step++)
            if (hash2(hash2(w->seed, 2732 + site), step) % 2)
                w->site[site].folder[step] =
                    (struct folder){.there = true, .published = true, .parts = {1}};
}

bool disk_has(const struct world *w, unsigned site, enum disk_fault fault)
{
    const struct disk_knobs *k = &w->k.disk;
    bool visitor_full = fault == DISK_FULL && w->k.failing_disk && site + 1 == w->k.sites;
    return visitor_full || (k->fault == fault && k->site == site && w->now_us >= k->from_us);
}

uint64_t disk_delay_us(const struct world *w, unsigned site, uint64_t salt)
{
    uint64_t most_us = disk_has(w, site, DISK_SLOW) ? 4000000 : 50000;
    return 1000 + hash2(w->seed + w->now_us, salt) % most_us;
}

bool disk_is_shared(const struct world *w, unsigned site)
{
    return !w->k.visiting || site + 1 < w->k.sites;
}

uint64_t disks_seen_from(const struct world *w, unsigned site)
{
    return disk_is_shared(w, site) ? (1ULL << (w->k.sites - w->k.visiting)) - 1 : 1ULL << site;
}

const char *disk_site_name(unsigned site)
{
    static const char *const names[SIM_SITES] = {"a", "b", "c"};
    CHECK(site < SIM_SITES);
    return names[site];
}

bool disk_has_parts(const struct world *w, unsigned site, uint64_t step, uint32_t generation)
{
    CHECK(generation < FOLDER_GENERATIONS);
    unsigned count = w->part_count[generation];
    return count && w->site[site].folder[step].parts[generation] == (1U << count) - 1;
}

uint32_t disks_list(const struct world *w, uint64_t site_mask, struct ckpt_found *out)
{
    uint32_t count = 0;
    for (unsigned site = 0; site < w->k.sites; site++)
        for (uint64_t step = 0; step <= SIM_ROUNDS && site_mask >> site & 1; step++) {
            const struct folder *f = &w->site[site].folder[step];
            if (!f->there)
                continue;
            out[count] = (struct ckpt_found){.step = step,
                                             .generation = f->published ? f->generation : 0,
                                             .site_index = site,
                                             .published = f->published,
                                             .part_generation = f->part_generation};
            out[count++].site[0] = disk_site_name(site)[0];
        }
    ckpt_sort(out, count);
    return count;
}

/* ---- parts ---- */
uint32_t disk_part_begins(struct world *w, const struct msg_part *m)
{
    CHECK(m->step <= SIM_ROUNDS && m->generation < FOLDER_GENERATIONS);
    struct folder *f = &w->site[m->site].folder[m->step];
    f->there = true;
    f->part_generation = m->generation > f->part_generation ? m->generation : f->part_generation;
    return f->removals;
}

bool disk_part_ends(struct world *w, const struct msg_part *m, uint32_t token)
{
    struct folder *f = &w->site[m->site].folder[m->step];
    struct ckpt_found found[SIM_FOLDERS];
    if (f->removals == token) {
        f->parts[m->generation] |= (uint8_t)(1U << m->shard);
        return true;
    }
    uint32_t count = disks_list(w, disks_seen_from(w, m->site), found);
    if (!ckpt_overtaken(found, count, disk_site_name(m->site), m->step, m->generation))
        violate(w, "C7: site %u has deleted the folder of step %lu under a part that it writes",
                m->site, m->step);
    return false;
}

/* ---- what must stay ---- */
static bool annulled(const struct world *w, uint32_t generation, uint64_t step)
{
    for (size_t i = 0; i < w->log.count; i++)
        if (w->log.entry[i].kind == LOG_VIEW &&
            core_annuls(w->log.entry[i].u.view.generation, w->log.entry[i].u.view.base, generation,
                        step))
            return true;
    return false;
}

static bool is_valid(const struct world *w, unsigned site, uint64_t step)
{
    const struct folder *f = &w->site[site].folder[step];
    return f->published && !annulled(w, f->generation, step);
}

/* The checkpoint that the newest generation began with is at a permanent site, until a later one is
 * published at one. */
void disks_check_base(struct world *w)
{
    const struct view *v = log_newest_view(w);
    if (!v || w->k.script || v->base_from != BASE_CHECKPOINT || v->base == 0)
        return;
    for (unsigned site = 0; site < w->k.sites && disk_is_shared(w, site); site++) {
        if (disk_has_parts(w, site, v->base, v->base_generation))
            return;
        for (uint64_t step = v->base + 1; step <= SIM_ROUNDS; step++)
            if (is_valid(w, site, step))
                return;
    }
    violate(w, "C7: generation %u begins at the checkpoint of step %lu, which was pruned",
            v->generation, v->base);
}

static void remove_folder(struct folder *f)
{
    *f = (struct folder){.removals = f->removals + 1, .ever = f->ever};
}

void disk_prune(struct world *w, unsigned site, const struct publish_ask *ask)
{
    struct ckpt_found found[SIM_FOLDERS];
    struct ckpt_keep keep = {.count = w->k.disk.keep,
                             .always = w->k.rounds - w->k.prune_rounds,
                             .step = ask->step,
                             .generation = ask->generation};
    uint32_t doomed = ckpt_to_prune(found, disks_list(w, 1ULL << site, found), keep);
    for (const struct ckpt_found *f = found; f < found + doomed; f++) {
        trace(w, "site %u prunes step %lu", site, f->step);
        if (f->step == keep.always && is_valid(w, site, f->step))
            violate(w, "C7: site %u has pruned the checkpoint where phase train ends", site);
        if (f->part_generation > ask->generation && !annulled(w, f->part_generation, f->step))
            violate(w, "C7: site %u has pruned step %lu for a checkpoint of an older generation",
                    site, f->step);
        remove_folder(&w->site[site].folder[f->step]);
    }
    disks_check_base(w);
}

/* ---- starts ---- */
void disks_find_base(struct world *w, struct core_config *c)
{
    struct ckpt_found found[SIM_FOLDERS];
    uint32_t count = disks_list(w, disks_seen_from(w, 0), found);
    for (const struct ckpt_found *f = found; f < found + count; f++)
        if (is_valid(w, f->site_index, f->step)) {
            c->checkpoint.have = true;
            c->checkpoint.pace = w->k.pace;
            c->checkpoint.step = f->step;
            c->checkpoint.generation = f->generation;
            c->checkpoint.view = w->site[f->site_index].folder[f->step].view;
            return;
        }
}

/* To the checkpoint before the first site's newest. A visitor keeps its later ones. */
void disks_go_back(struct world *w)
{
    uint64_t step = SIM_ROUNDS;
    for (unsigned seen = 0; step > 0 && (seen += is_valid(w, 0, step)) < 2;)
        step--;
    if (step == 0)
        return;
    trace(w, "going back to the checkpoint of step %lu", step);
    for (unsigned site = 0; site < w->k.sites && disk_is_shared(w, site); site++)
        for (uint64_t later = step + 1; later <= SIM_ROUNDS; later++)
            remove_folder(&w->site[site].folder[later]);
}

/* ---- failures ---- */
void disks_fail_job(struct world *w, uint64_t step, uint32_t generation, bool loading)
{
    const char *text = loading ? "a server cannot load its checkpoint" : "no site could publish";
    bool explained = false;
    for (unsigned site = 0; site < w->k.sites && disk_is_shared(w, site); site++) {
        const struct folder *f = &w->site[site].folder[step];
        bool readable = !disk_has(w, site, DISK_UNREADABLE),
             publishes = readable && !disk_has(w, site, DISK_FULL) && !w->site[site].gone_for_good;
        if (!disk_has_parts(w, site, step, generation))
            continue;
        explained |= !publishes;
        if (loading && readable && f->published && f->generation == generation)
            violate(w, "C6: %s, but site %u has a readable copy", text, site);
    }
    if (!explained)
        violate(w, "C6: %s, although no disk with it has failed", text);
    trace(w, "%s; the disks are repaired, and the run is resumed", text);
    w->k.disk.fault = DISK_WELL;
    w->k.limit_us += load_wait_ms(0) * 1000;
    world_restart(w);
    at(w, 500000, EV_COORDINATOR, 0, 1, 0, 0);
}
