/* The shell of ckpt/core_load.c. */
#include "tests/sim/sim.h"

#include "lib/base/err.h"

void loader_begin(struct world *w, struct proc *p, struct host *h, uint64_t version)
{
    h->loader = (struct loader){.active = true, .since_us = w->now_us};
    load_init(&h->loader.core, disk_site_name(p->site), version, p->view.base_generation,
              w->now_us / 1000 + load_wait_ms(0));
}

static int read_from(struct world *w, const struct load_core *l, unsigned site)
{
    const struct folder *f = &w->site[site].folder[l->step];
    if (!f->published || !load_accepts(l, f->generation))
        return ERR_NOT_FOUND;
    if (!disk_has_parts(w, site, l->step, f->generation))
        return ERR_CORRUPT;
    return disk_has(w, site, DISK_UNREADABLE) ? ERR_IO : 0;
}

/* The coordinator ignores the failure of a process that it has replaced. */
static void fail(struct world *w, struct proc *p, const struct load_core *l)
{
    const struct view *v = log_newest_view(w);
    uint32_t instance =
        p->kind == ROLE_PS ? v->slot[p->index].instance : v->gang[p->site].incarnation;
    if (instance == p->instance)
        disks_fail_job(w, l->step, l->generation, true);
    else
        proc_kill(w, p, "it cannot load its checkpoint");
}

bool loader_try(struct world *w, struct proc *p, unsigned host)
{
    struct host *h = p->host[host];
    uint32_t generation = 0;
    struct load_core *l = &h->loader.core;
    struct ckpt_found found[SIM_FOLDERS];
    uint32_t listed = disks_list(w, disks_seen_from(w, p->site), found), count = 0;
    for (uint32_t i = 0; i < listed; i++)
        if (found[i].step == l->step)
            found[count++] = found[i];
    load_listed(l, found, count, 0);
    for (const struct ckpt_found *f; (f = load_next(l));)
        if (load_read(l, read_from(w, l, f->site_index)))
            generation = f->generation;
    enum load_verdict verdict = load_verdict(l, w->now_us / 1000);
    if (verdict == LOAD_DONE && generation != l->generation)
        violate(w, "C5: site %u has loaded step %lu of generation %u instead of %u", p->site,
                l->step, generation, l->generation);
    if (verdict == LOAD_AGAIN && (w->now_us - h->loader.since_us) / 1000 > load_wait_ms(0))
        violate(w, "C6: site %u waits for the manifest of step %lu without an end", p->site,
                l->step);
    if (verdict == LOAD_AGAIN)
        at(w, 100000, EV_LOADED, p->pid, host, l->step, shard_generation(h->core));
    if (verdict == LOAD_FAILED)
        fail(w, p, l);
    return verdict == LOAD_DONE;
}
