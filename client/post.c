/* The calls of a post, in the program's threads. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/training/cold.h"
#include "client/membership.h"
#include "client/post_private.h"

/* Counts payloads. Their buffers can be twice as large. */
#define KEPT_BYTES (256ull << 20) /* of all lines together, before bulk messages wait */

static_assert(POST_LINES <= 64, "a bit for each line");
static_assert(MAIL_RANKS == SITES_LIMIT * RANKS_LIMIT, "the largest run is one world");

static struct timespec deadline_after(uint32_t ms)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    int64_t ns = t.tv_nsec + (int64_t)ms * 1000000;
    return (struct timespec){t.tv_sec + ns / 1000000000, ns % 1000000000};
}

static bool is_over(const struct viaduct_post *p)
{
    return p->closing || p->loss.code < 0;
}

/* Locked. False: the time or the post is over. */
static bool await(struct viaduct_post *p, pthread_cond_t *news, const struct timespec *deadline)
{
    return !is_over(p) && pthread_cond_timedwait(news, &p->lock, deadline) == 0;
}

static int unlock_with(struct viaduct_post *p, bool done)
{
    int result = is_over(p) ? VIADUCT_POST_LOST : done ? VIADUCT_POST_DONE : VIADUCT_POST_AGAIN;
    pthread_mutex_unlock(&p->lock);
    return result;
}

static void fail(struct viaduct_post *p, int code, const char *text)
{
    struct err err = ERR_INIT;
    err_set(&err, code, "%s", text);
    post_lose(p, -1, &err);
}

static struct mail_key key_of(const void *bytes, uint32_t size)
{
    struct mail_key key = {.size = (uint8_t)MIN(size, (uint32_t)MAIL_KEY_BYTES)};
    memcpy(key.bytes, bytes, key.size);
    return key;
}

/* ---- opening ---- */
static int configure(struct viaduct_post *p, const struct viaduct_post_config *c, struct err *err)
{
    if (c->site_count > SITES_LIMIT || c->line_count > POST_LINES || c->channel > UINT8_MAX)
        return err_set(err, ERR_USAGE, "too many sites, servers or channels");
    p->open = (struct mail_open){.world = {.start = c->start, .site_count = (uint8_t)c->site_count},
                                 .channel = (uint8_t)c->channel,
                                 .nonce = c->nonce};
    for (unsigned i = 0; i < c->site_count; i++) {
        if (c->site_index[i] >= SITES_LIMIT || c->site_ranks[i] > RANKS_LIMIT)
            return err_set(err, ERR_USAGE, "no run has a site %u with %u ranks", c->site_index[i],
                           c->site_ranks[i]);
        p->open.world.site[i] = (uint8_t)c->site_index[i];
        p->open.world.ranks[i] = (uint16_t)c->site_ranks[i];
    }
    p->rank = c->rank;
    p->size = mail_world_size(&p->open.world);
    p->line_count = c->line_count;
    for (unsigned i = 0; i < c->line_count; i++) {
        const struct viaduct_post_line *l = &c->line[i];
        struct process_id server = {ROLE_PS, (uint8_t)l->site, (uint16_t)l->slot, l->instance};
        p->line[i] = (struct post_line){.post = p, .server = server, .urgent = l->urgent, .fd = -1};
        snprintf(p->line[i].address, ADDRESS_LIMIT, "%s", l->address);
    }
    TRY(rundir_look(&p->run, c->run_dir, err));
    int site = rundir_site(&p->run, c->site);
    if (site < 0 || p->rank >= p->size)
        return err_set(err, ERR_USAGE, "the run has no rank %u at a site '%s'", p->rank, c->site);
    struct process_id who = {ROLE_WORKER, (uint8_t)site, (uint16_t)c->site_rank, 0};
    p->hello = hello_from(who, p->run.job);
    p->hello.features = FEATURE_MAIL;
    p->sender = calloc(p->size, sizeof *p->sender);
    if (!p->sender)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u ranks", p->size);
    for (unsigned rank = 0; rank < p->size; rank++)
        p->sender[rank].lines = c->lines_from[rank];
    return node_key_load(c->node_key, p->run.path, c->site, ROLE_WORKER, &p->identity, err);
}

