/* Links and messages in. A peer that breaks the protocol loses its link, with a line in the log
 * that says how. */
#include "lib/base/rundir/service.h"
#include "coordinator/shell/shell.h"

#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/security/audit.h"
#include "lib/base/training/magnitude.h"
#include "coordinator/shell/shell_enrol.h"
#include "coordinator/shell/shell_versions.h"
#include "coordinator/shell/shell_output.h"
#include "lib/device/device.h"

#define ASKERS_MAX 8 /* tokens that ask at once */
#define ANSWERS_MAX (64u << 20)
#define SILENT_AGAIN_MS \
    60000 /* both ends of a dead connection report it, and the next one may be as dead */

void shell_refuse(struct shell *s, struct link *link, const char *what)
{
    char who[120];
    shell_who(s, link_peer(link)->who, who);
    log_warn_few(&s->log, &s->refused, "%s %s; connection closed", who, what);
    link_close(link);
}

bool shell_visits(const struct shell *s, unsigned site)
{
    return s->config.placement.visiting >> site & 1;
}

void shell_fail_job(struct shell *s, struct process_id who, int code, int exit_code,
                    const char *text)
{
    const bool is_on_trial = shell_change_fails(s, who, text);
    struct msg_failed m = {.who = who, .code = is_on_trial ? ERR_TEMPORARY : code};
    snprintf(m.text, sizeof m.text, "%.*s", (int)sizeof m.text - 1, text);
    int before = core_failure(s->core); /* a run may save before it fails */
    core_on_failed(s->core, loop_now_ms(s->loop), &m, s->out);
    if (!before && core_failure(s->core))
        s->failed_code = exit_code;
}

bool shell_is_current(const struct shell *s, struct process_id who)
{
    const struct view *v = core_view(s->core);
    if (who.role == ROLE_PS)
        return who.index < v->slot_count && v->slot[who.index].site == who.site &&
               v->slot[who.index].instance == who.instance;
    return who.role != ROLE_WORKER ||
           (who.site < v->site_count && v->gang[who.site].incarnation == who.instance);
}

/* ---- dead connections ---- */
static void on_silent(struct shell *s, struct process_id one, struct process_id other,
                      const char *text)
{
    char who[120], whom[120];
    uint64_t now = loop_now_ms(s->loop);
    for (unsigned i = 0; i < ARRAY_LEN(s->silent); i++) {
        bool same = (shell_same(s->silent[i].one, one) && shell_same(s->silent[i].other, other)) ||
                    (shell_same(s->silent[i].one, other) && shell_same(s->silent[i].other, one));
        if (same && s->silent[i].at_ms && now - s->silent[i].at_ms < SILENT_AGAIN_MS &&
            strncmp(text, s->silent[i].text, sizeof s->silent[i].text - 1) == 0)
            return;
    }
    s->silent[s->next_silent].one = one;
    s->silent[s->next_silent].other = other;
    s->silent[s->next_silent].at_ms = now;
    snprintf(s->silent[s->next_silent].text, sizeof s->silent[0].text, "%.23s", text);
    s->next_silent = (s->next_silent + 1) % ARRAY_LEN(s->silent);
    shell_who(s, one, who);
    shell_who(s, other, whom);
    shell_event(s, "link dead", who, core_round(s->core), "to %s: %s", whom, text);
}

/* ---- messages of members: NULL, or what is wrong with one ---- */
/* A rank that refuses its spec or data before it ever joined would refuse them again. */
static bool cannot_begin(const struct shell *s, const struct msg_exited *m)
{
    struct process_id who = m->who;
    if (who.role != ROLE_WORKER || who.site >= SITES_LIMIT || who.index >= RANKS_LIMIT ||
        m->signal > 0 || !shell_is_current(s, who))
        return false;
    bool joined = s->joined[who.site].incarnation == who.instance &&
                  rank_set_has(&s->joined[who.site].ranks, who.index);
    return !joined && (m->code == err_exit_code(ERR_USAGE) || m->code == err_exit_code(ERR_JOB));
}

/* These errors of Python are mistakes in the script, and come again each time. Others, such as
 * OSError, may have a cause that passes. */
