/* What the log says, as manifests, metrics and the ledger need it. */
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "coordinator/shell/shell.h"
#include "lib/optim/optim.h"

void history_free(struct history *h)
{
    free(h->ring);
    memset(h, 0, sizeof *h);
}

/* Where a round begins, counted through all passes. */
static uint64_t position_of(const struct history *h, const struct msg_plan *plan, uint64_t round)
{
    struct ledger ledger = plan_ledger(plan);
    ledger.uneven_epochs = MAX(ledger.uneven_epochs, h->uneven_epochs);
    struct ledger_span s = pace_round(plan->pace, ledger, round).samples;
    return s.pass * plan->samples_per_pass + s.first;
}

/* NULL: not known. */
static const struct mark *mark_of(const struct history *h, uint64_t version)
{
    const struct past *p = history_round(h, version - 1);
    if (version == h->now.version)
        return &h->now;
    for (unsigned i = h->mark_count; !p && i-- > 0;)
        if (h->mark[i].version == version)
            return &h->mark[i];
    return p ? &p->mark : NULL;
}

static void keep_mark(struct history *h, const struct mark *m)
{
    if (!m || (h->mark_count > 0 && h->mark[h->mark_count - 1].version >= m->version))
        return;
    struct mark kept = *m;
    if (h->mark_count == HISTORY_MARKS)
        memmove(h->mark, h->mark + 1, --h->mark_count * sizeof h->mark[0]);
    h->mark[h->mark_count++] = kept;
}

void history_begin_at(struct history *h, uint64_t base)
{
    const struct mark *known = mark_of(h, base);
    h->now = known ? *known : (struct mark){.version = base};
    if (base < h->first || base > h->count)
        h->first = base;
    h->count = base;
    h->samples.known = false;
    if (base <= h->loss_from)
        h->loss_from = 0;
    /* a rollback voids them */
    if (base <= h->samples.first_fault)
        h->samples = (struct sample_count){0};
    while (h->mark_count > 0 && h->mark[h->mark_count - 1].version > base)
        h->mark_count--;
    while (h->checkpoint_count > 0 && h->checkpoint[h->checkpoint_count - 1].step > base)
        h->checkpoint_count--;
}

/* An older generation with the same or a higher base voids nothing that this one does not. */
static void keep_generation(struct history *h, const struct view *v)
{
    while (h->began_count > 0 && h->began[h->began_count - 1].base >= v->base)
        h->began_count--;
    if (h->began_count == HISTORY_GENERATIONS)
        memmove(h->began, h->began + 1, --h->began_count * sizeof h->began[0]);
    h->began[h->began_count].number = v->generation;
    h->began[h->began_count++].base = v->base;
}

bool history_annuls(const struct history *h, uint32_t generation, uint64_t step, uint64_t *base)
{
    for (unsigned i = 0; i < h->began_count; i++)
        if (core_annuls(h->began[i].number, h->began[i].base, generation, step)) {
            *base = h->began[i].base;
            return true;
        }
    return false;
}

/* The base of a generation speaks for all samples before it. */
static void count_samples(struct history *h, const struct record *r)
{
    struct sample_count *n = &h->samples;
    uint64_t first = r->pass * h->plan.samples_per_pass + r->first, end = first + r->count;
    if (!n->known)
        n->from = n->end = position_of(h, &h->plan, r->round);
    n->known = true;
    if (first != n->end && !n->missing && !n->duplicated)
        n->first_fault = r->round;
    if (first > n->end) {
        n->missing += first - n->end;
        n->from = first;
    } else {
        n->duplicated += MIN(end, n->end) - first;
    }
    n->end = MAX(n->end, end);
}

