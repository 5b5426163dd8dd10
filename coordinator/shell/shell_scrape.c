/* What Prometheus reads. A page is made when it is asked for: counters are kept where things
 * happen, everything else is looked up. The address of the pages is in RUN/metrics-targets.json, in
 * the format of Prometheus' file_sd. RUN/state/metrics.json is the same for the run's own user:
 * other users cannot enter RUN/state.
 *
 * - Metrics never stop a run. `RUN/metrics-targets.json` disappears at a graceful end and stays
 *   after a failure, so `up == 0` means trouble.
 * - Counters start at 0 with each coordinator, as Prometheus expects. Totals of the run are gauges,
 *   because a rollback lowers them. */
#include "coordinator/shell/shell.h"

#include <errno.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

static_assert((int)SCRAPE_PHASES == (int)CORE_FAILED + 1 &&
                  (int)SCRAPE_TRAINING == (int)PHASE_KINDS,
              "a phase would have no sample");
static_assert((int)REPORT_SITES_MAX >= (int)SITES_LIMIT && (int)METRIC_PARTS == (int)TIME_PARTS,
              "a site or a part would have no sample");

#define PLACE_FORMAT "[{\"targets\":[\"%s\"],\"labels\":{\"__scheme__\":\"%s\"}}]\n"

struct shell_scrape {
    struct scrape values;      /* counters live here; the rest is filled in when somebody asks */
    struct http_server *pages; /* NULL: not wanted, or not to be had; ends with the loop */
    struct identity *web;
};

struct shell_scrape *shell_scrape_new(void)
{
    struct shell_scrape *c = calloc(1, sizeof *c);
    CHECK(c != NULL);
    return c;
}

void shell_scrape_free(struct shell_scrape *c)
{
    identity_free(c->web);
    free(c);
}

static double wall_seconds(void)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

/* ---- values ---- */
void shell_scrape_committed(struct shell *s, const struct record *r)
{
    const struct history *h = &s->history;
    double steps = (double)(history_steps(h, r->round + 1) - history_steps(h, r->round));
    s->scrape->values.steps += steps;
    s->scrape->values.samples += (double)r->totals.samples;
    if (r->round > 0 && r->round < h->count && history_round(h, r->round - 1))
        scrape_time(
            &s->scrape->values, TIMING_STEP,
            (history_round(h, r->round)->seconds - history_round(h, r->round - 1)->seconds) /
                steps);
}

void shell_scrape_steps(struct shell *s, uint64_t steps, uint64_t samples, double seconds)
{
    s->scrape->values.steps += (double)steps;
    s->scrape->values.samples += (double)samples;
    if (!isnan(seconds))
        scrape_time(&s->scrape->values, TIMING_STEP, seconds);
}

void shell_scrape_lost(struct shell *s, uint64_t steps)
{
    s->scrape->values.lost_steps += (double)steps;
}

void shell_scrape_rolled_back(struct shell *s, uint64_t lost_steps)
{
    s->scrape->values.rollbacks++;
    shell_scrape_lost(s, lost_steps);
}

void shell_scrape_synced(struct shell *s, uint64_t since_ns)
{
    scrape_time(&s->scrape->values, TIMING_LOG, (double)(clock_now_ns() - since_ns) / 1e9);
}

void shell_scrape_anomaly(struct shell *s, enum anomaly_kind kind)
{
    s->scrape->values.anomalies[kind]++;
}

void shell_scrape_metric(struct shell *s, const struct metric *m,
                         const struct metric_values *values)
{
    struct scrape *to = &s->scrape->values;
    static const struct msg_notice dropped = {
        .kind = "metric_dropped",
        .text = "the ranks and starts together have logged more than 64 names, so the curves and "
                "metrics lack some values. Log the same names on all ranks"};
    const bool had_dropped = to->own.has_dropped;
    metric_values_renew(&to->own, values);
    if (to->own.has_dropped && !had_dropped)
        shell_notice(s, (struct process_id){.role = ROLE_COORDINATOR}, &dropped);
    for (unsigned k = 0; k < METRIC_PARTS; k++) {
        to->part[k] += isnan(m->part[k]) ? 0 : m->part[k];
        to->part_max[k] += isnan(m->part_max[k]) ? 0 : m->part_max[k];
    }
}

