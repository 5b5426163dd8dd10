/* The CUDA row on cuda:0: a real GPU, or the fake driver. */
#include "tests/unit/unit.h"

#include <pthread.h>

#include "lib/device/device.h"

#define N 5000u
#define BYTES (N * sizeof(float))
#define WAIT_MS 60000

static struct err e;
static struct gpu_list list;
static struct device *d;
static struct stream *s;
static float *x, *y, *in, *back; /* x and y are on the GPU; in and back are pinned */

static int set_up(void **state)
{
    (void)state;
    assert_ok(device_list_gpus(&list, &e));
    assert_ok(device_open("cuda:0", &d, &e));
    assert_ok(stream_open(d, &s, &e));
    assert_ok(device_alloc(d, BYTES, (void **)&x, &e));
    assert_ok(device_alloc(d, BYTES, (void **)&y, &e));
    assert_ok(device_alloc_pinned(d, BYTES, (void **)&in, &e));
    assert_ok(device_alloc_pinned(d, BYTES, (void **)&back, &e));
    for (unsigned i = 0; i < N; i++)
        in[i] += (float)i;
    return 0;
}

static int tear_down(void **state)
{
    (void)state;
    stream_close(s);
    device_free(d, x, BYTES);
    device_free(d, y, BYTES);
    device_free_pinned(d, in, BYTES);
    device_free_pinned(d, back, BYTES);
    device_close(d);
    return 0;
}

static void expect(struct stream *on, const float *array, float factor)
{
    struct handle h;
    memset(back, 0xff, BYTES);
    assert_ok(stream_copy(on, back, SPACE_HOST, array, SPACE_DEVICE, BYTES, &h, &e));
    assert_ok(handle_wait(h, WAIT_MS, &e));
    assert_true(handle_done(h));
    for (unsigned i = 0; i < N; i++)
        assert_true(back[i] == factor * (float)i);
}

static int upload(struct stream *on, float *to, struct handle *out)
{
    return stream_copy(on, to, SPACE_DEVICE, in, SPACE_HOST, BYTES, out, &e);
}

static int add_to_y(struct stream *on, const float *part, struct handle *out, struct err *err)
{
    const struct lane_range total = {0, 2}, nodes[] = {{0, 1}, {1, 2}};
    const float *parts[] = {y, part};
    return stream_lane_sum(on, 2, total, nodes, parts, 2, y, N, out, err);
}

static void describes_gpus_and_pointers(void **state)
{
    (void)state;
    struct device *other;
    unsigned index = 9;
    assert_true(list.gpu[0].name[0] && list.gpu[0].memory_bytes && list.gpu[0].multiprocessors);
    assert_int_equal(strspn(list.gpu[0].pci, "0123456789abcdef:."), strlen("0000:00:00.0"));
    assert_memory_equal(device_gpu(d), &list.gpu[0], sizeof list.gpu[0]);
    assert_int_equal(device_open("cuda:99", &other, &e), ERR_NOT_FOUND);
    assert_ok(gpu_of_pointer(x + N - 1, &index, &e));
    assert_int_equal(index, 0);
    assert_int_equal(gpu_of_pointer(in, &index, &e), ERR_USAGE);
    assert_int_equal(gpu_of_pointer(&index, &index, &e), ERR_USAGE);
}

static void copies_in_all_directions(void **state)
{
    (void)state;
    struct handle h;
    float *own = pages_alloc(BYTES, &e);
    expect(s, x, 0);
    assert_ok(stream_copy(s, own, SPACE_HOST, in, SPACE_HOST, BYTES, NULL, &e));
    assert_ok(stream_copy(s, x, SPACE_DEVICE, own, SPACE_HOST, BYTES, NULL, &e));
    assert_ok(stream_copy(s, y, SPACE_DEVICE, x, SPACE_DEVICE, BYTES, NULL, &e));
    assert_ok(stream_copy(s, y, SPACE_DEVICE, x, SPACE_DEVICE, 0, NULL, &e));
    assert_ok(stream_zero(s, x, BYTES, NULL, &e));
    expect(s, y, 1);
    expect(s, x, 0);
    memset(own, 0, BYTES);
    assert_ok(device_pin(d, own, BYTES, &e));
    assert_ok(stream_copy(s, own, SPACE_HOST, y, SPACE_DEVICE, BYTES, &h, &e));
    assert_ok(handle_wait(h, WAIT_MS, &e));
    assert_memory_equal(own, in, BYTES);
    device_unpin(d, own);
    pages_free(own, BYTES);
}

