/* Rounds: from reports of all shards to one commit record. */
#include "coordinator/core/core_private.h"

#include <string.h>

#include "lib/base/base.h"

static void plan_phases(struct core *c)
{
    struct phases *p = &c->plan.phases;
    struct ledger ledger = plan_ledger(&c->plan);
    uint64_t steps = ledger_run_steps(ledger, c->config.steps, c->config.epochs),
             prune = c->config.prune_epochs > 0 ? ledger_steps(ledger, c->config.prune_epochs) : 0,
             trained = c->config.checkpoint.have ? c->config.checkpoint.step : 0;
    c->plan.pace = phases_pace(c->plan.pace, ledger, trained, steps, prune);
    phases_plan(p, c->plan.pace, ledger, steps, prune);
    c->plan.rounds = p->at[p->count - 1].end;
}

/* The steps of a checkpoint are counted with its own pace. */
static bool keeps_pace(struct core *c, const struct msg_join *m, struct core_out *out)
{
    uint32_t was = c->config.checkpoint.pace.every;
    if (!c->config.checkpoint.have || c->config.checkpoint.step == 0 || m->every == was)
        return true;
    core_refuse(c, out, m->who.site,
                "rank %u of site %s makes %u steps between two exchanges, but the checkpoint was "
                "made with %u; use the same number, or start a new run in another --dir",
                m->who.index, c->plan.site_name[m->who.site], MAX(m->every, 1), MAX(was, 1));
    return false;
}

void core_set_model_bytes(struct core *c, uint64_t bytes)
{
    c->model_bytes = bytes;
}

/* Servers open their shards when the plan comes, so those that go have never held anything. The
 * others stay where they are, because a server may still have the older view then. */
void rounds_fit_view(struct core *c)
{
    while (c->plan.own && c->next.shard_count > c->plan.shard_count) {
        c->next.shard[--c->next.shard_count] = (struct view_shard){0};
        c->dirty = true;
    }
}

/* The script has its data and its pace to itself. */
static void fill_own_plan(struct core *c, const struct msg_join *m, struct core_out *out)
{
    c->plan.layout_hash = m->layout_hash;
    if (c->config.placement.shards_per_server)
        c->plan.shard_count = placement_shards(&c->config.placement, c->model_bytes);
    rounds_fit_view(c);
    struct log_entry entry = {.kind = LOG_JOB, .u.job = c->plan};
    core_append(c, out, &entry, true);
    core_act(out, CORE_SEND_PLAN);
}

void rounds_fill_plan(struct core *c, const struct msg_join *m, struct core_out *out)
{
    if (c->plan.own && c->plan.layout_hash == 0)
        fill_own_plan(c, m, out);
    if (c->plan.own && c->plan.layout_hash == m->layout_hash)
        return;
    if (c->plan.layout_hash == 0 && !keeps_pace(c, m, out))
        return;
    if (c->plan.layout_hash == 0) {
        if (m->samples_per_pass == 0 || m->layout_hash == 0 || c->plan.batch == 0) {
            core_refuse(c, out, m->who.site,
                        "rank %u of site %s declared an empty model or data set", m->who.index,
                        c->plan.site_name[m->who.site]);
            return;
        }
        c->plan.layout_hash = m->layout_hash;
        c->plan.samples_per_pass = m->samples_per_pass;
        c->plan.pace = (struct pace){.every = m->every,
                                     .growth = m->every ? c->config.growth : 0,
                                     .span_epochs = m->every && c->config.span_epochs};
        if (c->config.checkpoint.have && c->config.checkpoint.step > 0)
            c->plan.pace = c->config.checkpoint.pace;
        plan_phases(c);
        struct log_entry entry = {.kind = LOG_JOB, .u.job = c->plan};
        core_append(c, out, &entry, true);
        core_act(out, CORE_SEND_PLAN);
        return;
    }
    if (m->layout_hash != c->plan.layout_hash)
        core_refuse(c, out, m->who.site,
                    "rank %u of site %s has a different model (layout %016llx) than the run "
                    "(layout %016llx); use the same spec and program at every site",
                    m->who.index, c->plan.site_name[m->who.site],
                    (unsigned long long)m->layout_hash, (unsigned long long)c->plan.layout_hash);
    else if (m->samples_per_pass != c->plan.samples_per_pass)
        core_refuse(c, out, m->who.site,
                    "rank %u of site %s has %llu samples, but the run has %llu; use the same data "
                    "at every site",
                    m->who.index, c->plan.site_name[m->who.site],
                    (unsigned long long)m->samples_per_pass,
                    (unsigned long long)c->plan.samples_per_pass);
    else if (m->every != c->plan.pace.every)
        core_refuse(c, out, m->who.site,
                    "rank %u of site %s makes %u steps between two exchanges, but the run makes "
                    "%u; use the same spec and program at every site",
                    m->who.index, c->plan.site_name[m->who.site], MAX(m->every, 1),
                    MAX(c->plan.pace.every, 1));
}

