/* The core's actions, done in their order: what is logged before it is shown stands in the list. */
#include "coordinator/shell/shell.h"
#include "coordinator/shell/shell_versions.h"
#include "lib/base/rundir/service.h"
#include "lib/base/rundir/visit.h"
#include "coordinator/shell/shell_enrol.h"
#include "lib/base/security/patterns.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define FLUSH_MS 300 /* what was queued for the links goes out */

bool shell_same(struct process_id a, struct process_id b)
{
    return a.role == b.role && a.site == b.site && a.index == b.index && a.instance == b.instance;
}

struct shell *shell_new(void)
{
    struct shell *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    s->metrics = shell_metrics_new();
    s->scrape = shell_scrape_new();
    s->report = shell_report_new();
    return s;
}

void shell_free(struct shell *s)
{
    if (s->events)
        fclose(s->events);
    shell_metrics_free(s->metrics);
    shell_scrape_free(s->scrape);
    shell_report_free(s->report);
    free(s->page);
    restarts_close(s->restarts);
    identity_free(s->identity);
    free(s->access.shared);
    declaration_fini(&s->declaration);
    free(s->declaration_bytes);
    history_free(&s->history);
    free(s->core);
    free(s->out);
    job_fini(&s->job);
    log_close(&s->log);
    free(s);
}

static void on_end_timer(void *arg)
{
    loop_stop(((struct shell *)arg)->loop);
}

void shell_end(struct shell *s, int code, uint64_t after_ms)
{
    if (s->ending)
        return;
    s->ending = true;
    s->exit_code = code;
    timer_start(s->loop, after_ms, 0, on_end_timer, s);
}

void shell_error(struct shell *s, int code, const char *text)
{
    s->error_code = code;
    snprintf(s->error, sizeof s->error, "%.*s", (int)sizeof s->error - 1, text);
    patterns_mask_text(s->log.mask, s->error);
}

static void fatal(struct shell *s, const struct err *err)
{
    log_error(&s->log, "%s", err->text);
    shell_error(s, err->code, err->text);
    s->superseded = err->code == ERR_CONFLICT;
    shell_end(s, err_exit_code(err->code), 0);
}

/* ---- messages out ---- */
static void send_to(struct shell *s, struct member *m, enum msg_type type, const void *msg,
                    const struct bytes *payload)
{
    struct err err = ERR_INIT;
    if (m && link_send(m->link, type, core_view(s->core)->number, msg, payload,
                       payload && payload->size > 0, &err) < 0)
        log_warn(&s->log, "%s", err.text);
}

/* to.role NONE: every joined process. */
static void send_joined(struct shell *s, struct process_id to, enum msg_type type, const void *msg,
                        const struct bytes *payload)
{
    for (unsigned i = 0; i < s->member_end; i++) {
        struct member *m = &s->member[i];
        if (m->link && m->joined && (to.role == ROLE_NONE || shell_same(m->who, to)))
            send_to(s, m, type, msg, payload);
    }
}

/* The declaration may have megabytes, and of an own loop only the servers read it. */
static void send_plan(struct shell *s, struct process_id to)
{
    const struct bytes declaration = {s->declaration_bytes, s->declaration_size};
    const struct msg_plan *plan = core_plan(s->core);
    for (unsigned i = 0; i < s->member_end; i++) {
        struct member *m = &s->member[i];
        if (m->link && m->joined && (to.role == ROLE_NONE || shell_same(m->who, to)))
            send_to(s, m, MSG_PLAN, plan,
                    !plan->own || m->who.role == ROLE_PS ? &declaration : NULL);
    }
}

static void send_view(struct shell *s, struct process_id to)
{
    struct msg_view *v = calloc(1, sizeof *v);
    CHECK(v != NULL);
    v->view = *core_view(s->core);
    for (unsigned i = 0; i < v->view.slot_count && !core_plan(s->core)->embedded; i++) {
        if (s->address[i].instance != v->view.slot[i].instance)
            continue;
        memcpy(v->address_unix[i], s->address[i].address_unix, ADDRESS_LIMIT);
        memcpy(v->address_tls[i], s->address[i].address_tls, ADDRESS_LIMIT);
    }
    send_joined(s, to, MSG_VIEW, v, NULL);
    free(v);
}

