/* What people are told: events, the answer to `status`, report.json. */
#include "lib/base/security/patterns.h"
#include "coordinator/shell/shell.h"

#include <inttypes.h>
#include <math.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define SCRIPTS_MS 5000
#define WINDOW_MS 5000
#define TOPOLOGY_MS 10000

/* What the processes of one place have sent to other sites. who: the newest, and `before` is of
 * the others. first: what they had sent when they were first heard; rates count from there. */
struct wan {
    struct process_id who;
    uint64_t bytes, first, before;
};
struct shell_report {
    struct report values;
    bool due;          /* before its time */
    bool page_is_ours; /* and not that of an earlier end */
    uint64_t unlogged_rounds;
    /* topology.json as last written: when, of which view, with what was sent */
    struct {
        uint64_t at_ms, sent_before[SITES_LIMIT];
        uint32_t view;
        bool sent_known;
    } topology;
    struct wan *wan;
    unsigned wan_count, wan_room;
    /* of this start; samples: after its first commit */
    uint64_t first_commit_ms, last_commit_ms, samples_here;
    uint64_t scripts_checked_ms;
    uint64_t first_step; /* own loop: of the first commit */
    struct {
        uint64_t ms, samples;
    } round; /* the newest, when it has local steps and took long; else ms is 0 */
    struct {
        uint64_t ms, samples, wan;
    } window[64]; /* for rates */
    unsigned window_count;
};

struct shell_report *shell_report_new(void)
{
    struct shell_report *r = calloc(1, sizeof *r);
    CHECK(r != NULL);
    return r;
}

void shell_report_free(struct shell_report *r)
{
    free(r->wan);
    free(r);
}

void shell_report_open(struct shell *s)
{
    struct report *r = &s->report->values;
    uint8_t digest[SHA256_BYTES];
    r->name = s->job.spec.name;
    r->site_count = s->job.spec.site_count;
    r->mode = s->job.spec.mode;
    r->lanes = s->job.spec.lanes;
    for (uint32_t i = 0; i < s->job.spec.site_count; i++) {
        r->site[i].name = s->job.spec.sites[i].name;
        r->site[i].ranks = s->job.spec.sites[i].ranks;
        s->report->topology.sent_before[i] = topology_sent_before(s->run.path, r->site[i].name);
    }
    sha256_of(s->job.resolved_yaml, strlen(s->job.resolved_yaml), digest);
    hex_of(digest, sizeof digest, r->spec_sha256);
}

void shell_who(const struct shell *s, struct process_id who, char out[120])
{
    static const char *const words[] = {"",   "coordinator", "agent", "worker",
                                        "ps", "export",      "cli",   "join"};
    const char *site = who.site < s->job.spec.site_count ? s->job.spec.sites[who.site].name : "?";
    if (who.role == ROLE_NONE || who.role == ROLE_COORDINATOR || who.role >= ARRAY_LEN(words))
        snprintf(out, 120, "coordinator");
    else
        snprintf(out, 120, "%s %.80s/%u", words[who.role], site, who.index);
}

void shell_event(struct shell *s, const char *kind, const char *who, uint64_t version,
                 const char *fmt, ...)
{
    char text[TEXT_LIMIT];
    va_list args;
    va_start(args, fmt);
    vsnprintf(text, sizeof text, fmt, args);
    va_end(args);
    shell_event_at(s, kind, who, history_steps(&s->history, version), text);
}

void shell_event_at(struct shell *s, const char *kind, const char *who, uint64_t step,
                    const char *text)
{
    char masked[2 * TEXT_LIMIT];
    snprintf(masked, sizeof masked, "%s", text);
    report_event(s->events, kind, who, step, patterns_mask_text(s->log.mask, masked));
    bool own = strcmp(who, "coordinator") == 0; /* whose log it is anyway */
    log_at(&s->log, event_is_warning(kind) ? LOG_WARN : LOG_INFO, "%s%s%s (step %llu): %s", kind,
           own ? "" : ": ", own ? "" : who, (unsigned long long)step, text);
}