/* ---- a line and its shards ---- */
unsigned line_begin(const struct core *c, const struct line *l)
{
    return (unsigned)(l - c->line) * (c->view.shard_count / LINES);
}

unsigned line_end(const struct core *c, const struct line *l)
{
    return line_begin(c, l) + c->view.shard_count / LINES;
}

static unsigned line_of(const struct core *c, unsigned shard)
{
    return shard / (c->view.shard_count / LINES);
}

const struct shard_report *rounds_report_of(const struct core *c, unsigned shard)
{
    const struct shard_report *r = &c->line[line_of(c, shard)].report[shard];
    return r->have ? r : NULL;
}

const struct shard_report *rounds_open_report(const struct core *c, unsigned shard)
{
    const struct shard_report *r = rounds_report_of(c, shard);
    return r && r->version == c->line[line_of(c, shard)].round ? r : NULL;
}

/* Of the line that is furthest behind. */
uint64_t core_round(const struct core *c)
{
    uint64_t round = UINT64_MAX;
    for (const struct line *l = c->line; l < c->line + LINES; l++)
        round = MIN(round, l->round);
    return round;
}

/* ---- the log's end in memory ---- */
static void append(struct line *l, const struct record *record, uint64_t position)
{
    l->ring[record->round % RING_ROUNDS].record = *record;
    l->ring[record->round % RING_ROUNDS].position = position;
    l->round = record->round + 1;
    if (l->round - l->ring_first > RING_ROUNDS)
        l->ring_first = l->round - RING_ROUNDS;
}

/* The only place that takes the number of lines for one: a record does not say which it is of. */
void rounds_replay(struct core *c, const struct record *record, uint64_t position)
{
    static_assert(LINES == 1, "records of several lines need the line's number");
    struct line *l = &c->line[0];
    if (record->round != l->round)
        return;
    append(l, record, position);
    l->reached = MAX(l->reached, l->round);
    if (c->plan.own)
        own_committed(c, record);
    c->own.reached = MAX(c->own.reached, c->own.step);
}

void rounds_reset(struct core *c, uint64_t base)
{
    for (struct line *l = c->line; l < c->line + LINES; l++) {
        l->round = l->synced_round = l->ring_first = base;
        memset(l->report, 0, sizeof l->report);
        memset(&l->asked, 0, sizeof l->asked);
    }
}

void rounds_new_view(struct core *c)
{
    for (struct line *l = c->line; l < c->line + LINES; l++) {
        if (RULE_REPORT)
            memset(l->report, 0, sizeof l->report);
        memset(&l->asked, 0, sizeof l->asked);
    }
}

static void synced(struct line *l, uint64_t position)
{
    while (l->synced_round < l->round) {
        uint64_t r = l->synced_round;
        if (r >= l->ring_first && l->ring[r % RING_ROUNDS].position >= position)
            break;
        l->synced_round++;
    }
}

void rounds_synced(struct core *c, uint64_t position)
{
    c->synced_position = MAX(c->synced_position, position);
    for (struct line *l = c->line; l < c->line + LINES; l++)
        synced(l, c->synced_position);
}

const struct record *line_record(const struct line *l, uint64_t round)
{
    return round >= l->ring_first && round < l->round ? &l->ring[round % RING_ROUNDS].record : NULL;
}

