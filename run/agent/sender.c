#include "run/agent/sender.h"

#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "run/agent/agent_private.h"
#include "run/agent/scripts.h"
#include "run/agent/tail.h"

#define FLOOR_FILE "%s/state/output-%s"

enum {
    SEND_MS = 500,
    SITE_BYTES_PER_S = 32 << 10,
    BURST_S = 4,
    MESSAGE_COST_BYTES = 512, /* so that many short lines cannot keep the coordinator busy */
    UNANSWERED_MAX = 8,       /* heartbeats wait behind these */
    BACKLOG_BYTES = 1 << 20,
    KEPT_BYTES = 32 << 10,
    /* of an ended rank: its share of the site's bytes, within these limits */
    LAST_SITE_BYTES = 512 << 10,
    LAST_MIN_BYTES = 8 << 10,
    LAST_MAX_BYTES = 64 << 10,
    FLOOR_FILE_BYTES = 1 << 20,
};

struct sent_rank {
    struct tail tail;
    uint64_t floor; /* earlier bytes were printed without the site's consent */
    bool has_place; /* the coordinator has answered over this link */
    bool has_ended; /* and its last lines are still to be sent */
};

struct sender {
    enum output_policy policy;
    uint64_t stream;
    bool has_greeted, has_stopped;
    unsigned unanswered, turn, count;
    int64_t credit_bytes;
    struct sent_rank rank[]; /* of this node */
};

static void stem_of(const struct agent *a, unsigned index, char out[PATH_MAX])
{
    (void)snprintf(out, PATH_MAX, "%s/log/worker-%s-%u", a->run.path, a->site,
                   a->first_rank + index);
}

/* ---- floors: a line "STREAM", then lines "RANK BYTES" ---- */
static int write_floors(const struct agent *a, const char *path, struct err *err)
{
    char *text = NULL, output[PATH_MAX];
    size_t size = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    (void)fprintf(f, "%" PRIx64 "\n", a->sender->stream);
    /* A resume may give this node the ranks of another. A first start has no files. */
    for (unsigned rank = 0; rank < RANKS_LIMIT; rank++) {
        (void)snprintf(output, sizeof output, "%s/log/worker-%s-%u.out", a->run.path, a->site,
                       rank);
        if (access(output, F_OK) == 0)
            (void)fprintf(f, "%u %" PRIu64 "\n", rank, script_output_size(output));
        else if (rank >= a->end_rank)
            break;
    }
    CHECK(fclose(f) == 0);
    const int rc = fs_publish_file(&fs_real, path, text, size, err);
    free(text);
    return rc;
}

static bool read_floors(struct agent *a, const char *path)
{
    void *text = NULL;
    size_t size = 0;
    char *at = NULL;
    if (fs_read_file(&fs_real, path, FLOOR_FILE_BYTES, &text, &size, &(struct err)ERR_INIT) < 0)
        return false;
    const bool is_current = strtoull(text, &at, 16) == a->sender->stream;
    while (is_current && at[0] == '\n' && at[1] >= '0' && at[1] <= '9') {
        const uint64_t rank = strtoull(at, &at, 10), bytes = strtoull(at, &at, 10);
        if (rank >= a->first_rank && rank < a->end_rank)
            a->sender->rank[rank - a->first_rank].floor = bytes;
    }
    free(text);
    return is_current;
}

static void find_floors(struct agent *a)
{
    char path[PATH_MAX], stem[PATH_MAX];
    struct err err = ERR_INIT;
    (void)snprintf(path, sizeof path, FLOOR_FILE, a->run.path, a->name);
    if (a->sender->policy != OUTPUT_SENT) {
        unlink(path);
    } else if (!read_floors(a, path) &&
               (write_floors(a, path, &err) < 0 || !read_floors(a, path))) {
        log_warn(&a->log, "only new output goes to the coordinator: %s", err.text);
        for (unsigned i = 0; i < a->sender->count; i++) {
            stem_of(a, i, stem);
            a->sender->rank[i].floor = tail_limit(&(struct tail){0}, stem, UINT64_MAX, 0);
        }
    }
}

/* ---- sending ---- */
static bool send_batch(struct agent *a, unsigned index, const char *stem, bool is_last)
{
    uint8_t batch[OUTPUT_BATCH_BYTES];
    struct sender *s = a->sender;
    struct tail *t = &s->rank[index].tail;
    struct writer w = writer_over(batch, sizeof batch);
    struct err err = ERR_INIT;
    struct msg_printed m = {.kind = PRINTED_LINES,
                            .rank = (uint16_t)(a->first_rank + index),
                            .stream = s->stream,
                            .from = t->sent.end};
    const uint64_t read_before = t->read_end;
    if (!tail_read(t, &(struct tail_source){stem, &a->children.masks, output_now_ms()}, is_last,
                   &w))
        return t->read_end != read_before;
    m.place = t->sent;
    s->credit_bytes -= (int64_t)w.pos + MESSAGE_COST_BYTES;
    /* After a failure, the next message shows the coordinator the gap. */
    if (link_send(a->link, MSG_PRINTED, 0, &m, &(struct bytes){batch, w.pos}, 1, &err) == 0)
        s->unanswered++;
    return true;
}