/* ---- rates ---- */
void shell_report_committed(struct shell *s, const struct record *r)
{
    uint64_t now = loop_now_ms(s->loop), took_ms = now - s->report->last_commit_ms;
    bool is_long = s->report->last_commit_ms && took_ms > WINDOW_MS / 4;
    s->report->round.ms =
        is_long && (s->history.own || pace_is_local(s->history.pace)) ? took_ms : 0;
    s->report->round.samples = r->totals.samples;
    if (shell_program(s)->is_starting || shell_program(s)->starting_ms > s->report->last_commit_ms)
        s->report->first_commit_ms = 0; /* the pause of a restart is no part of a step */
    if (!s->report->first_commit_ms || r->totals.own.step < s->report->first_step)
        s->report->first_step = r->totals.own.step;
    if (!s->report->first_commit_ms)
        s->report->first_commit_ms = now;
    else
        s->report->samples_here += r->totals.samples;
    s->report->last_commit_ms = now;
}

bool shell_has_committed(const struct shell *s)
{
    return s->report->first_commit_ms != 0;
}

void shell_wan_heard(struct shell *s, struct process_id who, uint64_t sent_bytes)
{
    struct shell_report *r = s->report;
    unsigned at = 0; /* they are sorted */
    for (unsigned end = r->wan_count, middle; at < end;)
        if (shell_process_key(r->wan[middle = (at + end) / 2].who) < shell_process_key(who))
            at = middle + 1;
        else
            end = middle;
    if (at < r->wan_count && shell_process_key(r->wan[at].who) == shell_process_key(who)) {
        struct wan *w = &r->wan[at];
        if (who.instance > w->who.instance)
            *w = (struct wan){who, w->bytes, w->first + sent_bytes, w->bytes};
        if (who.instance == w->who.instance)
            w->bytes = MAX(w->bytes, w->before + sent_bytes);
        return;
    }
    if (r->wan_count == r->wan_room) {
        r->wan_room = r->wan_room ? r->wan_room * 2 : 64;
        r->wan = realloc(r->wan, r->wan_room * sizeof *r->wan);
        CHECK(r->wan != NULL);
    }
    memmove(r->wan + at + 1, r->wan + at, (r->wan_count++ - at) * sizeof *r->wan);
    r->wan[at] = (struct wan){who, sent_bytes, sent_bytes, 0};
}

static uint64_t wan_bytes(const struct shell *s, bool since_heard)
{
    uint64_t sum = 0;
    for (unsigned i = 0; i < s->report->wan_count; i++)
        sum += s->report->wan[i].bytes - (since_heard ? s->report->wan[i].first : 0);
    return sum;
}

static bool trains(struct process_id who)
{
    return who.role == ROLE_WORKER || who.role == ROLE_PS;
}

double shell_wan_sent(const struct shell *s, unsigned site)
{
    uint64_t sum = 0;
    bool known = false;
    for (unsigned i = 0; i < s->report->wan_count; i++)
        if (s->report->wan[i].who.site == site) {
            sum += s->report->wan[i].bytes - s->report->wan[i].first;
            known = known || trains(s->report->wan[i].who);
        }
    return known ? (double)sum : NAN;
}

/* Whether anyone who trains has said what it sent. */
static bool wan_known(const struct shell *s)
{
    for (unsigned i = 0; i < s->report->wan_count; i++)
        if (trains(s->report->wan[i].who))
            return true;
    return false;
}

void shell_sample(struct shell *s)
{
    uint64_t now = loop_now_ms(s->loop);
    if (!s->ending && now - s->report->scripts_checked_ms >= SCRIPTS_MS) {
        s->report->scripts_checked_ms = now;
        shell_check_scripts(s);
    }
    while (s->report->window_count > 1 &&
           (now - s->report->window[0].ms > WINDOW_MS ||
            s->report->window_count == ARRAY_LEN(s->report->window))) {
        memmove(s->report->window, s->report->window + 1,
                sizeof s->report->window - sizeof s->report->window[0]);
        s->report->window_count--;
    }
    s->report->window[s->report->window_count].ms = now;
    s->report->window[s->report->window_count].samples = s->report->samples_here;
    s->report->window[s->report->window_count++].wan = wan_bytes(s, true);
}

