/* Which copy is the newest, which checkpoints a store lacks, and which copies it may lose. */
#include <string.h>

#include "ckpt/backup/private.h"
#include "lib/base/base.h"
#include "lib/base/rundir/leader.h"

static uint64_t leader(const struct backup_copy *c)
{
    return c->generation / LEADER_SPAN;
}

/* Compares the states of two copies. Negative: a is newer. Sites that take over know nothing of
 * branches, so leaders come first. The sites of an own loop may go back within a generation, but
 * their sequence only grows. */
static int state_order(const struct backup_copy *a, const struct backup_copy *b)
{
    const uint64_t x[] = {leader(a), a->branch, a->generation, a->sequence, a->steps},
                   y[] = {leader(b), b->branch, b->generation, b->sequence, b->steps};
    int order = strcmp(a->job, b->job);
    for (unsigned i = 0; !order && i < ARRAY_LEN(x); i++)
        order = (x[i] < y[i]) - (x[i] > y[i]);
    return order;
}

int copy_order(const void *a, const void *b)
{
    const struct backup_copy *x = a, *y = b;
    int order = state_order(x, y);
    order = order ? order : (x->site_index > y->site_index) - (x->site_index < y->site_index);
    return order ? order : strcmp(x->site, y->site);
}

bool copy_same_state(const struct backup_copy *a, const struct backup_copy *b)
{
    return state_order(a, b) == 0;
}

bool copy_is_twin(const struct backup_copy *a, const struct backup_copy *b)
{
    return copy_same_state(a, b) && memcmp(a->id.manifest, b->id.manifest, BACKUP_HASH_BYTES) == 0;
}

bool copy_is_equal(const struct backup_copy *a, const struct backup_copy *b)
{
    return copy_same_state(a, b) && memcmp(&a->id, &b->id, sizeof a->id) == 0;
}

bool backup_is_encrypted(const struct backup_copy *copy)
{
    for (uint32_t i = 0; i < copy->files.count; i++)
        if (crypt_is_name(copy->files.file[i].name))
            return true;
    return false;
}

int copy_count_sites(const struct backup_catalog *all, const struct backup_copy *c)
{
    const struct backup_copy *counted = NULL;
    int count = 0;
    for (const struct backup_copy *n = all->copy; n < all->copy + all->count; n++)
        if (n->state == BACKUP_VERIFIED && copy_same_state(n, c)) {
            count += !counted || counted->site_index != n->site_index;
            counted = n;
        }
    return count;
}

/* Whether a newer state has made this copy's step again, or will. */
static bool is_void(const struct backup_copy *all, const struct backup_copy *c)
{
    for (const struct backup_copy *newer = all; newer < c; newer++)
        if (newer->state == BACKUP_VERIFIED && !copy_same_state(newer, c) &&
            newer->steps <= c->steps)
            return true;
    return false;
}

const struct backup_copy *copy_after_rollback(const struct backup_catalog *all,
                                              const struct backup_copy *c)
{
    const struct backup_copy *first = NULL;
    for (const struct backup_copy *n = all->copy; n < all->copy + all->count; n++) {
        if (strcmp(n->job, c->job) != 0 || state_order(n, c) >= 0 ||
            (n->branch == c->branch && n->generation == c->generation))
            continue;
        if (memcmp(n->id.manifest, c->id.manifest, BACKUP_HASH_BYTES) == 0)
            return first && first->steps < c->steps ? first : NULL;
        if (!first || n->steps < first->steps)
            first = n;
    }
    return first;
}

/* Whether a stored copy is a local checkpoint. An encrypted twin counts, because its key may be
 * newer than that of this folder. */
static bool is_local(const struct holdings *h, const struct backup_copy *s)
{
    bool any_key = s->state == BACKUP_VERIFIED && backup_is_encrypted(s);
    for (uint32_t i = 0; i < h->local_count; i++)
        if ((any_key ? copy_is_twin : copy_is_equal)(&h->local[i], s))
            return true;
    return false;
}

