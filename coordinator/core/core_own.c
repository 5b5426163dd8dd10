/* Rounds of an own-loop run. A round is one exchange; its record says how many steps are sealed. */
#include <math.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "coordinator/core/core_private.h"

bool own_closed(const struct core *c)
{
    return (c->own.last && RULE_OWNLAST) || (c->own.keeps && RULE_OWNKEEP);
}

uint64_t core_step(const struct core *c)
{
    return step_of(c, core_round(c));
}

/* ---- the log ---- */
/* Resets the state for a start. Only the log of a hub says which site has which checkpoint. */
static void own_begin(struct core *c, const struct own_entry *e)
{
    struct own next = {.step = e->step, .reached = e->step, .with_state = e->sites};
    if (has_hub(c) && RULE_HUBKNOWS) {
        memcpy(next.copies, c->own.copies, sizeof next.copies);
        next.copies_count = c->own.copies_count;
    }
    const uint64_t sealed = hub_sealed_step(c);
    bool has_seals = sealed > e->step || (sealed == e->step && e->ok && RULE_HUBEQUAL);
    if (has_hub(c) && has_seals && RULE_HUBSEALS)
        next.with_state |= c->own.with_state;
    if (has_hub(c) && sealed > e->step) {
        next.unsaved = sealed;
        next.behind = RULE(HUBBEHIND) ? e->sites & (uint8_t)~hub_holders(c) : 0;
    }
    c->own = next;
}

void own_replay(struct core *c, const struct own_entry *e)
{
    struct own *own = &c->own;
    switch (e->what) {
    case OWN_BEGAN:
        own_begin(c, e);
        c->failure = 0;
        own_copy(c, e);
        break;
    case OWN_SAVED: own_copy(c, e); break;
    case OWN_GONE: hub_forget(c, e); break;
    default:
        own->keeps = true;
        own->keep = *e;
        own->asked = e->sites;
        c->failure = e->code;
        break;
    }
}

void own_log(struct core *c, struct core_out *out, const struct own_entry *e)
{
    struct log_entry entry = {.kind = LOG_OWN, .u.own = *e};
    core_append(c, out, &entry, RULE_OWNLOG);
    own_replay(c, e);
}

void own_first(struct core *c, struct core_out *out)
{
    struct own_entry began = {.what = OWN_BEGAN, .ok = c->config.checkpoint.have};
    if (has_hub(c)) {
        hub_follow_sites(c, &c->plan);
        began = hub_beginning(c);
    } else if (began.ok) {
        began.step = c->config.checkpoint.step;
        began.sites = c->config.checkpoint.sites;
    }
    own_log(c, out, &began);
}

/* Begins a generation. The sums are gone, the last one too: the sites meet, and end their loops
 * once more. */
void own_generation(struct core *c)
{
    struct own *own = &c->own;
    own->last = false;
    own->keeps = own->keeps && !hub_pauses(c);
    own->asked = own->answered = own->final = own->saved = 0;
    own->starting = UINT8_MAX;
}

/* ---- records ---- */
bool own_cover_is_whole(const struct core *c, const struct name *cover, uint16_t count)
{
    uint64_t lanes = 0;
    for (uint16_t i = 0; i < count; i++)
        lanes |= lane_mask(cover[i].lanes);
    return lanes == view_working_lanes(&c->view) || !RULE_OWNCOVER;
}

static const struct shard_report *not_finite(const struct core *c, const struct line *l)
{
    for (unsigned s = line_begin(c, l); s < line_end(c, l); s++)
        if (l->report[s].nonfinite > 0 || l->report[s].totals.nonfinite > 0)
            return &l->report[s];
    return NULL;
}

void own_record(const struct core *c, const struct line *l, struct record *r)
{
    const struct shard_report *report = &l->report[line_begin(c, l)];
    const struct totals *t = &report->totals;
    *r = (struct record){.round = l->round,
                         .generation = c->view.generation,
                         .view = c->view.number,
                         .pass = t->own.pass,
                         .count = (uint32_t)MIN(t->samples, (uint64_t)UINT32_MAX),
                         .lr = t->lr,
                         .clip = 1,
                         .norm = -1,
                         .totals = *t,
                         .cover_count = report->cover_count};
    if (not_finite(c, l))
        r->flags |= RECORD_SKIPPED;
    if (t->own.flags & OWN_LAST)
        r->flags |= RECORD_LAST;
    for (uint16_t i = 0; i < r->cover_count; i++)
        r->cover[i] = report->cover[i];
}

/* Counts the steps in a row that were not finite. The loss is of the step that the record seals,
 * the sum of the step after it. A single site exchanges no gradients, so there only the loss can
 * tell. Several steps in one seal count only if all were bad. Their loss is NaN then, and infinite
 * if some were finite (loop/sync/counts/metrics.py). */
static uint32_t bad_steps_before(const struct own *own, const struct record *r)
{
    if (r->totals.own.step <= own->step)
        return own->bad_steps;
    uint64_t steps = r->totals.own.step - own->step;
    bool bad_loss = steps > 1 ? isnan(r->totals.loss_sum) : !isfinite(r->totals.loss_sum);
    return own->bad_sums >= MIN(steps, (uint64_t)UINT8_MAX) || bad_loss ? own->bad_steps + 1 : 0;
}

bool own_record_is_sound(struct core *c, const struct line *l, struct core_out *out,
                         const struct record *r)
{
    const struct shard_report *report = not_finite(c, l);
    char what[TEXT_LIMIT] = "the loss", tensor[TEXT_LIMIT / 2];
    if (bad_steps_before(&c->own, r) + (report != NULL) < SKIPS_LIMIT || !RULE_OWNFINITE)
        return true;
    if (report) {
        record_say_tensor(c, report->nonfinite_block, tensor);
        snprintf(what, sizeof what, "the sum of %s", tensor);
    }
    core_diverge(
        c, out,
        "step %llu: %s is NaN or infinite, and no step of the last %d was finite; check "
        "the data, or start a new run with a lower learning rate or with gradient clipping",
        (unsigned long long)r->totals.own.step + (report != NULL), what, SKIPS_LIMIT);
    return false;
}

void own_committed(struct core *c, const struct record *r)
{
    struct own *own = &c->own;
    uint64_t step = r->totals.own.step;
    own->bad_steps = bad_steps_before(own, r);
    if (step > own->step)
        own->bad_sums = 0;
    if (r->flags & RECORD_SKIPPED && own->bad_sums < UINT8_MAX)
        own->bad_sums++;
    if (step > own->step || own_record_is_firm(r) || !RULE_OWNMEETS) {
        if (step < own->step) {
            own_forget_copies_above(c, step);
            own->bad_steps = 0;
        }
        own->step = step;
        own->trained = true;
        own->unsaved = 0;
        own->behind = 0;
        c->hub.saw_step = c->started && c->phase != CORE_RECOVERING;
    }
    if (r->totals.with_state)
        own->with_state = r->totals.with_state;
    own_note_sites(c, r);
    grace_committed(c, r->round);
    if (!(r->flags & RECORD_LAST))
        return;
    own->last = true;
    own->last_meets = r->totals.own.flags & OWN_MEETS;
    for (uint16_t i = 0; i < r->cover_count; i++)
        own->asked |= (uint8_t)lane_mask(r->cover[i].lanes);
}
