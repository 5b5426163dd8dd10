/* Threads that share the files of a checkpoint leave none out, and agree on the error. */
#include "tests/unit/unit.h"

#include <stdatomic.h>

#include "ckpt/each.h"

enum { COUNT = 1000, THREADS = 4, FIRST_BAD = 700 };
static atomic_uint calls[COUNT];

static int count_call(const void *first_bad, uint32_t index, struct err *err)
{
    atomic_fetch_add(&calls[index], 1);
    return index < *(const uint32_t *)first_bad ? 0 : err_set(err, ERR_CORRUPT, "%u", index);
}

static void each_index_is_done_once_and_the_lowest_error_counts(void **state)
{
    struct err err = ERR_INIT;
    (void)state;
    assert_int_equal(ckpt_each(COUNT, THREADS, count_call, &(uint32_t){COUNT}, &err), 0);
    for (unsigned i = 0; i < COUNT; i++)
        assert_int_equal(atomic_load(&calls[i]), 1);
    assert_int_equal(ckpt_each(COUNT, THREADS, count_call, &(uint32_t){FIRST_BAD}, &err),
                     ERR_CORRUPT);
    assert_string_equal(err.text, "700");
}

static void small_checkpoints_and_other_file_systems_get_one_thread(void **state)
{
    const struct fs other = fs_real;
    (void)state;
    assert_int_equal(ckpt_threads_for(&fs_real, 1 << 30), 1);
    assert_int_equal(ckpt_threads_for(&other, UINT64_MAX), 1);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(each_index_is_done_once_and_the_lowest_error_counts),
        cmocka_unit_test(small_checkpoints_and_other_file_systems_get_one_thread),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
