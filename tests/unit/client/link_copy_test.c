/* The copy of a seal, at every alignment and around the size of a cache line. */
#include "tests/unit/unit.h"

#include "client/link.h"

enum { ROOM_BYTES = 512, LONGEST_BYTES = 260, LINE_BYTES = 64 };

static void copies_its_bytes_and_no_others(void **state)
{
    alignas(LINE_BYTES) uint8_t source[ROOM_BYTES], got[ROOM_BYTES], wanted[ROOM_BYTES];
    (void)state;
    for (unsigned i = 0; i < ROOM_BYTES; i++)
        source[i] = (uint8_t)(1 + i % 251);
    for (unsigned to = 0; to <= LINE_BYTES; to++)
        for (unsigned from = 0; from < 3; from++)
            for (unsigned bytes = 0; bytes <= LONGEST_BYTES; bytes++) {
                memset(got, 0, sizeof got);
                memset(wanted, 0, sizeof wanted);
                memcpy(wanted + to, source + from, bytes);
                viaduct_link_copy(got + to, source + from, bytes);
                assert_memory_equal(got, wanted, sizeof got);
            }
    viaduct_link_copy(got, NULL, 0); /* a tensor without elements has no address */
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(copies_its_bytes_and_no_others)};
    return cmocka_run_group_tests_name("link_copy", tests, NULL, NULL);
}