void rounds_forget_reached(struct core *c)
{
    for (struct line *l = c->line; l < c->line + LINES; l++)
        l->reached = 0;
}

uint8_t primary_slot(const struct core *c, unsigned shard)
{
    const struct view_shard *vs = &c->view.shard[shard];
    for (unsigned i = 0; i < vs->copy_count; i++)
        if (vs->copy[i].role == COPY_PRIMARY)
            return vs->copy[i].slot;
    return UINT8_MAX;
}

/* The record keeps its own view and generation; only the envelope speaks of now. */
static void send_records_to(const struct core *c, const struct line *l, struct core_out *out,
                            unsigned shard, uint8_t slot, uint64_t from)
{
    struct core_action *a = core_act(out, CORE_SEND_COMMIT);
    struct msg_commit *m = &a->u.commit;
    a->to = view_slot_process(c, slot);
    m->view = c->view.number;
    m->generation = c->view.generation;
    m->shard = (uint8_t)shard;
    m->synced = l->synced_round;
    m->record_count = 0;
    for (uint64_t r = from; r < l->round && m->record_count < RECORDS_LIMIT; r++)
        m->record[m->record_count++] = *line_record(l, r);
}

/* To the primary, which passes them on in order. */
static void send_records(const struct core *c, const struct line *l, struct core_out *out,
                         unsigned shard, uint64_t from)
{
    const struct view_shard *vs = &c->view.shard[shard];
    for (unsigned i = 0; i < vs->copy_count && from >= l->ring_first; i++)
        if (vs->copy[i].role == COPY_PRIMARY || (!RULE_CHAIN && vs->copy[i].role == COPY_SYNC))
            send_records_to(c, l, out, shard, vs->copy[i].slot, from);
}

/* ---- covers ---- */
static bool shard_holds(const struct shard_report *r, const struct name *name)
{
    for (uint16_t i = 0; i < r->name_count; i++)
        if (name_eq(&r->name[i], name))
            return true;
    return false;
}

static bool all_hold(const struct core *c, const struct line *l, const struct name *name)
{
    for (unsigned s = line_begin(c, l); s < line_end(c, l); s++)
        if (!shard_holds(&l->report[s], name))
            return false;
    return true;
}

/* The coarsest exact cover out of names that every shard holds, the newest attempt of each. */
static bool joint_cover(const struct core *c, const struct line *l, struct lane_range node,
                        struct name out[COVER_LIMIT], uint16_t *count)
{
    const struct shard_report *r = &l->report[line_begin(c, l)];
    const struct name *best = NULL;
    for (uint16_t i = 0; i < r->name_count; i++)
        if (lane_range_eq(r->name[i].lanes, node) &&
            (!best || r->name[i].attempt > best->attempt) && all_hold(c, l, &r->name[i]))
            best = &r->name[i];
    if (best) {
        out[(*count)++] = *best;
        return true;
    }
    if (node.hi - node.lo < 2)
        return false;
    uint16_t mid = (uint16_t)((node.lo + node.hi) / 2);
    return joint_cover(c, l, (struct lane_range){node.lo, mid}, out, count) &&
           joint_cover(c, l, (struct lane_range){mid, node.hi}, out, count);
}

static bool covers_agree(const struct core *c, const struct line *l)
{
    const struct shard_report *first = &l->report[line_begin(c, l)];
    for (unsigned s = line_begin(c, l) + 1; RULE_SUM && s < line_end(c, l); s++)
        if (!cover_eq(first->cover, first->cover_count, l->report[s].cover,
                      l->report[s].cover_count))
            return false;
    return first->cover_count > 0;
}