/* Of the manifest at the first site that has it here, or else of the message about it. */
double shell_saved_time_s(const struct shell *s)
{
    char path[800];
    struct stat st;
    for (unsigned i = 0; i < s->job.spec.site_count; i++) {
        snprintf(path, sizeof path, "%s/ckpt/%s/step-%08llu/manifest.json", s->run.path,
                 s->job.spec.sites[i].name, (unsigned long long)s->saved.step);
        if (s->saved.sites >> i & 1 && stat(path, &st) == 0)
            return (double)st.st_mtim.tv_sec + (double)st.st_mtim.tv_nsec / 1e9;
    }
    return s->saved.heard_s > 0 ? s->saved.heard_s : NAN;
}

static void fill_stores(const struct shell *s, struct scrape *out)
{
    out->store_count = 0;
    for (unsigned i = 0; i < s->job.spec.checkpoint_to_count; i++) {
        unsigned n = out->store_count;
        struct store_status *status = &out->store[n];
        if (!store_status_read(s->run.path, i, status))
            continue;
        out->store_count++;
        out->store_up[n] = !*status->error;
        out->store_step[n] = status->has_copy ? (double)status->step : 0;
        out->stored[n] = NAN;
        if (s->saved.have)
            out->stored[n] =
                store_status_counts(status, s->run.path, s->saved.path, shell_saved_step(s));
    }
}

static void fill_checkpoint(struct shell *s, struct scrape *out)
{
    bool have = s->saved.have, began = s->config.checkpoint.have && !s->history.own;
    bool by_time = s->job.spec.checkpoint_every_s > 0;
    out->checkpoint_every = by_time ? NAN : (double)s->job.spec.checkpoint_every;
    out->checkpoint_every_s = by_time ? (double)s->job.spec.checkpoint_every_s : NAN;
    out->checkpoint_replicas = s->job.spec.checkpoint_replicas;
    out->checkpoint_step = have    ? (double)shell_saved_step(s)
                           : began ? (double)history_steps(&s->history, s->config.checkpoint.step)
                                   : NAN;
    out->checkpoint_time = have ? shell_saved_time_s(s) : NAN;
    for (unsigned i = 0; i < out->site_count; i++)
        out->durable[i] = have ? (double)(s->saved.sites >> i & 1) : NAN;
}

/* One on each of the site's nodes. */
static bool agents_there(struct shell *s, unsigned site)
{
    for (uint16_t node = 0; node < s->job.spec.sites[site].nodes; node++)
        if (!shell_member(
                s, (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site, .index = node}))
            return false;
    return true;
}

static void fill_sites(struct shell *s, struct scrape *out)
{
    const struct view *v = core_view(s->core);
    for (unsigned i = 0; i < out->site_count; i++) {
        struct site_up is = shell_site_up(s, i);
        bool wanted = v->gang[i].wanted;
        out->site[i] = s->job.spec.sites[i].name;
        out->ranks[i] = is.ranks;
        out->ranks_wanted[i] = wanted ? v->gang[i].ranks : 0;
        out->shards[i] = is.shards_up;
        out->shards_wanted[i] = is.shards;
        out->lanes[i] = v->gang[i].lanes.hi - v->gang[i].lanes.lo;
        out->site_up[i] = wanted ? agents_there(s, i) : NAN;
        out->wan_sent[i] = shell_wan_sent(s, i);
        struct site_progress local = core_site_progress(s->core, i);
        out->local_step[i] = s->history.own ? NAN : (double)local.steps;
        out->waiting[i] = s->history.own ? NAN : (double)(local.activity == SITE_WAITING);
    }
}

/* 0.003, not 0.00300000003. */
static double shorter(float v)
{
    char text[NUMBER_TEXT_BYTES];
    number_text_float(text, v);
    return strtod(text, NULL);
}

