#include "coordinator/shell/shell_output.h"

#include <limits.h>
#include <stdlib.h>
#include <string.h>

#include "coordinator/output_store.h"

/* Beyond this, lines are dropped. The next ones that are stored show the gap. */
enum { QUEUED_MAX_BYTES = 64 << 20 };
enum { LINGER_MS = 3000, FOLLOWERS_MS = 2000, LOOK_MS = 10 };

struct chore {
    struct chore *next;
    struct shell *shell;
    struct process_id who;
    uint64_t link_number, arrival_ms;
    char site[64];
    unsigned site_ranks;
    struct msg_printed m;
    struct err err;
    size_t size;
    uint8_t lines[];
};

struct shell_output {
    struct work_thread *thread;
    struct chore *first, **end; /* in the order of the thread */
    size_t queued_bytes;
    struct log_few failures;
    char log_dir[PATH_MAX];
};

static void store(void *arg)
{
    struct chore *c = arg;
    const struct output_rank r = {c->shell->output->log_dir, c->site, c->m.rank,
                                  output_segment_bytes(c->site_ranks)};
    if (c->m.kind == PRINTED_POLICY)
        output_store_policy(r.log_dir, r.site, c->m.policy, &c->err);
    else if (c->m.kind == PRINTED_ASK)
        output_store_ask(&r, &c->m, &c->m.place, &c->err);
    else
        output_store_lines(&r, &c->m, (struct bytes){c->lines, c->size}, c->arrival_ms, &c->err);
}

static void answer(struct link *link, struct msg_printed m)
{
    if (m.kind == PRINTED_POLICY)
        return;
    m.kind = m.kind == PRINTED_ASK ? PRINTED_PLACE : PRINTED_TAKEN;
    /* Only an agent that reads nothing has a full queue. */
    if (link_send(link, MSG_PRINTED, 0, &m, NULL, 0, &(struct err)ERR_INIT) < 0)
        link_close(link);
}

static void on_stored(void *arg)
{
    struct chore *c = arg;
    struct shell *s = c->shell;
    struct shell_output *o = s->output;
    const struct member *me = shell_member(s, c->who);
    if (c->err.code)
        log_warn_few(&s->log, &o->failures, "output of site %s is lost: %s", c->site, c->err.text);
    if (me && me->number == c->link_number)
        answer(me->link, c->m);
    o->first = c->next;
    if (!o->first)
        o->end = &o->first;
    o->queued_bytes -= sizeof *c + c->size;
    free(c);
}

static int enqueue(struct shell *s, const struct member *me, const struct msg_printed *m,
                   struct bytes lines, struct err *err)
{
    struct shell_output *o = s->output;
    const struct job_site *site = &s->job.spec.sites[me->who.site];
    if (m->rank >= site->ranks)
        return err_set(err, ERR_USAGE, "the spec has no rank %u there", m->rank);
    if (o->queued_bytes > QUEUED_MAX_BYTES)
        return err_set(err, ERR_TEMPORARY, "the disk is too slow");
    if (!o->thread)
        TRY(work_thread_open(s->loop, &o->thread, err));
    struct chore *c = malloc(sizeof *c + lines.size);
    CHECK(c != NULL);
    *c = (struct chore){.shell = s,
                        .who = me->who,
                        .link_number = me->number,
                        .arrival_ms = output_now_ms(),
                        .site_ranks = site->ranks,
                        .m = *m,
                        .size = lines.size};
    (void)snprintf(c->site, sizeof c->site, "%s", site->name);
    if (lines.size)
        memcpy(c->lines, lines.data, lines.size);
    if (work_thread_ask(o->thread, store, on_stored, c, err) < 0) {
        free(c);
        return err->code;
    }
    *o->end = c;
    o->end = &c->next;
    o->queued_bytes += sizeof *c + lines.size;
    return 0;
}

static void take(struct shell *s, const struct member *me, const struct msg_printed *m,
                 struct bytes lines)
{
    struct err err = ERR_INIT;
    if (!s->output) {
        s->output = calloc(1, sizeof *s->output);
        CHECK(s->output != NULL);
        s->output->end = &s->output->first;
        (void)snprintf(s->output->log_dir, sizeof s->output->log_dir, "%s/log", s->run.path);
    }
    if (enqueue(s, me, m, lines, &err) == 0)
        return;
    log_warn_few(&s->log, &s->output->failures, "output of site %s is lost: %s",
                 s->job.spec.sites[me->who.site].name, err.text);
    if (m->kind == PRINTED_LINES)
        answer(me->link, *m);
}

static bool may_send(const struct shell *s, const struct member *me)
{
    return s->job.spec.mode == MODE_TORCHRUN && me->who.role == ROLE_AGENT &&
           shell_visits(s, me->who.site);
}

void shell_output_take(struct shell *s, const struct member *me, const struct msg_printed *m,
                       struct bytes lines)
{
    if (!may_send(s, me) || m->kind == PRINTED_PLACE || m->kind == PRINTED_TAKEN ||
        lines.size > OUTPUT_BATCH_BYTES) {
        shell_refuse(s, me->link, "sends output that the coordinator does not accept");
        return;
    }
    if (!me->joined || s->superseded) /* another machine may be the site by now */
        return;
    take(s, me, m, lines);
}

/* Whether more output may come. An agent closes its link when its ranks have ended. */
static bool is_awaited(const struct shell *s)
{
    for (const struct member *m = s->member; m < s->member + s->member_end; m++)
        if (m->link && m->joined && may_send(s, m))
            return true;
    return s->output && s->output->first;
}

struct linger {
    struct shell *shell;
    uint64_t until_ms;
};

static bool lingers(const struct linger *l)
{
    const uint64_t now_ms = loop_now_ms(l->shell->loop);
    return (now_ms < l->until_ms && is_awaited(l->shell)) ||
           (now_ms < l->until_ms + FOLLOWERS_MS && shell_people_finish_logs(l->shell));
}

static void on_look(void *arg)
{
    const struct linger *l = arg;
    if (!lingers(l))
        loop_stop(l->shell->loop);
}

void shell_output_linger(struct shell *s)
{
    struct linger l = {s, loop_now_ms(s->loop) + LINGER_MS};
    if (!s->ending || s->superseded || !lingers(&l))
        return;
    struct timer *look = timer_start(s->loop, LOOK_MS, LOOK_MS, on_look, &l);
    loop_run(s->loop);
    timer_stop(look);
}

void shell_output_close(struct shell *s)
{
    if (!s->output)
        return;
    work_thread_close(s->output->thread);
    for (struct chore *c = s->output->first, *next = NULL; c; c = next) {
        next = c->next;
        free(c);
    }
    free(s->output);
    s->output = NULL;
}
