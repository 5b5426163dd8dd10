/* Cuts a row into messages, and joins or adds them up. All that happens in the caller's thread, so
 * no pointer to a tensor outlives a call.
 *
 * In Python, the work per piece would cost more than its encryption. A sender copies the tensor
 * once, so a sum in place can overwrite its input at once. */
#include <math.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/training/cold.h"
#include "client/post_private.h"

/* Two sites add in opposite orders. That would show only in the bits of a NaN. */
static inline uint32_t add_fp32(uint8_t *restrict to, const uint8_t *restrict from, size_t bytes)
{
    for (size_t i = 0; i < bytes / sizeof(float); i++) {
        float sum, other;
        memcpy(&sum, to + i * sizeof sum, sizeof sum);
        memcpy(&other, from + i * sizeof sum, sizeof sum);
        sum += other;
        sum = isnan(sum) ? NAN : sum;
        memcpy(to + i * sizeof sum, &sum, sizeof sum);
    }
    return 0;
}

static struct mail_key key_of_piece(const struct viaduct_post_row *row)
{
    struct mail_key key;
    char number[24];
    size_t digits = (size_t)snprintf(number, sizeof number, "/%llu",
                                     (unsigned long long)(row->done / MAIL_BODY_BYTES));
    size_t stem = MIN((size_t)row->key_size, MAIL_KEY_BYTES - digits);
    memcpy(key.bytes, row->key, stem);
    memcpy(key.bytes + stem, number, digits);
    key.size = (uint8_t)(stem + digits);
    return key;
}

static uint32_t size_of_piece(const struct viaduct_post_row *row)
{
    return (uint32_t)MIN(row->size - row->done, (uint64_t)MAIL_BODY_BYTES);
}

static uint32_t left_ms(uint64_t until_ms)
{
    uint64_t now_ms = clock_now_ms();
    return now_ms < until_ms ? (uint32_t)(until_ms - now_ms) : 0;
}

int viaduct_post_send_row(struct viaduct_post *p, const int8_t *lines, uint32_t line_count,
                          const void *to, uint32_t to_count, struct viaduct_post_row *row,
                          uint32_t wait_ms)
{
    uint64_t until_ms = clock_now_ms() + wait_ms;
    for (unsigned i = 0; i < VIADUCT_POST_TURN_PIECES; i++) {
        const struct mail_key key = key_of_piece(row);
        uint32_t size = size_of_piece(row);
        int result = viaduct_post_send(
            p, lines[row->done / MAIL_BODY_BYTES % line_count], to, to_count, key.bytes, key.size,
            size ? row->data + row->done : key.bytes, size, -1, left_ms(until_ms));
        row->done += result == VIADUCT_POST_DONE ? size : 0;
        if (result != VIADUCT_POST_DONE || size < MAIL_BODY_BYTES)
            return result;
    }
    return VIADUCT_POST_AGAIN;
}

int viaduct_post_take_row(struct viaduct_post *p, int32_t sender, enum viaduct_post_use use,
                          struct viaduct_post_row *row, uint32_t wait_ms)
{
    for (uint64_t until_ms = clock_now_ms() + wait_ms;;) {
        const struct mail_key key = key_of_piece(row);
        struct viaduct_post_taken piece;
        int result =
            post_find(p, sender, &key, use != VIADUCT_POST_MEASURE, &piece, left_ms(until_ms));
        if (result != VIADUCT_POST_DONE)
            return result;
        bool fits = piece.size > 0 && row->done + piece.size <= row->size;
        if (fits && use == VIADUCT_POST_COPY)
            cold_copy(row->data + row->done, piece.body, piece.size);
        if (fits && use == VIADUCT_POST_ADD_FP32)
            cold_pass(add_fp32, row->data + row->done, piece.body, piece.size);
        if (use != VIADUCT_POST_MEASURE)
            mail_item_free(piece.item);
        row->done += piece.size;
        if (piece.size < MAIL_BODY_BYTES)
            return VIADUCT_POST_DONE;
    }
}