static void advance_mark(struct history *h, const struct record *r, const struct past *p)
{
    struct mark *m = &h->now;
    m->version = r->round + 1;
    m->view = r->view;
    m->past = (struct ckpt_past){0};
    if (r->totals.settings)
        m->past = (struct ckpt_past){.skipped = r->skipped,
                                     .norm = isfinite(r->norm) ? r->norm : -1,
                                     .last_skipped = !!(r->flags & RECORD_SKIPPED)};
    if (h->plan.phases.count && r->round >= h->plan.phases.at[0].end)
        return;
    /* The weight is also 0 after known steps whose loss was not finite. */
    bool blank = m->weight == 0 && r->round == h->first;
    if (blank || r->pass != m->pass)
        h->loss_from = blank && r->first > 0 ? r->round : 0;
    if (r->pass != m->pass)
        m->loss_sum = m->weight = 0;
    m->pass = r->pass;
    m->loss_sum += p->loss_sum;
    m->weight += p->weight;
}

static void keep_commit(struct history *h, const struct record *r, double seconds)
{
    if (r->round != h->count)
        return;
    if (!h->ring)
        h->ring = calloc(HISTORY_ROUNDS, sizeof *h->ring);
    CHECK(h->ring != NULL);
    if (!pace_is_local(h->pace) && ledger_epoch_steps(h->ledger))
        h->uneven_epochs =
            MAX(h->uneven_epochs, ledger_uneven_epochs(h->ledger, r->round, r->first));
    count_samples(h, r);
    bool loss = isfinite(r->totals.loss_sum);
    struct past *p = &h->ring[h->count++ % HISTORY_ROUNDS];
    h->first += h->count - h->first > HISTORY_ROUNDS;
    *p = (struct past){.first = r->first,
                       .samples = r->totals.samples,
                       .pass = r->pass,
                       .count = r->count,
                       .lr = r->lr,
                       .correct = r->totals.correct,
                       .checkpoint = r->flags & RECORD_CHECKPOINT,
                       .part = {-1, -1, -1, -1, -1},
                       .part_max = {-1, -1, -1, -1, -1},
                       .loss_sum = loss ? r->totals.loss_sum : 0,
                       .weight = loss ? record_weight(r) : 0,
                       .seconds = seconds};
    advance_mark(h, r, p);
    p->mark = h->now;
    if (p->checkpoint)
        keep_mark(h, &h->now);
    h->counts_correct = h->counts_correct || r->totals.correct > 0;
}

static void keep_checkpoint(struct history *h, const struct checkpoint_entry *e, uint64_t position)
{
    unsigned n = ARRAY_LEN(h->checkpoint);
    /* logged again for a late site, whose manifest must name the same position */
    if (h->checkpoint_count > 0 && e->step <= h->checkpoint[h->checkpoint_count - 1].step)
        return;
    keep_mark(h, mark_of(h, e->step)); /* that of a stop has no record that asks for it */
    if (h->checkpoint_count == n) {
        memmove(h->checkpoint, h->checkpoint + 1, (n - 1) * sizeof h->checkpoint[0]);
        h->checkpoint_count--;
    }
    h->checkpoint[h->checkpoint_count].step = e->step;
    h->checkpoint[h->checkpoint_count].generation = e->generation;
    h->checkpoint[h->checkpoint_count++].position = position;
}

uint64_t history_steps(const struct history *h, uint64_t version)
{
    if (h->own)
        return h->own_step;
    return pace_is_local(h->pace) ? pace_round(h->pace, h->ledger, version).first : version;
}

void history_entry(struct history *h, const struct log_entry *e, double seconds)
{
    h->own = h->own || (e->kind == LOG_JOB && e->u.job.own);
    if (h->own) {
        h->own_rounds += e->kind == LOG_COMMIT;
        h->generation = e->kind == LOG_VIEW ? e->u.view.generation : h->generation;
    } else if (e->kind == LOG_JOB && e->u.job.layout_hash) {
        h->plan = e->u.job;
        h->pace = e->u.job.pace;
        h->ledger = plan_ledger(&e->u.job);
    } else if (e->kind == LOG_COMMIT) {
        keep_commit(h, &e->u.record, seconds);
    } else if (e->kind == LOG_CHECKPOINT) {
        keep_checkpoint(h, &e->u.checkpoint, e->position);
    } else if (e->kind == LOG_VIEW) {
        if (e->u.view.generation != h->generation) {
            history_begin_at(h, e->u.view.base);
            keep_generation(h, &e->u.view);
        }
        h->generation = e->u.view.generation;
    }
}

