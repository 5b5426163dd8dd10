/* Feeds `site_time` of an unchanged program's report: lib/report/site_time.c. */
#include "coordinator/shell/shell.h"

enum { LOOK_MS = 1000 };

static bool has_agent(const struct shell *s, unsigned site)
{
    for (const struct member *m = s->member; m < s->member + s->member_end; m++)
        if (m->link && m->joined && m->who.role == ROLE_AGENT && m->who.site == site)
            return true;
    return false;
}

void shell_note_presence(struct shell *s, bool is_due)
{
    struct presence *p = &s->presence;
    const uint64_t now_ms = loop_now_ms(s->loop), took_ms = now_ms - MAX(p->at_ms, s->started_ms);
    if (s->job.spec.mode != MODE_TORCHRUN || s->superseded || (took_ms < LOOK_MS && !is_due))
        return;
    p->at_ms = now_ms;
    for (unsigned i = 0; i < s->job.spec.site_count; i++) {
        const struct job_site *site = &s->job.spec.sites[i];
        const bool was_there = p->site[i].is_there;
        p->site[i].is_there = site->via == VIA_LOCAL || has_agent(s, i);
        if (site->ranks && (was_there || p->site[i].is_there))
            site_time_add_presence(s->run.path, site->name, (double)took_ms / 1e3);
        else
            p->site[i].silent_ms += took_ms;
    }
}

void shell_note_steps(struct shell *s, struct process_id who, const struct msg_times *m)
{
    struct timed_step steps[TIMES_LIMIT];
    if (s->job.spec.mode != MODE_TORCHRUN || s->superseded)
        return;
    const char *name = s->job.spec.sites[who.site].name;
    struct site_presence *p = &s->presence.site[who.site];
    if (!p->is_there) /* it may train and leave between two looks */
        shell_note_presence(s, true);
    if (p->silent_ms && p->has_told && p->start == who.instance) /* only its link has paused */
        site_time_add_presence(s->run.path, name, (double)p->silent_ms / 1e3);
    p->silent_ms = 0, p->has_told = true, p->start = who.instance;
    for (unsigned i = 0; i < m->count; i++) {
        steps[i] = (struct timed_step){.step = m->step[i].round};
        for (unsigned k = 0; k < TIME_PARTS; k++)
            steps[i].seconds += MAX(m->step[i].seconds[k], 0.0F);
    }
    site_time_add_steps(s->run.path, name, who.instance, steps, m->count);
}
