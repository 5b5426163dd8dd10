/* A checkpoint of thousands of tensors, and tied weights in model.h5. */
#include "tests/unit/unit.h"

#include <hdf5.h>
#include <unistd.h>

#include "ckpt/ckpt.h"

struct source {
    const struct layout *l;
    float value;
};

static const float *floats(void *arg, uint32_t i, uint32_t column)
{
    struct source *s = arg;
    s->value = (float)i + (float)column / 4;
    return &s->value;
}

/* Scalars, the last one under a second name. */
static struct layout scalars(uint32_t count)
{
    struct err e = ERR_INIT;
    struct layout l;
    struct tensor_desc *t = calloc(count, sizeof *t);
    assert_non_null(t);
    for (uint32_t i = 0; i < count; i++) {
        snprintf(t[i].name, sizeof t[i].name, "model.layers.%u.experts.%u/weight", i / 100,
                 i % 100);
        t[i].kind = TENSOR_PARAMETER;
    }
    t[count - 1].alias = count - 1;
    assert_ok(layout_init(&l, t, count, &e));
    free(t);
    return l;
}

static void there_and_back(uint32_t count, unsigned at_most_ms)
{
    char dir[] = "/tmp/viaduct-many-XXXXXX", path[64], command[64];
    struct err e = ERR_INIT;
    struct ckpt_manifest m = {.layout = scalars(count), .part_count = 1};
    struct source source = {.l = &m.layout};
    uint32_t n = m.layout.block_count, *block = calloc(n, sizeof *block);
    assert_int_equal(n, count - 1);
    assert_non_null(mkdtemp(dir));
    m.meta = (struct ckpt_meta){.generation = 1,
                                .step = 1,
                                .samples_per_pass = 1,
                                .phase = "train",
                                .optimizer = "adamw",
                                .slot_count = 2,
                                .slot_name = {"exp_avg", "exp_avg_sq"}};
    for (uint32_t b = 0; b < n; b++)
        block[b] = b;
    struct ckpt_part_data data = {.layout = &m.layout,
                                  .block_count = n,
                                  .block = block,
                                  .slot_count = 2,
                                  .floats = floats,
                                  .arg = &source};
    uint64_t since_ms = clock_now_ms();
    assert_ok(ckpt_part_write(&fs_real, dir, 1, 1, 0, &data, &m.meta, &m.part[0], &e));
    fprintf(stderr, "# part of %u tensors: %llu ms\n", count,
            (unsigned long long)(clock_now_ms() - since_ms));
    m.part_of_block = calloc(n, sizeof *m.part_of_block);
    assert_ok(ckpt_publish(&fs_real, dir, &m, &e));
    fprintf(stderr, "# and published: %llu ms\n", (unsigned long long)(clock_now_ms() - since_ms));
    float value[3] = {0}, *w[1] = {&value[0]}, *slot[2] = {&value[1], &value[2]};
    uint32_t last = n - 1;
    assert_ok(ckpt_read_blocks(&fs_real, dir, &m, 1, &last, w, slot, &e));
    assert_true(value[0] == (float)last && value[2] == (float)last + 0.5f);
    assert_true(clock_now_ms() - since_ms < at_most_ms);
    snprintf(path, sizeof path, "%s/model.h5", dir);
    hid_t file = H5Fopen(path, H5F_ACC_RDONLY, H5P_DEFAULT);
    assert_true(file >= 0);
    const struct tensor_desc *second = &m.layout.tensors[count - 1];
    snprintf(path, sizeof path, "/optimizer/exp_avg/model.layers.%u.experts.%u~2Fweight",
             (count - 1) / 100, (count - 1) % 100);
    assert_true(second->alias == count - 1 && H5Lexists(file, path, H5P_DEFAULT) > 0);
    hid_t set = H5Dopen2(file, path, H5P_DEFAULT);
    assert_true(H5Dread(set, H5T_NATIVE_FLOAT, H5S_ALL, H5S_ALL, H5P_DEFAULT, value) >= 0);
    assert_true(value[0] == (float)last + 0.25f); /* the elements of the tensor that it names */
    H5Dclose(set);
    H5Fclose(file);
    free(m.part_of_block);
    free(block);
    layout_fini(&m.layout);
    snprintf(command, sizeof command, "rm -r %s", dir);
    assert_int_equal(system(command), 0);
}

static void tied_weights_have_both_names(void **state)
{
    (void)state;
    there_and_back(5, 60000);
}

static void thousands_of_tensors(void **state)
{
    (void)state;
#ifdef __SANITIZE_THREAD__ /* It checks each byte that HDF5 moves. */
    there_and_back(2000, 240000);
#else
    there_and_back(5000, 600000);
#endif
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(tied_weights_have_both_names),
        cmocka_unit_test(thousands_of_tensors),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
