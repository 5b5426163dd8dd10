/* What people are told of the checkpoints of an own-loop run, and notices of all runs. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/security/patterns.h"
#include "lib/base/security/audit.h"
#include "lib/base/text/utf8.h"
#include "coordinator/shell/shell.h"
#include "coordinator/shell/shell_versions.h"
#include "lib/report/report.h"

/* ---- what the run waits for ---- */
void shell_set_waits(struct shell *s)
{
    const struct job_spec *spec = &s->job.spec;
    s->config.wait_ms =
        spec->between.wait_s == WAIT_FOREVER ? WAIT_FOREVER_MS : spec->between.wait_s * 1000ULL;
    s->config.quorum = spec->between.quorum;
    s->config.mode = spec->mode;
    s->config.grace_ms = spec->worker.grace_s * 1000ULL;
    if (spec->mode == MODE_TORCHRUN && !spec->checkpoint_folder)
        s->config.resume_lacks = "checkpoint.folder and no worker.resume_args";
    else if (spec->mode == MODE_TORCHRUN && !spec->worker.resume_args)
        s->config.resume_lacks = "worker.resume_args";
    static_assert(SOURCES_MAX <= sizeof s->config.source_sites, "one entry for each source");
    for (uint32_t i = 0; i < spec->source_count; i++)
        if (spec->sources[i].residency.count && spec->sources[i].away == AWAY_WAIT)
            s->config.source_sites[i] = (uint8_t)job_source_sites(spec, &spec->sources[i]);
}

/* Records what a site waits for. A long text keeps its end, with the file's name and progress. */
static void note_wait(struct shell *s, struct process_id from, char *text)
{
    for (char *p = text; (p = strpbrk(p, "\t\n"));)
        *p = ' ';
    const size_t length = strlen(text_plain(text));
    size_t cut = length < WAITS_FOR_BYTES ? 0 : length + sizeof "..." - WAITS_FOR_BYTES;
    while (cut && !utf8_length((const unsigned char *)text + cut))
        cut++;
    s->waits_for[from.site].who = from;
    snprintf(s->waits_for[from.site].text, WAITS_FOR_BYTES, cut ? "...%.*s" : "%.*s",
             (int)(length - cut), text + cut);
}

const char *shell_waits_for(const struct shell *s, unsigned site)
{
    const struct process_id who = s->waits_for[site].who;
    if (who.instance != core_view(s->core)->gang[site].incarnation)
        return "";
    for (unsigned i = 0; i < s->member_end; i++)
        if (s->member[i].link && s->member[i].joined && shell_same(s->member[i].who, who))
            return s->waits_for[site].text;
    return "";
}

/* Audits the notice that a rank sends before it opens a source, and returns whether it is one. Only
 * names of the spec reach the audit log. */
static bool is_source_read(struct shell *s, const char *site, const struct msg_notice *n)
{
    char who[AUDIT_WHO_BYTES];
    if (!site || strcmp(n->kind, "same/read") != 0)
        return false;
    snprintf(who, sizeof who, "site %s", site);
    const struct audit_entry entry = {
        .action = AUDIT_READ, .who = who, .site = site, .text = n->text, .once = true};
    for (uint32_t i = 0; i < s->job.spec.source_count; i++)
        if (strcmp(s->job.spec.sources[i].name, n->text) == 0)
            audit_note(s->run.path, &s->log, &entry);
    return true;
}

/* ---- notices ---- */
/* Sends a notice to those visiting sites. `viaduct run` finds notices in events.jsonl; a visitor
 * has no such file of the run. */
static void tell_visitors(struct shell *s, unsigned sites, const struct msg_notice *m)
{
    for (unsigned i = 0; i < s->member_end; i++) {
        const struct member *to = &s->member[i];
        struct err err = ERR_INIT;
        bool wants = to->link && to->joined && to->who.role == ROLE_AGENT && to->who.index == 0 &&
                     shell_visits(s, to->who.site) && sites >> to->who.site & 1;
        if (wants && link_send(to->link, MSG_NOTICE, 0, m, NULL, 0, &err) < 0)
            log_warn(&s->log, "%s", err.text);
    }
}

/* Writes a stop's text with an `accept` line. That has all accepted kinds, because it replaces the
 * spec's line. */
static void describe_stop(const struct job_spec *spec, const struct msg_notice *m,
                          char out[TEXT_LIMIT])
{
    char kinds[TEXT_LIMIT / 2] = "", way_out[TEXT_LIMIT / 2 + 100];
    for (size_t i = 0, used = 0; i < spec->accept.count && used < sizeof kinds; i++)
        used +=
            (size_t)snprintf(kinds + used, sizeof kinds - used, "%s, ", spec->accept.pattern[i]);
    const int bytes = snprintf(way_out, sizeof way_out,
                               ". All saves are kept. To overrule this stop, add `accept: "
                               "[%s%s]` to the spec",
                               kinds, m->kind);
    text_shorten(out, TEXT_LIMIT - (size_t)bytes, m->text);
    memcpy(out + strlen(out), way_out, (size_t)bytes + 1);
}