static void send_manifest(struct shell *s, struct process_id to, const struct checkpoint_entry *e)
{
    struct err err = ERR_INIT;
    char *text;
    size_t size;
    uint8_t digest[SHA256_BYTES];
    struct manifest_source from = {&s->history, core_plan(s->core), &s->declaration,
                                   s->job.resolved_yaml, s->run.job};
    if (!s->declaration_bytes)
        return;
    if (history_manifest(&from, e, &text, &size, &err) < 0) {
        fatal(s, &err);
        return;
    }
    if (to.role == ROLE_NONE) { /* else it may be an older one */
        sha256_of(text, size, digest);
        hex_of(digest, sizeof digest, s->manifest.sha256);
        s->manifest.step = e->step;
        s->manifest.generation = e->generation;
    }
    struct msg_manifest m = {
        .generation = e->generation, .step = e->step, .site_mask = e->site_mask};
    struct bytes payload = {text, size};
    for (unsigned i = 0; i < s->member_end; i++)
        if (s->member[i].link && s->member[i].joined && s->member[i].who.role == ROLE_AGENT &&
            s->member[i].who.index == 0 &&
            (to.role == ROLE_NONE || to.site == s->member[i].who.site))
            send_to(s, &s->member[i], MSG_MANIFEST, &m, &payload);
    free(text);
}

/* ---- the log ---- */
static void tell_view(struct shell *s, const struct view *v)
{
    char text[TEXT_LIMIT];
    const bool has_shards = s->job.spec.mode != MODE_TORCHRUN; /* its servers only relay */
    size_t n =
        (size_t)snprintf(text, sizeof text, "view %u, generation %u, base %" PRIu64 "%s", v->number,
                         v->generation, v->base, has_shards ? ", in-sync replicas:" : "");
    for (unsigned k = 0; has_shards && k < v->shard_count && n < sizeof text - 60; k++) {
        n += (size_t)snprintf(text + n, sizeof text - n, " shard %u:", k);
        for (unsigned i = 0; i < v->shard[k].copy_count && n < sizeof text - 40; i++)
            if (v->shard[k].copy[i].role == COPY_PRIMARY || v->shard[k].copy[i].role == COPY_SYNC)
                n += (size_t)snprintf(text + n, sizeof text - n, " %s%u",
                                      v->shard[k].copy[i].role == COPY_PRIMARY ? "*" : "",
                                      v->shard[k].copy[i].slot);
    }
    shell_event(s, "view", "coordinator", core_round(s->core), "%s", text);
}

/* `--resume --from` of this start named that step (run/resume/origin_back.c): nothing is lost. */
static bool was_asked_back(const struct shell *s, uint64_t step)
{
    char path[700];
    struct err none = ERR_INIT;
    void *text;
    size_t size;
    snprintf(path, sizeof path, "%s/state/went-back", s->run.path);
    if (step != s->config.checkpoint.step ||
        fs_read_file(&fs_real, path, 100, &text, &size, &none) < 0)
        return false;
    bool asked = strtoull(text, NULL, 10) + 1 == core_view(s->core)->generation;
    free(text);
    return asked;
}

/* A newer generation: what was committed above its base is void. */
static void rolled_back(struct shell *s, uint64_t lost)
{
    struct err err = ERR_INIT;
    shell_scrape_rolled_back(s, lost);
    if (s->history.own && s->fresh && was_asked_back(s, s->config.checkpoint.step))
        shell_metrics_go_back(s, s->config.checkpoint.step);
    if (s->history.own) /* its sites say later whether steps are lost */
        return;
    if (lost)
        restarts_lost(s->restarts, lost);
    if (shell_metrics_cut(s, &err) < 0)
        log_warn(&s->log, "%s", err.text);
}

static void keep(struct shell *s, const struct log_entry *e)
{
    uint64_t before = s->history.count;
    uint32_t generation = s->history.generation;
    history_entry(&s->history, e,
                  s->seconds_before + (double)(loop_now_ms(s->loop) - s->started_ms) / 1e3);
    s->history.own_step = core_step(s->core);
    if (e->kind != LOG_VIEW)
        return;
    if (generation && s->history.generation != generation)
        rolled_back(s, before > s->history.count ? history_steps(&s->history, before) -
                                                       history_steps(&s->history, s->history.count)
                                                 : 0);
    tell_view(s, &e->u.view);
}

