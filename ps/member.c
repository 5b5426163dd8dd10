/* Standing with the coordinator and the agent. The coordinator may die and come back at another
 * address; the agent may die and come back at the same one. What neither comes back to ends. */
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/cadence.h"
#include "lib/base/patience.h"
#include "jobs/launch/launch.h"
#include "ps/ps.h"
#include "ps/pulse.h"

#define RETRY_MS 100
#define COORDINATOR_LOST_MS 60000
#define AGENT_LOST_MS 10000

struct ps_member {
    struct ps_member_config config;
    struct link *link;
    bool joined, ended;
    bool has_ever_joined, wants_pulse; /* the latter by the last coordinator's HELLO */
    uint64_t link_lost_ms, agent_lost_ms;
    char lost_why[400]; /* the last attempt's */
    const char *agent_socket;
    bool agent_there;
    struct timer *retry;       /* NULL: coordinator and agent are there */
    struct msg_heartbeat beat; /* the newest, and when it was sent */
    uint64_t beat_ms;
    struct cadence cadence;
    struct pulse *pulse; /* NULL: no coordinator has offered to take it yet */
};

static void end(struct ps_member *m, const struct err *why)
{
    if (m->ended)
        return;
    m->ended = true;
    m->config.over(m->config.arg, why);
}

static void on_retry(void *arg);

static void start_retries(struct ps_member *m, uint64_t after_ms)
{
    if (!m->retry)
        m->retry = timer_start(m->config.loop, after_ms, RETRY_MS, on_retry, m);
}

/* ---- the coordinator ---- */
static void start_pulse(struct ps_member *m)
{
    const struct ps_member_config *c = &m->config;
    struct err err = ERR_INIT;
    if (m->wants_pulse && !m->pulse &&
        pulse_open(c->run, c->identity, c->hello, &m->pulse, &err) < 0)
        log_warn(c->log, "long work may be taken for a death: %s", err.text);
    pulse_want(m->pulse, m->wants_pulse);
}

static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct ps_member *m = arg;
    struct err err = ERR_INIT;
    if (peer->who.role != ROLE_COORDINATOR) {
        log_warn(m->config.log,
                 "another process answers at the coordinator's address; connection closed");
        link_close(link);
        return;
    }
    struct msg_join *join = calloc(1, sizeof *join);
    struct bytes payload = {0};
    if (!join) {
        log_warn(m->config.log, "no memory to join, trying again");
        link_close(link);
        return;
    }
    join->who = m->config.hello->who;
    m->config.fill_join(m->config.arg, join, &payload);
    int rc = link_send(link, MSG_JOIN, 0, join, &payload, payload.size > 0, &err);
    free(join);
    if (rc < 0) {
        log_warn(m->config.log, "coordinator: %s", err.text);
        link_close(link);
        return;
    }
    m->joined = m->has_ever_joined = true;
    ps_member_beat_often(m); /* this coordinator may have another deadline */
    m->wants_pulse = peer->features & FEATURE_PULSE;
    m->link_lost_ms = 0;
    start_pulse(m);
    m->config.linked(m->config.arg);
}

/* A process that cannot follow a revocation must not go on serving. */
static void on_access(struct ps_member *m, const uint8_t *text, size_t size)
{
    struct access list;
    struct err err = ERR_INIT;
    if (access_decode(text, size, &list, &err) == 0) {
        loop_set_access(m->config.loop, &list);
        return;
    }
    err_wrap(&err, "the coordinator's access list");
    end(m, &err);
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t payload_size)
{
    struct ps_member *m = arg;
    (void)link;
    if (type == MSG_CADENCE)
        m->cadence = cadence_begin(((const struct msg_cadence *)msg)->seconds,
                                   m->config.hello->who.index, loop_now_ms(m->config.loop));
    else if (type == MSG_ACCESS)
        on_access(m, payload, payload_size);
    else if (!m->ended)
        m->config.message(m->config.arg, type, msg, payload, payload_size);
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct ps_member *m = arg;
    (void)link;
    if (m->joined)
        log_info(m->config.log, "connection to the coordinator closed: %s", why->text);
    m->link = NULL;
    m->joined = false;
    pulse_want(m->pulse, false);
    start_retries(m, RETRY_MS);
    if (!m->link_lost_ms)
        m->link_lost_ms = loop_now_ms(m->config.loop);
    snprintf(m->lost_why, sizeof m->lost_why, "%.*s", (int)sizeof m->lost_why - 1, why->text);
    if (why->code == ERR_DENIED)
        end(m, why);
}

static const struct link_ops member_ops = {on_opened, on_message, on_closed};

static void dial(struct ps_member *m)
{
    char address[ADDRESS_LIMIT];
    struct err err = ERR_INIT;
    if (rundir_coordinator(m->config.run, "tls", address, &err) < 0 ||
        net_dial(m->config.loop, address, m->config.identity, m->config.hello, &member_ops, m,
                 &m->link, &err) < 0) {
        m->link = NULL;
        snprintf(m->lost_why, sizeof m->lost_why, "%.*s", (int)sizeof m->lost_why - 1, err.text);
    }
}