static bool is_certain(const char *text)
{
    static const char *const names[] = {
        "ModuleNotFoundError", "ImportError",       "SyntaxError",
        "IndentationError",    "TabError",          "NameError",
        "UnboundLocalError",   "AttributeError",    "TypeError",
        "ValueError",          "KeyError",          "IndexError",
        "AssertionError",      "ZeroDivisionError", "NotImplementedError",
        "FileNotFoundError",   "viaduct.errors."};
    for (unsigned i = 0; i < ARRAY_LEN(names); i++)
        if (strncmp(text, names[i], strlen(names[i])) == 0)
            return true;
    return false;
}

/* A script with a mistake ends before the first step, on every rank and each time with the same
 * words. Four starts would not help. Later deaths may have causes that pass. */
static bool script_cannot_begin(struct shell *s, const struct msg_exited *m)
{
    static const int outside[] = {SIGKILL, SIGTERM, SIGINT, SIGHUP}; /* sent by somebody */
    if (!s->scripted || s->restarted || shell_has_committed(s) || m->who.role != ROLE_WORKER ||
        m->who.site >= SITES_LIMIT || m->code == err_exit_code(ERR_TEMPORARY) ||
        (m->code < 0 && m->signal <= 0))
        return false;
    /* The folder of a joined site remembers how the ranks before a resume ended. */
    if (m->who.instance < s->first_incarnation)
        return false;
    /* Scripts end as they should at a drained site, and in a run that resumes at its last step. */
    const struct view_gang *gang = &core_view(s->core)->gang[m->who.site];
    bool has_left = !gang->wanted || m->who.instance < gang->incarnation;
    if (m->code == 0 && m->signal <= 0 && (has_left || core_phase(s->core) == CORE_FINISHING))
        return false;
    for (unsigned i = 0; i < ARRAY_LEN(outside); i++)
        if (m->signal == outside[i])
            return false;
    bool again = strcmp(s->early_end, m->text) == 0 && !strstr(m->text, GPU_SUSPECTED);
    snprintf(s->early_end, sizeof s->early_end, "%s", m->text);
    return again || is_certain(m->text);
}

static void on_exported(struct shell *s, const char *who, const struct msg_exited *m)
{
    restarts_back(s->restarts, who, loop_now_ms(s->loop));
    if (!s->exported)
        shell_event(
            s, "exported", who, core_round(s->core), "%s",
            s->job.spec.has_export ? m->text : "no files, because the spec turns the export off");
    s->exported = true;
}

static void on_exited(struct shell *s, struct msg_exited *m)
{
    char who[120];
    if (m->signal > 0 && !m->text[0])
        snprintf(m->text, sizeof m->text, "killed by signal %d%s", m->signal,
                 process_signal_words(m->signal));
    else if (!m->text[0] && m->code >= 0)
        snprintf(m->text, sizeof m->text, "ended with code %d", m->code);
    else if (!m->text[0])
        snprintf(m->text, sizeof m->text, "ended while no agent was running");
    shell_who(s, m->who, who);
    if (m->who.role == ROLE_EXPORT && m->who.site == core_export_site(s->core) && m->code == 0 &&
        m->signal <= 0)
        on_exported(s, who, m);
    s->exited = m->who;
    if (cannot_begin(s, m) || script_cannot_begin(s, m)) {
        char text[TEXT_LIMIT];
        snprintf(text, sizeof text, "%s cannot begin: %.*s", who, (int)sizeof text - 160, m->text);
        shell_fail_job(s, m->who, ERR_JOB, s->scripted ? err_exit_code(ERR_JOB) : m->code, text);
        return;
    }
    core_on_exited(s->core, loop_now_ms(s->loop), m, s->out);
}

static void on_published(struct shell *s, struct process_id from, const struct msg_published *m)
{
    char who[120];
    shell_who(s, from, who);
    bool known = s->manifest.step == m->step && s->manifest.generation == m->generation;
    if (m->ok)
        shell_event(s, "published", who, m->step, "stored the checkpoint%s%s",
                    known ? ", manifest sha256 " : "", known ? s->manifest.sha256 : "");
    /* A site may be later than the decision that enough of them have it, and than the end of
     * training. */
    if (m->ok && (known || m->generation == core_view(s->core)->generation) && s->saved.have &&
        s->saved.step == m->step && m->site < REPORT_SITES_MAX) {
        s->saved.sites |= 1ull << m->site;
        shell_report_soon(s);
    }
    core_on_published(s->core, loop_now_ms(s->loop), m, s->out);
}

