/* The samples, the ledger and the loss of the report, where the log does not have them all. */
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "coordinator/shell/shell.h"

/* A hub has no manifest before the last one, so sites send the summary with each checkpoint. */
#define SUMMARY_FILE "%s/state/summary.json"

void shell_hear_summary(struct shell *s, struct process_id who, const struct msg_saved *m)
{
    char path[700];
    struct summary heard;
    struct err err = ERR_INIT;
    if (!s->config.placement.hub || !shell_is_current(s, who) || !m->ok ||
        !summary_read(m->text, &heard) || m->step < core_own_checkpoint(s->core).step)
        return;
    snprintf(path, sizeof path, SUMMARY_FILE, s->run.path);
    if (fs_publish_file(&fs_real, path, m->text, strlen(m->text), &err) < 0)
        log_warn(&s->log, "%s", err.text);
}

void shell_recall_summary(struct shell *s)
{
    char path[700];
    void *text;
    size_t size;
    struct summary heard;
    snprintf(path, sizeof path, SUMMARY_FILE, s->run.path);
    if (fs_read_file(&fs_real, path, TEXT_LIMIT, &text, &size, &(struct err)ERR_INIT) < 0)
        return;
    if (summary_read(text, &heard) && heard.steps == s->saved.step)
        s->saved.summary = heard;
    free(text);
}

static bool has_saved_loss(const struct shell *s)
{
    return s->saved.summary.have_loss && s->saved.summary.steps == s->history.own_step;
}

void shell_forget_skips(struct shell *s, uint64_t after_step)
{
    const bool had_rollback = notices_drop(s->restarts, "rolled_back", after_step + 1);
    notices_drop(s->restarts, "partial_line", after_step + 1);
    if (notices_drop(s->restarts, "round_dropped", after_step + 1) || had_rollback)
        shell_event_at(s, EVENT_STEPS_REPEATED, "coordinator", after_step,
                       "rollbacks and dropped rounds after this step no longer count");
}

static bool has_undone_losses(const struct shell *s)
{
    const struct summary *saved = &s->saved.summary;
    if (saved->have_ledger && saved->steps == s->history.own_step && !saved->skipped)
        return false; /* the notice is of a step that was never sealed */
    return notices_have(s->restarts, "rolled_back") ||
           (notices_have(s->restarts, "round_dropped") && !has_saved_loss(s));
}

static double train_loss(const struct shell *s, bool is_running)
{
    const struct job_spec *spec = &s->job.spec;
    const struct metric_sums *sums = &shell_metrics_steps(s)->sums;
    double mean = sums->weight > 0 ? sums->loss_sum / sums->weight : NAN;
    if (spec->mode == MODE_TORCHRUN) /* its lines have only some losses, and no epochs */
        return NAN;
    if (has_saved_loss(s))
        mean = s->saved.summary.train_loss;
    if (!has_undone_losses(s))
        return mean;
    if (is_running) /* no step may wait while all lines are read */
        return NAN;
    metrics_kept_loss(s->run.path, (uint64_t)spec->between.every + spec->between.overlap, &mean);
    return mean;
}

/* Fills in the report's counts for an own loop. The script's own count is in its checkpoints.
 * Between them, the lines of the steps add up, if this directory has all of them. */
void shell_fill_own(const struct shell *s, struct report *r)
{
    const struct steps *st = shell_metrics_steps(s);
    const struct summary *saved = &s->saved.summary;
    if (!st->known) /* a new hub still waits for its sites */
        r->steps = MAX(r->steps, r->measured_from_step);
    bool current = saved->have && saved->steps == r->steps;
    r->samples = current ? saved->samples : r->measured_from_step ? 0 : steps_samples(st);
    /* A seal of local steps may come before the exchange that counts their samples. */
    if (r->samples && s->job.spec.between.mode == BETWEEN_LOCAL &&
        strcmp(r->status, "stopped") == 0)
        r->samples = MAX(r->samples, steps_samples(st));
    r->epochs = current ? saved->epochs : NAN;
    r->batch = saved->batch;
    r->split = times_split(shell_metrics_time_book(s), &s->job.spec, false);
    r->sources_json = saved->sources_json;
    r->have_ledger = saved->have_ledger;
    r->passes = saved->passes;
    r->missing = saved->missing;
    r->duplicated = saved->duplicated;
    r->skipped = saved->skipped;
    r->train_loss = train_loss(s, strcmp(r->status, "running") == 0);
    for (unsigned i = 0; s->core && i < r->site_count; i++)
        if (shell_visits(s, i) &&
            core_view(s->core)->gang[i].wanted) /* an MPI job has its own size */
            r->site[i].ranks = core_view(s->core)->gang[i].ranks;
}

static bool has_whole_loss(const struct shell *s)
{
    struct metric oldest;
    if (!s->history.own)
        return !s->history.loss_from;
    return has_saved_loss(s) || !metrics_oldest(s->run.path, &oldest) ||
           oldest.epoch != shell_metrics_steps(s)->sums.epoch;
}

/* Tells if the train loss lacks early steps. A checkpoint has no losses, so a run that resumes from
 * one alone lacks those before it. */
void shell_tell_partial_loss(struct shell *s, bool has_final_loss)
{
    char text[200];
    const struct history *h = &s->history;
    const uint64_t after = h->own ? shell_measured_from(s) : history_steps(h, h->loss_from);
    const struct notice notice = {"partial_loss", NULL, text, after};
    snprintf(text, sizeof text,
             "the train loss is the mean of the steps after step %llu only, because this run "
             "directory has no earlier losses",
             (unsigned long long)after);
    if (has_whole_loss(s))
        notices_drop(s->restarts, notice.kind, 0);
    else if (after && has_final_loss && notices_add(s->restarts, &notice))
        report_notice(s->events, "coordinator", &notice);
}

/* Tells if the samples of metrics.jsonl differ from the report's. The ranks name the site that a
 * line lacks, but a kill can lose their notice. Nor can they know that a line has samples which
 * they deal again. */
void shell_check_lines(struct shell *s)
{
    char text[280];
    const struct summary *saved = &s->saved.summary;
    const uint64_t lined = steps_samples(shell_metrics_steps(s));
    const struct notice notice = {"partial_line", NULL, text, saved->steps};
    if (!s->history.own || s->job.spec.mode == MODE_TORCHRUN || shell_measured_from(s) ||
        !saved->samples || saved->steps != s->history.own_step || lined == saved->samples)
        return;
    snprintf(text, sizeof text,
             "up to step %llu, metrics.jsonl has %llu samples, and the report has %llu. %s. Take "
             "the totals from the report",
             (unsigned long long)saved->steps, (unsigned long long)lined,
             (unsigned long long)saved->samples,
             lined < saved->samples ? "A line can lack some after a resume or the loss of a site"
                                    : "Samples that are dealt again can be in two lines");
    if (notices_add(s->restarts, &notice))
        report_notice(s->events, "coordinator", &notice);
}
