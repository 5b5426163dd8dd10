#include "ps/mail_sums.h"

#include <math.h>
#include <search.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/training/encoding.h"

#define SPAN_ELEMS_MAX (MAIL_BODY_BYTES / sizeof(float))
#define STEP_ELEMS ((size_t)2048) /* of all addends at a time, so the sum stays in the cache */

struct sum_memory {
    float total[SPAN_ELEMS_MAX];
    uint8_t code[MAIL_BODY_BYTES];
};

struct sum_name { /* has no padding, and zeros where it is unused */
    uint16_t ranks[SITES_LIMIT];
    struct mail_key key;
    uint8_t count, encoding, unused;
};

struct sum {
    struct sum_name name; /* first, for the tree */
    unsigned arrived;
    struct mail_item *addend[SITES_LIMIT];
};

struct span {
    enum encoding encoding;
    const uint8_t *bytes;
};

/* Returns whether all values of the sum are finite. */
static bool add_spans(const struct span *spans, unsigned count, size_t elems, float *total)
{
    float values[STEP_ELEMS];
    unsigned others = 0;
    for (size_t first = 0; first < elems; first += STEP_ELEMS) {
        const size_t n = MIN(STEP_ELEMS, elems - first);
        float *to = total + first;
        encoding_read(spans[0].encoding, spans[0].bytes, first, n, to);
        for (unsigned site = 1; site < count; site++) {
            encoding_read(spans[site].encoding, spans[site].bytes, first, n, values);
            for (size_t i = 0; i < n; i++)
                to[i] += values[i];
        }
        for (size_t i = 0; i < n; i++)
            others |= !isfinite(to[i]);
    }
    return !others;
}

/* Returns the span's number of elements, or 0 if it is not valid. */
static size_t read_span(struct reader *r, enum encoding encoding, struct span *out)
{
    const int64_t head = encoding == ENCODING_FLOAT32 ? -(int64_t)(reader_left(r) / sizeof(float))
                                                      : (int32_t)get_u32(r);
    const size_t elems = (size_t)llabs(head);
    if (elems > SPAN_ELEMS_MAX)
        return 0;
    out->encoding = head < 0 ? ENCODING_FLOAT32 : encoding;
    out->bytes = get_bytes(r, encoding_bytes(out->encoding, elems));
    return r->bad ? 0 : elems;
}

/* Returns no bytes if the addends have different spans, or are not valid. */
static struct bytes add_up(const struct sum *sum, struct sum_memory *memory)
{
    const enum encoding encoding = sum->name.encoding;
    const unsigned count = sum->name.count;
    struct reader from[SITES_LIMIT] = {};
    struct span spans[SITES_LIMIT] = {};
    size_t size = 0, left = 0;
    for (unsigned i = 0; i < count; i++)
        from[i] = reader_over(sum->addend[i]->payload, sum->addend[i]->size);
    do {
        const size_t elems = read_span(&from[0], encoding, &spans[0]);
        left = reader_left(&from[0]);
        for (unsigned i = 1; i < count; i++) {
            if (!elems || read_span(&from[i], encoding, &spans[i]) != elems)
                return (struct bytes){};
            left += reader_left(&from[i]);
        }
        const bool is_finite = add_spans(spans, count, elems, memory->total);
        if (encoding == ENCODING_FLOAT32)
            return (struct bytes){memory->total, left ? 0 : elems * sizeof(float)};
        const enum encoding own = is_finite ? encoding : ENCODING_FLOAT32;
        const int32_t head = is_finite ? (int32_t)elems : -(int32_t)elems;
        if (size + sizeof head + encoding_bytes(own, elems) > sizeof memory->code)
            return (struct bytes){};
        memcpy(memory->code + size, &head, sizeof head);
        encoding_write(own, memory->total, elems, memory->code + size + sizeof head);
        size += sizeof head + encoding_bytes(own, elems);
    } while (left);
    return (struct bytes){memory->code, size};
}

static int compare_names(const void *one, const void *other)
{
    return memcmp(one, other, sizeof(struct sum_name));
}

static void free_sum(void *arg)
{
    struct sum *sum = arg;
    for (unsigned i = 0; i < sum->name.count; i++)
        mail_item_free(sum->addend[i]);
    free(sum);
}

/* NULL: no memory. */
static struct sum *sum_of(struct mail_sums *s, const struct sum_name *name)
{
    struct sum *const *found = (struct sum **)tfind(name, &s->open, compare_names);
    if (found)
        return *found;
    s->memory = s->memory ? s->memory : malloc(sizeof *s->memory);
    struct sum *sum = s->memory ? calloc(1, sizeof *sum) : NULL;
    if (sum)
        sum->name = *name;
    if (sum && tsearch(sum, &s->open, compare_names))
        return sum;
    free(sum);
    return NULL;
}

/* Returns the place of the addend's sender, or -1 unless it is named exactly once. */
static int place_of(const uint16_t *ranks, unsigned count, unsigned sender)
{
    int place = -1;
    unsigned times = 0;
    for (unsigned i = 0; i < count; i++)
        if (ranks[i] == sender)
            place = (int)i, times++;
    return times == 1 ? place : -1;
}

static int enter(struct mail_sums *s, const uint16_t *ranks, unsigned count,
                 struct mail_item *addend, struct sum **out, struct err *err)
{
    const int place = place_of(ranks, count, addend->rank);
    if (place < 0 || count < 2 || count > SITES_LIMIT || addend->encoding > ENCODING_BFLOAT16)
        return err_set(err, ERR_CORRUPT, "an addend for no valid sum");
    struct sum_name name = {
        .key.size = addend->key.size, .count = (uint8_t)count, .encoding = addend->encoding};
    memcpy(name.key.bytes, addend->key.bytes, addend->key.size);
    memcpy(name.ranks, ranks, count * sizeof *ranks);
    struct sum *sum = *out = sum_of(s, &name);
    if (!sum)
        return err_set(err, ERR_NO_MEMORY, "the server has no memory for a sum");
    if (sum->addend[place])
        return err_set(err, ERR_CORRUPT, "a second addend of one rank");
    sum->addend[place] = addend;
    sum->arrived++;
    s->held_bytes += addend->cost_bytes;
    return 0;
}

int mail_sums_add(struct mail_sums *s, const uint16_t *ranks, unsigned count,
                  struct mail_item *addend, struct mail_item **out, struct err *err)
{
    struct sum *sum = NULL;
    *out = NULL;
    if (enter(s, ranks, count, addend, &sum, err) < 0) {
        mail_item_free(addend);
        return err->code;
    }
    CHECK(sum != NULL);
    if (sum->arrived < count)
        return 0;
    const struct msg_mail m = {.kind = MAIL_DATA, .rank = ranks[0], .key = sum->name.key};
    *out = mail_item_of(&m, add_up(sum, s->memory), NULL);
    for (unsigned i = 0; i < count; i++)
        s->held_bytes -= sum->addend[i]->cost_bytes;
    (void)tdelete(sum, &s->open, compare_names);
    free_sum(sum);
    return *out ? 0 : err_set(err, ERR_NO_MEMORY, "the server has no memory for a sum");
}

void mail_sums_clear(struct mail_sums *s)
{
    tdestroy(s->open, free_sum);
    free(s->memory);
    *s = (struct mail_sums){};
}
