/* Carries out `viaduct apply`: asks the joined sites, ends the program after a save, and judges the
 * new version's start. The files have all that a new coordinator needs (base/rundir/versions.h).
 *
 * - The parent of rank 0 reports the first step in a notice, which it repeats to each new
 *   coordinator. If that news were lost, the trial would last, and a death days later would undo
 *   the change.
 * - A coordinator gives the sites 10 s to dial before it counts them as away. An `apply` just after
 *   a restart would otherwise pass their objections.
 * - The start after a pause does not wait for a site that the others already train without. It
 *   would stand still for the whole `sync.between.wait`. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/failpoint.h"
#include "lib/base/security/audit.h"
#include "lib/base/security/patterns.h"
#include "coordinator/shell/shell_versions.h"

enum { LOOK_MS = 300, ASK_AGAIN_MS = 10000 };

static void settle(struct shell *s, uint32_t number, enum version_outcome outcome, const char *text)
{
    struct err err = ERR_INIT;
    if (version_settle(s->run.path, number, outcome, text, &err) < 0)
        log_warn(&s->log, "%s", err.text);
    s->versions->facts = versions_read(s->run.path);
    s->versions->looked_ms = 0;
}

static void judge(struct shell *s, enum version_outcome outcome, const char *text)
{
    const struct versions now = s->versions->facts.now;
    if (now.fallback)
        failpoint(FAIL_VERSION_JUDGE);
    settle(s, now.current, outcome, text);
    if (now.fallback)
        failpoint(FAIL_VERSION_JUDGED);
}

static unsigned long long base_step(const struct shell *s)
{
    return s->config.checkpoint.have ? s->config.checkpoint.step
                                     : core_own_checkpoint(s->core).step;
}

/* ---- the sites' consent ---- */
static void refuse(struct shell *s, unsigned site, const char *why)
{
    char text[VERSION_TEXT_BYTES];
    (void)snprintf(text, sizeof text, "site %s %s", s->job.spec.sites[site].name, why);
    settle(s, s->versions->proposed, VERSION_REFUSED, text_plain(text));
    (void)snprintf(text, sizeof text, "the site has refused version %u", s->versions->proposed);
    audit_note(s->run.path, &s->log,
               &(struct audit_entry){
                   .action = AUDIT_CHANGED, .site = s->job.spec.sites[site].name, .text = text});
}

static bool is_open(const struct shell_versions *v)
{
    return versions_is_asked(&v->facts, v->proposed);
}

void shell_change_checked(struct shell *s, unsigned site, const struct msg_notice *m)
{
    struct shell_versions *v = s->versions;
    if (!is_open(v) || m->step != v->proposed || !(v->staying >> site & 1))
        return;
    if (m->text[0])
        refuse(s, site, m->text);
    else
        v->agreed |= (uint8_t)(1U << site);
    v->looked_ms = 0;
}

void shell_change_no_room(struct shell *s, unsigned site, const char *error)
{
    const struct shell_versions *v = s->versions;
    const struct version_facts *f = &v->facts;
    char why[200];
    struct msg_notice m = {.kind = "checkpoint_failed", .step = base_step(s)};
    (void)snprintf(why, sizeof why, "has a full disk (%.80s); make room in the --dir of its join",
                   error);
    (void)snprintf(m.text, sizeof m.text, "site %.64s %s", s->job.spec.sites[site].name,
                   text_plain(why));
    shell_notice(s, (struct process_id){.role = ROLE_COORDINATOR}, &m);
    if (is_open(v) && v->staying >> site & 1)
        refuse(s, site, why);
    else if (f->of_proposal == VERSION_AGREED) /* `viaduct apply` shows the text */
        settle(s, f->proposal.number, VERSION_AGREED, m.text);
    else if (f->now.fallback && f->of_current == VERSION_AGREED)
        settle(s, f->now.current, VERSION_AGREED, m.text);
}

/* Proposes the version to a site, and returns whether it may object yet. A site that is away gets
 * the version when it returns. */
static bool ask(struct shell *s, unsigned site)
{
    struct shell_versions *v = s->versions;
    const uint64_t now_ms = loop_now_ms(s->loop);
    const struct member *agent =
        shell_member(s, (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site});
    if (!shell_visits(s, site) || v->agreed >> site & 1 || !(v->staying >> site & 1))
        return false;
    if (!agent) /* after a restart of the coordinator or of the run, it is about to dial */
        return now_ms - s->started_ms < s->config.lease_ms;
    if (!agent->has_version) {
        refuse(s, site,
               "has joined with an earlier release, and cannot receive a version. Join it "
               "again with a new token");
    } else if (!v->asked_ms[site] || now_ms - v->asked_ms[site] > ASK_AGAIN_MS) {
        const struct msg_notice m = {.kind = VERSION_PROPOSED, .step = v->proposed};
        (void)link_send(agent->link, MSG_NOTICE, 0, &m, NULL, 0, &(struct err)ERR_INIT);
        v->asked_ms[site] = now_ms;
    }
    return true;
}

static void find_staying(struct shell *s)
{
    char dir[PATH_MAX], path[PATH_MAX + 16];
    struct shell_versions *v = s->versions;
    struct err err = ERR_INIT;
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    (void)snprintf(path, sizeof path, "%s/spec.yaml",
                   version_folder(s->run.path, v->proposed, dir));
    if (job_load(job, path, NULL, 0, false, &err) < 0)
        settle(s, v->proposed, VERSION_REFUSED, err.text);
    for (unsigned i = 0; !err.code && i < job->spec.site_count; i++) {
        const unsigned site = shell_site(s, job->spec.sites[i].name);
        if (site < s->job.spec.site_count)
            v->staying |= (uint8_t)(1U << site);
    }
    job_fini(job);
    free(job);
}