static void rates(const struct shell *s, double *samples, double *wan)
{
    *samples = 0;
    *wan = NAN;
    if (s->report->window_count < 2)
        return;
    unsigned last = s->report->window_count - 1;
    double seconds = (double)(s->report->window[last].ms - s->report->window[0].ms) / 1e3;
    if (seconds <= 0)
        return;
    *samples = (double)(s->report->window[last].samples - s->report->window[0].samples) / seconds;
    if (s->report->round.ms) { /* the window may hold one commit, or none */
        uint64_t since_ms = loop_now_ms(s->loop) - s->report->last_commit_ms;
        *samples = (double)s->report->round.samples * 1e3 /
                   (double)MAX(s->report->round.ms, s->history.own ? 0 : since_ms);
    }
    if (wan_known(s))
        *wan = (double)(s->report->window[last].wan - s->report->window[0].wan) / seconds;
}

/* ---- status ---- */
struct text {
    char *at;
    size_t size, n;
};

static void add(struct text *t, const char *fmt, ...) __attribute__((format(printf, 2, 3)));
static void add(struct text *t, const char *fmt, ...)
{
    va_list args;
    va_start(args, fmt);
    int n = vsnprintf(t->at + t->n, t->size - t->n, fmt, args);
    va_end(args);
    if (n > 0)
        t->n = MIN(t->n + (size_t)n, t->size - 1);
}

static void add_number(struct text *t, const char *key, double v)
{
    if (isfinite(v))
        add(t, "\"%s\":%.9g,", key, v);
    else
        add(t, "\"%s\":null,", key);
}

static void add_site(const struct shell *s, struct text *t, unsigned site)
{
    struct site_up is = shell_site_up(s, site);
    char name[140], file[2 * WAITS_FOR_BYTES + 2];
    json_quote(name, sizeof name, s->job.spec.sites[site].name);
    add(t, "%s{\"name\":%s,\"ranks\":%u,\"up\":%u,\"shards\":%u,\"shards_up\":%u", site ? "," : "",
        name, core_view(s->core)->gang[site].ranks, is.ranks, is.shards, is.shards_up);
    if (pace_is_local(core_plan(s->core)->pace)) {
        static const char *const words[] = {"idle",      "starting", "fetching",
                                            "computing", "waiting",  "exchanging"};
        struct site_progress p = core_site_progress(s->core, site);
        add(t, ",\"activity\":\"%s\",\"local_step\":%u", words[p.activity], p.steps);
    }
    if (core_waiting_ms(s->core, site))
        add(t, ",\"waited_seconds\":%" PRIu64, core_waiting_ms(s->core, site) / 1000);
    if (json_quote(file, sizeof file, shell_waits_for(s, site)) > 2)
        add(t, ",\"waits_for\":%s", file);
    const int64_t rank = program_awaited_rank(shell_program(s), site, loop_now_ms(s->loop));
    if (rank >= 0 && core_phase(s->core) < CORE_DONE)
        add(t, ",\"awaited_rank\":%" PRId64, rank);
    if (s->history.own) {
        struct site_wait w = core_site_wait(s->core, site);
        add(t, ",");
        add_number(t, "wait_seconds", w.left_ms == WAIT_FOREVER_MS ? NAN : (double)w.left_ms / 1e3);
        add(t, "\"takes_part\":%s,\"away\":%s,\"awaited\":%s", w.has_lane ? "true" : "false",
            w.away ? "true" : "false", w.awaited ? "true" : "false");
    }
    add(t, "}");
}

static void add_cause(struct text *t, const char *key, const char *text)
{
    char quoted[2 * TEXT_LIMIT];
    json_quote(quoted, sizeof quoted, text);
    if (*text)
        add(t, "\"%s\":%s,", key, quoted);
}

