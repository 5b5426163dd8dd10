#include <string.h>

#include "coordinator/log/digest.h"
#include "coordinator/log/log.h"

/* A checkpoint's fields in the order of the struct; parts by their message codec. */
void log_code_checkpoint(struct codec *c, struct checkpoint_entry *k)
{
    struct msg_manifest head = {k->generation, k->step, k->site_mask};
    code_manifest(c, &head);
    k->generation = head.generation;
    k->step = head.step;
    k->site_mask = head.site_mask;
    if (c->w)
        put_u8(c->w, k->part_count);
    else
        k->part_count = get_u8(c->r);
    if (k->part_count > SHARDS_LIMIT) {
        k->part_count = 0;
        if (c->r)
            c->r->bad = true;
        else
            c->w->bad = true;
    }
    for (unsigned i = 0; i < k->part_count; i++)
        code_part(c, &k->part[i]);
}

void log_code_own(struct codec *c, struct own_entry *e)
{
    if (c->w) {
        put_u8(c->w, e->what);
        put_u8(c->w, e->sites);
        put_u64(c->w, e->step);
        put_u8(c->w, (uint8_t)(e->final | e->ok << 1));
        put_u8(c->w, e->why);
        put_u32(c->w, (uint32_t)e->code);
        put_str(c->w, e->text);
        return;
    }
    e->what = get_u8(c->r);
    e->sites = get_u8(c->r);
    e->step = get_u64(c->r);
    uint8_t flags = get_u8(c->r);
    e->final = flags & 1;
    e->ok = flags & 2;
    e->why = get_u8(c->r);
    e->code = (int32_t)get_u32(c->r);
    get_str(c->r, e->text, sizeof e->text);
    if (e->what > OWN_GONE || flags > 3 || e->why > STOP_DRAINED ||
        (e->what == OWN_SAVED && __builtin_popcount(e->sites) != 1))
        c->r->bad = true;
}

static void code_entry(struct codec *c, struct log_entry *e)
{
    switch (e->kind) {
    case LOG_JOB: code_plan(c, &e->u.job); return;
    case LOG_VIEW: code_view(c, &e->u.view); return;
    case LOG_COMMIT: code_record(c, &e->u.record); return;
    case LOG_CHECKPOINT: log_code_checkpoint(c, &e->u.checkpoint); return;
    case LOG_OWN: log_code_own(c, &e->u.own); return;
    case LOG_DIGEST: return;
    case LOG_END:
        if (c->w) {
            put_u8(c->w, e->u.end.why);
            put_str(c->w, e->u.end.text);
        } else {
            e->u.end.why = get_u8(c->r);
            get_str(c->r, e->u.end.text, sizeof e->u.end.text);
        }
        return;
    }
    if (c->r)
        c->r->bad = true;
    else
        c->w->bad = true;
}

bool log_entry_encode(const struct log_entry *e, struct writer *w)
{
    struct codec c = {.w = w};
    code_entry(&c, (struct log_entry *)(uintptr_t)e); /* a writing codec changes nothing */
    return !w->bad;
}

bool log_entry_decode(enum log_kind kind, struct reader *r, struct log_entry *e)
{
    struct codec c = {.r = r};
    memset(e, 0, sizeof *e);
    e->kind = kind;
    code_entry(&c, e);
    return reader_done(r);
}