/* Ends the ranks for a notice as after an error: a request for a save could store the harm. */
static void stop_for(struct shell *s, struct process_id from, const struct msg_notice *m,
                     enum notice_effect effect)
{
    char text[TEXT_LIMIT];
    describe_stop(&s->job.spec, m, text);
    if (shell_change_fails(s, from, m->text))
        shell_fail_job(s, from, ERR_TEMPORARY, 0, m->text);
    else
        core_on_harm(s->core, loop_now_ms(s->loop), from.site, effect, text, s->out);
    shell_run(s);
    s->out->count = 0; /* the handler of a message runs the actions too */
}

static void record_notice(struct shell *s, struct process_id from, const struct notice *notice,
                          const struct msg_notice *masked)
{
    char who[120];
    const uint32_t version = s->versions ? s->versions->facts.now.current : 0;
    const bool is_new = notices_add_of_version(s->restarts, notice, version);
    if (notice_effect_of(notice->kind) != NOTICE_INFORMS)
        notices_set_effect(s->restarts, notice,
                           job_notice_effect(&s->job.spec, notice->kind) == NOTICE_INFORMS);
    if (!is_new)
        return;
    shell_who(s, from, who);
    report_notice(s->events, who, notice);
    log_warn(&s->log, "notice of %s (step %llu): %s", who, (unsigned long long)masked->step,
             masked->text);
    tell_visitors(s, UINT8_MAX, masked);
    shell_report(s, "running"); /* the next coordinator knows it from there */
}

void shell_notice(struct shell *s, struct process_id from, const struct msg_notice *m)
{
    bool at_site = from.role > ROLE_COORDINATOR && from.site < s->job.spec.site_count;
    struct msg_notice masked = *m;
    const struct notice notice = {m->kind, at_site ? s->job.spec.sites[from.site].name : NULL,
                                  patterns_mask_text(s->log.mask, masked.text), m->step};
    if (at_site && strcmp(m->kind, NOTICE_WAITS_FOR) == 0) {
        note_wait(s, from, masked.text);
        return;
    }
    if (alarms_take(&s->alarms, &masked) || is_source_read(s, notice.site, m) ||
        (strcmp(m->kind, "partial_line") == 0 && !shell_metrics_lacked(s, m->step)))
        return;
    if (at_site && shell_facts(s, from, m))
        return;
    record_notice(s, from, &notice, &masked);
    /* A replaced process speaks of ranks that have ended. The next ones would find it again. */
    const enum notice_effect effect = job_notice_effect(&s->job.spec, m->kind);
    if (effect != NOTICE_INFORMS && at_site && !s->ending && shell_is_current(s, from))
        stop_for(s, from, &masked, effect);
}

void shell_tell_cause(struct shell *s, const struct core_action *a, const char *who)
{
    struct msg_notice m = {.kind = "dead", .step = core_step(s->core)};
    struct err err = ERR_INIT;
    if (strcmp(a->u.event.kind, "failing") == 0 && rundir_set_failing(s->run.path, true, &err) < 0)
        log_warn(&s->log, "%s", err.text);
    if (strcmp(a->u.event.kind, "sites change") == 0)
        restarts_settle(s->restarts);
    if (strcmp(a->u.event.kind, "waiting") == 0)
        snprintf(s->last_wait, sizeof s->last_wait, "%s", a->u.event.text);
    if (!a->u.event.died)
        return;
    snprintf(m.text, sizeof m.text, "%.100s died after step %llu or later: %.450s", who,
             (unsigned long long)m.step, a->u.event.text);
    snprintf(s->last_death, sizeof s->last_death, "%s", m.text);
    tell_visitors(s, 1U << a->u.event.who.site, &m);
}

/* Adds revocations and stores, unknown to the core, to its text, which ends with a command. */
static void describe_need(const struct shell *s, const struct core_action *a, struct msg_notice *m)
{
    char store[48] = "";
    const char *name = s->job.spec.sites[a->u.event.who.site].name;
    const uint64_t stored = shell_stored_step(s);
    const bool is_revoked =
        access_check(loop_access(s->loop), name, NULL, &(struct err)ERR_INIT) < 0;
    if (stored)
        snprintf(store, sizeof store, "a store has step %llu, but ", (unsigned long long)stored);
    snprintf(m->text, sizeof m->text, "site %.64s%s: %s%.420s", name,
             is_revoked ? " is revoked, and can join only after `viaduct token`" : "", store,
             a->u.event.text);
}