static void fill_progress(struct shell *s, struct scrape *out)
{
    const struct msg_plan *p = core_plan(s->core);
    struct metric m = {.loss = NAN, .lr = NAN, .accuracy = NAN};
    uint64_t first;
    const struct phase *training = phases_find(&p->phases, core_round(s->core), &first);
    bool known = s->history.count && history_metric(&s->history, s->history.count - 1, &m);
    uint64_t planned = shell_planned_steps(s);
    if (p->own && shell_metrics_steps(s)->newest.step) {
        m = shell_metrics_steps(s)->newest;
        known = true;
    }
    out->step = (double)history_steps(&s->history, s->history.count);
    out->round = (double)(p->own ? s->history.own_rounds : s->history.count);
    out->steps_planned = planned ? (double)planned : NAN;
    out->epoch = known ? (double)m.epoch : NAN;
    out->epochs_planned = ledger_epochs(plan_ledger(p), plan_steps(p, p->rounds));
    out->loss = m.loss;
    out->lr = known ? shorter((float)m.lr) : NAN;
    out->accuracy = m.accuracy;
    if (s->job.spec.mode == MODE_TORCHRUN) { /* only its program knows them */
        out->round = out->epoch = out->epochs_planned = out->samples = NAN;
        out->loss = shell_program(s)->loss;
        out->lr = shell_program(s)->lr;
    }
    for (unsigned i = 0; i < SCRAPE_PHASES; i++)
        out->phase[i] = i == (unsigned)core_phase(s->core);
    for (unsigned i = 0; i < SCRAPE_TRAINING; i++)
        out->training[i] = training ? i == training->kind : p->own ? i == PHASE_TRAIN : NAN;
}

/* A script's line may stand for many steps, so its counters are not the sums of its lines. */
static void fill_times(const struct shell *s, struct scrape *out)
{
    const struct time_sums *all = &shell_metrics_time_book(s)->all;
    for (unsigned k = 0; s->history.own && k < METRIC_PARTS; k++) {
        bool known = all->steps && times_measures(&s->job.spec, k);
        out->part[k] = known ? all->mean[k] : NAN;
        out->part_max[k] = known ? all->most[k] : NAN;
    }
    for (unsigned i = 0; i < out->site_count; i++)
        out->waited_for[i] = all->steps ? all->waited_for[i] : NAN;
}

static const struct scrape *fill(struct shell *s)
{
    struct scrape *out = &s->scrape->values;
    out->run = s->job.spec.name;
    out->job = s->run.job;
    out->site_count = s->job.spec.site_count;
    out->one = 1;
    out->view = core_view(s->core)->number;
    out->generation = core_view(s->core)->generation;
    out->log_waits = (double)core_log_waits(s->core);
    for (unsigned i = 0; i < SCRAPE_ROLES; i++)
        out->restarts[i] = restarts_count(s->restarts, scrape_role_name[i]);
    fill_times(s, out);
    fill_progress(s, out);
    fill_sites(s, out);
    fill_checkpoint(s, out);
    fill_stores(s, out);
    return out;
}

/* ---- pages ---- */
static size_t metrics(void *arg, const char *accept, char *out, size_t size, const char **type)
{
    bool openmetrics = strstr(accept, "application/openmetrics-text") != NULL;
    *type = openmetrics ? "application/openmetrics-text; version=1.0.0; charset=utf-8"
                        : "text/plain; version=0.0.4; charset=utf-8";
    return scrape_write(fill(arg), openmetrics, out, size);
}

static size_t healthz(void *arg, const char *accept, char *out, size_t size, const char **type)
{
    (void)accept, (void)type;
    return (size_t)snprintf(out, size, "%s\n", shell_outcome(arg));
}

static const struct http_page pages[] = {
    {"/metrics", metrics}, {"/healthz", healthz}, {NULL, NULL}};

/* ---- where they are ---- */
static const char *const places[] = {"state/metrics.json", "metrics-targets.json"};
static void place_path(const struct shell *s, unsigned i, char out[700])
{
    snprintf(out, 700, "%s/%s", s->run.path, places[i]);
}

/* The port that the coordinator before us had, so that who scrapes it need not look again; 0:
 * none. */
static unsigned port_before(const struct shell *s)
{
    char path[700], *text = NULL;
    size_t size;
    struct err ignored = ERR_INIT;
    place_path(s, 0, path);
    if (fs_read_file(&fs_real, path, 1024, (void **)&text, &size, &ignored) < 0)
        return 0;
    char *end = strstr(text, "\"]");
    if (end)
        *end = '\0';
    const char *colon = end ? strrchr(text, ':') : NULL;
    unsigned long port = colon ? strtoul(colon + 1, NULL, 10) : 0;
    free(text);
    return port < 65536 ? (unsigned)port : 0;
}