const struct backup_copy *holdings_copy_of(const struct holdings *h, const struct backup_copy *l)
{
    for (uint32_t i = 0; i < h->stored_count; i++) {
        const struct backup_copy *s = &h->stored[i];
        if (s->state == BACKUP_VERIFIED && copy_is_twin(s, l) && is_local(h, s))
            return s;
    }
    return NULL;
}

bool holdings_lack(const struct holdings *h, const struct backup_copy *l)
{
    return l->state == BACKUP_VERIFIED && !is_void(h->local, l) && !holdings_copy_of(h, l);
}

/* Picks the next upload. It first completes the store's newest state, or a slow store would get
 * only the first site. */
uint32_t holdings_next(const struct holdings *h)
{
    uint32_t newest = 0, next = h->local_count;
    while (newest < h->stored_count && h->stored[newest].state != BACKUP_VERIFIED)
        newest++;
    for (uint32_t i = 0; i < h->local_count; i++) {
        if (!holdings_lack(h, &h->local[i]))
            continue;
        if (newest < h->stored_count && copy_same_state(&h->local[i], &h->stored[newest]))
            return i;
        next = MIN(next, i);
    }
    return next;
}

static bool is_mine(const struct holdings *h, const struct backup_copy *s)
{
    return h->local_count && !s->is_foreign && leader(s) <= leader(h->local) &&
           (!h->site || strcmp(h->site, s->site) == 0);
}

bool holdings_are_whole(const struct holdings *h, const struct backup_copy *s)
{
    for (uint32_t i = 0; i < h->local_count; i++)
        if (copy_same_state(&h->local[i], s) && holdings_lack(h, &h->local[i]))
            return false;
    return true;
}

bool holdings_may_delete(const struct holdings *h, const struct backup_copy *s)
{
    if (s->kept || !is_mine(h, s))
        return false;
    if (s->state == BACKUP_UNFINISHED)
        return true;
    if (is_local(h, s))
        return false;
    if (holdings_copy_of(h, s)) /* it is plain or damaged */
        return true;
    if (h->whole && copy_same_state(h->whole, s))
        return false;
    uint32_t later = 0;
    uint64_t counted_steps = UINT64_MAX;
    for (const struct backup_copy *n = h->stored; n < s && !copy_same_state(n, s); n++)
        if (n->state == BACKUP_VERIFIED && is_mine(h, n) && n->steps < counted_steps &&
            holdings_are_whole(h, n)) {
            counted_steps = n->steps;
            later += n->steps >= s->steps;
        }
    /* A void copy stays until the run has come as far again. */
    return later >= h->keep || (later && counted_steps <= s->steps);
}

uint64_t landmark_step(uint64_t after, uint64_t last)
{
    const int bit = 63 - __builtin_clzll(after ^ last);
    return last >> bit << bit;
}

/* Returns the newest copy of the other site that is furthest behind. One without the whole state
 * has left. */
static const struct backup_copy *slowest_of_others(const struct holdings *h)
{
    const struct backup_copy *slowest = NULL;
    uint64_t seen = 0;
    for (const struct backup_copy *s = h->stored; s < h->stored + h->stored_count; s++) {
        const uint64_t bit = 1ULL << s->site_index % 64;
        if (s->state != BACKUP_VERIFIED || strcmp(s->site, h->site) == 0 || seen & bit ||
            (h->whole && state_order(s, h->whole) > 0))
            continue;
        seen |= bit;
        slowest = s;
    }
    return slowest;
}

const struct backup_copy *holdings_awaited(const struct holdings *h)
{
    const struct backup_copy *slowest = h->site ? slowest_of_others(h) : NULL, *awaited = NULL;
    uint64_t landmark = 0;
    for (const struct backup_copy *s = h->stored; slowest && s < slowest; s++) {
        if (s->state != BACKUP_VERIFIED || !is_mine(h, s) || s->steps <= slowest->steps ||
            is_void(h->stored, s))
            continue;
        landmark = landmark ? landmark : landmark_step(slowest->steps, s->steps);
        awaited = s->steps >= landmark ? s : awaited;
    }
    return awaited;
}