static void ask_for_one_cover(struct core *c, struct line *l, struct core_out *out)
{
    struct name cover[COVER_LIMIT];
    uint16_t count = 0;
    for (unsigned i = 0; c->plan.own && i < c->view.site_count; i++) {
        struct lane_range lane = c->view.gang[i].lanes;
        if (lane.lo < lane.hi && !joint_cover(c, l, lane, cover, &count))
            return;
    }
    if (!c->plan.own && !joint_cover(c, l, (struct lane_range){0, c->plan.lanes}, cover, &count))
        return;
    bool asked = l->asked.view == c->view.number && l->asked.version == l->round &&
                 cover_eq(l->asked.cover, l->asked.cover_count, cover, count);
    if (asked)
        return;
    l->asked = (struct msg_sum){.view = c->view.number,
                                .generation = c->view.generation,
                                .version = l->round,
                                .cover_count = count};
    memcpy(l->asked.cover, cover, count * sizeof cover[0]);
    for (unsigned s = line_begin(c, l); s < line_end(c, l); s++) {
        struct core_action *a = core_act(out, CORE_SEND_SUM);
        a->to = view_slot_process(c, primary_slot(c, s));
        a->u.sum = l->asked;
        a->u.sum.shard = (uint8_t)s;
    }
}

/* ---- commit ---- */
static void take(struct core *c, struct line *l, struct core_out *out, const struct record *record)
{
    struct log_entry entry = {.kind = LOG_COMMIT, .u.record = *record};
    uint64_t position = c->position;
    core_append(c, out, &entry, false);
    append(l, record, position);
    if (c->plan.own)
        own_committed(c, record);
    core_act(out, CORE_COMMITTED)->u.record = *record;
    silence_moved(c, true);
    visitors_work(c, out, record);
    deaths_committed(c, l, record);
    if (record->flags & RECORD_CHECKPOINT) {
        c->saves.due_ms = c->now_ms + c->config.checkpoint_ms;
        c->saves.cut_version = l->round;
    }
    if (c->stopping && c->stop_step == UINT64_MAX && (record->flags & RECORD_CHECKPOINT))
        c->stop_step = l->round;
}

static bool ahead_of_log(const struct line *l)
{
    return l->round - l->synced_round >= UNSYNCED_LIMIT;
}

bool rounds_ahead_of_log(const struct core *c)
{
    bool ahead = false;
    for (const struct line *l = c->line; l < c->line + LINES; l++)
        ahead = ahead || ahead_of_log(l);
    return ahead;
}

static bool must_wait_for_log(struct core *c, struct line *l)
{
    if (!RULE_AHEAD || !ahead_of_log(l))
        return false;
    c->log_waits += l->waited_round != l->round + 1;
    l->waited_round = l->round + 1;
    return true;
}

static void commit(struct core *c, struct line *l, struct core_out *out)
{
    if (!c->started || core_over(c) || c->plan.rounds == 0 || l->round >= c->plan.rounds)
        return;
    if ((c->stopping && l->round >= c->stop_step) || !ckpt_phase_saved(c) || own_closed(c))
        return;
    bool ramp = phases_ramp(&c->plan.phases, l->round) > 0;
    for (unsigned s = line_begin(c, l); s < line_end(c, l); s++) {
        const struct shard_report *r = &l->report[s];
        if (!r->have || r->version != l->round || r->cover_count == 0 || (ramp && !r->have_bins))
            return;
        if (c->plan.own && !own_cover_is_whole(c, r->cover, r->cover_count))
            return;
    }
    if (!covers_agree(c, l)) {
        ask_for_one_cover(c, l, out);
        return;
    }
    if (hub_awaited(c) || must_wait_for_log(c, l))
        return;
    struct record record;
    (c->plan.own ? own_record : record_make)(c, l, &record);
    if (!(c->plan.own ? own_record_is_sound : record_is_sound)(c, l, out, &record))
        return;
    take(c, l, out, &record);
    /* before the commit: else ranks would begin the next step with the lanes that they had */
    if (speeds_committed(c, out))
        view_settle(c, out);
    for (unsigned s = line_begin(c, l); s < line_end(c, l); s++)
        send_records(c, l, out, s, l->round - 1);
}

void rounds_commit(struct core *c, struct core_out *out)
{
    for (struct line *l = c->line; l < c->line + LINES; l++)
        commit(c, l, out);
}

