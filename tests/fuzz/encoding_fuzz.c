/* Compressed gradients as another machine may send them. Any bytes of the right size are read, and
 * nothing beyond them. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/training/encoding.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    uint64_t elems = 0;
    if (size < 1)
        return 0;
    enum encoding e = data[0] % (ENCODING_BFLOAT16 + 1);
    while (encoding_bytes(e, elems + 1) <= size - 1 && elems < 5000)
        elems++;
    size_t bytes = encoding_bytes(e, elems);
    uint8_t *from = malloc(bytes + 1), *again = malloc(bytes + 1);
    float *out = malloc((elems + 1) * sizeof *out);
    memcpy(from, data + 1, bytes);
    encoding_read(e, from, 0, elems, out);
    encoding_write(e, out, elems, again);
    encoding_read(e, again, 0, elems, out);
    free(from);
    free(again);
    free(out);
    return 0;
}
