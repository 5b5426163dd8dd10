/* metrics.jsonl, RUN/tb, anomalies. The times of a round are told after its commit, when its ranks
 * have seen it published: its line waits for them, but not long, and never holds up a commit. */
#include "coordinator/shell/shell.h"

#include <errno.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

/* after the next commit: every rank that gave to it had told the one before */
#define WAIT_MS 300
#define WAIT_MAX_MS 5000
#define LEAD_MS 1000                  /* between two looks whether this coordinator still leads */
#define PLANNED_STEPS "viaduct.steps" /* a value of an own loop that is no metric */
#define LOST_SECONDS "viaduct.lost_seconds" /* likewise: what the newest restart repeats */
#define TRAINS_AGAIN "viaduct.trains_again" /* likewise: it has made its first step */
#define EVALUATES "viaduct.evaluates"       /* likewise: its model is in evaluation mode */

struct shell_metrics {
    FILE *file;             /* metrics.jsonl */
    bool has_met;           /* in the newest record */
    uint64_t restored_step; /* by the newest meeting */
    uint64_t lined_step;    /* the lines had reached it then */
    uint64_t written;       /* rounds that have their line */
    uint64_t measured_from; /* as in struct report */
    uint64_t led_ms;
    struct {
        uint64_t round, at_ms;
    } due[64];
    struct tb *tb; /* NULL: could not be opened; the run goes on without */
    struct anomaly anomaly;
    struct value_book values;
    bool has_values; /* the trainer has ever given one */
    struct busy busy;
    /* own loop */
    struct steps steps;
    struct time_book times;
    struct metric_values newest_values; /* of the last line in the file */
    struct metric_values kept_values;   /* of the line that the next one replaces */
    struct program program;
    uint64_t planned_steps;
    bool last; /* the script has left its loop */
};

struct shell_metrics *shell_metrics_new(void)
{
    struct shell_metrics *m = calloc(1, sizeof *m);
    CHECK(m != NULL);
    m->program.loss = m->program.lr = NAN;
    return m;
}

void shell_metrics_free(struct shell_metrics *m)
{
    values_free(&m->values);
    if (m->file)
        fclose(m->file);
    tb_close(m->tb);
    free(m);
}

/* Of this view's ranks; those of a gang that is about to be relaunched tell nothing. */
static unsigned ranks_of(const struct view *v)
{
    unsigned ranks = 0;
    for (unsigned i = 0; i < v->site_count; i++)
        ranks += v->gang[i].lanes.hi > v->gang[i].lanes.lo ? v->gang[i].ranks : 0;
    return ranks;
}

/* A coordinator that was stopped, and replaced meanwhile, must not append to its successor's
 * files. */
static bool may_write(struct shell *s)
{
    struct err err = ERR_INIT;
    uint64_t now = clock_now_ms();
    if (!s->metrics->file || s->superseded)
        return false;
    if (now - s->metrics->led_ms < LEAD_MS)
        return true;
    if (decision_log_sqlite.check_lead(s->db, &err) == ERR_CONFLICT)
        return false;
    s->metrics->led_ms = now;
    return true;
}

static uint64_t committed_ms(const struct shell *s, uint64_t round)
{
    unsigned at = round % ARRAY_LEN(s->metrics->due);
    return s->metrics->due[at].round == round ? s->metrics->due[at].at_ms : 0;
}

static bool whole(const struct shell *s, uint64_t round)
{
    const struct past *p = history_round(&s->history, round);
    return p->told >= ranks_of(core_view(s->core)) &&
           (!p->checkpoint || p->part[TIME_CHECKPOINT] >= 0);
}

/* Many programs measure once more after their last step. That belongs to the last line, which then
 * waits for the end of the run. */
static bool is_last(const struct shell *s, uint64_t round)
{
    enum core_phase phase = core_phase(s->core);
    return s->metrics->has_values && round + 1 == s->history.count &&
           (phase != CORE_RUNNING || s->history.count == core_plan(s->core)->rounds);
}

/* A round that takes long is the one whose times matter: as long as the next is not committed, a
 * rank may still be in the middle of it. */
static bool may_come(const struct shell *s, uint64_t round, uint64_t now)
{
    return s->history.count > round + 1 ? now - committed_ms(s, round + 1) < WAIT_MS
                                        : now - committed_ms(s, round) < WAIT_MAX_MS;
}

