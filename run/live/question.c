/* One question or request of a command to the coordinator of a run: status, stop, drain. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/rundir/home.h"
#include "lib/net/net.h"
#include "run/run.h"

struct question {
    struct loop *loop;
    enum msg_type ask;
    const void *message;
    char *json;
    bool sent;
    struct err err;
};

static void q_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct question *q = arg;
    (void)peer;
    q->sent = link_send(link, q->ask, 0, q->message, NULL, 0, &q->err) == 0;
    struct msg_status after = {0};
    if (q->ask != MSG_STATUS) /* the answer to this one says that the other was read */
        link_send(link, MSG_STATUS, 0, &after, NULL, 0, &q->err);
}

static void q_message(void *arg, struct link *link, enum msg_type type, void *msg,
                      const uint8_t *payload, size_t size)
{
    struct question *q = arg;
    (void)link;
    (void)msg;
    if (type == MSG_STATUSREPLY && !q->json) {
        q->json = strndup((const char *)payload, size);
        loop_stop(q->loop);
    }
}

static void q_closed(void *arg, struct link *link, const struct err *why)
{
    struct question *q = arg;
    (void)link;
    if (!q->json)
        q->err = *why;
    loop_stop(q->loop);
}

static void q_late(void *arg)
{
    struct question *q = arg;
    err_set(&q->err, ERR_TEMPORARY, "the coordinator does not answer");
    loop_stop(q->loop);
}

static int ask(const struct rundir *run, enum msg_type type, const void *message,
               uint64_t timeout_ms, char **json, struct err *err)
{
    static const struct link_ops question_ops = {q_opened, q_message, q_closed};
    struct question q = {.ask = type, .message = message};
    char address[ADDRESS_LIMIT];
    struct msg_hello hello = hello_from((struct process_id){.role = ROLE_CLI}, run->job);
    struct link *link;
    TRY(home_refuse_copy(run->path, "and only the original has a coordinator", err));
    TRY(rundir_coordinator(run, "unix", address, err));
    TRY(loop_new(&q.loop, err));
    int rc = net_dial(q.loop, address, NULL, &hello, &question_ops, &q, &link, err);
    if (rc == 0) {
        timer_start(q.loop, timeout_ms, 0, q_late, &q);
        loop_run(q.loop);
        rc = q.json ? 0
                    : (*err = q.err,
                       err->code ? err->code
                                 : err_set(err, ERR_TEMPORARY, "the coordinator does not answer"));
    }
    loop_free(q.loop);
    if (rc == 0)
        *json = q.json;
    else
        free(q.json);
    return rc;
}

int live_ask(const struct rundir *run, uint64_t timeout_ms, char **json, struct err *err)
{
    struct msg_status status = {0};
    return ask(run, MSG_STATUS, &status, timeout_ms, json, err);
}

int live_stop(const struct rundir *run, uint64_t timeout_ms, struct err *err)
{
    char *json = NULL;
    struct msg_stop stop = {.why = STOP_REQUESTED};
    TRY(ask(run, MSG_STOP, &stop, timeout_ms, &json, err));
    free(json);
    return 0;
}

int live_drain(const struct rundir *run, uint8_t site, bool gives_up, uint64_t timeout_ms,
               struct err *err)
{
    char *json = NULL;
    struct msg_drain drain = {.site = site, .gives_up = gives_up};
    TRY(ask(run, MSG_DRAIN, &drain, timeout_ms, &json, err));
    free(json);
    return 0;
}