static void destroy(struct viaduct_post *p)
{
    for (unsigned i = 0; i < p->line_count; i++)
        for (struct mail_item *item; (item = spool_pop(&p->line[i].spool, UINT64_MAX));)
            mail_item_free(item);
    mailbox_clear(&p->mailbox);
    buffer_trim(); /* no timer does that any more, and the first call spares what was in use */
    buffer_trim();
    identity_free(p->identity);
    for (unsigned i = 0; i < POST_BELLS; i++)
        pthread_cond_destroy(&p->bell[i]);
    pthread_cond_destroy(&p->changed);
    pthread_rwlock_destroy(&p->loop_lives);
    pthread_mutex_destroy(&p->lock);
    free(p->sender);
    free(p);
}

int viaduct_post_open(const struct viaduct_post_config *config, struct viaduct_post **out,
                      struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct viaduct_post *p = calloc(1, sizeof *p);
    if (!p) {
        err_set(&err, ERR_NO_MEMORY, "no memory for a mailbox");
        return client_error(error, &err);
    }
    p->first_dead = p->lost_line = -1;
    pthread_condattr_t monotonic;
    pthread_condattr_init(&monotonic);
    pthread_condattr_setclock(&monotonic, CLOCK_MONOTONIC);
    pthread_rwlock_init(&p->loop_lives, NULL);
    pthread_mutex_init(&p->lock, NULL);
    pthread_cond_init(&p->changed, &monotonic);
    for (unsigned i = 0; i < POST_BELLS; i++)
        pthread_cond_init(&p->bell[i], &monotonic);
    pthread_condattr_destroy(&monotonic);
    if (configure(p, config, &err) < 0 || post_start(p, &err) < 0) {
        destroy(p);
        return client_error(error, &err);
    }
    *out = p;
    return 0;
}

int viaduct_post_connect(struct viaduct_post *p, uint32_t wait_ms)
{
    struct timespec deadline = deadline_after(wait_ms);
    pthread_mutex_lock(&p->lock);
    while (p->known_lines < p->line_count && await(p, &p->changed, &deadline))
        continue;
    return unlock_with(p, p->known_lines == p->line_count);
}

/* ---- sending ---- */
/* Locked. Takes the item, which is NULL if there was no memory. line NULL: to this rank. */
static void enqueue(struct viaduct_post *p, struct post_line *line, struct mail_item *item)
{
    if (!item || (line && !spool_add(&line->spool, item))) {
        mail_item_free(item);
        fail(p, ERR_NO_MEMORY, "no memory for a message");
    } else if (line) {
        item->cost_bytes = (uint32_t)mail_cost(item->size - 2u * item->to_count, item->to_count);
        line->spent_bytes += item->to_count ? item->cost_bytes : 0;
        p->kept_bytes += item->cost_bytes;
    } else {
        post_arrive(p, item);
    }
}

static void tell_lines(struct viaduct_post *p, uint64_t lines, enum mail_kind kind, unsigned rank)
{
    const struct msg_mail m = {.kind = (uint8_t)kind, .rank = (uint16_t)rank};
    for (unsigned i = 0; i < p->line_count; i++)
        if (lines >> i & 1)
            enqueue(p, &p->line[i], mail_item_new(&m, 0));
    post_kick(p);
}

static bool has_room(const struct viaduct_post *p, const struct post_line *line)
{
    return !line ||
           (line->spent_bytes < line->credit_bytes && (line->urgent || p->kept_bytes < KEPT_BYTES));
}

int viaduct_post_send(struct viaduct_post *p, int32_t line, const void *to, uint32_t to_count,
                      const void *key, uint32_t key_size, const void *body, uint32_t size,
                      int32_t encoding, uint32_t wait_ms)
{
    struct timespec deadline = deadline_after(wait_ms);
    struct post_line *over = line < 0 ? NULL : &p->line[line];
    const struct msg_mail m = {.kind = encoding < 0 ? MAIL_DATA : MAIL_ADDEND,
                               .encoding = (uint8_t)MAX(encoding, 0),
                               .rank = (uint16_t)p->rank,
                               .key = key_of(key, key_size),
                               .to_count = over ? (uint16_t)to_count : 0};
    size_t list_bytes = 2 * (size_t)m.to_count;
    struct mail_item *item = mail_item_new(&m, list_bytes + size);
    if (item) {
        memcpy(item->payload, to, list_bytes);
        cold_copy(item->payload + list_bytes, body, size);
    }
    pthread_mutex_lock(&p->lock);
    while (!has_room(p, over) && await(p, &p->changed, &deadline))
        continue;
    bool goes = has_room(p, over) && !is_over(p);
    if (goes)
        enqueue(p, over, item);
    else
        mail_item_free(item);
    if (!goes || !over || is_over(p))
        return unlock_with(p, goes);
    post_unlock_and_kick(p);
    return VIADUCT_POST_DONE;
}

