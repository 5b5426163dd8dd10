/* Fields of encoded structs. Each function reads or writes: a struct's codec names each field once,
 * for both directions. */
#ifndef VIADUCT_NET_CODEC_H
#define VIADUCT_NET_CODEC_H

#include <string.h>
#include "lib/net/decision.h"

static inline void u8(struct codec *c, uint8_t *v)
{
    if (c->w)
        put_u8(c->w, *v);
    else
        *v = get_u8(c->r);
}
static inline void u16(struct codec *c, uint16_t *v)
{
    if (c->w)
        put_u16(c->w, *v);
    else
        *v = get_u16(c->r);
}
static inline void u32(struct codec *c, uint32_t *v)
{
    if (c->w)
        put_u32(c->w, *v);
    else
        *v = get_u32(c->r);
}
static inline void i32(struct codec *c, int32_t *v)
{
    uint32_t u = (uint32_t)*v;
    u32(c, &u);
    *v = (int32_t)u;
}
static inline void u64(struct codec *c, uint64_t *v)
{
    if (c->w)
        put_u64(c->w, *v);
    else
        *v = get_u64(c->r);
}
static inline void f32(struct codec *c, float *v)
{
    if (c->w)
        put_f32(c->w, *v);
    else
        *v = get_f32(c->r);
}
static inline void f64(struct codec *c, double *v)
{
    if (c->w)
        put_f64(c->w, *v);
    else
        *v = get_f64(c->r);
}

static inline void refuse(struct codec *c)
{
    if (c->r)
        c->r->bad = true;
    else
        c->w->bad = true;
}

static inline void flag(struct codec *c, bool *v)
{
    uint8_t b = *v;
    u8(c, &b);
    if (b > 1)
        refuse(c);
    *v = b == 1;
}

static inline void choice(struct codec *c, uint8_t *v, uint8_t max)
{
    u8(c, v);
    if (*v > max)
        refuse(c);
}

static inline void count8(struct codec *c, uint8_t *v, unsigned limit)
{
    u8(c, v);
    if (*v > limit) {
        refuse(c);
        *v = 0;
    }
}

static inline void count16(struct codec *c, uint16_t *v, unsigned limit)
{
    u16(c, v);
    if (*v > limit) {
        refuse(c);
        *v = 0;
    }
}

static inline void text(struct codec *c, char *s, size_t size)
{
    if (c->w)
        put_str(c->w, s);
    else
        get_str(c->r, s, size);
}

static inline void raw(struct codec *c, uint8_t *p, size_t n)
{
    if (c->w) {
        put_bytes(c->w, p, n);
    } else {
        const uint8_t *from = get_bytes(c->r, n);
        if (from)
            memcpy(p, from, n);
    }
}

/* ---- parts of decisions that messages contain, too ---- */
void code_lanes(struct codec *c, struct lane_range *l);
void code_name(struct codec *c, struct name *n);
void code_totals(struct codec *c, struct totals *t);
void code_cover(struct codec *c, uint16_t *count, struct name *names);

#endif
