/* The codec of MSG_MAIL. */
#include "lib/net/mail.h"
#include "lib/net/codec.h"

unsigned mail_world_size(const struct mail_world *w)
{
    unsigned size = 0;
    for (unsigned i = 0; i < w->site_count; i++)
        size += w->ranks[i];
    return size;
}

int mail_site_of(const struct mail_world *w, unsigned rank)
{
    for (unsigned i = 0; i < w->site_count; i++) {
        if (rank < w->ranks[i])
            return w->site[i];
        rank -= w->ranks[i];
    }
    return -1;
}

static void code_open(struct codec *c, struct mail_open *m)
{
    u64(c, &m->world.start);
    count8(c, &m->world.site_count, SITES_LIMIT);
    for (unsigned i = 0; i < m->world.site_count; i++) {
        choice(c, &m->world.site[i], SITES_LIMIT - 1);
        count16(c, &m->world.ranks[i], MAIL_RANKS / SITES_LIMIT);
    }
    u8(c, &m->channel);
    flag(c, &m->urgent);
    flag(c, &m->again);
    u64(c, &m->nonce);
}

void code_mail(struct codec *c, struct msg_mail *m)
{
    choice(c, &m->kind, MAIL_ADDEND);
    count16(c, &m->rank, MAIL_RANKS - 1);
    u64(c, &m->received);
    u64(c, &m->credit_bytes);
    if (m->kind == MAIL_OPEN)
        code_open(c, &m->open);
    if (m->kind == MAIL_WELCOME)
        u32(c, &m->turn);
    if (m->kind == MAIL_ADDEND)
        u8(c, &m->encoding);
    if (m->kind == MAIL_DATA || m->kind == MAIL_ADDEND) {
        count8(c, &m->key.size, MAIL_KEY_BYTES);
        raw(c, m->key.bytes, m->key.size);
        count16(c, &m->to_count, MAIL_RANKS);
    }
}
