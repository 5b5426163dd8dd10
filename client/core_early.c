/* Early sums: a rank fetches the blocks of the open round while later ones still cross the link.
 *
 * They lie in the inbox, but count as held only when a published version names the same
 * contributions. Equal names mean equal bytes, so they then are that version. In every other case
 * the rank fetches them again. */
#include <string.h>

#include "client/core_private.h"

void rank_fetch_early(struct rank_core *c)
{
    for (unsigned s = 0; s < c->config.shard_count; s++)
        c->piece[s].early = (struct rank_early){.version = c->target};
}

bool early_is_open(const struct rank_core *c, unsigned shard)
{
    return c->contributed && c->piece[shard].early.version == c->target;
}

static bool has_cover(const struct rank_early *e, const struct record *r)
{
    return cover_eq(e->cover, e->cover_count, r->cover, r->cover_count);
}

bool early_continues(const struct rank_core *c, const struct msg_pullreply *m)
{
    const struct rank_piece *p = &c->piece[m->shard];
    return early_is_open(c, m->shard) && m->version == c->target &&
           m->block_first == p->first + p->early.count && m->record.cover_count > 0 &&
           m->record.cover_count <= SITES_LIMIT &&
           (p->early.count == 0 || has_cover(&p->early, &m->record));
}

void early_stored(struct rank_core *c, const struct msg_pullreply *m)
{
    struct rank_early *e = &c->piece[m->shard].early;
    e->count += m->block_count;
    e->cover_count = m->record.cover_count;
    memcpy(e->cover, m->record.cover, e->cover_count * sizeof e->cover[0]);
}

uint32_t early_close(struct rank_core *c, const struct msg_pullreply *m)
{
    struct rank_early *e = &c->piece[m->shard].early;
    bool is_confirmed = m->version == e->version && has_cover(e, &m->record);
    e->version = 0;
    return is_confirmed ? e->count : 0;
}