/* What the committed records say was trained, against what the steps should have held: every sample
 * of a pass once. */
void history_ledger(const struct history *h, const struct msg_plan *plan, struct report *out)
{
    const struct sample_count *n = &h->samples;
    if (!plan->samples_per_pass || !plan->batch)
        return;
    uint64_t each = ledger_epoch_steps(plan_ledger(plan)), due = position_of(h, plan, h->count);
    out->have_ledger = true;
    out->passes = (plan_round(plan, h->count).first + each - 1) / each;
    out->missing = n->missing;
    out->duplicated = n->duplicated;
    if (n->known && n->end < due)
        out->missing += due - n->end;
    else if (n->known && n->from > due) /* the last gap reaches beyond what is due */
        out->missing -= MIN(n->from - due, n->missing);
}

uint32_t history_epoch(const struct history *h, const struct past *p)
{
    uint64_t more = h->pace.span_epochs ? (p->first + p->count - 1) / h->ledger.samples : 0;
    return p->pass + (uint32_t)more + 1;
}

double history_last_pass_loss(const struct history *h)
{
    return h->now.weight > 0 ? h->now.loss_sum / h->now.weight : NAN;
}

uint64_t history_samples(const struct history *h, const struct msg_plan *plan)
{
    const struct sample_count *n = &h->samples;
    if (!plan->batch || !plan->samples_per_pass)
        return 0;
    uint64_t end = n->known ? n->end : position_of(h, plan, h->count);
    return end + n->duplicated - MIN(n->missing, end);
}

/* ---- manifests ---- */
/* The phase that a checkpoint's last step was of. */
static const char *phase_of(const struct msg_plan *plan, uint64_t step)
{
    uint64_t first;
    const struct phase *phase = phases_find(&plan->phases, step > 0 ? step - 1 : 0, &first);
    return phase_name(phase ? phase->kind : PHASE_TRAIN);
}

static void fill_meta(const struct manifest_source *from, const struct checkpoint_entry *e,
                      struct ckpt_meta *m)
{
    const struct msg_plan *plan = from->plan;
    const struct history *h = from->history;
    struct optim_config optim = plan->optim;
    optim_declare(&optim, &from->declaration->optimizer);
    struct ledger_span next = plan_round(plan, e->step).samples;
    uint8_t digest[SHA256_BYTES];
    *m = (struct ckpt_meta){.generation = e->generation,
                            .step = e->step,
                            .pace = plan->pace,
                            .trained_steps = plan_steps(plan, e->step),
                            .seed = plan->seed,
                            .samples_per_pass = plan->samples_per_pass,
                            .pass = next.pass,
                            .position = next.first,
                            .slot_count = optim_slots(&optim),
                            .model_json = from->declaration->model,
                            .spec_yaml = from->spec_yaml};
    const struct mark *mark = mark_of(h, e->step);
    if (mark) {
        m->view = mark->view;
        m->past = mark->past;
    }
    for (unsigned i = 0; i < h->checkpoint_count; i++)
        if (h->checkpoint[i].step == e->step)
            m->log_position = h->checkpoint[i].position;
    snprintf(m->job_id, sizeof m->job_id, "%s", from->job_id);
    snprintf(m->phase, sizeof m->phase, "%s", phase_of(plan, e->step));
    m->limited_pruning =
        plan->phases.limited && e->step > 0 && phases_masked(&plan->phases, e->step - 1);
    snprintf(m->optimizer, sizeof m->optimizer, "%s", optim_name(&optim));
    for (unsigned k = 0; k < m->slot_count; k++)
        snprintf(m->slot_name[k], sizeof m->slot_name[k], "%s", optim_slot_name(&optim, k));
    snprintf(m->data_sha256, sizeof m->data_sha256, "%s", from->declaration->data_sha256);
    sha256_of(m->spec_yaml, strlen(m->spec_yaml), digest);
    hex_of(digest, sizeof digest, m->spec_sha256);
}