/* of a round; NAN: the one before it is not known */
static double round_seconds(const struct history *h, uint64_t round)
{
    const struct past *before = history_round(h, round - 1);
    return before ? history_round(h, round)->seconds - before->seconds : NAN;
}

/* A step in which the membership changed took its time for a reason that has events of its own. */
static double usual_step_seconds(const struct history *h, uint64_t round)
{
    const struct past *before = history_round(h, round - 1);
    bool same_view = before && history_round(h, round)->mark.view == before->mark.view;
    double steps = (double)(history_steps(h, round + 1) - history_steps(h, round));
    return same_view ? round_seconds(h, round) / steps : NAN;
}

static void look_for_anomalies(struct shell *s, const struct metric *m, double step_seconds)
{
    struct anomaly_seen seen;
    char text[200];
    const double value[ANOMALY_KINDS] = {[ANOMALY_LOSS] = m->loss,
                                         [ANOMALY_STEP_SECONDS] = step_seconds};
    for (unsigned kind = 0; kind < ANOMALY_KINDS; kind++)
        if (anomaly_see(&s->metrics->anomaly, (enum anomaly_kind)kind, value[kind], &seen)) {
            shell_scrape_anomaly(s, (enum anomaly_kind)kind);
            report_anomaly(s->events, m->step, (enum anomaly_kind)kind, &seen, text);
            log_info(&s->log, "anomaly (step %llu): %s", (unsigned long long)m->step, text);
        }
}

static void to_tensorboard(struct shell *s, const struct metric *m,
                           const struct metric_values *values)
{
    if (s->metrics->tb)
        tb_line(s->metrics->tb, m, values);
}

static void flush_tensorboard(struct shell *s)
{
    if (!s->metrics->tb || tb_flush(s->metrics->tb))
        return;
    log_warn(&s->log, "cannot write TensorBoard events; the run continues without them");
    tb_close(s->metrics->tb);
    s->metrics->tb = NULL;
}

/* ---- own loop ---- */
/* At the end: what came after the last line, such as a last evaluation or a skipped batch. */
static void amend_own(struct shell *s)
{
    struct shell_metrics *to = s->metrics;
    struct steps *st = &to->steps;
    struct metric m = st->written;
    struct metric_values late, values = to->newest_values;
    struct err err = ERR_INIT;
    values_close_all(&to->values, to->last ? m.step : m.step - 1, &late);
    m.samples += to->last ? st->skipped_samples : 0;
    if (late.count == 0 && m.samples == st->written.samples)
        return;
    st->step = m.step - 1;
    st->known = true;
    if (steps_cut(st, s->run.path, &to->newest_values, &err) < 0) {
        log_warn(&s->log, "%s", err.text);
        return;
    }
    const struct metric before = m;
    program_fill_line(&to->program, &late, &m);
    metric_values_renew(&values, &late);
    report_metric(to->file, &m, &values);
    shell_scrape_metric(s, &m, &late);
    steps_written(st, &m);
    st->step = m.step;
    st->newest = m;
    m.loss = isnan(before.loss) ? m.loss : NAN; /* else TensorBoard has it */
    m.lr = isnan(before.lr) ? m.lr : NAN;
    for (unsigned k = 0; k < METRIC_PARTS; k++)
        m.part[k] = NAN;
    to->newest_values = values;
    to_tensorboard(s, &m, &late);
    flush_tensorboard(s);
}

static void tell_overhead(struct shell *s, uint64_t step)
{
    struct msg_notice notice = {.kind = "overhead", .step = step};
    if (overhead_notice(&s->metrics->times.overhead, &s->job.spec, step, notice.text))
        shell_notice(s, (struct process_id){.role = ROLE_COORDINATOR}, &notice);
}

/* Values that come after their line go into the next. A script's steps take very different times,
 * with its evaluations in them, so only the loss can be an anomaly. */
