/* The question that a machine asks with its token. With a reusable one, it asks until the site is
 * free, the run ends, or its patience does. */
#include <dirent.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/rundir/routes.h"
#include "run/join/joining.h"
#include "run/takeover/successor.h"
#include "slurm/slurm.h"

#define ANSWER_MS 10000 /* once the connection is open */
#define DIALS_MAX 3     /* over a path that drops large packets: each time with smaller ones */
#define EARLY_MS 3000   /* a run writes its tokens a moment before its coordinator listens */
#define REDIAL_MS 200
#define FIRST_MS 30000       /* until the run before a recovery run has ended */
#define SECOND_MS 600000     /* until a recovery run starts */
#define AGAIN_MS 1000        /* between two questions */
#define SLOW_ANSWER_MS 60000 /* to a reusable token, after the patience */
#define WAIT_HINT "; to wait longer, use --patience HOURS"

static int dial(struct joining *j, struct err *err);

static void on_late(void *arg)
{
    struct joining *j = arg;
    if (!j->answered && j->err.code == 0)
        err_set(&j->err, ERR_TEMPORARY,
                "%s accepted the connection, but did not answer within %d s", j->address,
                ANSWER_MS / 1000);
    loop_stop(j->loop);
}

void joining_hold_sigterm(const struct joining *j, int how)
{
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, SIGTERM);
    if (j->q->managed && !j->token.reusable)
        sigprocmask(how, &set, NULL);
}

static uint64_t early_ms(const struct joining *j)
{
    /* At a machine that returns, the agent waits. */
    bool waits = j->second || j->q->managed || (j->q->patience_ms && !j->returns) || j->put_off;
    return waits ? MAX(j->q->patience_ms, (uint64_t)SECOND_MS) : EARLY_MS;
}

static void send_question(struct joining *j, struct link *link)
{
    struct msg_enrol m = {{0}, {0}};
    snprintf(m.site, sizeof m.site, "%s", j->token.site);
    snprintf(m.secret, sizeof m.secret, "%s", j->token.secret);
    j->idle_link = NULL;
    link_send(link, MSG_ENROL, 0, &m, &(struct bytes){j->request.text, j->request.size}, 1,
              &j->err);
}

static void on_again(void *arg)
{
    struct joining *j = arg;
    uint64_t waited_ms = loop_now_ms(j->loop) - j->asked_ms;
    if (j->idle_link)
        send_question(j, j->idle_link);
    else if (j->opened && waited_ms > early_ms(j) + SLOW_ANSWER_MS)
        on_late(j);
}

/* Waits on the open link, so that the machine hears of the run's end. False: it waits no longer. */
static bool wait_for_turn(struct joining *j, struct link *link, const struct msg_failed *m)
{
    if (!j->put_off || m->code == ENROL_WAIT_BOUNDED)
        j->asked_ms = loop_now_ms(j->loop);
    if (strcmp(j->waits_for, m->text) != 0)
        fprintf(stderr, "%s; this machine waits for its turn\n", m->text);
    snprintf(j->waits_for, sizeof j->waits_for, "%s", m->text);
    j->put_off = true;
    j->idle_link = link;
    return loop_now_ms(j->loop) - j->asked_ms < early_ms(j);
}

static int unpack(struct joining *j, struct bytes image)
{
    TRY(needs_write(&j->needs, j->dir, &j->err));
    TRY(enrol_take_configuration(j->dir, &image, &j->err));
    return j->token.reusable
               ? enrol_unpack_again(j->dir, j->token.site, image, &j->returns, &j->err)
               : enrol_unpack(j->dir, j->token.site, image.data, image.size, &j->err);
}

static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct joining *j = arg;
    (void)peer;
    j->opened = true;
    /* The run may have started after the direct ways had their turn. The agent tries them again. */
    if (j->proxy_failed && j->route >= routes_count(j->address))
        j->route = 0;
    joining_hold_sigterm(j, SIG_BLOCK);
    if (!j->token.reusable)
        timer_start(j->loop, ANSWER_MS, 0, on_late, j);
    send_question(j, link);
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t size)
{
    struct joining *j = arg;
    const struct msg_notice *notice = msg;
    if (type == MSG_NOTICE)
        needs_take(&j->needs, notice->kind, notice->step, notice->text);
    if (type == MSG_FAILED) {
        const struct msg_failed *m = msg;
        bool is_put_off =
            j->token.reusable && (m->code == ENROL_WAIT || m->code == ENROL_WAIT_BOUNDED);
        if (is_put_off && wait_for_turn(j, link, m))
            return;
        err_set(&j->err, m->code, "%s%s", m->text, is_put_off ? WAIT_HINT : "");
    } else if (type == MSG_STOP && j->token.reusable) {
        j->is_dismissed = true;
        err_set(&j->err, ERR_TEMPORARY, "the run has ended, and does not need this machine");
    } else if (type == MSG_ENROLLED) {
        snprintf(j->job_name, sizeof j->job_name, "%s", ((struct msg_enrolled *)msg)->name);
        j->answered = unpack(j, (struct bytes){payload, size}) == 0;
    } else {
        return;
    }
    loop_stop(j->loop);
}

static void on_redial(void *arg)
{
    struct joining *j = arg;
    j->dials = 0;
    if (dial(j, &j->err) < 0)
        loop_stop(j->loop);
}