/* A site that a resume has outdated cannot come back with its old command. */
static void add_waiting(const struct shell *s, struct text *t)
{
    char text[TEXT_LIMIT] = "";
    struct text names = {.at = text, .size = sizeof text};
    unsigned ranks = 0, sites = s->config.placement.hub ? s->job.spec.site_count : 0;
    for (unsigned i = 0; i < sites; i++)
        ranks += shell_site_up(s, i).ranks;
    for (unsigned i = 0; i < sites; i++) {
        const char *name = s->job.spec.sites[i].name;
        if ((!ranks || core_site_wait(s->core, i).awaited) && enrol_is_outdated(s->run.path, name))
            add(&names, "%s%s.token",
                names.n ? ", "
                        : "the resume changed the spec; join with the same --dir and the new token "
                          "from the run's state/tokens: ",
                name);
    }
    add_cause(t, "waiting", !names.n && core_is_waiting(s->core) ? s->last_wait : text);
}

static void add_checkpoint(const struct shell *s, struct text *t)
{
    if (!s->saved.have) {
        add(t, "\"checkpoint\":null,");
        return;
    }
    add(t, "\"checkpoint\":{\"path\":\"%s\",\"step\":%" PRIu64 ",", s->saved.path,
        shell_saved_step(s));
    add(t, "\"replicas\":%u,", s->job.spec.checkpoint_replicas);
    char stores[STORES_JSON_BYTES];
    const char *doubt = shell_checkpoint_doubt(s);
    if (s->job.spec.checkpoint_to_count &&
        *stores_json(s->run.path, s->saved.path, shell_saved_step(s),
                     (unsigned)__builtin_popcountll(s->saved.sites), doubt, stores))
        add(t, "%.*s,", (int)strlen(stores) - 2, stores + 1);
    add_cause(t, "doubt", doubt ? doubt : "");
    add(t, "\"verified_sites\":[%s", doubt ? "],\"copied_sites\":[" : "");
    for (unsigned i = 0, n = 0; i < s->job.spec.site_count; i++)
        if (s->saved.sites >> i & 1)
            add(t, "%s\"%s\"", n++ ? "," : "", s->job.spec.sites[i].name);
    add(t, "]},");
}

const char *shell_outcome(const struct shell *s)
{
    if (!s->core || core_phase(s->core) == CORE_FAILED || s->exit_code != 0)
        return "failed";
    if (core_phase(s->core) != CORE_DONE)
        return "running";
    return s->end_why == STOP_FINISHED ? "completed" : "stopped";
}