static void write_own(struct shell *s, bool all)
{
    struct shell_metrics *to = s->metrics;
    struct steps *st = &to->steps;
    struct metric_values values;
    uint64_t now = s->loop ? loop_now_ms(s->loop) : 0, before = st->written.step;
    if (!may_write(s))
        return;
    for (const struct due_line *due; (due = steps_due(st));) {
        if (!all && st->count < STEPS_DUE && now - due->at_ms < WAIT_MS)
            break;
        struct metric m = due->metric;
        m.seconds = MAX(m.seconds, st->written.seconds); /* one from the log has none */
        if (s->job.spec.mode == MODE_TORCHRUN) {
            m.epoch = 0;
            m.lr = NAN;
        }
        times_of_line(&to->times, &s->job.spec, &m);
        values_close_all(&to->values, m.step - 1, &values);
        program_fill_line(&to->program, &values, &m);
        metric_values_renew(&to->kept_values, &values);
        values = to->kept_values;
        to->kept_values.count = 0;
        report_metric(to->file, &m, &values);
        shell_scrape_metric(s, &m, &values);
        to->newest_values = values;
        to_tensorboard(s, &m, &values);
        look_for_anomalies(s, &m, NAN);
        steps_written(st, &m);
        steps_next(st);
    }
    if (st->written.step != before) {
        flush_tensorboard(s);
        tell_overhead(s, st->written.step);
    }
    if (all && st->written.step)
        amend_own(s);
}

void shell_metrics_replayed(struct shell *s, const struct record *r)
{
    steps_record(&s->metrics->steps, r, 0, 0);
    s->metrics->last = r->flags & RECORD_LAST;
}

static void cut_lines_after(struct shell *s, uint64_t step)
{
    struct err err = ERR_INIT;
    steps_move_to(&s->metrics->steps, step);
    s->metrics->kept_values.count = 0;
    if (shell_metrics_cut(s, &err) < 0)
        log_warn(&s->log, "%s", err.text);
}

void shell_metrics_go_back(struct shell *s, uint64_t step)
{
    shell_forget_skips(s, step);
    site_time_go_back(s->run.path, step);
    cut_lines_after(s, step);
}

/* The record that shows a way back tells the step of a restored state, maybe without some sites.
 * But if a single site with local steps has no state, that record already ends a repeated round. */
static void go_back_with(struct shell *s, const struct record *r, double seconds, uint64_t now_ms)
{
    struct shell_metrics *to = s->metrics;
    const uint64_t step = r->totals.own.step;
    shell_metrics_go_back(s, step);
    const bool may_repeat =
        s->job.spec.between.mode == BETWEEN_LOCAL && job_training_sites(&s->job.spec) == 1;
    const bool keeps_line = !may_repeat && to->steps.newest.step == step;
    if (keeps_line || s->job.spec.mode == MODE_TORCHRUN || step <= to->measured_from ||
        !(r->totals.samples || r->totals.weight > 0))
        return;
    struct metric_values kept = to->newest_values;
    kept.count = to->steps.written.step == step ? kept.count : 0;
    cut_lines_after(s, step - 1);
    to->kept_values = kept;
    (void)steps_record(&to->steps, r, seconds, now_ms);
}

/* The first record after a meeting has that step. seconds: of a line that this record has made. */
static void note_restored_step(struct shell_metrics *m, const struct record *r, double seconds)
{
    const struct steps *st = &m->steps;
    if (m->has_met) {
        const uint64_t lined = st->newest.seconds == seconds ? st->step_before : st->newest.step;
        m->lined_step = MAX(lined, m->measured_from);
        m->restored_step = r->totals.own.step;
    }
    m->has_met = r->totals.own.flags & OWN_MEETS;
}

bool shell_metrics_lacked(const struct shell *s, uint64_t step)
{
    return s->metrics->lined_step < step && step <= s->metrics->restored_step;
}

uint64_t shell_measured_from(const struct shell *s)
{
    return s->metrics->file ? s->metrics->measured_from : restarts_measured_from(s->restarts);
}

int64_t shell_metrics_step(struct shell *s, const struct record *r)
{
    struct steps *st = &s->metrics->steps;
    uint64_t now = loop_now_ms(s->loop);
    double seconds = s->seconds_before + (double)(now - s->started_ms) / 1e3,
           before = shell_has_committed(s) ? st->newest.seconds : NAN;
    if (!st->known && !st->written.step) /* each site that joins may know of a later step */
        st->base = s->metrics->measured_from = MAX(st->base, core_takeover(s->core)->step);
    int64_t moved = steps_record(st, r, seconds, now);
    if (st->known)
        s->metrics->measured_from = MIN(s->metrics->measured_from, st->step);
    s->metrics->last = r->flags & RECORD_LAST;
    if (moved > 0)
        shell_scrape_steps(s, (uint64_t)moved, r->totals.samples,
                           (seconds - before) / (double)moved);
    if (moved < 0)
        go_back_with(s, r, seconds, now);
    note_restored_step(s->metrics, r, seconds);
    write_own(s, false);
    shell_resolve_notices(s, moved > 0);
    return moved;
}

const struct steps *shell_metrics_steps(const struct shell *s)
{
    return &s->metrics->steps;
}