/* ---- reports ---- */
/* What a shard knows and the log lacks goes into the log first. */
static bool complete_log(struct core *c, struct line *l, struct core_out *out,
                         const struct msg_prepared *m)
{
    for (uint8_t i = 0; i < m->record_count; i++) {
        const struct record *theirs = &m->record[i], *ours = line_record(l, theirs->round);
        if (ours && !record_eq(ours, theirs) && RULE_DIFFER) {
            core_give_up(c, out,
                         "shard %u has a different record of step %llu than the log; resume from a "
                         "checkpoint",
                         m->shard, step_of(c, theirs->round));
            return false;
        }
        if (!ours && theirs->round == l->round && RULE_RECOV &&
            (theirs->generation == c->view.generation || !RULE_GENREC))
            take(c, l, out, theirs);
    }
    if (m->version > l->round && RULE_RECOV) {
        core_give_up(c, out,
                     "shard %u is at version %llu, but the log ends at %llu; the log belongs to "
                     "another run or lost entries, so resume from a checkpoint",
                     m->shard, (unsigned long long)m->version, (unsigned long long)l->round);
        return false;
    }
    return true;
}

static void keep_norms(struct core *c, const struct msg_prepared *m, const double *norms2)
{
    unsigned s = m->shard;
    if (m->cover_count == 0)
        return;
    if (c->norm_count[s] == 0) {
        if (m->norm_count > LAYOUT_BLOCKS_MAX - c->norm_used)
            return;
        c->norm_first[s] = c->norm_used;
        c->norm_count[s] = m->norm_count;
        c->norm_used += m->norm_count;
    }
    if (m->norm_count == c->norm_count[s] && m->norm_count > 0)
        memcpy(c->norm2 + c->norm_first[s], norms2, m->norm_count * sizeof *norms2);
}

static void keep_bins(struct core *c, struct shard_report *r, const struct msg_prepared *m,
                      const uint32_t *bins)
{
    bool whole = m->bin_count == MAGNITUDE_BINS;
    for (unsigned i = 0; whole && i < MAGNITUDE_BINS; i++)
        c->bins[m->shard][i] = bins[i] + (!RULE_HIST && r->have_bins ? c->bins[m->shard][i] : 0);
    r->have_bins = whole;
}

static bool asked_for(const struct core *c, const struct line *l, uint64_t version)
{
    return l->asked.version == version && l->asked.view == c->view.number;
}

/* A report made before SUM came must not undo the answer to it. */
static bool undoes_sum(const struct core *c, const struct line *l, const struct shard_report *r,
                       const struct msg_prepared *m)
{
    return asked_for(c, l, m->version) && r->have && r->version == m->version &&
           cover_eq(r->cover, r->cover_count, l->asked.cover, l->asked.cover_count) &&
           !cover_eq(m->cover, m->cover_count, l->asked.cover, l->asked.cover_count);
}

void rounds_report(struct core *c, struct core_out *out, const struct msg_prepared *m,
                   const double *norms2, const uint32_t *bins)
{
    struct line *l = &c->line[line_of(c, m->shard)];
    struct shard_report *r = &l->report[m->shard];
    if (!complete_log(c, l, out, m))
        return;
    if (r->have && m->version < r->version)
        return; /* overtaken on the way */
    if (m->version < l->round && (RULE_BEHIND || !undoes_sum(c, l, r, m))) {
        r->have = true;
        r->version = m->version;
        r->cover_count = 0;
        send_records(c, l, out, m->shard, m->version);
        return;
    }
    if (undoes_sum(c, l, r, m))
        return;
    r->have = true;
    r->version = m->version;
    r->name_count = m->name_count;
    memcpy(r->name, m->name, m->name_count * sizeof r->name[0]);
    r->cover_count = m->cover_count;
    memcpy(r->cover, m->cover, m->cover_count * sizeof r->cover[0]);
    r->totals = m->totals;
    r->nonfinite = m->nonfinite;
    r->nonfinite_block = m->nonfinite_block;
    r->nonfinite_lanes = m->nonfinite_lanes;
    r->skipped = m->skipped;
    keep_norms(c, m, norms2);
    keep_bins(c, r, m, bins);
    if (asked_for(c, l, m->version) && m->cover_count &&
        !cover_eq(m->cover, m->cover_count, l->asked.cover, l->asked.cover_count))
        memset(&l->asked, 0, sizeof l->asked); /* SUM was lost: ask again */
    commit(c, l, out);
}
