/* The deadline for work on a GPU follows the spec's key and the size of the model. */
#include "tests/unit/unit.h"

#include "lib/base/patience.h"
#include "lib/device/device_ops.h"

static int pretend_alloc(struct device *d, size_t size_bytes, void **out, struct err *err)
{
    (void)size_bytes, (void)err;
    *out = d;
    return 0;
}

static void pretend_free(struct device *d, void *p, size_t size_bytes)
{
    (void)d, (void)p, (void)size_bytes;
}

static void test_deadline(void **state)
{
    (void)state;
    static const struct device_ops ops = {.alloc = pretend_alloc, .free = pretend_free};
    static const struct gpu_info info;
    const size_t size_bytes = 40000000000;
    struct device gpu = {.ops = &ops, .gpu = &info};
    struct err err = ERR_INIT;
    void *memory;
    patience_set(10);
    assert_int_equal(device_patience_ms(60000), 60000);
    assert_int_equal(device_alloc(&gpu, size_bytes, &memory, &err), 0);
    assert_int_equal(device_patience_ms(60000), 260000);
    patience_set(900);
    assert_int_equal(device_patience_ms(60000), 1100000);
    device_free(&gpu, memory, size_bytes);
    patience_set(0);
    assert_int_equal(device_patience_ms(60000), 60000);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(test_deadline)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