const struct program *shell_program(const struct shell *s)
{
    return &s->metrics->program;
}

const struct time_book *shell_metrics_time_book(const struct shell *s)
{
    return &s->metrics->times;
}

uint64_t shell_planned_steps(const struct shell *s)
{
    const struct msg_plan *p = s->core ? core_plan(s->core) : &s->config.placement.plan;
    if (!s->history.own)
        return plan_steps(p, p->rounds);
    if (s->metrics->planned_steps)
        return s->metrics->planned_steps;
    uint64_t told_before = s->fresh ? 0 : restarts_planned_before(s->restarts);
    return told_before ? told_before : s->job.spec.steps;
}

static void take_own_value(struct shell *s, struct process_id who, const struct given_value *v)
{
    if (s->job.spec.mode == MODE_TORCHRUN &&
        program_take(&s->metrics->program, who.site, v, loop_now_ms(s->loop)))
        return;
    if (strcmp(v->name, LOST_SECONDS) == 0) {
        if (restarts_added(s->restarts))
            restarts_lost_seconds(s->restarts, v->value);
    } else if (strcmp(v->name, TRAINS_AGAIN) == 0) {
        restarts_train_again(s->restarts, loop_now_ms(s->loop));
    } else if (strcmp(v->name, EVALUATES) == 0) {
        core_note_evaluation(s->core, who.site);
    } else if (strcmp(v->name, PLANNED_STEPS) != 0) {
        values_take(&s->metrics->values, who, v);
    } else if (v->value >= 0 && v->value < (double)OWN_ROUNDS &&
               (uint64_t)v->value != s->metrics->planned_steps) {
        s->metrics->planned_steps = (uint64_t)v->value;
        shell_report_soon(s);
    }
}

/* Of an unchanged program only the first rank of each site tells, since it talks to the others. */
static void take_own_times(struct shell *s, struct process_id who, const struct msg_times *m)
{
    const struct view *v = core_view(s->core);
    unsigned ranks = s->job.spec.mode == MODE_TORCHRUN
                         ? (unsigned)__builtin_popcountll(view_working_lanes(v))
                         : ranks_of(v);
    for (unsigned i = 0; i < m->count; i++)
        times_take(&s->metrics->times, &s->job.spec, who.site, ranks, &m->step[i]);
    shell_note_steps(s, who, m);
}

/* ---- all runs ---- */
void shell_metrics_write(struct shell *s, bool all)
{
    if (s->history.own) {
        write_own(s, all);
        return;
    }
    struct metric m;
    struct metric_values values;
    uint64_t now = s->loop ? loop_now_ms(s->loop) : 0, before = s->metrics->written;
    if (!may_write(s))
        return;
    for (uint64_t r = MAX(before, s->history.first); r < s->history.count; r++) {
        bool waits = (!whole(s, r) && may_come(s, r, now)) || is_last(s, r);
        if (waits && !all)
            break;
        s->metrics->written = r + 1;
        values_close(&s->metrics->values, r, &values);
        if (!history_metric(&s->history, r, &m))
            continue;
        report_metric(s->metrics->file, &m, &values);
        shell_scrape_metric(s, &m, &values);
        to_tensorboard(s, &m, &values);
        look_for_anomalies(s, &m, usual_step_seconds(&s->history, r));
    }
    if (s->metrics->written != before)
        flush_tensorboard(s);
}

static void open_tensorboard(struct shell *s, uint64_t step)
{
    struct err err = ERR_INIT;
    struct timespec t;
    clock_gettime(CLOCK_REALTIME, &t);
    double wall_at_zero = (double)t.tv_sec + (double)t.tv_nsec / 1e9 - s->seconds_before -
                          (double)(loop_now_ms(s->loop) - s->started_ms) / 1e3;
    tb_close(s->metrics->tb);
    s->metrics->tb = NULL;
    if (tb_follow(s->run.path, step, wall_at_zero, &s->metrics->tb, &err) < 0)
        log_warn(&s->log, "cannot write TensorBoard events: %s", err.text);
    flush_tensorboard(s);
}

static int cut_own(struct shell *s, struct metric *last, struct err *err)
{
    struct shell_metrics *to = s->metrics;
    values_forget_above(&to->values, to->steps.step);
    times_go_back(&to->times, to->steps.step);
    if (!to->file && s->fresh)
        to->steps.base = s->config.checkpoint.step;
    TRY(steps_cut(&to->steps, s->run.path, &to->newest_values, err));
    *last = to->steps.written;
    to->program.loss = last->step ? last->loss : NAN;
    to->program.lr = last->step ? last->lr : NAN;
    if (!to->file && !to->steps.newest.step)
        to->steps.base = to->measured_from = MAX(to->steps.base, to->measured_from);
    return 0;
}