/* The time that is left goes by the mean step of this start, evaluations included. */
static void add_own_progress(const struct shell *s, struct text *t, double rate)
{
    const struct shell_report *r = s->report;
    const struct metric *m = &shell_metrics_steps(s)->newest;
    uint64_t step = core_step(s->core), steps = shell_planned_steps(s);
    char lr[NUMBER_TEXT_BYTES];
    bool timed = step > r->first_step && r->last_commit_ms > r->first_commit_ms && steps >= step;
    bool known = m->step && s->job.spec.mode != MODE_TORCHRUN;
    const struct time_split split = times_split(shell_metrics_time_book(s), &s->job.spec, true);
    char parts[TIME_SPLIT_BYTES];
    add(t, "\"own_loop\":true,\"step_seconds\":%s,", time_split_json(&split, &r->values, parts));
    add_number(t, "epoch", known ? (double)m->epoch : NAN);
    add_number(t, "epochs", s->job.spec.epochs > 0 ? s->job.spec.epochs : NAN);
    const struct program *p = s->job.spec.mode == MODE_TORCHRUN ? shell_program(s) : NULL;
    const double newest_lr = p ? p->lr : known ? m->lr : NAN;
    if (p && (p->is_starting || !step))
        add(t, "\"before_first_step\":true,");
    add_cause(t, "alarm", *s->alarms.nan ? s->alarms.nan : s->alarms.uncopied);
    if (p && s->saved.have && !shell_checkpoint_doubt(s))
        add_number(t, "copy_age_seconds", fdim((double)time(NULL), floor(shell_saved_time_s(s))));
    add_number(t, "loss", p ? p->loss : m->step ? m->loss : NAN);
    number_text_float(lr, (float)newest_lr);
    add(t, "\"lr\":%s,", isfinite(newest_lr) ? lr : "null");
    /* Steps are reported at seals. If the next one is overdue, the speed is unknown. */
    uint64_t age_ms = loop_now_ms(s->loop) - r->last_commit_ms;
    bool is_overdue = age_ms > MAX(2 * r->round.ms, (uint64_t)WINDOW_MS / 2);
    double left_ms = timed ? (double)(steps - step) *
                                 (double)(r->last_commit_ms - r->first_commit_ms) /
                                 (double)(step - r->first_step)
                           : 0;
    add_number(t, "step_age_seconds", r->last_commit_ms ? (double)age_ms / 1e3 : NAN);
    add_number(t, "samples_per_second", r->samples_here && !is_overdue ? rate : NAN);
    add_number(t, "eta_seconds",
               timed ? fmax(left_ms - (double)MIN(age_ms, r->round.ms), 0) / 1e3 : NAN);
}

static void add_progress(const struct shell *s, struct text *t, double rate)
{
    const struct msg_plan *p = core_plan(s->core);
    uint64_t round = core_round(s->core), step = plan_steps(p, round),
             steps = plan_steps(p, p->rounds);
    struct ledger ledger = plan_ledger(p);
    const struct past *last = history_round(&s->history, s->history.count - 1);
    bool known = last && last->samples;
    char lr[NUMBER_TEXT_BYTES];
    if (pace_is_local(p->pace))
        add(t, "\"round\":%" PRIu64 ",\"rounds\":%" PRIu64 ",\"local_steps\":%u,", round, p->rounds,
            plan_round(p, round).count);
    add_number(t, "epoch", known ? history_epoch(&s->history, last) : NAN);
    add_number(t, "epochs", ledger_epochs(ledger, steps));
    add_number(t, "loss", known && last->weight > 0 ? last->loss_sum / last->weight : NAN);
    number_text_float(lr, known ? last->lr : 0);
    add(t, "\"lr\":%s,", known ? lr : "null");
    add_number(t, "samples_per_second", rate);
    add_number(t, "eta_seconds",
               rate > 0 ? ledger_epochs(ledger, steps > step ? steps - step : 0) *
                              (double)ledger.samples / rate
                        : NAN);
}

size_t shell_status(const struct shell *s, bool for_agent, char *out, size_t size)
{
    static const char *const words[] = {"starting", "running", "finishing",
                                        "stopping", "done",    "failed"};
    struct text t = {.at = out, .size = size};
    const struct view *v = core_view(s->core);
    uint64_t steps = shell_planned_steps(s), first;
    double rate, wan;
    rates(s, &rate, &wan);
    const struct phase *training =
        phases_find(&core_plan(s->core)->phases, core_round(s->core), &first);
    add(&t, "{\"training_phase\":\"%s\",", training ? phase_name(training->kind) : "");
    /* The core runs on while an unchanged program saves. */
    const bool saves =
        s->job.spec.mode == MODE_TORCHRUN && s->stop_asked && core_phase(s->core) == CORE_RUNNING;
    add(&t, "\"phase\":\"%s\",\"status\":\"%s\",\"step\":%" PRIu64 ",",
        words[saves ? CORE_STOPPING : core_phase(s->core)], shell_outcome(s), core_step(s->core));
    if (s->history.own && !steps)
        add(&t, "\"steps\":null,");
    else
        add(&t, "\"steps\":%" PRIu64 ",", steps);
    add(&t, "\"view\":%u,\"generation\":%u,", v->number, v->generation);
    (s->history.own ? add_own_progress : add_progress)(s, &t, rate);
    add_number(&t, "wan_bytes_per_second", wan);
    add_checkpoint(s, &t);
    add_waiting(s, &t);
    if (!for_agent) /* it stores the status, and the last words may be of another site */
        add_cause(&t, "last_death", s->last_death);
    char url[ADDRESS_BYTES];
    add(&t, shell_scrape_url(s, url) ? "\"metrics\":\"%s\"," : "\"metrics\":null,", url);
    add(&t, "\"sites\":[");
    for (unsigned i = 0; i < s->job.spec.site_count; i++)
        add_site(s, &t, i);
    add(&t, "]}");
    return t.n;
}

