/* Messages that wait for their acknowledgement. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "ps/spool.h"

#define RESET_GRACE_MS 5000 /* packets pass, so a process that lives is back at once */
#define UNTOLD_BYTES (2u << 20)
#define UNTOLD_MESSAGES 64

struct spool_entry {
    struct spool_entry *next;
    struct mail_item *item;
};

static struct mail_item *make(const struct msg_mail *m, size_t size, struct buffer *in)
{
    struct mail_item *item = malloc(sizeof *item + (in ? 0 : size));
    if (!item)
        return NULL;
    *item = (struct mail_item){.size = (uint32_t)size,
                               .rank = m->rank,
                               .to_count = m->to_count,
                               .kind = m->kind,
                               .encoding = m->encoding,
                               .key = m->key,
                               .payload = in ? buffer_data(in) : (uint8_t *)(item + 1),
                               .buffer = in ? buffer_hold(in) : NULL};
    return item;
}

struct mail_item *mail_item_new(const struct msg_mail *m, size_t size)
{
    struct buffer *buffer = size > BUFFER_USUAL_BYTES / 2 ? buffer_new(size) : NULL;
    struct mail_item *item = make(m, size, buffer);
    buffer_release(buffer);
    return item;
}

struct mail_item *mail_item_of(const struct msg_mail *m, struct bytes payload, struct buffer *in)
{
    bool holds = in && payload.size > buffer_capacity(in) / 3 * 2;
    struct mail_item *item = make(m, payload.size, holds ? in : NULL);
    if (item && holds)
        item->payload += (const uint8_t *)payload.data - item->payload;
    else if (item && payload.size > 0)
        memcpy(item->payload, payload.data, payload.size);
    return item;
}

void mail_item_free(struct mail_item *item)
{
    if (item)
        buffer_release(item->buffer);
    free(item);
}

void spool_count(struct spool *s, enum mail_kind kind, size_t size)
{
    s->received++;
    s->untold_bytes += size;
    s->owes_now |= kind != MAIL_DATA || s->untold_bytes > UNTOLD_BYTES ||
                   s->received - s->told >= UNTOLD_MESSAGES;
}

bool spool_add(struct spool *s, struct mail_item *item)
{
    struct spool_entry *e = malloc(sizeof *e);
    if (!e)
        return false;
    *e = (struct spool_entry){.item = item};
    item->spools++;
    *(s->first ? &s->last->next : &s->first) = e;
    s->last = e;
    if (!s->unsent)
        s->unsent = e;
    return true;
}

bool spool_is_plausible(const struct spool *s, uint64_t received)
{
    return received >= s->acknowledged && received <= s->sent;
}

struct mail_item *spool_pop(struct spool *s, uint64_t received)
{
    struct spool_entry *e = s->first;
    if (!e || s->acknowledged >= received)
        return NULL;
    struct mail_item *item = e->item;
    s->first = e->next;
    if (s->unsent == e)
        s->unsent = e->next;
    s->acknowledged++;
    item->spools--;
    free(e);
    return item;
}

void spool_rewind(struct spool *s)
{
    s->unsent = s->first;
    s->sent = s->acknowledged;
}

bool spool_next(struct spool *s, struct msg_mail *m, const struct mail_item **item)
{
    bool owed = s->owes_now && s->told != s->received;
    *m = (struct msg_mail){.kind = MAIL_ACK, .received = s->received};
    *item = NULL;
    s->owes_now = false;
    if (owed || s->unsent) {
        s->told = s->received;
        s->untold_bytes = 0;
    }
    if (!s->unsent)
        return owed;
    *item = s->unsent->item;
    s->unsent = s->unsent->next;
    s->sent++;
    m->kind = (*item)->kind;
    m->encoding = (*item)->encoding;
    m->rank = (*item)->rank;
    m->key = (*item)->key;
    m->to_count = (*item)->to_count;
    return true;
}

uint64_t spool_grace_ms(bool is_tls, bool fell_silent, int code, uint64_t patience_ms)
{
    if (!is_tls || code == ERR_DENIED || code == ERR_NONE)
        return 0;
    return fell_silent ? MAX(patience_ms, SPOOL_SILENCE_GRACE_MS) : RESET_GRACE_MS;
}
