/* The inside of a shard core: shard.c (records, contributions, copies), shard_view.c (views),
 * shard_names.c (which contributions are held, and covers) and shard_send.c. */
#ifndef VIADUCT_PS_SHARD_PRIVATE_H
#define VIADUCT_PS_SHARD_PRIVATE_H

#include "ps/rules.h"
#include "ps/shard.h"

enum {
    /* the coordinator never runs further than RECORDS_LIMIT ahead of its synced log */
    RING_RECORDS = 2 * RECORDS_LIMIT,
    BLOCK_WINDOW = 8, /* blocks on their way to a copying copy */
    BEHIND_LIMIT = 4, /* rounds that outrun a copy before they wait for it */
    /* names sent to one copy by one event; the rest follows its ACK */
    NAMES_AT_ONCE = 8,
};

struct held { /* one contribution to round `version` */
    bool used;
    bool hearsay;     /* a copy says that it holds this name; nothing of it has come here */
    uint32_t missing; /* blocks that have not come */
    uint64_t near_ms; /* since when a copy could have it from the ranks of its own site */
    struct name name;
    struct totals totals;
};

struct peer {           /* another copy of this shard, as the primary sees it in this view */
    uint8_t slot, role; /* COPY_SYNC or COPY_COPYING */
    uint8_t site;
    uint32_t instance;
    /* loading: in sync, but it waits for seeds; due: it does not know our newest version or stable
     * position yet */
    bool heard, complete, loading, due;
    uint64_t version; /* acknowledged */
    /* By name index, of round `version` while it equals ours. sent: data are on their way from
     * here or, unless `far` says otherwise, from the ranks of its site */
    uint64_t has[2], sent[2], far[2];
    uint32_t since[NAMES_LIMIT]; /* sent: the newest REPLICATE then */
    uint64_t sent_ms;
    uint32_t block_next, block_flying;
    /* copying: records that were applied while it was more than one version behind */
    uint8_t behind;
};

/* what the last PREPARED said: another one goes out when this changes */
struct report {
    bool any;
    uint32_t view;
    uint64_t version;
    uint8_t complete_mask;
    uint16_t cover_count;
    struct name cover[COVER_LIMIT];
    uint16_t name_count;
};

struct shard {
    struct shard_config config;
    enum shard_state state;
    uint32_t view, generation;
    uint64_t base;
    uint64_t working_lanes; /* of the view, a bit for each */
    uint8_t base_from, role, copies_active;
    uint8_t primary_slot;
    uint32_t primary_instance;
    struct peer peer[COPIES_LIMIT];
    uint8_t peer_count;
    uint8_t copy_bit[COPIES_LIMIT]; /* peer i is copy copy_bit[i] of the view's shard */

    uint64_t version; /* applied records; the records below it are the history */
    uint64_t stable, synced;
    /* one past the newest version announced by SHARD_PUBLISH; 0: none */
    uint64_t published_next;
    /* one past the version to write aside when it is published; 0: none */
    uint64_t save_next;
    struct record ring[RING_RECORDS];
    uint64_t ring_first; /* lowest round in the ring */

    /* REPLICATE messages, which ACKs count too: made here as the primary, taken here as a copy. A
     * link keeps their order, so an ACK of a later one tells what became of the data of this one */
    uint32_t turn, taken;

    struct held held[NAMES_LIMIT];
    bool wants_cover; /* the coordinator asked for this one */
    uint16_t wanted_count;
    struct name wanted[COVER_LIMIT];
    struct report report;
    uint64_t report_ms;
    bool report_now;

    uint32_t words, missing; /* blocks of the base or copy that have not come */
    uint32_t copy_pieces;    /* BLOCK messages that make a copy */
    uint64_t *valid;         /* bit per block */
    uint64_t *pieces;        /* `words` for each name */
};

static inline bool bit_get(const uint64_t *bits, uint32_t i)
{
    return bits[i / 64] >> (i % 64) & 1;
}
static inline void bit_set(uint64_t *bits, uint32_t i)
{
    bits[i / 64] |= 1ull << (i % 64);
}

