#include "client/link_encoding.h"

#include "lib/base/training/encoding.h"

uint64_t viaduct_link_encoding_bytes(uint32_t encoding, uint64_t elems)
{
    return encoding_bytes((enum encoding)encoding, elems);
}

void viaduct_link_encoding_write(uint32_t encoding, const float *from, uint64_t elems, uint8_t *to)
{
    encoding_write((enum encoding)encoding, from, elems, to);
}

void viaduct_link_encoding_read(uint32_t encoding, const uint8_t *from, uint64_t elems, float *to)
{
    encoding_read((enum encoding)encoding, from, 0, elems, to);
}
