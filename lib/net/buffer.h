/* Memory with several holders, so that a payload passes from one link to another without a copy.
 * Any thread may call. Buffers for about 1 MiB are used again, since new pages cost more than the
 * cipher. Other folders include lib/net/net.h. */
#ifndef VIADUCT_NET_BUFFER_H
#define VIADUCT_NET_BUFFER_H

#include <stddef.h>
#include <stdint.h>

#define BUFFER_USUAL_BYTES ((size_t)1092 << 10) /* the largest frame of MSG_MAIL fits */
#define BUFFER_TRIM_MS 10000

struct buffer;
struct buffer *buffer_new(size_t bytes); /* NULL: no memory. The caller holds it. */
/* Wraps the memory of `owner`, who gets it back at the buffer's last release. NULL: no memory. */
struct buffer *buffer_borrow(uint8_t *data, size_t bytes,
                             void (*give_back)(void *owner, const uint8_t *data), void *owner);
uint8_t *buffer_data(struct buffer *b); /* at a multiple of 64 */
size_t buffer_capacity(const struct buffer *b);
struct buffer *buffer_hold(struct buffer *b);
bool buffer_is_shared(const struct buffer *b); /* then nobody may write to it */
void buffer_release(struct buffer *b);         /* NULL is none */
/* Frees the spare buffers that nobody has needed since the last call. Returns how many. */
unsigned buffer_trim(void);

#endif