static bool append(struct shell *s, const struct log_entry *e, bool sync)
{
    struct err err = ERR_INIT;
    uint64_t position = 0;
    bool with_blob = e->kind == LOG_JOB && e->u.job.layout_hash != 0;
    failpoint(FAIL_COORDINATOR_APPEND);
    uint64_t before_ns = clock_now_ns();
    int rc = decision_log_sqlite.append(s->db, e, with_blob ? s->declaration_bytes : NULL,
                                        with_blob ? s->declaration_size : 0, sync, &position, &err);
    if (rc == 0 && position != e->position)
        rc = err_set(&err, ERR_CONFLICT,
                     "the decision log is at %" PRIu64 " where %" PRIu64
                     " was due: another coordinator wrote to it",
                     position, e->position);
    if (rc < 0) {
        fatal(s, &err);
        return false;
    }
    if (sync)
        shell_scrape_synced(s, before_ns);
    s->unsynced = sync ? 0 : s->unsynced + 1;
    s->log_end = position + 1;
    keep(s, e);
    if (e->kind == LOG_COMMIT)
        failpoint(FAIL_COORDINATOR_COMMIT);
    else if (e->kind == LOG_VIEW)
        failpoint(FAIL_COORDINATOR_VIEW);
    else if (e->kind == LOG_CHECKPOINT)
        failpoint(FAIL_COORDINATOR_CHECKPOINT);
    return true;
}

static void sync_work(void *arg)
{
    struct shell *s = arg;
    s->sync.rc = decision_log_sqlite.sync(s->db, &s->sync.err);
}

static void sync_done(void *arg)
{
    struct shell *s = arg;
    s->sync.running = false;
    if (s->ending)
        return;
    if (s->sync.rc < 0) {
        fatal(s, &s->sync.err);
        return;
    }
    shell_scrape_synced(s, s->sync.began_ns);
    core_on_synced(s->core, loop_now_ms(s->loop), s->sync.below, s->out);
    shell_run(s);
}

/* Another thread waits for the disk, so commits go on meanwhile. */
void shell_sync(void *arg)
{
    struct shell *s = arg;
    struct err err = ERR_INIT;
    unsigned unsynced = s->unsynced;
    if (!s->unsynced || s->ending || s->sync.running)
        return;
    s->unsynced = 0;
    s->sync.running = true;
    s->sync.below = s->log_end;
    s->sync.began_ns = clock_now_ns();
    if (work_thread_ask(s->syncer, sync_work, sync_done, s, &err) < 0) {
        log_warn(&s->log, "cannot sync the log now, trying again later: %s", err.text);
        s->sync.running = false;
        s->unsynced = unsynced;
    }
}

/* ---- actions ---- */
static void on_own_committed(struct shell *s, const struct record *r)
{
    int64_t moved = shell_metrics_step(s, r);
    if (moved > 0)
        shell_report_committed(s, r);
    if (moved >= 0 || was_asked_back(s, r->totals.own.step))
        return;
    if (s->job.spec.mode != MODE_TORCHRUN) /* there a notice says more */
        shell_event(s, "went back", "coordinator", 0,
                    "the sites repeat %" PRId64 " steps, because none of them has a newer state",
                    -moved);
    shell_scrape_lost(s, (uint64_t)-moved);
    if (restarts_added(s->restarts))
        restarts_lost(s->restarts, (uint64_t)-moved);
    if (s->job.spec.mode == MODE_TORCHRUN)
        restarts_were_at(s->restarts, r->totals.own.step + (uint64_t)-moved);
    shell_own_checkpoint(s);
}

static void on_committed(struct shell *s, const struct record *r)
{
    if (s->history.own) {
        on_own_committed(s, r);
        return;
    }
    shell_metrics_committed(s, r->round);
    shell_scrape_committed(s, r);
    shell_report_committed(s, r);
}

static void on_own_durable(struct shell *s, const struct checkpoint_entry *e)
{
    char text[64];
    const int sites = __builtin_popcountll(e->site_mask >> job_has_hub(&s->job.spec));
    const uint64_t step_before = s->saved.step;
    shell_own_checkpoint(s);
    if (s->saved.step > step_before && shell_has_committed(s) && !shell_program(s)->is_starting)
        s->saved.heard_s = (double)time(NULL);
    /* A hub's copy adds no site. Nor does the last checkpoint, if it replaces one of its step. */
    if (e->step == s->told_saved.step && e->generation == s->told_saved.generation &&
        sites <= s->told_saved.sites)
        return;
    s->told_saved.step = e->step;
    s->told_saved.generation = e->generation;
    s->told_saved.sites = sites;
    snprintf(text, sizeof text, "saved at %d of %u sites", sites, job_training_sites(&s->job.spec));
    shell_event_at(s, "checkpoint", "coordinator", e->step, text);
}