static void follow_proposal(struct shell *s)
{
    struct shell_versions *v = s->versions;
    bool waits = false;
    if (v->proposed != v->facts.proposal.number) {
        v->proposed = v->facts.proposal.number;
        v->agreed = v->staying = 0;
        memset(v->asked_ms, 0, sizeof v->asked_ms);
        if (is_open(v))
            find_staying(s);
    }
    for (unsigned i = 0; i < s->job.spec.site_count && is_open(v); i++)
        waits |= ask(s, i);
    if (waits || !is_open(v))
        return;
    failpoint(FAIL_VERSION_AGREE);
    settle(s, v->proposed, VERSION_AGREED, "");
    shell_event(s, "change asked", "coordinator", core_round(s->core),
                "all ranks start again with version %u after the program's next save", v->proposed);
}

static void mark_away(struct shell *s)
{
    struct err err = ERR_INIT;
    const struct view *view = core_view(s->core);
    for (unsigned i = 0; i < view->site_count; i++) {
        const struct process_id agent = {.role = ROLE_AGENT, .site = (uint8_t)i};
        const bool is_away = shell_visits(s, i) && !view->gang[i].wanted && !shell_member(s, agent);
        if (versions_set_mark(s->run.path, MARK_AWAY, s->job.spec.sites[i].name, is_away, &err) < 0)
            log_warn_few(&s->log, &s->refused, "%s", err.text);
    }
}

/* Tells the core whether the program is to pause for a version. The mark stays when a proposal is
 * withdrawn, because the program may be ending already. */
static void follow_wish(struct shell *s)
{
    struct shell_versions *v = s->versions;
    struct err err = ERR_INIT;
    const bool wanted = versions_want_pause(&v->facts);
    if (wanted == v->wants_pause)
        return;
    if (wanted)
        mark_away(s);
    failpoint(FAIL_VERSION_PAUSE);
    if (wanted && versions_set_mark(s->run.path, MARK_PAUSE, "", true, &err) < 0) {
        log_warn_few(&s->log, &s->refused, "%s", err.text);
        return;
    }
    v->wants_pause = wanted;
    core_on_change(s->core, loop_now_ms(s->loop), wanted, s->out);
    shell_run(s);
    failpoint(FAIL_VERSION_END);
}

/* ---- the trial ---- */
static void tell(struct shell *s, const struct msg_notice *m)
{
    shell_notice(s, (struct process_id){.role = ROLE_COORDINATOR}, m);
}

static void stepped(struct shell *s, unsigned long long from_step)
{
    struct shell_versions *v = s->versions;
    struct err err = ERR_INIT;
    if (v->has_stepped || versions_must_return(&v->facts))
        return;
    v->has_stepped = true;
    const struct versions now = v->facts.now;
    struct msg_notice m = {.kind = "version_applied", .step = from_step};
    (void)snprintf(m.text, sizeof m.text, "version %u trains from step %llu", now.current,
                   from_step);
    if (versions_is_on_trial(&v->facts))
        tell(s, &m);
    else if (now.current > 1 && v->facts.of_current != VERSION_TRAINS)
        shell_event_at(s, "version", "coordinator", m.step, m.text);
    if (v->facts.of_current != VERSION_TRAINS)
        judge(s, VERSION_TRAINS, m.text);
    if (now.fallback && versions_write(s->run.path, (struct versions){now.current, 0}, &err) < 0)
        log_warn(&s->log, "%s", err.text);
    v->facts = versions_read(s->run.path);
}

bool shell_change_fails(struct shell *s, struct process_id who, const char *text)
{
    struct shell_versions *v = s->versions;
    char reason[VERSION_TEXT_BYTES];
    if (!v || !versions_is_on_trial(&v->facts) || s->stop_asked || who.role != ROLE_WORKER ||
        who.site >= s->job.spec.site_count)
        return false;
    if (v->facts.of_current == VERSION_FAILED)
        return true;
    const struct versions now = v->facts.now;
    struct msg_notice m = {.kind = "version_failed", .step = base_step(s)};
    (void)snprintf(reason, sizeof reason, "at site %s: %s", s->job.spec.sites[who.site].name, text);
    judge(s, VERSION_FAILED, text_plain(patterns_mask_text(s->log.mask, reason)));
    (void)snprintf(m.text, sizeof m.text,
                   "version %u has failed before its first step, so version %u trains on from step "
                   "%llu; %.450s",
                   now.current, now.fallback, base_step(s), reason);
    tell(s, &m);
    return true;
}

static void admit_added(struct shell *s)
{
    struct err err = ERR_INIT;
    const uint8_t proven = core_note_step(s->core);
    for (unsigned i = 0; i < s->job.spec.site_count; i++)
        if (proven >> i & 1 &&
            versions_set_mark(s->run.path, MARK_ADDED, s->job.spec.sites[i].name, false, &err) < 0)
            log_warn(&s->log, "%s", err.text);
}

void shell_change_hears(struct shell *s, const struct msg_notice *m)
{
    if (strcmp(m->kind, VERSION_STEPPED) == 0) {
        stepped(s, m->step);
        admit_added(s);
    }
}

void shell_change_tick(struct shell *s)
{
    struct shell_versions *v = s->versions;
    if (!v || s->ending || (v->looked_ms && loop_now_ms(s->loop) - v->looked_ms < LOOK_MS))
        return;
    v->facts = versions_read(s->run.path);
    if (core_phase(s->core) == CORE_FINISHING)
        stepped(s, base_step(s));
    if (core_phase(s->core) <= CORE_RUNNING && !s->stop_asked)
        follow_proposal(s);
    v->looked_ms = loop_now_ms(s->loop);
    follow_wish(s);
}