/* ---- the report ---- */
/* From the log itself, not from what this process remembers of it. */
static void fill_ledger(struct shell *s)
{
    struct history h = {0};
    struct err err = ERR_INIT;
    if (history_replay(s->db, &h, &err) < 0)
        log_error(&s->log, "cannot read the ledger: %s", err.text);
    else
        history_ledger(&h, core_plan(s->core), &s->report->values);
    history_free(&h);
}

/* A log that was lost has taken its exchanges with it, but the last report has counted them. */
static uint64_t own_rounds(struct shell *s)
{
    const uint64_t logged = s->history.own_rounds, before = restarts_rounds_before(s->restarts);
    s->report->unlogged_rounds = MAX(s->report->unlogged_rounds, before - MIN(before, logged));
    return logged + s->report->unlogged_rounds;
}

static void fill(struct shell *s, const char *status)
{
    struct report *r = &s->report->values;
    const struct msg_plan *p = s->core ? core_plan(s->core) : &s->config.placement.plan;
    uint64_t span = s->report->last_commit_ms - s->report->first_commit_ms,
             wan = wan_bytes(s, false), wan_before = 0;
    bool counted_before = restarts_wan_before(s->restarts, &wan_before);
    r->status = status;
    r->error = s->error[0] ? s->error : NULL;
    r->error_code = s->error[0] ? err_code_name(s->error_code) : NULL;
    r->steps = history_steps(&s->history, s->history.count);
    r->discarded_steps = s->core ? core_discarded_steps(s->core) : 0;
    r->planned_steps = shell_planned_steps(s);
    r->samples = history_samples(&s->history, p);
    r->epochs = p->samples_per_pass ? (double)r->samples / (double)p->samples_per_pass : NAN;
    r->wall_seconds = s->seconds_before + (double)(loop_now_ms(s->loop) - s->started_ms) / 1e3;
    r->samples_per_second =
        span >= REPORT_RATE_MS ? (double)s->report->samples_here * 1e3 / (double)span : NAN;
    r->rate_seconds = (double)span / 1e3;
    r->train_loss = history_last_pass_loss(&s->history);
    /* Processes that live on count from their own start; those of an earlier start are gone with
     * their numbers. */
    r->have_wan = counted_before || wan_known(s);
    r->wan_bytes_sent = s->fresh ? wan_before + wan : MAX(wan_before + wan_bytes(s, true), wan);
    r->wan_rounds = s->job.spec.site_count > 1 ? s->history.count : 0;
    r->have_checkpoint = s->saved.have;
    r->checkpoint_step = shell_saved_step(s);
    r->checkpoint_sites = s->saved.sites;
    r->checkpoint_doubt = shell_checkpoint_doubt(s);
    r->checkpoint_replicas = s->job.spec.checkpoint_replicas;
    snprintf(r->checkpoint_path, sizeof r->checkpoint_path, "%s", s->saved.path);
    snprintf(r->kernels, sizeof r->kernels, "%s", s->kernels);
    snprintf(r->data_sha256, sizeof r->data_sha256, "%s", s->declaration.data_sha256);
    r->measured_from_step = shell_measured_from(s);
    if (!s->history.own)
        return;
    r->samples_per_second = s->report->samples_here ? r->samples_per_second : NAN;
    r->wan_rounds = s->job.spec.site_count > 1 ? own_rounds(s) : 0;
    shell_fill_own(s, r);
}

