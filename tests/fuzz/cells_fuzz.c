/* The input chooses the file that a peer passes, and then what that peer does with it and which
 * cells it names. The receiver reads both ends of each payload that it accepts. */
#include "lib/net/cells.c" /* NOLINT(bugprone-suspicious-include): it checks the inside */

#include "lib/base/base.h"
#include "lib/net/msg.h"

static void receive(struct cells_in *in, int fd, struct reader *r)
{
    struct buffer *held[8] = {0};
    for (unsigned turn = 0; turn < 64 && reader_left(r) > 0; turn++) {
        uint8_t deed = get_u8(r);
        uint32_t cell = get_u32(r), size = get_u32(r);
        if (deed & 1)
            CHECK(ftruncate(fd, size % CELLS_FILE_BYTES) != 0);
        if (deed & 2)
            fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, 0, size);
        if (!cells_hold(cell, size))
            continue;
        struct buffer **b = &held[deed / 4 % ARRAY_LEN(held)];
        buffer_release(*b);
        *b = cells_in_take(in, cell, size);
        const uint8_t *data = buffer_data(*b);
        CHECK(data >= in->memory + CELLS_FLAG_BYTES &&
              data + size <= in->memory + CELLS_FILE_BYTES);
        CHECK(size == 0 || (data[0] | data[size - 1]) == 0);
    }
    cells_in_release(in);
    for (unsigned i = 0; i < ARRAY_LEN(held); i++)
        buffer_release(held[i]);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct reader r = reader_over(data, size);
    int seals = get_u8(&r) & (F_SEAL_SEAL | F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_WRITE);
    int fd = memfd_create("fuzz", MFD_ALLOW_SEALING);
    CHECK(ftruncate(fd, (off_t)(CELLS_FILE_BYTES - get_u16(&r))) == 0);
    CHECK(fcntl(fd, F_ADD_SEALS, seals) == 0);
    struct cells_in *in = cells_in_map(dup(fd));
    if (in)
        receive(in, fd, &r);
    close(fd);
    CHECK(atomic_load(&files_in) == 0);
    return 0;
}
