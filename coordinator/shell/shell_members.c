/* The places of processes. Every message looks up its sender, and a run may have thousands. */
#include "coordinator/shell/shell.h"

static unsigned hint_of(uint64_t key)
{
    return (unsigned)((key * 0x9e3779b97f4a7c15ULL) >> 48);
}

static_assert(MEMBER_HINTS == 1 << 16 && MEMBERS_MAX <= UINT16_MAX, "a hint holds any place");

unsigned shell_places(const struct shell *s)
{
    const struct job_spec *spec = &s->job.spec;
    unsigned processes = 0;
    for (unsigned i = 0; i < spec->site_count; i++)
        processes += spec->sites[i].ranks + spec->sites[i].nodes + spec->sites[i].ps_shards;
    /* A process that was replaced may still have its link. */
    return MAX((unsigned)MEMBERS_LEAST, MIN(2 * processes, (unsigned)MEMBERS_MAX));
}

struct member *shell_member_of(struct shell *s, const struct link *link)
{
    uint16_t *hint = &s->place_of_link[hint_of((uintptr_t)link)];
    if (s->member[*hint].link == link)
        return &s->member[*hint];
    for (unsigned i = 0; i < s->member_end; i++)
        if (s->member[i].link == link) {
            *hint = (uint16_t)i;
            return &s->member[i];
        }
    return NULL;
}

static bool is_joined_as(const struct member *m, struct process_id who)
{
    return m->link && m->joined && shell_same(m->who, who);
}

struct member *shell_member(struct shell *s, struct process_id who)
{
    uint16_t *hint = &s->place_of_process[hint_of(shell_process_key(who))];
    if (is_joined_as(&s->member[*hint], who))
        return &s->member[*hint];
    for (unsigned i = 0; i < s->member_end; i++)
        if (is_joined_as(&s->member[i], who)) {
            *hint = (uint16_t)i;
            return &s->member[i];
        }
    return NULL;
}

struct site_up shell_site_up(const struct shell *s, unsigned site)
{
    const struct view *v = core_view(s->core);
    struct site_up is = {0};
    for (unsigned k = 0; k < s->member_end; k++) {
        const struct member *m = &s->member[k];
        if (!m->link || !m->joined || m->who.site != site)
            continue;
        is.ranks += m->who.role == ROLE_WORKER && v->gang[site].incarnation == m->who.instance;
        is.shards_up += m->who.role == ROLE_PS && m->who.index < v->slot_count &&
                        v->slot[m->who.index].instance == m->who.instance;
    }
    for (unsigned k = 0; k < v->slot_count && !core_plan(s->core)->embedded; k++)
        is.shards += v->slot[k].site == site;
    return is;
}
