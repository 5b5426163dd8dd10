/* The shell of ckpt/core_publish.c. Each operation takes time and has its effect at its end, so an
 * agent can die between any two, and other sites go on meanwhile. */
#include "tests/sim/sim.h"

#include "lib/base/err.h"

/* two attempts, in which each pause is followed by a look at every other site */
enum { OPS_MAX = 2 * (PUBLISH_FETCH_MS / PUBLISH_PAUSE_MS + 4) * SIM_SITES };

static int put_manifest(struct world *w, struct proc *p, uint32_t generation)
{
    uint64_t step = p->publisher.core.ask.step;
    struct folder *f = &w->site[p->site].folder[step];
    if (!disk_has_parts(w, p->site, step, generation))
        return ERR_CORRUPT;
    if (disk_has(w, p->site, DISK_UNREADABLE) || disk_has(w, p->site, DISK_FULL))
        return ERR_IO;
    if (f->published)
        return f->generation == generation ? 0 : ERR_CONFLICT;
    trace(w, "site %u publishes step %lu generation %u", p->site, step, generation);
    f->published = true;
    f->generation = generation;
    f->view = p->view.number;
    f->ever |= 1ULL << generation;
    w->kept[step] = true;
    return 0;
}

static int copy(struct world *w, struct proc *p, unsigned from_site)
{
    uint64_t step = p->publisher.core.ask.step;
    const struct folder *from = &w->site[from_site].folder[step];
    if (!from->published)
        return ERR_NOT_FOUND;
    if (disk_has(w, from_site, DISK_UNREADABLE) || disk_has(w, p->site, DISK_FULL))
        return ERR_IO;
    disk_part_begins(
        w, &(struct msg_part){.site = p->site, .step = step, .generation = from->generation});
    w->site[p->site].folder[step].parts[from->generation] |= from->parts[from->generation];
    return put_manifest(w, p, from->generation);
}

static int look(struct world *w, struct proc *p, uint32_t *generation)
{
    const struct publish_core *c = &p->publisher.core;
    const struct folder *f = &w->site[c->at].folder[c->ask.step];
    /* so that the copies of a site with slow writers are late ones */
    bool alone = w->k.slow_disk_us && p->site + 1U == w->k.sites;
    bool seen = c->at == p->site || (!alone && disks_seen_from(w, p->site) >> c->at & 1);
    *generation = f->generation;
    return seen && f->published ? 0 : ERR_NOT_FOUND;
}

static int execute(struct world *w, struct proc *p, uint32_t *generation)
{
    const struct publish_core *c = &p->publisher.core;
    switch (c->op) {
    case PUBLISH_LOOK: return look(w, p, generation);
    case PUBLISH_COPY: return copy(w, p, c->at);
    case PUBLISH_WRITE: return put_manifest(w, p, c->ask.generation);
    case PUBLISH_WITHDRAW:
        if (disk_has(w, p->site, DISK_FULL))
            return ERR_IO;
        w->site[p->site].folder[c->ask.step].published = false;
        return 0;
    case PUBLISH_PRUNE:
        if (disk_has(w, p->site, DISK_FULL))
            return ERR_IO;
        disk_prune(w, p->site, &c->ask);
        return 0;
    case PUBLISH_PAUSE:
    case PUBLISH_ANSWER: break;
    }
    return 0;
}

static void answer(struct world *w, struct proc *p)
{
    const struct publish_core *c = &p->publisher.core;
    const struct folder *f = &w->site[p->site].folder[c->ask.step];
    struct msg_published m = {.site = p->site,
                              .generation = c->ask.generation,
                              .step = c->ask.step,
                              .ok = c->result.code == 0};
    trace(w, "site %u answers %d for step %lu generation %u", p->site, c->result.code, m.step,
          m.generation);
    if (m.ok && !(f->published && f->generation == m.generation &&
                  disk_has_parts(w, p->site, m.step, m.generation)))
        violate(w, "C1: site %u says that it has published step %lu, which cannot be read there",
                p->site, m.step);
    if (p->linked_to)
        send_to(w, p, 0, 0, p->linked_to, MSG_PUBLISHED, &m, NULL);
}

static void schedule(struct world *w, struct proc *p)
{
    enum publish_op op = p->publisher.core.op;
    uint64_t delay_us = op == PUBLISH_PAUSE ? PUBLISH_PAUSE_MS * 1000ULL : 100;
    if (op == PUBLISH_COPY || op == PUBLISH_WRITE || op == PUBLISH_PRUNE)
        delay_us = disk_delay_us(w, p->site, op);
    at(w, delay_us, EV_PUBLISH, p->pid, 0, 0, 0);
}

static void begin_next(struct world *w, struct proc *p)
{
    struct publisher *s = &p->publisher;
    struct publish_site site = {p->site, w->k.sites, !disk_is_shared(w, p->site)};
    struct publish_ask ask;
    s->busy = publish_pop(&s->queue, &ask);
    if (!s->busy)
        return;
    s->ops = 0;
    publish_begin(&s->core, site, ask, w->now_us / 1000);
    schedule(w, p);
}

void publisher_ask(struct world *w, struct proc *p, const struct msg_manifest *m)
{
    struct publish_ask skipped;
    publish_push(&p->publisher.queue,
                 (struct publish_ask){m->step, m->generation, m->site_mask, NULL}, &skipped);
    if (!p->publisher.busy)
        begin_next(w, p);
}

void publisher_step(struct world *w, struct proc *p)
{
    struct publisher *s = &p->publisher;
    struct err outcome = ERR_INIT;
    uint32_t generation = 0;
    if (s->core.op == PUBLISH_ANSWER) {
        answer(w, p);
        if (p->alive)
            begin_next(w, p);
        return;
    }
    if (++s->ops > OPS_MAX)
        violate(w, "C6: site %u does not get to an answer for step %lu", p->site, s->core.ask.step);
    outcome.code = execute(w, p, &generation);
    publish_hurry(&s->core, &s->queue);
    publish_done(&s->core, w->now_us / 1000, &outcome, generation);
    if (w->fuse && w->fuse_kind == FAULT_AGENT && --w->fuse == 0)
        proc_kill(w, p, "in the middle of publishing");
    else
        schedule(w, p);
}
