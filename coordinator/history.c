/* What the log says, as manifests, metrics and the ledger need it. */
#include <errno.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "coordinator/shell.h"
#include "optim/optim.h"

void history_free(struct history *h)
{
    free(h->round);
    *h = (struct history){0};
}

static void make_room(struct history *h, uint64_t rounds)
{
    if (rounds <= h->room)
        return;
    uint64_t room = MAX(h->room * 2, rounds + 1024);
    struct past *more = realloc(h->round, room * sizeof *more);
    CHECK(more != NULL);
    h->round = more;
    h->room = room;
}

void history_begin_at(struct history *h, uint64_t base)
{
    make_room(h, base);
    if (base > h->count)
        memset(h->round + h->count, 0, (base - h->count) * sizeof *h->round);
    h->count = base;
    /* a rollback voids them */
    while (h->checkpoint_count > 0 && h->checkpoint[h->checkpoint_count - 1].step > base)
        h->checkpoint_count--;
}

static void keep_commit(struct history *h, const struct record *r, double seconds)
{
    if (r->round != h->count)
        return;
    make_room(h, h->count + 1);
    if (!pace_is_local(h->pace) && ledger_epoch_steps(h->ledger))
        h->uneven_epochs =
            MAX(h->uneven_epochs, ledger_uneven_epochs(h->ledger, r->round, r->first));
    bool loss = isfinite(r->totals.loss_sum);
    h->round[h->count++] = (struct past){.first = r->first,
                                         .samples = r->totals.samples,
                                         .pass = r->pass,
                                         .count = r->count,
                                         .view = r->view,
                                         .lr = r->lr,
                                         .correct = r->totals.correct,
                                         .checkpoint = r->flags & RECORD_CHECKPOINT,
                                         .part = {-1, -1, -1, -1, -1},
                                         .part_max = {-1, -1, -1, -1, -1},
                                         .loss_sum = loss ? r->totals.loss_sum : 0,
                                         .weight = loss ? record_weight(r) : 0,
                                         .seconds = seconds};
    if (r->totals.settings)
        h->round[h->count - 1].past =
            (struct ckpt_past){.skipped = r->skipped,
                               .norm = isfinite(r->norm) ? r->norm : -1,
                               .last_skipped = !!(r->flags & RECORD_SKIPPED)};
    h->counts_correct = h->counts_correct || r->totals.correct > 0;
}

static void keep_checkpoint(struct history *h, const struct checkpoint_entry *e, uint64_t position)
{
    unsigned n = ARRAY_LEN(h->checkpoint);
    /* logged again for a late site, whose manifest must name the same position */
    if (h->checkpoint_count > 0 && e->step <= h->checkpoint[h->checkpoint_count - 1].step)
        return;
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
    if (h->own) {
        h->own_rounds += e->kind == LOG_COMMIT;
        h->generation = e->kind == LOG_VIEW ? e->u.view.generation : h->generation;
    } else if (e->kind == LOG_JOB && e->u.job.layout_hash) {
        h->pace = e->u.job.pace;
        h->ledger = plan_ledger(&e->u.job);
    } else if (e->kind == LOG_COMMIT) {
        keep_commit(h, &e->u.record, seconds);
    } else if (e->kind == LOG_CHECKPOINT) {
        keep_checkpoint(h, &e->u.checkpoint, e->position);
    } else if (e->kind == LOG_VIEW) {
        if (e->u.view.generation != h->generation)
            history_begin_at(h, e->u.view.base);
        h->generation = e->u.view.generation;
    }
}

/* A round below a checkpoint of another log: that checkpoint's manifest says that every sample up
 * to it was trained. */
static struct past by_manifest(const struct history *h, const struct msg_plan *plan, uint64_t round)
{
    struct ledger ledger = plan_ledger(plan);
    ledger.uneven_epochs = MAX(ledger.uneven_epochs, h->uneven_epochs);
    struct ledger_span s = pace_round(plan->pace, ledger, round).samples;
    return (struct past){.first = s.first, .count = s.count, .pass = s.pass};
}

static struct past round_at(const struct history *h, const struct msg_plan *plan, uint64_t round)
{
    return h->round[round].samples ? h->round[round] : by_manifest(h, plan, round);
}

/* One pass, or its beginning: rounds [from, to), in which `due` samples from 0 on should have been
 * trained once each. A round may span passes; then its part in this one counts. */
static void count_pass(const struct history *h, const struct msg_plan *plan, uint32_t pass,
                       uint64_t from, uint64_t to, uint64_t due, struct report *out)
{
    uint64_t samples_per_pass = plan->samples_per_pass, begin = pass * samples_per_pass;
    uint8_t *seen = calloc(samples_per_pass, 1);
    CHECK(seen != NULL);
    for (uint64_t r = from; r < to; r++) {
        struct past round = round_at(h, plan, r);
        uint64_t first = round.pass * samples_per_pass + round.first, end = first + round.count;
        if (plan->pace.span_epochs) {
            first = MAX(first, begin);
            end = MIN(end, begin + samples_per_pass);
        }
        for (uint64_t i = first; i < end; i++) {
            bool belongs = i >= begin && i - begin < samples_per_pass;
            out->duplicated += !belongs || seen[i - begin];
            if (belongs)
                seen[i - begin] = 1;
        }
    }
    for (uint64_t i = 0; i < due; i++)
        out->missing += !seen[i];
    free(seen);
}