static void on_failed(struct shell *s, const struct member *me, const struct msg_failed *m)
{
    if (!shell_is_current(s, me->who)) {
        log_info(&s->log, "ignoring a failure of a replaced process: %s", m->text);
        return;
    }
    struct process_id who = s->exited = me->who;
    if (who.role == ROLE_WORKER && m->who.role == ROLE_PS) /* the shard that it embeds */
        who.role = ROLE_PS;
    bool tried = who.role == ROLE_WORKER && (m->code == ERR_TEMPORARY || m->code == ERR_ABORTED);
    shell_fail_job(s, who, m->code, err_exit_code(tried ? ERR_JOB : m->code), m->text);
}

/* python/viaduct/torchrun/parent/life.py sends this kind, which is not for people. */
static void on_notice(struct shell *s, const struct member *me, const struct msg_notice *m)
{
    if (s->config.mode == MODE_TORCHRUN && strcmp(m->kind, "program/ended") == 0)
        core_on_ended(s->core, loop_now_ms(s->loop), me->who, s->out);
    else
        shell_notice(s, me->who, m);
}

static const char *on_saved(struct shell *s, const struct member *me, const struct msg_saved *m)
{
    if (!s->history.own || me->who.role != ROLE_WORKER || m->site != me->who.site)
        return "reports a checkpoint that is not its own";
    shell_hear_summary(s, me->who, m);
    core_on_saved(s->core, loop_now_ms(s->loop), me->who, m, s->out);
    return NULL;
}

static const char *from_agent(struct shell *s, const struct member *me, enum msg_type type, void *m)
{
    if (me->who.role != ROLE_AGENT)
        return "sends a message that only agents may send";
    if ((type == MSG_PUBLISHED ? ((struct msg_published *)m)->site
                               : ((struct msg_exited *)m)->who.site) != me->who.site)
        return "sends a message for another site";
    if (type == MSG_PUBLISHED)
        on_published(s, me->who, m);
    else
        on_exited(s, m);
    return NULL;
}

static const char *from_shard(struct shell *s, const struct member *me,
                              const struct msg_prepared *m, const uint8_t *payload, size_t size)
{
    size_t norms = m->norm_count * sizeof(double);
    if ((m->bin_count && m->bin_count != MAGNITUDE_BINS) ||
        size != norms + m->bin_count * sizeof(uint32_t))
        return "sends a wrong number of norms or bins";
    core_on_prepared(s->core, loop_now_ms(s->loop), me->who, m,
                     (const double *)(const void *)payload,
                     (const uint32_t *)(const void *)(payload + norms), s->out);
    return NULL;
}

static const char *from_member(struct shell *s, const struct member *me, enum msg_type type,
                               void *m, const uint8_t *payload, size_t size)
{
    uint64_t now = loop_now_ms(s->loop);
    switch (type) {
    case MSG_HEARTBEAT:
        if (!shell_same(((struct msg_heartbeat *)m)->who, me->who))
            return "sends the heartbeat of another process";
        core_on_heartbeat(s->core, now, m, s->out);
        return NULL;
    case MSG_LEAVE:
        if (!shell_same(((struct msg_leave *)m)->who, me->who))
            return "reports the end of another process";
        core_on_leave(s->core, now, m, s->out);
        return NULL;
    case MSG_PREPARED: return from_shard(s, me, m, payload, size);
    case MSG_PART:
        if (((struct msg_part *)m)->site != me->who.site)
            return "reports checkpoint parts of another site";
        core_on_part(s->core, now, m, s->out);
        return NULL;
    case MSG_TIMES:
        if (me->who.role != ROLE_WORKER && me->who.role != ROLE_PS)
            return "reports step times, but does not train";
        shell_metrics_times(s, me->who, m);
        return NULL;
    case MSG_PROGRESS: core_on_progress(s->core, now, me->who, m, s->out); return NULL;
    case MSG_VALUES:
        if (me->who.role != ROLE_WORKER)
            return "reports values, but does not train";
        shell_metrics_values(s, me->who, m);
        return NULL;
    case MSG_READY:
        if (!shell_same(((struct msg_ready *)m)->who, me->who))
            return "reports another process as ready";
        core_on_ready(s->core, now, m, s->out);
        return NULL;
    case MSG_SILENT:
        if (!shell_same(((struct msg_silent *)m)->who, me->who))
            return "reports a connection of another process";
        on_silent(s, me->who, ((struct msg_silent *)m)->to, ((struct msg_silent *)m)->text);
        return NULL;
    case MSG_STUCK:
        if (!shell_same(((struct msg_stuck *)m)->who, me->who))
            return "reports another process as stuck";
        core_on_stuck(s->core, now, m, s->out);
        return NULL;
    case MSG_SAVED: return on_saved(s, me, m);
    case MSG_PIECE: return shell_hub_piece(s, me, m, (struct bytes){payload, size});
    case MSG_MIRROR: return shell_hear_mirror(s, me, m);
    case MSG_NOTICE: on_notice(s, me, m); return NULL;
    case MSG_FAILED: on_failed(s, me, m); return NULL;
    case MSG_EXITED:
    case MSG_PUBLISHED: return from_agent(s, me, type, m);
    default: return "sends a message that the coordinator does not accept";
    }
}

