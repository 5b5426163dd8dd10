/* One question about a version, on a link of its own. The agent has just found the way. */
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/rundir/versions.h"
#include "run/full_disk.h"
#include "run/join/join_version.h"

enum { ANSWER_MS = 300000 }; /* for several megabytes, beside the gradients on a slow link */
enum { TELL_MS = 2000 };

struct asking {
    const struct joining *j;
    struct version_question *q;
    struct loop *loop;
    struct err *err;
    struct msg_notice no_room; /* instead of a question */
    bool has_told;
};

static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct asking *a = arg;
    const struct msg_fetch m = {.step = a->q->proposed};
    if (peer->who.role != ROLE_COORDINATOR || !(peer->features & FEATURE_VERSIONS) ||
        link_send(link, MSG_FETCH, 0, &m, NULL, 0, a->err) < 0)
        link_close(link);
}

/* Sends the notice of a full disk. The coordinator closes the link when it has heard it. */
static void on_opened_to_tell(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct asking *a = arg;
    a->has_told = peer->who.role == ROLE_COORDINATOR && peer->features & FEATURE_VERSIONS &&
                  link_send(link, MSG_NOTICE, 0, &a->no_room, NULL, 0, a->err) == 0;
    if (!a->has_told)
        link_close(link);
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t size)
{
    struct asking *a = arg;
    struct version_question *q = a->q;
    const struct msg_piece *m = msg;
    const struct msg_notice *notice = msg;
    if (type == MSG_NOTICE && q)
        needs_take(&q->needs, notice->kind, notice->step, notice->text);
    if (type != MSG_PIECE || !q || q->answer.image)
        return;
    struct msg_notice verdict = {.kind = VERSION_CHECKED, .step = q->proposed};
    if (m->text[0])
        err_set(a->err, ERR_TEMPORARY, "%s", m->text);
    else if (version_decode(payload, size, &q->answer, a->err) < 0)
        (void)snprintf(verdict.text, sizeof verdict.text, "cannot read it: %.400s", a->err->text);
    else if (q->proposed)
        q->check(a->j, &q->answer, m->turn != 0, verdict.text);
    q->number = m->turn;
    if (q->proposed && !m->text[0])
        (void)link_send(link, MSG_NOTICE, 0, &verdict, NULL, 0, a->err); /* it is asked again */
    link_close(link);
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    (void)link, (void)why;
    loop_stop(((struct asking *)arg)->loop);
}

static void on_late(void *arg)
{
    loop_stop(((struct asking *)arg)->loop);
}

static int converse(struct asking *a, const struct link_ops *ops, uint64_t limit_ms)
{
    const struct joining *j = a->j;
    struct err *err = a->err;
    char address[ADDRESS_BYTES];
    struct rundir run;
    struct identity *own = NULL;
    struct link *link = NULL;
    TRY(rundir_look(&run, j->dir, err));
    TRY(rundir_coordinator(&run, "tls", address, err));
    TRY(identity_load_run(j->dir, j->site, ROLE_AGENT, &own, err));
    struct msg_hello hello = hello_from((struct process_id){.role = ROLE_AGENT}, run.job);
    hello.features |= FEATURE_VERSIONS;
    if (loop_new(&a->loop, err) == 0) {
        timer_start(a->loop, limit_ms, 0, on_late, a);
        if (net_dial(a->loop, address, own, &hello, ops, a, &link, err) == 0)
            loop_run(a->loop);
        loop_free(a->loop);
    }
    identity_free(own);
    return 0;
}

void version_tell_full_disk(const struct joining *j, uint64_t wait_ms)
{
    static const struct link_ops ops = {on_opened_to_tell, on_message, on_closed};
    struct err ignored = ERR_INIT;
    struct asking a = {.j = j, .err = &ignored, .no_room.kind = VERSION_NO_ROOM};
    const uint64_t until_ms = clock_now_ms() + wait_ms;
    const int why = j->mode == MODE_TORCHRUN ? full_disk_error(j->dir) : 0;
    (void)snprintf(a.no_room.text, sizeof a.no_room.text, "%s", strerror(why));
    while (why && converse(&a, &ops, TELL_MS) == 0 && !a.has_told && clock_now_ms() < until_ms)
        sleep(1);
}

int version_ask(const struct joining *j, struct version_question *q, struct err *err)
{
    static const struct link_ops ops = {on_opened, on_message, on_closed};
    TRY(converse(&(struct asking){.j = j, .q = q, .err = err}, &ops, ANSWER_MS));
    if (q->answer.image)
        return 0;
    return err->code == ERR_CORRUPT ? err->code
                                    : err_set(err, ERR_TEMPORARY, "the run has sent no version");
}