static void on_durable(struct shell *s, const struct checkpoint_entry *e)
{
    unsigned site = 0;
    while (site + 1 < s->job.spec.site_count &&
           (!(e->site_mask >> site & 1) || shell_visits(s, site)))
        site++;
    /* told soon: the next moment may be our last */
    shell_report_soon(s);
    s->saved.have = true;
    s->saved.step = e->step;
    s->saved.sites = e->site_mask;
    snprintf(s->saved.path, sizeof s->saved.path, "ckpt/%s/step-%08llu",
             s->job.spec.sites[site].name, (unsigned long long)e->step);
    shell_event(s, "checkpoint", "coordinator", e->step, "saved at %d of %u sites",
                __builtin_popcountll(e->site_mask), job_training_sites(&s->job.spec));
}

static void on_core_event(struct shell *s, const struct core_action *a)
{
    char who[120];
    struct process_id id = a->u.event.who;
    if (id.role == ROLE_WORKER && s->exited.role == ROLE_WORKER && id.site == s->exited.site &&
        id.instance == s->exited.instance)
        /* the core counts by gang; this rank is the one that ended */
        id.index = s->exited.index;
    shell_who(s, id, who);
    if (a->u.event.is_of_all)
        snprintf(who, sizeof who, "the program");
    shell_event(s, a->u.event.kind, who, a->u.event.step, "%s", a->u.event.text);
    shell_own_event(s, a);
    shell_tell_cause(s, a, who);
    if (a->u.event.died) {
        (void)shell_change_fails(s, id, a->u.event.text);
        char cause[TEXT_LIMIT];
        snprintf(cause, sizeof cause, "%s", a->u.event.text);
        restarts_died(s->restarts, who, history_steps(&s->history, a->u.event.step),
                      patterns_mask_text(s->log.mask, cause), loop_now_ms(s->loop));
        if (s->job.spec.mode == MODE_TORCHRUN && id.role == ROLE_WORKER)
            restarts_until_step(s->restarts);
        shell_report_soon(s);
    }
}

/* A joined site may be healthy, and has no report that would name the cause. */
static void tell_reason(struct shell *s)
{
    struct msg_failed reason = {.who = {.role = ROLE_COORDINATOR}, .code = ERR_JOB};
    text_shorten(reason.text, sizeof reason.text, s->error);
    for (struct member *m = s->member; m < s->member + s->member_end; m++)
        if (m->link && m->joined && m->who.role == ROLE_AGENT && shell_visits(s, m->who.site))
            send_to(s, m, MSG_FAILED, &reason, NULL);
}

static void on_fail(struct shell *s, const char *text)
{
    /* a failure that was logged by an earlier coordinator has the text alone */
    shell_error(s, core_failure(s->core) ? core_failure(s->core) : ERR_JOB, text);
    if (s->job.spec.mode == MODE_TORCHRUN)
        tell_reason(s);
    shell_end(s, s->failed_code ? s->failed_code : err_exit_code(ERR_JOB), FLUSH_MS);
}

static void send_stop(struct shell *s, const struct core_action *a)
{
    const struct msg_failed paused = {.who = {.role = ROLE_COORDINATOR}, .code = VISIT_PAUSED};
    const bool returns = a->u.stop.why == STOP_REQUESTED &&
                         (service_returns(s->run.path) || versions_pause(s->run.path));
    for (unsigned i = 0; i < s->member_end; i++) {
        struct member *m = &s->member[i];
        if (m->link && m->joined && (a->to.role == ROLE_NONE || m->who.site == a->to.site)) {
            if (!returns)
                shell_note_pods(s, m, false);
            else if (m->who.role == ROLE_AGENT)
                send_to(s, m, MSG_FAILED, &paused, NULL);
            send_to(s, m, MSG_STOP, &a->u.stop, NULL);
        }
    }
}

/* to.role NONE: every rank; of that site only, unless it is SITES_LIMIT. */
static void send_ranks(struct shell *s, struct process_id to, unsigned site, enum msg_type type,
                       const void *msg)
{
    for (unsigned i = 0; i < s->member_end; i++) {
        struct member *m = &s->member[i];
        if (m->link && m->joined && m->who.role == ROLE_WORKER && shell_is_current(s, m->who) &&
            (site == SITES_LIMIT || m->who.site == site) &&
            (to.role == ROLE_NONE || shell_same(m->who, to)))
            send_to(s, m, type, msg, NULL);
    }
}

