/* The record of who took part, and its replay: the model of loop/sync/sites/roster.py, with Q4. */
#include "lib/base/base.h"
#include "tests/sim/sim.h"

/* A merge has the step that it ends. */
unsigned record_step(const struct note *note)
{
    return (unsigned)note->state.key.step + (note->kind == NOTE_STEP);
}

static uint8_t present(const struct roster *r)
{
    return r->count ? r->line[r->count - 1].sites : 0;
}

static void add(struct roster *r, struct roster_line line)
{
    CHECK(r->count < ARRAY_LEN(r->line));
    r->line[r->count++] = line;
}

void record_hear(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    const struct roster_line line = {.step = (uint8_t)record_step(&s->said),
                                     .kind = (uint8_t)s->said.kind,
                                     .sites = following_leaders(w, s->sum)};
    if (__builtin_popcount(line.sites) < __builtin_popcount(present(&s->state.roster)) &&
        !s->said.opens_meeting)
        add(&s->state.roster, line);
}

void record_met(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    struct roster *r = &s->state.roster;
    struct roster_line line = {.step = (uint8_t)s->state.key.step,
                               .kind = NOTE_MEET,
                               .sites = s->met,
                               .resumes = !following_leaders(w, s->conclusion)};
    bool has_entries = false;
    if (!r->count)
        add(r, (struct roster_line){.kind = LINE_START, .sites = s->met});
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, s->conclusion, site);
        if (!(s->met >> site & 1))
            continue;
        if (note->base || !(present(r) >> site & 1) || (note->owner != site && RULE_PLAYTAKEN)) {
            line.base[site] = note->base ? note->base : BASE_ALL;
            line.base_donor[site] = note->donor;
            line.donor[site] = note->owner;
            has_entries = true;
        }
    }
    if (!line.resumes || has_entries || s->met != present(r))
        add(r, line);
}

/* ---- in a replay ---- */
static bool can_repeat(const struct roster *r, const struct roster_line *line)
{
    unsigned meetings = 0, keepers = 0;
    for (unsigned i = 0; i < r->count; i++)
        meetings += r->line[i].kind == NOTE_MEET && r->line[i].step == line->step;
    for (unsigned site = 0; site < SCRIPT_SITES; site++)
        keepers |= line->base[site] ? 0 : line->sites & 1U << site;
    for (unsigned site = 0; site < SCRIPT_SITES; site++)
        if (line->base[site] && !(keepers >> line->donor[site] & 1))
            return false;
    /* Sound hardware causes no copy that a site could miss. */
    return line->resumes ? keepers && meetings == 1 : line->kind != NOTE_COPY;
}

bool record_can_be_replayed(const struct state *last)
{
    for (unsigned i = 0; i < last->roster.count; i++)
        if (!can_repeat(&last->roster, &last->roster.line[i]))
            return false;
    return last->final;
}

static const struct roster *replayed(const struct world *w)
{
    static const struct roster none;
    return w->local.recorded ? &w->local.recorded->roster : &none;
}

/* The first line behind the newest meeting. */
static unsigned ahead(const struct roster *replay, const struct roster *own)
{
    unsigned passed = 0;
    for (unsigned i = 0; i < replay->count; i++)
        for (unsigned k = 0; k < own->count; k++)
            if (own->line[k].kind == NOTE_MEET && replay->line[i].kind == NOTE_MEET &&
                replay->line[i].step <= own->line[k].step)
                passed = i;
    return passed + 1;
}

void record_follow(const struct world *w, struct state *state)
{
    const struct roster *r = replayed(w);
    const uint64_t step = state->key.step;
    for (unsigned i = ahead(r, &state->roster); i < r->count; i++) {
        state->welcomes |= r->line[i].kind == NOTE_MEET && r->line[i].step == step;
        for (unsigned site = 0; site < w->k.sites; site++)
            state->save_asked |= r->line[i].base[site] == step && state->saved_step < step;
    }
}

bool record_lacks(const struct world *w, const struct note *note)
{
    const struct roster *r = replayed(w);
    const unsigned site = note->state.site, step = record_step(note);
    for (unsigned i = ahead(r, &note->state.roster); i < r->count && RULE_PLAYLACKS; i++) {
        const struct roster_line *line = &r->line[i];
        const bool is_missed = note->opens_meeting || note->kind == line->kind;
        if (!(line->sites >> site & 1) || line->base[site])
            return step > line->step || (step == line->step && is_missed);
        if (line->kind == NOTE_MEET)
            break;
    }
    return false;
}

uint8_t record_admits(const struct world *w, const struct script *s)
{
    const struct roster *r = replayed(w);
    if (!s->running.generation)
        return s->generation > 1 || s->follower.then ? 0 : r->line[0].sites;
    for (unsigned i = 0; i < r->count; i++)
        if (r->line[i].kind == NOTE_MEET && r->line[i].step == s->running.step)
            return r->line[i].sites;
    return 0;
}

static const struct roster_line *next_entry(const struct world *w, unsigned site, unsigned step)
{
    const struct roster *r = replayed(w);
    for (unsigned i = 0; i < r->count && RULE_PLAYBASE; i++)
        if (r->line[i].step >= step && r->line[i].base[site])
            return &r->line[i];
    return NULL;
}

int record_next_base(const struct world *w, unsigned site, unsigned step)
{
    const struct roster_line *line = next_entry(w, site, step);
    return line && line->base[site] != BASE_ALL ? line->base[site] : -1;
}

int record_base_donor(const struct world *w, unsigned site, unsigned step)
{
    const struct roster_line *line = next_entry(w, site, step);
    return line && RULE_PLAYWHOSE ? line->base_donor[site] : -1;
}

int record_donor(const struct world *w, const struct node *meeting, unsigned site)
{
    const uint8_t leaders = w->local.recorded ? following_leaders(w, meeting) : 0;
    if (!leaders)
        return -1;
    const struct key key = script_note(w, meeting, (unsigned)__builtin_ctz(leaders))->running;
    const struct roster_line *line = next_entry(w, site, (unsigned)key.step);
    if (!key.generation || !line || line->step != key.step)
        return -1;
    return RULE_PLAYDONOR ? line->donor[site] : __builtin_ctz(leaders);
}

void record_end(struct world *w)
{
    struct local *l = &w->local;
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct state *last = &w->site[site].script.checkpoint[0];
        if (last->final && key_order(last->key, l->last.key) > 0)
            l->last = *last;
    }
    for (unsigned i = 0; i < l->last.roster.count; i++) {
        const struct roster_line *line = &l->last.roster.line[i];
        trace(w, "record: step %u kind %u sites %x bases %u %u %u", line->step, line->kind,
              line->sites, line->base[0], line->base[1], line->base[2]);
    }
    if (!l->recorded)
        return;
    local_saw(w, SEEN_REPLAY);
    const struct roster *r = replayed(w);
    for (unsigned i = 0; i < r->count; i++)
        if (r->line[i].resumes)
            local_saw(w, SEEN_REPLAYED_RESUME);
    if (l->last.learned.samples != l->recorded->learned.samples)
        violate(w, "Q4: the replay trains other samples");
    if (l->last.chain != l->recorded->chain)
        violate(w, "Q4: the replay ends with other weights");
}