/* What the committed records say was trained, against what the steps should have held: every sample
 * of a pass once. */
void history_ledger(const struct history *h, const struct msg_plan *plan, struct report *out)
{
    if (!plan->samples_per_pass || !plan->batch)
        return;
    out->have_ledger = true;
    out->passes = out->missing = out->duplicated = 0;
    struct ledger ledger = plan_ledger(plan);
    struct round_steps next = plan_round(plan, h->count);
    for (uint64_t step = 0, each = ledger_epoch_steps(ledger); step < next.first; step += each) {
        bool whole = step + each <= next.first;
        uint64_t from = pace_rounds(plan->pace, ledger, step + 1) - 1,
                 to = whole ? pace_rounds(plan->pace, ledger, step + each) : h->count;
        count_pass(h, plan, (uint32_t)out->passes++, from, to,
                   whole ? plan->samples_per_pass : next.samples.first, out);
    }
}

uint32_t history_epoch(const struct history *h, const struct past *p)
{
    uint64_t more = h->pace.span_epochs ? (p->first + p->count - 1) / h->ledger.samples : 0;
    return p->pass + (uint32_t)more + 1;
}

double history_last_pass_loss(const struct history *h, const struct msg_plan *plan)
{
    double sum = 0, weight = 0;
    uint64_t end = plan->phases.count ? MIN(h->count, plan->phases.at[0].end) : h->count;
    for (uint64_t r = end; r-- > 0 && h->round[r].pass == h->round[end - 1].pass;) {
        sum += h->round[r].loss_sum;
        weight += h->round[r].weight;
    }
    return weight > 0 ? sum / weight : NAN;
}

uint64_t history_samples(const struct history *h, const struct msg_plan *plan)
{
    uint64_t samples = 0;
    for (uint64_t r = 0; r < h->count && plan->batch && plan->samples_per_pass; r++)
        samples += round_at(h, plan, r).count;
    return samples;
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
    if (e->step > 0 && e->step <= h->count) {
        m->view = h->round[e->step - 1].view;
        m->past = h->round[e->step - 1].past;
    }
    for (unsigned i = 0; i < h->checkpoint_count; i++)
        if (h->checkpoint[i].step == e->step)
            m->log_position = h->checkpoint[i].position;
    snprintf(m->job_id, sizeof m->job_id, "%s", from->job_id);
    snprintf(m->phase, sizeof m->phase, "%s", phase_of(plan, e->step));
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
_Static_assert((int)TIME_PARTS == (int)METRIC_PARTS && (int)TIME_CHECKPOINT == METRIC_PARTS - 1,
               "parts are told and written in one order");

void history_times(struct history *h, const struct step_times *t)
{
    if (t->round >= h->count || !h->round[t->round].samples)
        return;
    struct past *p = &h->round[t->round];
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
    const struct past *p = round < h->count ? &h->round[round] : NULL;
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

/* ---- metrics.jsonl: what the log says, cut at a rollback ---- */
static float told(double seconds)
{
    return isfinite(seconds) ? (float)seconds : -1;
}

double history_read_seconds(struct history *h, const char *path)
{
    char line[METRIC_LINE_BYTES];
    double newest = 0;
    struct metric m;
    FILE *f = fopen(path, "re");
    while (f && fgets(line, sizeof line, f)) {
        if (!metric_read(line, &m) || !isfinite(m.seconds))
            continue;
        newest = MAX(newest, m.seconds);
        uint64_t version = m.round ? m.round : m.step;
        if (version > h->count)
            continue;
        struct past *p = &h->round[version - 1];
        p->seconds = m.seconds;
        p->told = isfinite(m.part[TIME_COMPUTE]);
        for (unsigned k = 0; k < TIME_PARTS; k++) {
            p->part[k] = told(m.part[k]);
            p->part_max[k] = told(m.part_max[k]);
        }
        if (p->part[TIME_CHECKPOINT] > 0 && p->told) {
            p->part[TIME_BETWEEN] += p->part[TIME_CHECKPOINT];
            p->part_max[TIME_BETWEEN] += p->part[TIME_CHECKPOINT];
        }
    }
    if (f)
        fclose(f);
    for (uint64_t r = 1; r < h->count; r++) /* committed, and died before its line was written */
        h->round[r].seconds = MAX(h->round[r].seconds, h->round[r - 1].seconds);
    return newest;
}

int history_write_metrics(const struct history *h, const char *path, FILE **out, struct err *err)
{
    char *text = NULL;
    size_t size = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    struct metric m;
    struct metric_values values;
    FILE *before = fopen(path, "re");
    for (uint64_t r = 0; r < h->count; r++)
        if (history_metric(h, r, &m)) {
            metrics_values_of(before, m.step, &values);
            report_metric(f, &m, &values);
        }
    if (before)
        fclose(before);
    fclose(f);
    if (*out)
        fclose(*out);
    *out = NULL;
    int rc = fs_publish_file(&fs_real, path, text, size, err);
    free(text);
    TRY(rc);
    *out = fopen(path, "ae");
    return *out ? 0 : err_errno(err, errno, "cannot write %s", path);
}