static bool act(struct shell *s, const struct core_action *a)
{
    struct member *m;
    switch (a->kind) {
    case CORE_APPEND:
    case CORE_APPEND_SYNC: return append(s, &a->u.entry, a->kind == CORE_APPEND_SYNC);
    case CORE_SEND_VIEW:
        if (a->to.role == ROLE_NONE || a->to.role == ROLE_AGENT) /* before it starts ranks */
            shell_tell_saved(s, true);
        send_view(s, a->to);
        break;
    case CORE_SEND_PLAN: send_plan(s, a->to); break;
    case CORE_SEND_COMMIT:
        send_to(s, shell_member(s, a->to), MSG_COMMIT, &a->u.commit, NULL);
        break;
    case CORE_SEND_SUM: send_to(s, shell_member(s, a->to), MSG_SUM, &a->u.sum, NULL); break;
    case CORE_SEND_SAVE: send_to(s, shell_member(s, a->to), MSG_SAVE, &a->u.save, NULL); break;
    case CORE_SEND_MANIFEST: send_manifest(s, a->to, &a->u.checkpoint); break;
    case CORE_SEND_LAUNCH:
        send_to(s, shell_member(s, a->to), MSG_LAUNCH, &a->u.launch, NULL);
        break;
    case CORE_SEND_STOP:
        if (a->to.role == ROLE_NONE) {
            s->end_why = a->u.stop.why;
            shell_dismiss_applicants(s);
        }
        shell_mirror(s);
        send_stop(s, a);
        break;
    case CORE_EVENT: on_core_event(s, a); break;
    case CORE_COMMITTED: on_committed(s, &a->u.record); break;
    case CORE_DURABLE: (s->history.own ? on_own_durable : on_durable)(s, &a->u.checkpoint); break;
    case CORE_SEND_KEEP: send_ranks(s, a->to, SITES_LIMIT, MSG_KEEP, &a->u.keep); break;
    case CORE_SEND_SAVED: send_ranks(s, a->to, a->u.saved.site, MSG_SAVED, &a->u.saved); break;
    case CORE_DISOWN:
        m = shell_member(s, a->to);
        /* Its agent does not kill such a rank, which must first end its program. */
        if (s->config.mode == MODE_TORCHRUN && a->to.role == ROLE_WORKER)
            send_to(s, m, MSG_STOP, &(struct msg_stop){.why = STOP_FAILED}, NULL);
        if (m)
            link_close(m->link);
        break;
    case CORE_FAIL: on_fail(s, a->u.text); break;
    case CORE_DONE_RUN: shell_end(s, 0, FLUSH_MS / 3); break;
    }
    return true;
}

void shell_run(struct shell *s)
{
    shell_keep_returns(s);
    for (unsigned i = 0; i < s->out->count; i++)
        if (!act(s, &s->out->action[i]))
            return;
    if (s->unsynced >= CORE_SYNC_ENTRIES)
        shell_sync(s);
}

void shell_stop_asked(struct shell *s, const char *who)
{
    char first[200];
    struct err err = ERR_INIT;
    if (s->ending)
        return;
    if (rundir_ask_stop(s->run.path, who, &err) < 0)
        log_warn(
            &s->log,
            "cannot record the request to stop; if this coordinator dies, the run continues: %s",
            err.text);
    if (s->stop_asked)
        return;
    s->stop_asked = true;
    shell_report_soon(s);
    rundir_stop_asked(s->run.path, first);
    shell_event(s, "stop asked", "coordinator", core_round(s->core),
                "by %s: saving a checkpoint, then stopping", *first ? first : who);
    shell_audit_stop(s, *first ? first : who);
    core_on_stop(s->core, loop_now_ms(s->loop), s->out);
    shell_run(s);
}

void shell_tick(void *arg)
{
    struct shell *s = arg;
    if (s->ending)
        return;
    core_on_tick(s->core, loop_now_ms(s->loop), s->out);
    shell_run(s);
    shell_metrics_write(s, false);
    shell_fold(s);
    shell_hub_tick(s);
    shell_change_tick(s);
    shell_mirror(s);
    shell_tell_saved(s, false);
    shell_sample(s);
    shell_note_presence(s, false);
    if (core_phase(s->core) != CORE_RECOVERING)
        restarts_back(s->restarts, "coordinator", loop_now_ms(s->loop));
    if (core_phase(s->core) != CORE_RECOVERING && s->ended.who)
        restarts_back(s->restarts, s->ended.who, loop_now_ms(s->loop));
    if (!s->ending)
        shell_report_due(s);
}
