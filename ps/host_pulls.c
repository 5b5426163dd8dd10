/* Ranks that ask a shard for weights: whoever asks for a version that is not there yet waits. */
#include <stdlib.h>

#include "ps/host_private.h"

/* The weights of these blocks as h->pieces: one for each run of blocks that follow one another. */
static unsigned gather_weights(struct ps_host *h, uint32_t first, uint32_t count, bool moving)
{
    unsigned n = 0;
    for (uint32_t b = first; b < first + count; b++) {
        const float *at = h->weights + h->start[b];
        size_t size = bytes_of(h->start[b + 1] - h->start[b]);
        if (moving && host_is_frozen(h, b))
            continue;
        if (n > 0 &&
            (const uint8_t *)h->pieces[n - 1].data + h->pieces[n - 1].size == (const uint8_t *)at)
            h->pieces[n - 1].size += size;
        else
            h->pieces[n++] = (struct bytes){at, size};
    }
    return n;
}

void host_send_reply(struct ps_host *h, void *peer, const struct msg_pull *m, uint8_t status,
                     uint64_t version)
{
    struct msg_pullreply r = {.view = m->view,
                              .generation = m->generation,
                              .shard = h->config.shard,
                              .status = status,
                              .version = version,
                              .block_first = m->block_first,
                              .block_count = m->block_count,
                              .moving = m->moving};
    const struct record *made =
        status == PULL_OK && version > 0 ? shard_record(h->core, version - 1) : NULL;
    if (made)
        r.record = *made;
    else
        r.record = (struct record){.round = UINT64_MAX,
                                   .flags = h->past.last_skipped ? RECORD_SKIPPED : 0,
                                   .norm = h->past.norm};
    if (h->own) {
        own_send_reply(h, peer, &r);
        return;
    }
    bool payload = status == PULL_OK && !(h->resident && m->moving);
    if (h->fault.code || (payload && !host_fetch(h)))
        return;
    unsigned pieces = payload ? gather_weights(h, m->block_first, m->block_count, m->moving) : 0;
    h->config.reply(h->config.arg, peer, &r, h->pieces, pieces);
}

static struct pull **answered_at(struct ps_host *h, const void *peer, uint32_t block_first)
{
    uint64_t key[2] = {(uintptr_t)peer, block_first};
    return &h->answered[xxh64_of(key, sizeof key, 0) % PULLS_ANSWERED];
}

/* Out of its list; NULL: it is not there. */
static struct pull *take_pull(struct pull **list, const void *peer, uint32_t block_first)
{
    while (*list && ((*list)->peer != peer || (*list)->m.block_first != block_first))
        list = &(*list)->next;
    struct pull *p = *list;
    if (p)
        *list = p->next;
    return p;
}

static void add_pull(struct pull **list, struct pull *p)
{
    p->next = *list;
    *list = p;
}

void host_answer_pulls(struct ps_host *h)
{
    bool any, seed = shard_needs_seed(h->core);
    uint64_t version = shard_published(h->core, &any);
    for (struct pull **at = &h->pulls; *at;) {
        struct pull *p = *at;
        bool mine =
            p->m.view == shard_view(h->core) && p->m.generation == shard_generation(h->core);
        /* its view is still on its way here */
        bool early = !mine && p->m.view > shard_view(h->core);
        if (early || (mine && !seed && (!any || version < p->m.version))) {
            if (mine && p->m.early)
                own_send_early(h, p->peer, &p->m);
            at = &p->next;
            continue;
        }
        *at = p->next;
        if (p->m.early) /* the rank knows best what it lacks */
            p->m.block_count = 0;
        if (mine)
            host_send_reply(h, p->peer, &p->m, seed ? PULL_NEED_SEED : PULL_OK, version);
        if (mine && !seed && !p->m.early)
            add_pull(answered_at(h, p->peer, p->m.block_first), p);
        else
            free(p);
    }
}

void ps_host_drained(struct ps_host *h)
{
    host_answer_pulls(h);
}

/* peer NULL: all */
static void forget_pulls(struct pull **at, const void *peer)
{
    while (*at) {
        struct pull *p = *at;
        if (peer && p->peer != peer) {
            at = &p->next;
            continue;
        }
        *at = p->next;
        free(p);
    }
}

void ps_host_forget(struct ps_host *h, void *peer)
{
    forget_pulls(&h->pulls, peer);
    for (unsigned i = 0; i < PULLS_ANSWERED; i++)
        forget_pulls(&h->answered[i], peer);
}

static bool gets_early_sums(const struct ps_host *h, const void *peer, const struct msg_pull *m)
{
    for (const struct pull *p = h->pulls; p; p = p->next)
        if (p->peer == peer && p->m.early && p->m.view == m->view && p->m.version == m->version)
            return true;
    return false;
}

void host_on_pull(struct ps_host *h, void *peer, const struct msg_pull *m)
{
    if (m->block_first > h->block_count || m->block_count > h->block_count - m->block_first)
        return;
    if (m->early && (!h->own || gets_early_sums(h, peer, m)))
        return;
    struct pull **answered = answered_at(h, peer, m->block_first),
                *p = take_pull(answered, peer, m->block_first);
    bool again = p && p->m.view == m->view && p->m.version == m->version &&
                 p->m.block_count == m->block_count && p->m.moving == m->moving;
    if (again && h->config.busy && h->config.busy(h->config.arg, peer)) {
        add_pull(answered, p); /* the answer is on its way out of here */
        return;
    }
    if (!p)
        p = take_pull(&h->pulls, peer, m->block_first);
    if (!p && !(p = calloc(1, sizeof *p))) /* asked again in a while */
        return;
    p->peer = peer;
    p->m = *m;
    add_pull(&h->pulls, p);
    host_answer_pulls(h);
}