/* ---- the links ---- */
static void answer_status(struct shell *s, struct link *link)
{
    char text[8192 + STORES_JSON_BYTES + TIME_SPLIT_BYTES];
    struct err err = ERR_INIT;
    struct msg_statusreply reply = {.phase = (uint8_t)core_phase(s->core)};
    bool for_agent = link_peer(link)->who.role == ROLE_AGENT;
    struct bytes payload = {text, shell_status(s, for_agent, text, sizeof text)};
    if (link_queued(link) > ANSWERS_MAX)
        shell_refuse(s, link, "sends requests, but does not read the answers");
    else if (link_send(link, MSG_STATUSREPLY, 0, &reply, &payload, 1, &err) < 0)
        log_warn(&s->log, "%s", err.text);
}

/* ---- visiting sites ---- */
/* A Unix socket admits only the user who has the run directory. */
static bool may(const struct shell *s, const struct member *me, enum access_action action)
{
    bool stays = me->who.role == ROLE_AGENT && me->joined && !shell_visits(s, me->who.site);
    bool owns = me->who.role == ROLE_CLI && !link_is_tls(me->link);
    return access_allows(owns ? ACCESS_OWNER : stays ? ACCESS_AGENT : ACCESS_SITE, action);
}

void shell_drain(struct shell *s, const struct msg_drain *m, const char *person)
{
    const char *site = m->site < s->job.spec.site_count ? s->job.spec.sites[m->site].name : NULL;
    if (site && person)
        shell_event(s, "drain asked", site, core_round(s->core), "by %s", person);
    if (site)
        audit_note(s->run.path, &s->log,
                   &(struct audit_entry){.action = AUDIT_DRAINED,
                                         .who = person ? person : "the site's agent",
                                         .site = site,
                                         .text = m->gives_up ? "its checkpoints are given up" : "",
                                         .once = !person});
    shell_drain_visit(s, m, person != NULL);
    if (m->gives_up)
        shell_keep_takeover(s);
}

static void drain(struct shell *s, const struct member *me, const struct msg_drain *m)
{
    char user[AUDIT_WHO_BYTES];
    if (me->who.role == ROLE_AGENT && me->who.site == m->site && !m->gives_up) {
        if (!me->left) /* else another machine may be the site */
            shell_drain(s, m, NULL);
    } else if (may(s, me, m->gives_up ? ACTION_GIVE_UP : ACTION_DRAIN)) {
        audit_user(geteuid(), user);
        shell_drain(s, m, user);
    } else {
        shell_refuse(s, me->link, "is not allowed to drain that site");
    }
}

void shell_stop_by(struct shell *s, const char *person)
{
    char who[200];
    snprintf(who, sizeof who, STOP_OF "%.160s", person);
    shell_stop_asked(s, who);
}

/* Slurm takes the nodes of a site that stays: its agent asks in the run's name. A visitor only
 * leaves. */