static void send_last(struct agent *a, unsigned index)
{
    char stem[PATH_MAX];
    struct sent_rank *r = &a->sender->rank[index];
    const uint64_t share_bytes = LAST_SITE_BYTES / MAX(a->children.ranks, 1U),
                   last_bytes = MIN(MAX(share_bytes, LAST_MIN_BYTES), LAST_MAX_BYTES);
    r->has_ended = !r->has_place;
    if (!r->has_place)
        return;
    stem_of(a, index, stem);
    /* A process that the rank has left behind may print without end. */
    const uint64_t size = tail_limit(&r->tail, stem, last_bytes, last_bytes);
    while (r->tail.read_end < size && send_batch(a, index, stem, true) &&
           r->tail.sent.open_end < size)
        continue;
}

/* Sends new output. The ranks take turns, so one that floods its log holds up no other. */
static void send_due(struct agent *a)
{
    char stem[PATH_MAX];
    struct sender *s = a->sender;
    for (unsigned idle = 0, reads = 0; idle < s->count && reads < 4 * s->count &&
                                       s->credit_bytes > 0 && s->unanswered < UNANSWERED_MAX;
         reads++) {
        const unsigned index = s->turn++ % s->count;
        struct sent_rank *r = &s->rank[index];
        stem_of(a, index, stem);
        const bool has_news =
            r->has_place &&
            tail_limit(&r->tail, stem, BACKLOG_BYTES, KEPT_BYTES) > r->tail.read_end &&
            send_batch(a, index, stem, false);
        idle = has_news ? 0 : idle + 1;
    }
}

/* Returns this node's rate. The first gets half of the site's, as its first rank prints most. */
static int64_t node_bytes_per_s(const struct agent *a)
{
    return a->nodes <= 1 ? SITE_BYTES_PER_S : SITE_BYTES_PER_S / 2 / (a->node ? a->nodes - 1 : 1);
}

static void on_timer(void *arg)
{
    struct agent *a = arg;
    struct sender *s = a->sender;
    const int64_t rate = node_bytes_per_s(a);
    s->credit_bytes = MIN(s->credit_bytes + rate * SEND_MS / 1000, rate * BURST_S);
    /* The coordinator ends soon, but a rank may take long over its end. */
    for (unsigned i = 0; a->stopping && !s->has_stopped && i < s->count; i++)
        send_last(a, i);
    s->has_stopped = a->stopping;
    send_due(a);
}

/* ---- events ---- */
void sender_open(struct agent *a)
{
    if (!agent_is_visiting() || a->job.spec.mode != MODE_TORCHRUN)
        return;
    const struct output_consent consent = output_consent_read(a->run.path);
    const enum output_policy policy =
        output_policy_of(consent.choice, a->job.spec.encryption.key != NULL, a->external_gang);
    const unsigned count = policy == OUTPUT_SENT ? (unsigned)(a->end_rank - a->first_rank) : 0;
    a->sender = calloc(1, sizeof *a->sender + count * sizeof a->sender->rank[0]);
    CHECK(a->sender != NULL);
    *a->sender = (struct sender){.policy = policy,
                                 .stream = consent.stream,
                                 .count = count,
                                 .credit_bytes = node_bytes_per_s(a) * BURST_S};
    find_floors(a);
    if (count)
        timer_start(a->loop, SEND_MS, SEND_MS, on_timer, a);
}

void sender_close(struct agent *a)
{
    free(a->sender);
    a->sender = NULL;
}

void sender_accepted(struct agent *a)
{
    struct sender *s = a->sender;
    if (!s || s->has_greeted)
        return;
    s->has_greeted = true;
    agent_tell(a, MSG_PRINTED,
               &(struct msg_printed){.kind = PRINTED_POLICY, .policy = (uint8_t)s->policy});
    for (unsigned i = 0; i < s->count; i++)
        agent_tell(a, MSG_PRINTED,
                   &(struct msg_printed){.kind = PRINTED_ASK,
                                         .rank = (uint16_t)(a->first_rank + i),
                                         .stream = s->stream,
                                         .from = s->rank[i].floor});
}

void sender_heard(struct agent *a, const struct msg_printed *m)
{
    struct sender *s = a->sender;
    const unsigned index = (unsigned)(m->rank - a->first_rank);
    if (!s || index >= s->count)
        return;
    struct sent_rank *r = &s->rank[index];
    if (m->kind == PRINTED_TAKEN && s->unanswered) {
        if (s->unanswered-- == UNANSWERED_MAX)
            send_due(a);
    } else if (m->kind == PRINTED_PLACE && !r->has_place) {
        r->tail = tail_at((struct printed_place){MAX(m->place.end, r->floor), m->place.open_end});
        r->has_place = true;
        if (r->has_ended)
            send_last(a, index);
    }
}

void sender_lost(struct agent *a)
{
    struct sender *s = a->sender;
    if (!s)
        return;
    s->has_greeted = false;
    s->unanswered = 0;
    for (unsigned i = 0; i < s->count; i++)
        s->rank[i].has_place = false;
}

void sender_rank_ended(struct agent *a, unsigned rank)
{
    if (a->sender && rank - a->first_rank < a->sender->count)
        send_last(a, rank - a->first_rank);
}