int history_manifest(const struct manifest_source *from, const struct checkpoint_entry *e,
                     char **text, size_t *size, struct err *err)
{
    struct ckpt_manifest *m = calloc(1, sizeof *m);
    CHECK(m != NULL);
    fill_meta(from, e, &m->meta);
    m->layout = from->declaration->layout;
    m->part_count = e->part_count;
    for (unsigned i = 0; i < e->part_count; i++) {
        m->part[i] =
            (struct ckpt_part){.index = e->part[i].shard, .size_bytes = e->part[i].size_bytes};
        memcpy(m->part[i].sha256, e->part[i].sha256, sizeof m->part[i].sha256);
    }
    m->part_of_block = calloc(m->layout.block_count, sizeof *m->part_of_block);
    CHECK(m->part_of_block != NULL);
    layout_shards(&m->layout, from->plan->shard_count, m->part_of_block);
    int rc = ckpt_manifest_encode(m, text, size, err);
    free(m->part_of_block);
    free(m);
    return rc;
}

/* ---- where the time went ---- */
static_assert((int)TIME_PARTS == (int)METRIC_PARTS && (int)TIME_CHECKPOINT == METRIC_PARTS - 1,
              "parts are told and written in one order");

void history_times(struct history *h, const struct step_times *t)
{
    struct past *p = history_round(h, t->round);
    if (!p)
        return;
    for (unsigned k = 0; k < TIME_CHECKPOINT; k++) {
        if (!(t->seconds[k] >= 0) || isinf(t->seconds[k]))
            continue;
        p->part[k] = p->part[k] < 0
                         ? t->seconds[k]
                         : p->part[k] + (t->seconds[k] - p->part[k]) / (float)(p->told + 1);
        p->part_max[k] = MAX(p->part_max[k], t->seconds[k]);
    }
    p->told += t->seconds[TIME_COMPUTE] >= 0;
    /* Every rank waits for the slowest copy. */
    if (t->seconds[TIME_CHECKPOINT] >= 0 && !isinf(t->seconds[TIME_CHECKPOINT]))
        p->part[TIME_CHECKPOINT] = p->part_max[TIME_CHECKPOINT] =
            MAX(p->part[TIME_CHECKPOINT], t->seconds[TIME_CHECKPOINT]);
}

static double part_or_nan(float seconds)
{
    return seconds >= 0 ? (double)seconds : NAN;
}

bool history_metric(const struct history *h, uint64_t round, struct metric *out)
{
    const struct past *p = history_round(h, round);
    if (!p || !p->samples)
        return false;
    *out = (struct metric){
        .step = history_steps(h, round + 1),
        .round = pace_is_local(h->pace) ? round + 1 : 0,
        .epoch = history_epoch(h, p),
        .samples = p->samples,
        .loss = p->weight > 0 ? p->loss_sum / p->weight : NAN,
        .lr = (double)p->lr,
        .accuracy = h->counts_correct ? (double)p->correct / (double)p->samples : NAN,
        .seconds = p->seconds};
    for (unsigned k = 0; k < TIME_PARTS; k++) {
        out->part[k] = part_or_nan(p->part[k]);
        out->part_max[k] = part_or_nan(p->part_max[k]);
    }
    if (!p->checkpoint && p->told && p->part[TIME_CHECKPOINT] < 0)
        out->part[TIME_CHECKPOINT] = out->part_max[TIME_CHECKPOINT] = 0;
    if (p->part[TIME_CHECKPOINT] > 0) { /* ranks saw it as waiting for the shards */
        out->part[TIME_BETWEEN] =
            fmax(out->part[TIME_BETWEEN] - (double)p->part[TIME_CHECKPOINT], 0);
        out->part_max[TIME_BETWEEN] =
            fmax(out->part_max[TIME_BETWEEN] - (double)p->part[TIME_CHECKPOINT], 0);
    }
    return true;
}
