/* A copy that writes past the caches. memcpy does that only for much larger pieces. */
#include <string.h>
#if defined(__x86_64__)
#include <emmintrin.h>
#endif

#include "client/link.h"

#define LINE_BYTES 64

void viaduct_link_copy(void *to, const void *from, uint64_t bytes)
{
    uint8_t *target = to;
    const uint8_t *source = from;
    uint64_t at = 0;
#if defined(__x86_64__)
    if ((uintptr_t)to % LINE_BYTES == 0) {
        for (; at < bytes - bytes % LINE_BYTES; at += sizeof(__m128i))
            _mm_stream_si128((void *)(target + at), _mm_loadu_si128((const void *)(source + at)));
        _mm_sfence(); /* before the mark that says the seal is whole */
    }
#endif
    if (at < bytes)
        memcpy(target + at, source + at, bytes - at);
}