/* ---- the agent ---- */
static void on_door(void *arg, const char *line)
{
    struct ps_member *m = arg;
    if (line)
        return;
    m->agent_there = false;
    start_retries(m, RETRY_MS);
    m->agent_lost_ms = loop_now_ms(m->config.loop);
}

static void knock(struct ps_member *m)
{
    struct sockaddr_un a = {.sun_family = AF_UNIX};
    struct err err = ERR_INIT;
    snprintf(a.sun_path, sizeof a.sun_path, "%s", m->agent_socket);
    int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (fd < 0)
        return;
    if (connect(fd, (struct sockaddr *)&a, sizeof a) < 0) {
        close(fd);
        return;
    }
    m->agent_there = loop_read_lines(m->config.loop, fd, on_door, m, &err) == 0;
}

/* How long it waits for the coordinator. */
static uint64_t limit_ms(const struct ps_member *m)
{
    if (!m->agent_socket || !patience_outlasts_pauses())
        return patience_at_least_ms(COORDINATOR_LOST_MS);
    /* Once it has joined, its agent decides. */
    return m->has_ever_joined ? UINT64_MAX : PATIENCE_RETURN_MS;
}

static void on_retry(void *arg)
{
    struct ps_member *m = arg;
    uint64_t now = loop_now_ms(m->config.loop);
    struct err err = ERR_INIT;
    if (m->ended)
        return;
    if (m->joined && (m->agent_there || !m->agent_socket)) {
        timer_stop(m->retry);
        m->retry = NULL;
        return;
    }
    if (!m->link)
        dial(m);
    if (m->link_lost_ms && now - m->link_lost_ms > limit_ms(m)) {
        err_set(&err, ERR_TEMPORARY,
                "the coordinator did not answer for %d s (%s); resume the run when the coordinator "
                "is reachable again; " PATIENCE_ADVICE,
                (int)(limit_ms(m) / 1000), m->lost_why);
        end(m, &err);
        return;
    }
    if (m->agent_socket && !m->agent_there)
        knock(m);
    if (m->agent_socket && !m->agent_there &&
        now - m->agent_lost_ms > patience_at_least_ms(AGENT_LOST_MS)) {
        err_set(&err, ERR_TEMPORARY,
                "the agent of this site has been missing for %d s; " PATIENCE_ADVICE,
                (int)(patience_at_least_ms(AGENT_LOST_MS) / 1000));
        end(m, &err);
    }
}

static void on_beat(void *arg)
{
    struct ps_member *m = arg;
    m->beat = (struct msg_heartbeat){.who = m->config.hello->who};
    m->config.heartbeat(m->config.arg, &m->beat);
    m->beat_ms = loop_now_ms(m->config.loop);
    if (cadence_due(&m->cadence, m->beat_ms))
        ps_member_send(m, MSG_HEARTBEAT, 0, &m->beat, NULL, 0);
    pulse_beat(m->pulse, &m->beat);
}

void ps_member_beat_often(struct ps_member *m)
{
    m->cadence = (struct cadence){0};
}

void ps_member_works(struct ps_member *m)
{
    if (m->pulse && m->wants_pulse) {
        pulse_works(m->pulse);
        return;
    }
    /* the run saves connections, or the thread could not start */
    uint64_t now = loop_now_ms(m->config.loop);
    if (now - m->beat_ms < HEARTBEAT_MS)
        return;
    m->beat_ms = now;
    ps_member_send(m, MSG_HEARTBEAT, 0, &m->beat, NULL, 0);
}

int ps_member_open(const struct ps_member_config *config, struct ps_member **out, struct err *err)
{
    struct ps_member *m = calloc(1, sizeof *m);
    if (!m)
        return err_set(err, ERR_NO_MEMORY, "no memory for the connection to the coordinator");
    m->config = *config;
    m->agent_socket = launch_variables_read().agent_socket;
    m->link_lost_ms = m->agent_lost_ms = m->beat_ms = loop_now_ms(config->loop);
    m->beat.who = config->hello->who;
    start_retries(m, 0);
    timer_start(config->loop, HEARTBEAT_MS, HEARTBEAT_MS, on_beat, m);
    *out = m;
    return 0;
}

void ps_member_close(struct ps_member *m)
{
    if (m)
        pulse_close(m->pulse);
    free(m);
}

void ps_member_silence(struct ps_member *m, struct process_id to, const struct link *link)
{
    struct msg_silent *tell = calloc(1, sizeof *tell);
    const char *text = link_silence(link);
    if (!tell) /* an event less */
        return;
    tell->who = m->config.hello->who;
    tell->to = to;
    snprintf(tell->text, sizeof tell->text, "%s", text ? text : "");
    if (text && to.role != ROLE_NONE)
        ps_member_send(m, MSG_SILENT, 0, tell, NULL, 0);
    free(tell);
}

void ps_member_send(struct ps_member *m, enum msg_type type, uint32_t view, const void *msg,
                    const struct bytes *payload, unsigned pieces)
{
    struct err err = ERR_INIT;
    if (m->joined && link_send(m->link, type, view, msg, payload, pieces, &err) < 0)
        log_warn(m->config.log, "coordinator: %s", err.text);
}