static void stop(struct shell *s, const struct member *me)
{
    char who[AUDIT_WHO_BYTES];
    if (!may(s, me, ACTION_STOP)) {
        shell_refuse(s, me->link, "is not allowed to stop the run");
    } else if (me->who.role == ROLE_AGENT) {
        snprintf(who, sizeof who, "a signal to the agent of site %.60s",
                 s->job.spec.sites[me->who.site].name);
        shell_stop_asked(s, who);
    } else {
        audit_user(geteuid(), who);
        shell_stop_by(s, who);
    }
}

static unsigned askers(const struct shell *s)
{
    unsigned n = 0;
    for (unsigned i = 0; i < s->member_end; i++)
        n += s->member[i].link && s->member[i].who.role == ROLE_JOIN;
    return n;
}

/* A process joins as soon as its link opens, and a token asks one question: when there is no place,
 * who has had one longest without joining goes. */
static struct member *make_place(struct shell *s, bool asks)
{
    struct member *idle = NULL;
    bool only_askers = asks && askers(s) >= ASKERS_MAX;
    for (unsigned i = 0, places = shell_places(s); i < places; i++) {
        struct member *m = &s->member[i];
        if (!m->link && !only_askers) {
            s->member_end = MAX(s->member_end, i + 1);
            return m;
        }
        bool may_go = m->link && !m->joined && (!only_askers || m->who.role == ROLE_JOIN);
        if (may_go && (!idle || m->number < idle->number))
            idle = m;
    }
    if (!idle)
        return NULL;
    struct link *link = idle->link;
    *idle = (struct member){0};
    shell_refuse(s, link, "has not joined, and other processes need its place");
    return idle;
}

/* ---- links that carry only heartbeats, while the loop of their process is busy ---- */
static void on_work(struct shell *s, struct member *me, enum msg_type type, void *m,
                    const uint8_t *payload, size_t size);

static void on_pulse(void *arg, struct link *link, enum msg_type type, void *m,
                     const uint8_t *payload, size_t size)
{
    struct shell *s = arg;
    struct member *me = shell_member(s, link_peer(link)->who);
    if (type != MSG_HEARTBEAT)
        shell_refuse(s, link, "sends other messages over its link for heartbeats");
    else if (me && !s->ending)
        on_work(s, me, type, m, payload, size);
}

static void on_pulse_closed(void *arg, struct link *link, const struct err *why)
{
    (void)link, (void)why;
    ((struct shell *)arg)->pulses--;
}

static void take_pulse(struct shell *s, struct link *link)
{
    static const struct link_ops ops = {NULL, on_pulse, on_pulse_closed};
    link_limit_payload(link, 0);
    link_set_arg(link, &ops, s);
    if (++s->pulses > shell_places(s))
        shell_refuse(s, link, "cannot connect, because all places for heartbeats are taken");
}

static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct shell *s = arg;
    if (access_person(link_peer_site(link))) {
        shell_people_take(s, link);
        return;
    }
    if (peer->who.role == ROLE_CLI) /* the command may have changed the list */
        shell_access_look(s);
    if (shell_versions_take(s, link, peer))
        return;
    if (link_is_tls(link) && !shell_names_site(s, link, peer->who)) {
        log_warn_few(&s->log, &s->refused,
                     "a process with a certificate of site '%s' claims to belong to another site; "
                     "connection closed",
                     link_peer_site(link));
        link_close(link);
        return;
    }
    if (peer->features & FEATURE_PULSE &&
        (peer->who.role == ROLE_WORKER || peer->who.role == ROLE_PS)) {
        take_pulse(s, link);
        return;
    }
    struct member *place = make_place(s, peer->who.role == ROLE_JOIN);
    if (!place) {
        shell_refuse(s, link, "cannot connect, because all places are taken");
        return;
    }
    *place = (struct member){.link = link, .who = peer->who, .number = s->links++};
    place->must_renew = peer->features & FEATURE_ACCESS && link_peer_has_expired(link);
    if (peer->who.role == ROLE_JOIN)
        link_limit_payload(link, IDENTITY_REQUEST_MAX); /* the question is all that it may send */
}