void shell_own_event(struct shell *s, const struct core_action *a)
{
    static const char *const kinds[] = {"lane lost",         "steps lost", "few copies",
                                        "checkpoint failed", "not saved",  "site failed",
                                        "site needed",       "given up",   "site waits"};
    struct process_id who = a->u.event.who;
    struct msg_notice m = {.step = core_step(s->core)};
    if (strcmp(a->u.event.kind, "waiting") == 0 && strstr(a->u.event.text, "(data.sources")) {
        snprintf(m.kind, sizeof m.kind, "source_awaited");
        snprintf(m.text, sizeof m.text, "%s", a->u.event.text);
        shell_notice(s, who, &m);
    }
    for (unsigned i = 0; i < ARRAY_LEN(kinds); i++) {
        if (strcmp(kinds[i], a->u.event.kind) != 0)
            continue;
        snprintf(m.kind, sizeof m.kind, "%s", kinds[i]);
        *strchr(m.kind, ' ') = '_';
        if (strcmp(m.kind, "site_needed") == 0)
            describe_need(s, a, &m);
        else if (who.role == ROLE_AGENT)
            snprintf(m.text, sizeof m.text, "site %.64s: %.520s", s->job.spec.sites[who.site].name,
                     a->u.event.text);
        else if (s->job.spec.checkpoint_to_count && strcmp(m.kind, "few_copies") == 0)
            snprintf(m.text, sizeof m.text, "%.520s, not counting the stores", a->u.event.text);
        else
            snprintf(m.text, sizeof m.text, "%s", a->u.event.text);
        shell_notice(s, who, &m);
    }
}

/* ---- checkpoints ---- */
/* Sets the save's path to the first permanent site's copy. The site that a resume began from may
 * have left the spec. */
static void find_path(struct shell *s)
{
    char root[700];
    struct err ignored = ERR_INIT;
    struct ckpt_found found[SITES_LIMIT];
    uint32_t count = 0;
    uint64_t here = s->saved.sites & ~(uint64_t)s->config.placement.visiting;
    const char *site = here ? s->job.spec.sites[__builtin_ctzll(here)].name : NULL;
    snprintf(root, sizeof root, "%s/ckpt", s->run.path);
    if (!site)
        (void)ckpt_list_step(root, s->saved.step, found, SITES_LIMIT, &count, &ignored);
    for (uint32_t i = 0; i < count && !site; i++)
        site = found[i].published ? found[i].site : NULL;
    s->saved.have = site != NULL;
    snprintf(s->saved.path, sizeof s->saved.path, "ckpt/%.*s/step-%08llu", (int)sizeof found->site,
             site ? site : "", (unsigned long long)s->saved.step);
}

static void read_summary(struct shell *s)
{
    static const struct msg_notice uncounted = {
        .kind = "samples_not_counted",
        .text = "Viaduct did not count the samples, because the script reads its data without "
                "run.loader(); the report has no ledger"};
    char dir[1024];
    struct ckpt_manifest m;
    struct err err = ERR_INIT;
    snprintf(dir, sizeof dir, "%s/%s", s->run.path, s->saved.path);
    if (ckpt_open(&fs_real, dir, &m, &err) < 0) {
        log_warn(&s->log, "%s", err.text);
        return;
    }
    bool read = summary_read(m.meta.script_json, &s->saved.summary);
    if (report_rounds(s->run.path, m.meta.script_json, &err) < 0)
        log_warn(&s->log, "%s", err.text);
    ckpt_manifest_fini(&m);
    if (read && !s->saved.summary.have_ledger)
        shell_notice(s, (struct process_id){.role = ROLE_COORDINATOR}, &uncounted);
}

void shell_own_checkpoint(struct shell *s)
{
    struct own_checkpoint newest = core_own_checkpoint(s->core);
    if (newest.step != s->saved.step)
        s->saved.heard_s = 0;
    s->saved.have = newest.have;
    s->saved.step = newest.step;
    s->saved.sites = newest.sites;
    s->saved.summary = (struct summary){0};
    bool elsewhere = s->config.placement.hub && !(newest.sites & ~s->config.placement.visiting);
    if (elsewhere)
        s->saved.path[0] = '\0';
    else if (newest.have)
        find_path(s);
    if (s->saved.have && !elsewhere && s->job.spec.mode != MODE_TORCHRUN)
        read_summary(s);
    else if (s->saved.have && elsewhere)
        shell_recall_summary(s);
    shell_resolve_notices(s, false);
    shell_report_soon(s);
}

const char *shell_checkpoint_doubt(const struct shell *s)
{
    if (s->job.spec.mode != MODE_TORCHRUN)
        return NULL;
    if (!s->job.spec.checkpoint_folder)
        return "it holds no save, because the spec has no checkpoint.folder";
    if (*s->alarms.nan && s->saved.step >= s->alarms.nan_step)
        return "its weights have NaN (notice weights_not_finite)";
    if (notices_have(s->restarts, "folder_incomplete"))
        return "it lacks what a rank has saved outside checkpoint.folder (notice "
               "folder_incomplete)";
    if (notices_have(s->restarts, "folder_unused"))
        return "it may hold no save, because the program left checkpoint.folder unused (notice "
               "folder_unused)";
    return NULL;
}

uint64_t shell_saved_step(const struct shell *s)
{
    return s->history.own ? s->saved.step : history_steps(&s->history, s->saved.step);
}