bool lag_is_overdue(struct lag *l, uint64_t whole_steps, bool lags, uint64_t now_ms)
{
    if (!lags || whole_steps != l->whole_steps)
        *l = (struct lag){whole_steps, 0, l->since_ms ? now_ms - l->since_ms : 0};
    if (lags && !l->since_ms)
        l->since_ms = now_ms;
    return lags && now_ms - l->since_ms > MAX(3 * l->before_ms, (uint64_t)LAG_LEAST_MS);
}

/* Whether to wait for another site's upload. A listing shows no progress while one object is sent,
 * or while the last batch is read back. */
bool turn_waits(struct turn *t, struct turn_view v, uint64_t now_ms)
{
    enum { SLOW_BYTES_PER_MS = 10000, UNSEEN_MAX_MS = 840000 };
    if (!t->began_ms || v.absent_bytes < t->least_absent_bytes)
        *t = (struct turn){t->began_ms ? t->began_ms : now_ms, now_ms, v.absent_bytes};
    const uint64_t unseen_bytes = v.largest_bytes + v.begun_bytes / SEND_BATCHES_MAX;
    if (v.begun_bytes >= TURN_LEAST_BYTES)
        return now_ms - t->progress_ms <
               TURN_STUCK_MS + MIN(unseen_bytes / SLOW_BYTES_PER_MS, (uint64_t)UNSEEN_MAX_MS);
    return v.lacking_bytes >= TURN_LEAST_BYTES &&
           now_ms - t->began_ms < (uint64_t)v.sites_before * TURN_MS;
}

uint32_t backup_find_state(const struct backup_catalog *c, const struct backup_copy *like)
{
    uint32_t i = 0;
    while (i < c->count &&
           (c->copy[i].state != BACKUP_VERIFIED || !copy_same_state(&c->copy[i], like)))
        i++;
    return i;
}

bool backup_goes_with(const struct backup_catalog *c, uint32_t base, uint32_t i)
{
    const struct backup_copy *b = &c->copy[base], *other = &c->copy[i];
    if (i <= base || other->state != BACKUP_VERIFIED || strcmp(other->job, b->job) != 0)
        return false;
    /* The export compares a pruned model with the last one of the phase train. */
    bool wanted = b->pruned ? !other->pruned : copy_same_state(b, other);
    for (const struct backup_copy *before = b; wanted && before < other; before++)
        if (before->state == BACKUP_VERIFIED)
            wanted = b->pruned ? before->pruned : before->site_index != other->site_index;
    return wanted;
}

struct backup_point backup_point_of(const struct backup_copy *copy)
{
    return (struct backup_point){copy->generation, copy->sequence / 2, copy->steps};
}

bool backup_is_before(struct backup_point a, struct backup_point b)
{
    if (a.generation != b.generation)
        return a.generation < b.generation;
    return a.round != b.round ? a.round < b.round : a.steps < b.steps;
}

/* Keeps the copies that the run has not abandoned. A damaged one still shows what it has. */
uint32_t backup_select_history(struct backup_copy *copy, uint32_t count, const char *job,
                               uint64_t branch, uint64_t generation)
{
    uint32_t selected = 0;
    for (const struct backup_copy *c = copy; c < copy + count; c++) {
        const struct backup_copy *newer = selected ? &copy[selected - 1] : NULL;
        bool is_abandoned = newer && (c->branch < newer->branch || c->steps > newer->steps);
        if (strcmp(c->job, job) == 0 && (branch == BACKUP_ANY || c->branch == branch) &&
            c->generation <= generation && !is_abandoned)
            copy[selected++] = *c;
    }
    return selected;
}

bool backup_is_beyond(const struct backup_copy *copy, uint64_t branch, uint64_t generation)
{
    if (copy->branch == branch)
        return copy->generation > generation;
    return copy->branch > branch && leader(copy) >= generation / LEADER_SPAN;
}