static int tell_place(struct shell *s, struct err *err)
{
    char path[700], text[512], host[HOST_BYTES] = "", target[ADDRESS_BYTES];
    const char *at = http_address(s->scrape->pages);
    snprintf(target, sizeof target, "%s", at);
    if (host_is_everywhere(at) && gethostname(host, sizeof host - 1) == 0)
        snprintf(target, sizeof target, "%s:%s", host, strrchr(at, ':') + 1);
    int n = snprintf(text, sizeof text, PLACE_FORMAT, target, s->scrape->web ? "https" : "http");
    for (unsigned i = 0; i < ARRAY_LEN(places); i++) {
        place_path(s, i, path);
        TRY(fs_publish_file(&fs_real, path, text, (size_t)n, err));
    }
    return 0;
}

const char *shell_scrape_url(const struct shell *s, char out[ADDRESS_BYTES])
{
    if (!s->scrape->pages)
        return NULL;
    snprintf(out, ADDRESS_BYTES, "%s://%s/metrics", s->scrape->web ? "https" : "http",
             http_address(s->scrape->pages));
    return out;
}

static int listen_at(struct shell *s, unsigned port, struct err *err)
{
    const char *wanted = s->job.spec.metrics;
    char at[ADDRESS_LIMIT];
    snprintf(at, sizeof at, "%.*s:%u", (int)(strrchr(wanted, ':') - wanted), wanted, port);
    return http_listen(s->loop, &s->log, at, s->scrape->web, s->run.job, pages, s,
                       &s->scrape->pages, err);
}

static int open_pages(struct shell *s, struct err *err)
{
    const char *wanted = s->job.spec.metrics;
    unsigned port = (unsigned)strtoul(strrchr(wanted, ':') + 1, NULL, 10);
    char tls[700], url[ADDRESS_BYTES];
    snprintf(tls, sizeof tls, "%s/state/tls", s->run.path);
    if (!http_is_loopback(wanted))
        TRY(identity_load_web(tls, &s->scrape->web, err));
    int rc = listen_at(s, port ? port : port_before(s), err);
    /* another run has it: ours is shown at another port, and says so */
    if (rc < 0) {
        struct err why = *err;
        *err = (struct err)ERR_INIT;
        TRY(listen_at(s, 0, err));
        if (port)
            shell_event(s, "metrics", "coordinator", s->history.count, "%s; the metrics are at %s",
                        why.text, shell_scrape_url(s, url));
    }
    return tell_place(s, err);
}

void shell_scrape_open(struct shell *s)
{
    struct err err = ERR_INIT;
    char url[ADDRESS_BYTES];
    s->scrape->values.start_time = wall_seconds();
    if (!s->job.spec.metrics)
        return;
    if (open_pages(s, &err) < 0)
        shell_event(s, "metrics", "coordinator", s->history.count, "cannot serve metrics: %s",
                    err.text);
    else
        log_info(&s->log, "metrics at %s", shell_scrape_url(s, url));
}

/* The last values stay in RUN/metrics.prom, for a textfile collector or a push gateway. Of a run
 * that ended as it should nothing is scraped any more; one that failed keeps its place, so that
 * Prometheus finds nobody there and its alert speaks. */
void shell_scrape_end(struct shell *s, const char *status)
{
    char path[700], *text = malloc(HTTP_BODY_MAX);
    struct err err = ERR_INIT;
    bool failed = strcmp(status, "failed") == 0;
    CHECK(text != NULL);
    if (s->scrape->pages && s->core && !s->superseded) {
        fill(s);
        for (unsigned i = 0; i < SCRAPE_PHASES; i++)
            s->scrape->values.phase[i] = i == (failed ? CORE_FAILED : CORE_DONE);
        size_t n = scrape_write(&s->scrape->values, false, text, HTTP_BODY_MAX);
        snprintf(path, sizeof path, "%s/metrics.prom", s->run.path);
        if (fs_publish_file(&fs_real, path, text, n, &err) < 0)
            log_warn(&s->log, "%s", err.text);
        for (unsigned i = 0; i < ARRAY_LEN(places) && !failed; i++) {
            place_path(s, i, path);
            if (unlink(path) < 0 && errno != ENOENT)
                log_warn(&s->log, "cannot remove %s", path);
        }
    }
    free(text);
}