static void tell_silence(struct joining *j, const struct link *link)
{
    if (j->second || j->put_off || j->told_silence || loop_now_ms(j->loop) - j->asked_ms < EARLY_MS)
        return;
    j->told_silence = true;
    if (link_proxy_refused(link))
        fprintf(stderr, "%s\n", link_cause(link));
    if (j->token.reusable)
        fprintf(stderr, JOIN_SILENCE_TEXT, j->address);
    else
        fprintf(stderr, "no coordinator answers at %s yet; this machine waits\n", j->address);
}

/* Returns why no way has opened so far. If the run itself has refused a direct one, that counts. */
static struct err note_failure(struct joining *j, const struct link *link, const struct err *why)
{
    struct err all = *why;
    if (why->code == ERR_TEMPORARY) /* who the link is says nothing to a person */
        err_set(&all, why->code, "no coordinator answers at %s: %s", j->address, link_cause(link));
    if (j->route < routes_count(j->address))
        return j->direct = all;
    j->proxy_failed = true;
    if (why->code == ERR_TEMPORARY && j->direct.code != ERR_TEMPORARY)
        return j->direct;
    if (why->code == ERR_TEMPORARY)
        err_set(&all, why->code, "%s; %s", j->direct.text, link_cause(link));
    return all;
}

static void on_closed(void *arg, struct link *link, const struct err *cause)
{
    struct joining *j = arg;
    const struct err all = j->opened ? *cause : note_failure(j, link, cause), *why = &all;
    j->idle_link = NULL;
    if (j->token.reusable && j->opened && !j->answered && j->err.code == 0 &&
        loop_now_ms(j->loop) - j->asked_ms < early_ms(j)) { /* the coordinator may restart */
        j->opened = false;
        timer_start(j->loop, AGAIN_MS, 0, on_redial, j);
        return;
    }
    if (!j->opened && link_silence(link) && j->dials < DIALS_MAX) {
        fprintf(stderr, "viaduct: %s: %s\n", j->address, link_silence(link));
        if (dial(j, &j->err) < 0)
            loop_stop(j->loop);
        return;
    }
    if (!j->opened && ++j->route < routes_ways(j->address)) {
        on_redial(j);
        return;
    }
    j->route = j->opened ? j->route : 0;
    /* The first run's coordinator may still have the port. */
    bool early =
        why->code == ERR_TEMPORARY || (j->second && loop_now_ms(j->loop) - j->asked_ms < FIRST_MS);
    if (!j->opened && !j->keeps_spec && successor_find(j->q->successor, !early)) {
        err_set(&j->err, ERR_FAILED, "another hub has taken the run over");
        loop_stop(j->loop);
        return;
    }
    if (!j->opened && early && loop_now_ms(j->loop) - j->asked_ms < early_ms(j)) {
        tell_silence(j, link);
        timer_start(j->loop, REDIAL_MS, 0, on_redial, j);
        return;
    }
    if (!j->answered && j->err.code == 0) {
        j->err = *why;
        if (!j->opened && why->code == ERR_TEMPORARY)
            err_set(&j->err, why->code, "%s" WAIT_HINT, why->text);
    }
    loop_stop(j->loop);
}

/* Returns the site's newest step, by the names that checkpoints get when they are whole. */
static uint32_t newest_step(const struct joining *j)
{
    char path[PATH_MAX + 80], *end;
    uint64_t newest = 0;
    snprintf(path, sizeof path, "%s/ckpt/%s", j->dir, j->token.site);
    DIR *d = opendir(path);
    for (const struct dirent *e; d && (e = readdir(d));) {
        if (strncmp(e->d_name, "step-", strlen("step-")) != 0)
            continue;
        uint64_t step = strtoull(e->d_name + strlen("step-"), &end, 10);
        newest = *end ? newest : MAX(newest, step);
    }
    if (d)
        closedir(d);
    return (uint32_t)MIN(newest, (uint64_t)UINT32_MAX >> ENROL_STEP_SHIFT);
}

static uint32_t what_it_says(const struct joining *j)
{
    uint32_t says = j->keeps_spec ? ENROL_KEEPS_SPEC : 0;
    if (!j->token.reusable)
        return says;
    return says | (j->returns ? ENROL_RETURNS : 0) |
           (slurm_environment_read().inside ? ENROL_IN_SLURM : 0) |
           newest_step(j) << ENROL_STEP_SHIFT;
}

static int dial(struct joining *j, struct err *err)
{
    static const struct link_ops ops = {on_opened, on_message, on_closed};
    const struct process_id who = {
        .role = ROLE_JOIN, .site = (uint8_t)j->token.index, .instance = what_it_says(j)};
    const struct msg_hello hello = hello_from(who, j->token.job);
    struct link *link;
    j->dials++;
    routes_way(j->address, j->route, j->tls_address);
    return net_dial(j->loop, j->tls_address, j->identity, &hello, &ops, j, &link, err);
}

int joining_ask(struct joining *j, const struct identity *identity, struct err *err)
{
    j->identity = identity;
    j->asked_ms = loop_now_ms(j->loop);
    j->idle_link = NULL;
    if (j->token.reusable)
        timer_start(j->loop, AGAIN_MS, AGAIN_MS, on_again, j);
    TRY(dial(j, err));
    loop_run(j->loop);
    if (j->answered)
        return 0;
    if (j->token.reusable && !j->opened && j->err.code)
        return err_set(err, j->err.code, "%s (" JOIN_TAKEOVER_HINT ")", j->err.text);
    *err = j->err;
    return err->code ? err->code : err_set(err, ERR_TEMPORARY, "%s does not answer", j->address);
}