/* ---- taking ---- */
/* Locked. Each line tells of a rank's end after its last message, once we have asked. */
static bool has_ended(struct viaduct_post *p, int rank)
{
    if (rank < 0 || (unsigned)rank == p->rank || is_over(p))
        return false;
    struct post_sender *s = &p->sender[rank];
    if (!s->watched)
        tell_lines(p, s->lines, MAIL_WATCH, (unsigned)rank);
    s->watched = true;
    return (s->ended & s->lines) == s->lines;
}

int post_find(struct viaduct_post *p, int32_t sender, const struct mail_key *key, bool takes,
              struct viaduct_post_taken *out, uint32_t wait_ms)
{
    struct timespec deadline = deadline_after(wait_ms);
    pthread_cond_t *bell = &p->bell[mailbox_bucket(key) % POST_BELLS];
    int result = VIADUCT_POST_AGAIN;
    pthread_mutex_lock(&p->lock);
    do {
        struct mail_item *item = mailbox_find(&p->mailbox, sender, key, takes);
        int suspect = sender < 0 ? p->first_dead : sender;
        if (item) {
            *out = (struct viaduct_post_taken){item, item->payload, item->size, item->rank};
            result = VIADUCT_POST_DONE;
        } else if (has_ended(p, suspect)) {
            out->sender = (uint32_t)suspect;
            result = p->sender[suspect].died ? VIADUCT_POST_DIED : VIADUCT_POST_CLOSED;
        } else if (is_over(p)) {
            result = VIADUCT_POST_LOST;
        }
    } while (result == VIADUCT_POST_AGAIN && wait_ms > 0 && await(p, bell, &deadline));
    pthread_mutex_unlock(&p->lock);
    return result;
}

int viaduct_post_take(struct viaduct_post *p, int32_t sender, const void *key, uint32_t key_size,
                      struct viaduct_post_taken *out, uint32_t wait_ms)
{
    const struct mail_key wanted = key_of(key, key_size);
    return post_find(p, sender, &wanted, true, out, wait_ms);
}

void viaduct_post_release(void *item)
{
    mail_item_free(item);
}

/* ---- the end ---- */
int viaduct_post_loss(struct viaduct_post *p, struct viaduct_error *error)
{
    pthread_mutex_lock(&p->lock);
    int line = p->lost_line;
    client_error(error, &p->loss);
    pthread_mutex_unlock(&p->lock);
    return line;
}

int viaduct_post_close(struct viaduct_post *p, uint32_t wait_ms)
{
    struct timespec deadline = deadline_after(wait_ms);
    pthread_mutex_lock(&p->lock);
    if (!is_over(p)) {
        tell_lines(p, UINT64_MAX, MAIL_CLOSED, p->rank);
        p->closing = true;
        post_wake_all(p);
    }
    while (!p->ended && pthread_cond_timedwait(&p->changed, &p->lock, &deadline) == 0)
        continue;
    int result = p->ended ? VIADUCT_POST_DONE : VIADUCT_POST_AGAIN;
    pthread_mutex_unlock(&p->lock);
    return result;
}

void viaduct_post_disown(struct viaduct_post *p)
{
    for (unsigned i = 0; i < p->line_count; i++) {
        if (p->line[i].fd >= 0)
            close(p->line[i].fd);
        p->line[i].fd = -1;
    }
}

void viaduct_post_free(struct viaduct_post *p)
{
    pthread_mutex_lock(&p->lock);
    fail(p, ERR_ABORTED, "freed");
    pthread_mutex_unlock(&p->lock);
    pthread_join(p->thread, NULL);
    destroy(p);
}