static void orders_own_and_default_streams(void **state)
{
    (void)state;
    struct stream *other;
    struct handle h;
    assert_ok(stream_of_gpu(0, NULL, &other, &e));
    for (unsigned i = 0; i < 50; i++) {
        assert_ok(stream_zero(other, x, BYTES, NULL, &e));
        if (i % 2)
            assert_ok(upload(other, x, NULL));
        assert_ok(stream_mark(other, &h, &e));
        assert_ok(stream_after(s, h, &e));
        assert_ok(add_to_y(s, x, &h, &e));
        assert_ok(stream_after(other, h, &e));
    }
    expect(other, y, 25);
    stream_close(other);
}

static void *add_often(void *failure)
{
    struct handle h;
    for (unsigned i = 0; i < 40 && add_to_y(s, x, &h, failure) == 0; i++)
        if (i % 10 == 0)
            handle_wait(h, WAIT_MS, failure);
    return NULL;
}

static void threads_share_a_stream(void **state)
{
    (void)state;
    pthread_t thread[3];
    struct err failure[3] = {0};
    assert_ok(upload(s, x, NULL));
    for (unsigned i = 0; i < 3; i++)
        assert_int_equal(pthread_create(&thread[i], NULL, add_often, &failure[i]), 0);
    for (unsigned i = 0; i < 3; i++) {
        pthread_join(thread[i], NULL);
        assert_string_equal(failure[i].text, "");
    }
    expect(s, y, 120);
}

static int upload_and_add(struct stream *on, void *handle, struct err *err)
{
    TRY(upload(on, x, NULL));
    return add_to_y(on, x, handle, err);
}

static void replays_a_graph_with_new_input(void **state)
{
    (void)state;
    struct recording *r;
    struct handle h;
    assert_int_equal(stream_record(s, upload_and_add, &h, &r, &e), ERR_USAGE);
    assert_ok(stream_record(s, upload_and_add, NULL, &r, &e));
    expect(s, y, 0);
    assert_ok(stream_replay(s, r, &h, &e));
    assert_ok(handle_wait(h, WAIT_MS, &e));
    for (unsigned i = 0; i < N; i++)
        in[i] *= 2;
    assert_ok(stream_replay(s, r, NULL, &e));
    expect(s, y, 3);
    recording_free(d, r);
}

static void continues_after_out_of_memory(void **state)
{
    (void)state;
    void *p;
    assert_int_equal(device_alloc(d, 64 * list.gpu[0].memory_bytes, &p, &e), ERR_NO_MEMORY);
    assert_non_null(strstr(e.text, "B free"));
    expect(s, x, 0);
}

static void reads_the_memory_of_other_gpus(void **state)
{
    (void)state;
    if (list.count < 2)
        test_skip("one GPU");
    for (unsigned i = 1; i < MIN(list.count, 3); i++) {
        struct device *peer;
        struct stream *there, *wrong;
        struct handle h;
        void *far;
        assert_ok(device_open(i == 1 ? "cuda:1" : "cuda:2", &peer, &e));
        assert_ok(stream_open(peer, &there, &e));
        assert_ok(device_alloc(peer, BYTES, &far, &e));
        assert_int_equal(stream_of_gpu(0, stream_native(there), &wrong, &e), ERR_USAGE);
        int rc = device_enable_peer(d, peer, &e);
        assert_true(rc == 0 || rc == ERR_NOT_FOUND);
        assert_int_equal(device_enable_peer(d, peer, &e), rc);
        assert_ok(upload(there, far, &h));
        assert_ok(stream_after(s, h, &e));
        assert_ok(stream_copy(s, x, SPACE_DEVICE, far, SPACE_DEVICE, BYTES, NULL, &e));
        assert_ok(add_to_y(s, rc == 0 ? far : x, NULL, &e));
        expect(s, y, (float)i);
        stream_close(there);
        device_free(peer, far, BYTES);
        device_close(peer);
    }
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)
int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(describes_gpus_and_pointers),    TEST(copies_in_all_directions),
        TEST(orders_own_and_default_streams), TEST(threads_share_a_stream),
        TEST(replays_a_graph_with_new_input), TEST(continues_after_out_of_memory),
        TEST(reads_the_memory_of_other_gpus),
    };
    return cmocka_run_group_tests_name("device", tests, NULL, NULL);
}
