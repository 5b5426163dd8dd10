/* The codecs int8 and int4 of training/encoding.h, for python/viaduct/torchrun/gradients/codec.py.
 * `encoding` is an enum encoding. */
#ifndef VIADUCT_CLIENT_LINK_ENCODING_H
#define VIADUCT_CLIENT_LINK_ENCODING_H

#include <stdint.h>

#include "client/viaduct.h"

VIADUCT_API uint64_t viaduct_link_encoding_bytes(uint32_t encoding, uint64_t elems);
VIADUCT_API void viaduct_link_encoding_write(uint32_t encoding, const float *from, uint64_t elems,
                                             uint8_t *to);
VIADUCT_API void viaduct_link_encoding_read(uint32_t encoding, const uint8_t *from, uint64_t elems,
                                            float *to);

#endif
