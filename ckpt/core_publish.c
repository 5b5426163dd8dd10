/* From the coordinator's ask to the site's answer.
 *
 *   the log says that the site has it    WRITE, PRUNE, ANSWER
 *   it does not                          LOOK at those that have it (PAUSE, again), COPY, ANSWER
 *   another manifest is in the way       LOOK at it, WITHDRAW, and once more from the start
 *
 * A copy deletes nothing: until the coordinator has logged it, a rollback may go to the site's
 * older checkpoint. The coordinator then asks again, and that ask prunes. */
#include "ckpt/core.h"
#include "ckpt/rules.h"

/* ---- the queue ---- */
bool publish_pop(struct publish_queue *q, struct publish_ask *ask)
{
    if (q->count == 0)
        return false;
    *ask = q->ask[q->head];
    q->head = (q->head + 1) % PUBLISH_ASKS_MAX;
    q->count--;
    return true;
}

/* A rollback may need the newest checkpoint, so the oldest makes room. */
bool publish_push(struct publish_queue *q, struct publish_ask ask, struct publish_ask *skipped)
{
    bool full = q->count == PUBLISH_ASKS_MAX && publish_pop(q, skipped);
    /* An earlier ask need not fail for parts that have come since. The coordinator excuses only one
     * such answer, that of the ask under way. */
    for (unsigned i = 0; i < q->count; i++) {
        struct publish_ask *earlier = &q->ask[(q->head + i) % PUBLISH_ASKS_MAX];
        if (earlier->step == ask.step && earlier->generation == ask.generation)
            earlier->site_mask |= ask.site_mask;
    }
    q->ask[(q->head + q->count++) % PUBLISH_ASKS_MAX] = ask;
    return full;
}

/* ---- one ask ---- */
static bool is_holder(const struct publish_core *c)
{
    return c->ask.site_mask >> c->site.index & 1;
}

/* At the next site from `first` on that may have a whole copy. `result` is the last failed copy. */
static void look_from(struct publish_core *c, unsigned first, uint64_t now_ms)
{
    uint64_t left = c->ask.site_mask & ~c->tried;
    c->op = PUBLISH_LOOK;
    for (c->at = first; c->at < c->site.site_count; c->at++)
        if (left >> c->at & 1)
            return;
    bool all_failed = c->result.code && left == 0;
    c->op = !all_failed && (now_ms < c->until_ms || !RULE_PUBEND) ? PUBLISH_PAUSE : PUBLISH_ANSWER;
    if (c->op == PUBLISH_PAUSE || all_failed)
        return;
    struct err failed = c->result;
    err_set(&c->result, ERR_TEMPORARY,
            "this host cannot read the checkpoint folder of any other site that has this "
            "checkpoint%s%.300s",
            failed.code ? "; reading one failed: " : "", failed.text);
}

static void attempt(struct publish_core *c, uint64_t now_ms)
{
    c->result = (struct err)ERR_INIT;
    c->tried = 0;
    c->until_ms = now_ms + PUBLISH_FETCH_MS; /* another site publishes its own copy first */
    if (is_holder(c)) {
        c->op = PUBLISH_WRITE;
    } else if (c->site.visiting) {
        /* it shares no folder with other sites, and nobody counts on its copy */
        c->op = PUBLISH_ANSWER;
        err_set(&c->result, ERR_NOT_FOUND, "this site had no complete copy of that version");
    } else {
        look_from(c, 0, now_ms);
    }
}

void publish_begin(struct publish_core *c, struct publish_site site, struct publish_ask ask,
                   uint64_t now_ms)
{
    *c = (struct publish_core){.site = site, .ask = ask};
    attempt(c, now_ms);
}

void publish_hurry(struct publish_core *c, const struct publish_queue *q)
{
    for (unsigned i = 0; i < q->count && RULE_PUBOWN; i++) {
        const struct publish_ask *ask = &q->ask[(q->head + i) % PUBLISH_ASKS_MAX];
        if (ask->site_mask >> c->site.index & 1 && ask->step >= c->ask.step)
            c->until_ms = 0;
    }
}

static void looked(struct publish_core *c, uint64_t now_ms, int rc, uint32_t generation)
{
    if (c->at == c->site.index) {
        /* damaged, or void because a rollback went below it */
        bool useless = rc == ERR_CORRUPT || (rc == 0 && generation < c->ask.generation);
        c->op = useless && RULE_PUBROOM ? PUBLISH_WITHDRAW : PUBLISH_ANSWER;
    } else if (rc == 0 && (generation == c->ask.generation || !RULE_PUBGEN)) {
        c->op = PUBLISH_COPY;
    } else {
        look_from(c, c->at + 1, now_ms);
    }
}

static void written(struct publish_core *c, uint64_t now_ms, const struct err *outcome)
{
    c->result = outcome->code && RULE_PUBOK ? *outcome : (struct err)ERR_INIT;
    if (c->result.code == 0) {
        c->op = is_holder(c) || !RULE_PUBKNOWN ? PUBLISH_PRUNE : PUBLISH_ANSWER;
    } else if (outcome->code == ERR_CONFLICT && !c->made_room) {
        c->op = PUBLISH_LOOK;
        c->at = c->site.index;
    } else if (outcome->code != ERR_CONFLICT && c->op == PUBLISH_COPY) {
        c->tried |= 1ULL << c->at;
        look_from(c, c->at + 1, now_ms);
    } else {
        c->op = PUBLISH_ANSWER;
    }
}

void publish_done(struct publish_core *c, uint64_t now_ms, const struct err *outcome,
                  uint32_t generation)
{
    switch (c->op) {
    case PUBLISH_LOOK: looked(c, now_ms, outcome->code, generation); break;
    case PUBLISH_PAUSE: look_from(c, 0, now_ms); break;
    case PUBLISH_COPY:
    case PUBLISH_WRITE: written(c, now_ms, outcome); break;
    case PUBLISH_WITHDRAW:
        c->made_room = true;
        c->op = PUBLISH_ANSWER; /* with the conflict, if the manifest stays */
        if (outcome->code == 0)
            attempt(c, now_ms);
        break;
    case PUBLISH_PRUNE: /* the copy counts also if older ones stay */
    case PUBLISH_ANSWER: c->op = PUBLISH_ANSWER; break;
    }
}
