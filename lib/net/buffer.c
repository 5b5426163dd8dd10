/* The spares have no lock, because a training program may fork at any moment. */
#include <stdatomic.h>
#include <stdlib.h>

#include "lib/net/buffer.h"

#ifdef __SANITIZE_ADDRESS__
#include <sanitizer/asan_interface.h>
#else
#define ASAN_POISON_MEMORY_REGION(at, bytes) ((void)0)
#define ASAN_UNPOISON_MEMORY_REGION(at, bytes) ((void)0)
#endif

#define SPARES 256
#define LINE_BYTES ((size_t)64)

struct buffer {
    atomic_uint holders;
    size_t capacity;
    uint8_t *data;
    void (*give_back)(void *owner, const uint8_t *data); /* NULL: `data` is `own` */
    void *owner;
    alignas(LINE_BYTES) uint8_t own[];
};

/* Both searches begin at the front, so the buffers there are probably in the cache. */
static _Atomic(struct buffer *) spare[SPARES];
static atomic_bool was_needed[SPARES];

static struct buffer *take_spare(void)
{
    for (unsigned i = 0; i < SPARES; i++) {
        struct buffer *b = atomic_load(&spare[i]) ? atomic_exchange(&spare[i], NULL) : NULL;
        if (b) {
            atomic_store(&was_needed[i], true);
            ASAN_UNPOISON_MEMORY_REGION(b->data, b->capacity);
            return b;
        }
    }
    return NULL;
}

struct buffer *buffer_new(size_t bytes)
{
    bool is_usual = bytes > BUFFER_USUAL_BYTES / 2 && bytes <= BUFFER_USUAL_BYTES;
    size_t capacity = is_usual ? BUFFER_USUAL_BYTES : (bytes + LINE_BYTES - 1) & ~(LINE_BYTES - 1);
    struct buffer *b = is_usual ? take_spare() : NULL;
    if (!b)
        b = aligned_alloc(LINE_BYTES, sizeof *b + capacity);
    if (!b)
        return NULL;
    atomic_init(&b->holders, 1);
    b->capacity = capacity;
    b->data = b->own;
    b->give_back = NULL;
    return b;
}

struct buffer *buffer_borrow(uint8_t *data, size_t bytes,
                             void (*give_back)(void *owner, const uint8_t *data), void *owner)
{
    struct buffer *b = buffer_new(0);
    if (!b)
        return NULL;
    b->capacity = bytes;
    b->data = data;
    b->give_back = give_back;
    b->owner = owner;
    return b;
}

uint8_t *buffer_data(struct buffer *b)
{
    return b->data;
}

size_t buffer_capacity(const struct buffer *b)
{
    return b->capacity;
}

struct buffer *buffer_hold(struct buffer *b)
{
    atomic_fetch_add(&b->holders, 1);
    return b;
}

bool buffer_is_shared(const struct buffer *b)
{
    return atomic_load(&b->holders) > 1;
}

void buffer_release(struct buffer *b)
{
    if (!b || atomic_fetch_sub(&b->holders, 1) > 1)
        return;
    if (b->give_back) {
        b->give_back(b->owner, b->data);
        free(b);
        return;
    }
    ASAN_POISON_MEMORY_REGION(b->data, b->capacity);
    for (unsigned i = 0; i < SPARES && b->capacity == BUFFER_USUAL_BYTES; i++) {
        struct buffer *none = NULL;
        if (!atomic_load(&spare[i]) && atomic_compare_exchange_strong(&spare[i], &none, b))
            return;
    }
    free(b);
}

unsigned buffer_trim(void)
{
    unsigned freed = 0;
    for (unsigned i = 0; i < SPARES; i++) {
        if (atomic_exchange(&was_needed[i], false))
            continue;
        struct buffer *b = atomic_exchange(&spare[i], NULL);
        freed += b != NULL;
        free(b);
    }
    return freed;
}