/* ---- topology ---- */
static void fill_shard(const struct view *v, unsigned k, struct topology *t)
{
    for (unsigned i = 0; i < v->shard[k].copy_count && i < REPORT_COPIES_MAX; i++) {
        unsigned slot = v->shard[k].copy[i].slot,
                 site = slot < v->slot_count ? v->slot[slot].site : 0, at = t->shard[k].copy_count;
        bool holds =
            v->shard[k].copy[i].role == COPY_PRIMARY || v->shard[k].copy[i].role == COPY_SYNC;
        if (!holds || site >= t->site_count)
            continue;
        t->shard[k].copy[at].site = site;
        t->shard[k].copy[at].slot = slot;
        t->shard[k].copy[at].primary = v->shard[k].copy[i].role == COPY_PRIMARY;
        t->shard[k].copy_count++;
    }
}

static void write_topology(struct shell *s)
{
    const struct view *v = core_view(s->core);
    struct topology t = {.embedded = core_plan(s->core)->embedded,
                         .site_count = s->report->values.site_count,
                         .shard_count = MIN(v->shard_count, REPORT_SHARDS_MAX)};
    struct err err = ERR_INIT;
    for (unsigned i = 0; i < t.site_count; i++) {
        uint64_t sent = 0, unheard = 0, before = s->report->topology.sent_before[i];
        for (unsigned k = 0; k < s->report->wan_count; k++) {
            const struct wan *w = &s->report->wan[k];
            sent += w->who.site == i ? w->bytes : 0;
            unheard += w->who.site == i ? w->first : 0;
        }
        t.site[i].name = s->report->values.site[i].name;
        t.site[i].ranks = v->gang[i].ranks;
        t.site[i].wan_sent_bytes = s->fresh ? before + sent : MAX(before + sent - unheard, sent);
    }
    for (unsigned k = 0; k < t.shard_count; k++)
        fill_shard(v, k, &t);
    if (topology_write(s->run.path, &t, &err) < 0)
        log_warn(&s->log, "%s", err.text);
    s->report->topology.at_ms = loop_now_ms(s->loop);
    s->report->topology.view = v->number;
    s->report->topology.sent_known = wan_known(s);
}

static bool topology_is_due(const struct shell *s, bool running)
{
    const struct view *v = s->core ? core_view(s->core) : NULL;
    bool told = wan_known(s) && !s->report->topology.sent_known;
    return v && v->number &&
           (!running || told || v->number != s->report->topology.view ||
            loop_now_ms(s->loop) - s->report->topology.at_ms >= TOPOLOGY_MS);
}

void shell_report_soon(struct shell *s)
{
    s->report->due = true;
}

void shell_report(struct shell *s, const char *status)
{
    struct err err = ERR_INIT;
    bool running = strcmp(status, "running") == 0;
    s->report->due = false;
    if (!running)
        shell_page_close(s);
    if (s->superseded)
        return;
    if (topology_is_due(s, running))
        write_topology(s);
    shell_people_leave_status(s, running);
    shell_note_presence(s, !running);
    fill(s, status);
    if (s->core && isfinite(s->report->values.train_loss))
        shell_tell_partial_loss(s, !running);
    if (s->core && !running && !s->history.own)
        fill_ledger(s);
    if (report_write(s->run.path, &s->report->values, s->restarts, &err) < 0)
        log_error(&s->log, "%s", err.text);
    else if (!running && page_write(s->run.path, &err) < 0)
        log_error(&s->log, "cannot write the HTML report: %s", err.text);
    else if (running && s->job.spec.mode == MODE_TORCHRUN)
        shell_page_renew(s);
    else if (running && shell_has_committed(s) && !s->report->page_is_ours)
        page_renew(s->run.path);
    s->report->page_is_ours = shell_has_committed(s);
}

void shell_report_due(struct shell *s)
{
    if (s->report->due)
        shell_report(s, "running");
}