static void on_work(struct shell *s, struct member *me, enum msg_type type, void *m,
                    const uint8_t *payload, size_t size)
{
    s->out->count = 0;
    s->exited = (struct process_id){0};
    if (type == MSG_JOIN && me->who.role == ROLE_AGENT &&
        (link_peer(me->link)->features ^ s->hello.features) & FEATURE_KEY_BITS) {
        shell_refuse(s, me->link, "does not encrypt with the key of the run");
        return;
    }
    const struct process_id who = me->who;
    if (type == MSG_JOIN) {
        if (shell_join(s, me, m, payload, size)) {
            shell_run(s);
            shell_tell_gang(s, who);
            shell_follow_drains(s, who);
        }
        return;
    }
    if (me->left) /* what was on its way when it left */
        return;
    const char *wrong =
        me->joined ? from_member(s, me, type, m, payload, size) : "sends data before it has joined";
    if (wrong) {
        shell_refuse(s, me->link, wrong);
        return;
    }
    if (type == MSG_LEAVE) {
        me->joined = false; /* the end of its link is no loss */
        me->left = true;
    }
    if (type == MSG_HEARTBEAT)
        shell_wan_heard(s, me->who, ((struct msg_heartbeat *)m)->wan_sent_bytes);
    shell_run(s);
    if (type == MSG_HEARTBEAT)
        shell_follow_drains(s, who);
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *m,
                       const uint8_t *payload, size_t size)
{
    struct shell *s = arg;
    struct member *me = shell_member_of(s, link);
    if (!me)
        return;
    if (me->who.role == ROLE_JOIN && type != MSG_ENROL)
        shell_refuse(s, link, "has only a token, which does not permit this request");
    else if (type == MSG_RENEW && me->who.role == ROLE_AGENT && shell_visits(s, me->who.site))
        me->must_renew &= !shell_renew(s, link, m, (struct bytes){payload, size});
    else if (me->must_renew)
        shell_refuse(s, link, "has an expired certificate");
    else if (shell_versions_hear(s, me, type, m))
        return;
    else if (type == MSG_STATUS && may(s, me, ACTION_STATUS))
        answer_status(s, link);
    else if (type == MSG_STOP)
        stop(s, me);
    else if (type == MSG_ENROL && me->who.role == ROLE_JOIN && !s->ending)
        shell_enrol(s, link, m, (struct bytes){payload, size});
    else if (type == MSG_FETCH && me->who.role == ROLE_AGENT && link_queued(link) < ANSWERS_MAX)
        shell_send_teacher(s, me, m);
    else if (type == MSG_PRINTED)
        shell_output_take(s, me, m, (struct bytes){payload, size});
    else if (type == MSG_BRINGS && me->who.role == ROLE_AGENT)
        me->brings = ((const struct msg_brings *)m)->ranks;
    else if (type == MSG_DRAIN && !s->ending)
        drain(s, me, m);
    else if (!s->ending)
        on_work(s, me, type, m, payload, size);
}

static void agent_lost(struct shell *s, struct process_id who)
{
    char name[120];
    enum core_phase phase = core_phase(s->core);
    if (phase == CORE_DONE || phase == CORE_FAILED)
        return;
    shell_who(s, who, name);
    rank_set_add(&s->was_lost[who.site], who.index);
    shell_event(s, "lost", name, core_round(s->core), "connection lost");
    restarts_died(s->restarts, name, history_steps(&s->history, core_round(s->core)),
                  "connection lost: killed, crashed or disconnected", loop_now_ms(s->loop));
    shell_report_soon(s);
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct shell *s = arg;
    struct member *me = shell_member_of(s, link);
    if (why->code == ERR_CORRUPT || why->code == ERR_DENIED)
        log_warn_few(&s->log, &s->strangers, "%s", why->text);
    if (!me)
        return;
    struct member was = *me;
    *me = (struct member){0};
    if (!was.joined || s->ending)
        return;
    if (link_silence(link))
        on_silent(s, was.who, s->hello.who, link_silence(link));
    if (was.who.role == ROLE_AGENT)
        agent_lost(s, was.who);
    s->exited = (struct process_id){0};
    core_on_gone(s->core, loop_now_ms(s->loop), was.who, s->out);
    shell_run(s);
}

const struct link_ops shell_link_ops = {on_opened, on_message, on_closed};