static int cut_rounds(struct shell *s, struct metric *last, struct err *err)
{
    struct shell_metrics *to = s->metrics;
    const struct history *h = &s->history;
    TRY(metrics_cut(s->run.path, history_steps(h, h->count), last, NULL, err));
    to->written = MIN(last->round ? last->round : last->step, h->count);
    if (!last->step)
        to->measured_from = history_steps(h, h->first);
    if (h->count)
        values_forget_above(&to->values, h->count - 1);
    else
        values_forget(&to->values);
    /* the log has no times */
    for (uint64_t r = MAX(to->written, h->first + 1) - 1; r < h->count; r++)
        history_round(h, r)->seconds = fmax(history_round(h, r)->seconds, last->seconds);
    return 0;
}

int shell_metrics_cut(struct shell *s, struct err *err)
{
    char path[700];
    struct metric last;
    struct shell_metrics *to = s->metrics;
    anomaly_forget(&to->anomaly);
    to->measured_from = shell_measured_from(s);
    TRY((s->history.own ? cut_own : cut_rounds)(s, &last, err));
    open_tensorboard(s, last.step);
    snprintf(path, sizeof path, "%s/metrics.jsonl", s->run.path);
    if (to->file)
        fclose(to->file);
    to->file = fopen(path, "ae");
    if (!to->file)
        return err_errno(err, errno, "cannot write %s", path);
    if (!s->history.own)
        shell_metrics_write(s, true);
    return 0;
}

void shell_metrics_sync(struct shell *s)
{
    if (s->metrics->file && fdatasync(fileno(s->metrics->file)) < 0)
        log_warn(&s->log, "cannot sync metrics.jsonl: %s", strerror(errno));
}

void shell_metrics_committed(struct shell *s, uint64_t round)
{
    unsigned at = round % ARRAY_LEN(s->metrics->due);
    s->metrics->due[at].round = round;
    s->metrics->due[at].at_ms = loop_now_ms(s->loop);
    if (round > s->metrics->written + FOLD_ENTRIES / 2) /* before they leave the history */
        shell_metrics_write(s, false);
}

/* False: a shard told how long a checkpoint took. */
static bool take_busy(struct shell *s, struct process_id who, const struct step_times *t)
{
    double computed = (double)t->seconds[TIME_COMPUTE], waited = (double)t->seconds[TIME_DATA];
    if (who.role != ROLE_WORKER || !(computed >= 0))
        return false;
    uint64_t steps =
        history_steps(&s->history, t->round + 1) - history_steps(&s->history, t->round);
    busy_take(&s->metrics->busy, core_view(s->core), loop_now_ms(s->loop), who, steps,
              computed + MAX(waited, 0.0));
    return true;
}

void shell_metrics_times(struct shell *s, struct process_id who, const struct msg_times *m)
{
    uint32_t busy_us[SITES_LIMIT];
    bool computed = false;
    if (s->history.own && who.role == ROLE_WORKER && shell_is_current(s, who))
        take_own_times(s, who, m);
    if (s->history.own || m->generation != core_view(s->core)->generation)
        return;
    for (unsigned i = 0; i < m->count; i++) {
        history_times(&s->history, &m->step[i]);
        computed = take_busy(s, who, &m->step[i]) || computed;
    }
    shell_metrics_write(s, false);
    if (computed &&
        busy_whole(&s->metrics->busy, core_view(s->core), loop_now_ms(s->loop), busy_us))
        core_on_busy(s->core, loop_now_ms(s->loop), busy_us, s->out);
}

void shell_metrics_values(struct shell *s, struct process_id who, const struct msg_values *m)
{
    s->metrics->values.ranks = job_ranks(&s->job.spec);
    for (unsigned i = 0; s->history.own && shell_is_current(s, who) && i < m->count; i++)
        take_own_value(s, who, &m->value[i]);
    if (s->history.own || m->generation != core_view(s->core)->generation)
        return;
    s->metrics->has_values = true;
    for (unsigned i = 0; i < m->count; i++)
        if (m->value[i].round >= s->metrics->written)
            values_take(&s->metrics->values, who, &m->value[i]);
}