/* Sets bits [first, first + count), a word at a time; returns how many were not set. */
static inline uint32_t bits_set(uint64_t *bits, uint32_t first, uint32_t count)
{
    uint32_t fresh = 0;
    for (uint32_t at = first, end = first + count, n; at < end; at += n) {
        n = end - at < 64 - at % 64 ? end - at : 64 - at % 64;
        uint64_t mask = ~0ull >> (64 - n) << (at % 64), had = bits[at / 64] & mask;
        fresh += had ? n - (uint32_t)__builtin_popcountll(had) : n;
        bits[at / 64] |= mask;
    }
    return fresh;
}

struct shard_action *shard_act(struct shard_out *out, enum shard_action_kind kind);
void shard_fail(struct shard_out *out, const char *fmt, ...) __attribute__((format(printf, 2, 3)));
bool shard_in_sync(const struct shard *s);  /* has a role whose word counts */
bool shard_is_holder(const struct peer *p); /* counts for what "every copy holds" */
/* The rest of an event: publishes what may be seen now, and tells the others. */
void shard_settle(struct shard *s, uint64_t now_ms, struct shard_out *out);
/* Nothing of what this copy held counts any more. */
void shard_blank(struct shard *s, uint64_t version);
void shard_set_blocks(struct shard *s, bool valid); /* all of them */

/* shard_view.c */
/* The only place that sets the state. A move that SHARD_MOVES lacks ends the job, not the process:
 * that may be somebody's training program. */
void shard_enter(struct shard *s, enum shard_state next, struct shard_out *out);
void shard_begin_serving(struct shard *s, uint64_t now_ms, struct shard_out *out);

/* shard_names.c */
/* index or UINT16_MAX */
uint16_t names_find(const struct shard *s, const struct name *name);
/* finds or makes; UINT16_MAX: full */
uint16_t names_take(struct shard *s, const struct name *name, const struct totals *totals);
/* What a copy says that it holds: remembered for when it comes here, if there is room. */
uint16_t names_hear(struct shard *s, const struct name *name);
/* That copy gets this name from the ranks of its own site. */
bool names_near(const struct shard *s, const struct peer *p, uint16_t index);
void names_piece(struct shard *s, uint16_t index, uint32_t first, uint32_t count);
bool names_whole(const struct shard *s, uint16_t index);
bool names_have_piece(const struct shard *s, uint16_t index, uint32_t first, uint32_t count);
void names_drop_all(struct shard *s);
/* whole, all of it */
bool names_hold_cover(const struct shard *s, const struct name *cover, uint16_t count);
void names_held_by_all(const struct shard *s, uint64_t out[2]);
/* May a contribution have this name and these totals? */
bool names_sound(const struct shard *s, const struct name *name, const struct totals *totals);
/* The coarsest exact cover of all lanes out of the names in `among`; 0 when there is none. In an
 * own-loop run: of the lanes that the view gives to a site. */
uint16_t names_cover(const struct shard *s, const uint64_t among[2], struct name out[COVER_LIMIT]);
struct totals names_totals(const struct shard *s, const struct name *cover, uint16_t count);

/* shard_send.c */
void send_ack(struct shard *s, struct shard_out *out);
/* Data that are on their way to a copy, but that its ACK of REPLICATE `turn` lacks, go out anew */
void send_lost(struct shard *s, uint64_t now_ms, struct peer *p, uint32_t turn);
void send_records_to_primary(struct shard *s, uint64_t from_round, struct shard_out *out);
/* whatever peers and the coordinator do not know yet */
void send_news(struct shard *s, uint64_t now_ms, struct shard_out *out);
void send_blocks(struct shard *s, struct peer *p, struct shard_out *out);
/* what was not answered in time */
void send_again(struct shard *s, uint64_t now_ms, struct shard_out *out);

#endif
