/* A shard on a device against one in host memory. Both get the same steps, and must report, serve
 * and save the same bytes. VIADUCT_DEVICE names the device (default cuda:0). */
#include <pthread.h>
#include <unistd.h>

#include "lib/base/rundir/shm.h"
#include "tests/unit/ps/host_rig.h"

enum { WEIGHT, BIAS, FROZEN, MEAN, SCALE, COUNTER, LAST, TENSORS, FINITE = TENSORS };
enum { HOST, DEVICE, SIDES };

static struct err e;
static struct test_random randoms = {.seed = 1};
static struct {
    struct rig *rig[SIDES];
    struct ps_ram *ram[SIDES];
    char ram_name[SIDES][64];
    const struct layout *layout;
    struct device *device;
    struct ps_device_bytes need;
    struct memory shard, arena;
    void *pinned;
    float *flat; /* a host copy of `arena` */
    size_t flat_bytes;
} t;

static struct ps_host *host(unsigned side)
{
    return t.rig[side]->end[0].host;
}

static void open_side(unsigned side, uint64_t rows, struct declared_optimizer optimizer)
{
    struct tensor_desc tensors[TENSORS] = {
        {"weight", TENSOR_PARAMETER, .group = 1, .dim_count = 2, .dims = {rows, 1001}},
        {"bias", TENSOR_PARAMETER, .dim_count = 1, .dims = {33}},
        {"frozen", TENSOR_PARAMETER, TENSOR_FROZEN, .dim_count = 2, .dims = {9, 21}},
        {"mean", TENSOR_STATE, .dim_count = 1, .dims = {5}},
        {"scale", TENSOR_STATE, TENSOR_DELTA, .dim_count = 1, .dims = {2}},
        {"counter", TENSOR_STATE, TENSOR_DELTA, .dim_count = 1, .dims = {3}},
        {"last", TENSOR_PARAMETER, .group = 1, .dim_count = 2, .dims = {7, 11}}};
    void *state;
    set_up(&state);
    struct rig *r = t.rig[side] = state;
    if (side == DEVICE) { /* HDF5 allows one thread per process */
        work_thread_close(r->disk);
        r->disk = t.rig[HOST]->disk;
    }
    layout_fini(&r->d.layout);
    assert_ok(layout_init(&r->d.layout, tensors, TENSORS, &e));
    t.layout = &r->d.layout;
    r->blocks = t.layout->block_count;
    r->floats = 0;
    for (unsigned i = 0; i < TENSORS; i++)
        r->floats += t.layout->tensors[i].elems;
    r->d.optimizer = optimizer;
    r->plan.embedded = true;
    r->plan.phases = (struct phases){2, {{PHASE_TRAIN, 3}, {PHASE_PRUNE, 9}}, 0.5, false};
    r->view.shard[0].copy_count = 1;
    snprintf(t.ram_name[side], sizeof t.ram_name[side], "/viaduct-test-%d-%u", getpid(), side);
    assert_ok(ps_ram_open(t.ram_name[side], 1, ps_state_floats(&r->plan, &r->d, 0), NULL, NULL,
                          &t.ram[side], &e));
    ps_host_ram_on_request(open_host(r, 0, t.ram[side]));
    show(r);
    seed(r);
}

static void open_both(const char *device, uint64_t rows, struct declared_optimizer optimizer)
{
    skipped = 0;
    for (unsigned side = 0; side < SIDES; side++)
        open_side(side, rows, optimizer);
    t.need = ps_host_device_bytes(host(DEVICE));
    t.flat_bytes = t.layout->elems * sizeof(float);
    t.shard.space = t.arena.space = SPACE_DEVICE;
    assert_ok(device_open(device, &t.device, &e));
    assert_ok(stream_open(t.device, &t.shard.stream, &e));
    assert_ok(stream_open(t.device, &t.arena.stream, &e));
    assert_ok(device_alloc(t.device, t.need.device, &t.shard.pointer, &e));
    assert_ok(device_alloc(t.device, t.flat_bytes, &t.arena.pointer, &e));
    assert_ok(device_alloc_pinned(t.device, t.need.pinned, &t.pinned, &e));
    assert_ok(device_alloc_pinned(t.device, t.flat_bytes, (void **)&t.flat, &e));
    assert_ok(ps_host_use_device(host(DEVICE), t.shard, t.pinned, &e));
}

static void close_both(void)
{
    stream_close(t.shard.stream);
    stream_close(t.arena.stream);
    device_free(t.device, t.shard.pointer, t.need.device);
    device_free(t.device, t.arena.pointer, t.flat_bytes);
    device_free_pinned(t.device, t.pinned, t.need.pinned);
    device_free_pinned(t.device, t.flat, t.flat_bytes);
    device_close(t.device);
    t.rig[DEVICE]->disk = NULL;
    for (unsigned side = 0; side < SIDES; side++) {
        assert_int_equal(t.rig[side]->fail_count, 0);
        tear_down(&(void *){t.rig[side]});
        ps_ram_close(t.ram[side]);
        shm_remove(t.ram_name[side]);
    }
}

/* ---- a step ---- */
/* infinite: the tensor whose sum is not finite. The upload is only queued: the shard must wait. */
static void contribute(unsigned infinite, uint32_t turn)
{
    const struct rig *r = t.rig[HOST];
    uint64_t round = ps_host_version(host(HOST));
    settings[0] = (struct group_settings){0.3f, 0, round % 2 ? 0.5f : 0, 0.6f, 1e-3f};
    settings[1] = (struct group_settings){0.02f / (float)(round + 1), 0.1f, 0.9f, 0.95f, 1e-8f};
    struct msg_contribute m = {.view = r->view.number,
                               .generation = r->view.generation,
                               .round = round,
                               .name = {{0, LANES}, name_attempt(0, 1, turn)},
                               .totals = totals_now(r),
                               .block_count = r->blocks};
    float *payload = malloc(t.flat_bytes + sizeof settings);
    size_t n = 0;
    struct handle unused;
    for (unsigned i = 0; i < TENSORS; i++) {
        const struct tensor_desc *d = &t.layout->tensors[i];
        for (uint64_t k = 0; i != FROZEN && k < d->elems; k++)
            payload[n++] = t.flat[d->offset + k] =
                i == infinite && k == 1 ? INFINITY : test_float(&randoms);
    }
    memcpy(payload + n, settings, sizeof settings);
    ps_host_message(host(HOST), 0, 1, &t, MSG_CONTRIBUTE, &m, (uint8_t *)payload,
                    n * sizeof(float) + (r->d.optimizer.kind ? sizeof settings : 0));
    assert_ok(memory_copy(t.arena, (struct memory){.pointer = t.flat}, t.flat_bytes, &unused, &e));
    ps_host_give_sum(host(DEVICE), &t, &m, t.arena, settings);
    free(payload);
}

static void commit_both(uint8_t flags)
{
    static struct msg_commit m;
    const struct rig *r = t.rig[HOST];
    skipped += !!(flags & RECORD_SKIPPED);
    m = (struct msg_commit){
        .view = r->view.number, .generation = r->view.generation, .record_count = 1};
    m.record[0] = (struct record){.round = ps_host_version(host(HOST)),
                                  .generation = m.generation,
                                  .view = m.view,
                                  .count = 12,
                                  .lr = 0.01f,
                                  .clip = 0.7f,
                                  .flags = flags,
                                  .threshold = 0.03f * (float)ps_host_version(host(HOST)),
                                  .totals = totals_now(r),
                                  .skipped = skipped,
                                  .cover_count = 1,
                                  .cover = {{{0, LANES}, GANG}}};
    for (unsigned side = 0; side < SIDES; side++)
        ps_host_message(host(side), PS_TO_COORDINATOR, 0, NULL, MSG_COMMIT, &m, NULL, 0);
}

static void compare_weights(void)
{
    struct rig *r = t.rig[HOST];
    uint64_t version = ps_host_version(host(HOST));
    struct handle copied;
    assert_int_equal(ask(r, 0, version, 0, r->blocks), 1);
    assert_false(ps_host_copy_weights(host(DEVICE), version - 1, t.arena));
    assert_true(ps_host_copy_weights(host(DEVICE), version, t.arena));
    assert_ok(memory_copy((struct memory){.pointer = t.flat}, t.arena, t.flat_bytes, &copied, &e));
    assert_ok(handle_wait(copied, 120000, &e));
    const float *wanted = r->answer;
    for (const struct tensor_desc *d = t.layout->tensors; d < t.layout->tensors + TENSORS; d++) {
        if (!(d->rules & TENSOR_FROZEN) &&
            memcmp(t.flat + d->offset, wanted, d->elems * sizeof(float)))
            fail_msg("'%s' differs in version %u", d->name, (unsigned)version);
        wanted += d->elems;
    }
}

static void step_both(unsigned infinite, uint8_t flags)
{
    const struct rig *a = t.rig[HOST], *b = t.rig[DEVICE];
    contribute(infinite, 0);
    assert_int_equal(b->prepared.norm_count, b->blocks);
    assert_int_equal(b->prepared.nonfinite, infinite != FINITE);
    assert_int_equal(a->prepared.nonfinite_block, b->prepared.nonfinite_block);
    assert_memory_equal(a->norms, b->norms, sizeof a->norms);
    assert_memory_equal(a->bins, b->bins, sizeof a->bins);
    commit_both(flags | (infinite == FINITE ? 0 : RECORD_SKIPPED));
    compare_weights();
}

/* ---- copies on the host ---- */
static void wait_for_parts(struct rig *r, unsigned count)
{
    for (struct loop *loop = t.rig[HOST]->loop; r->part_count < count; loop_run(loop)) {
        assert_true(r->ticks++ < 30000);
        timer_start(loop, 2, 0, (void (*)(void *))loop_stop, loop);
    }
}

static void compare_checkpoints(unsigned count)
{
    for (unsigned side = 0; side < SIDES; side++)
        wait_for_parts(t.rig[side], count);
    for (unsigned i = 0; i < count; i++)
        assert_memory_equal(t.rig[HOST]->part[i].sha256, t.rig[DEVICE]->part[i].sha256, 32);
}

static unsigned versions_in_ram(void)
{
    uint64_t version[2];
    uint32_t generation[2];
    ps_ram_peek(t.ram_name[DEVICE], 1, version, generation);
    return (unsigned)((version[0] > 0) + (version[1] > 0));
}

static void roll_back(void)
{
    uint64_t version = ps_host_version(host(HOST));
    assert_int_equal(versions_in_ram(), 0);
    for (unsigned side = 0; side < SIDES; side++)
        ps_host_save_ram(host(side));
    step_both(FINITE, 0);
    for (unsigned side = 0; side < SIDES; side++) {
        struct view *view = &t.rig[side]->view;
        view->base_generation = view->generation++;
        view->number++;
        view->base = version;
        view->base_from = BASE_RAM;
        show(t.rig[side]);
    }
    step_both(FINITE, 0);
}

/* ---- tests ---- */
static void test_all_kinds_of_steps_and_optimizers(void **state)
{
    const struct declared_optimizer kinds[] = {
        {.kind = DECLARED_OF_SPEC},
        {.kind = DECLARED_ADAM, .group_count = GROUPS},
        {.kind = DECLARED_SGD, .group_count = GROUPS},
        {.kind = DECLARED_SGD, .group_count = GROUPS, .momentum = true, .nesterov = true}};
    const char *device = getenv("VIADUCT_DEVICE");
    (void)state;
    for (unsigned i = 0; i < ARRAY_LEN(kinds); i++) {
        open_both(device ? device : "cuda:0", i ? 5 : 70, kinds[i]);
        step_both(WEIGHT, 0);
        step_both(FINITE, 0);
        step_both(FINITE, RECORD_CHECKPOINT);
        step_both(FINITE, RECORD_MASKED);
        step_both(SCALE, RECORD_MASKED | RECORD_CHECKPOINT);
        step_both(FINITE, RECORD_MASKED);
        assert_true(t.rig[DEVICE]->bins[0] > 100);
        roll_back();
        assert_int_equal(ask(t.rig[DEVICE], 0, 7, 0, t.layout->block_count), 1);
        assert_memory_equal(t.rig[DEVICE]->answer, t.rig[HOST]->answer, t.rig[HOST]->answer_size);
        compare_checkpoints(2);
        close_both();
    }
}

static pthread_mutex_t disk = PTHREAD_MUTEX_INITIALIZER;

static void pass_disk(void *arg)
{
    (void)arg;
    pthread_mutex_lock(&disk);
    pthread_mutex_unlock(&disk);
}

/* The kernels' twins are fast enough for a shard that crosses the bus in several pieces. */
static void test_a_large_shard_and_a_late_disk(void **state)
{
    (void)state;
    open_both("fake", 2200, (struct declared_optimizer){0});
    assert_true(t.need.pinned < t.flat_bytes);
    pthread_mutex_lock(&disk);
    assert_ok(work_thread_ask(t.rig[DEVICE]->disk, pass_disk, pass_disk, NULL, &e));
    step_both(FINITE, RECORD_CHECKPOINT);
    step_both(FINITE, 0);
    ps_host_save_ram(host(DEVICE));
    pthread_mutex_unlock(&disk);
    compare_checkpoints(1);
    close_both();
}

static void test_nothing_leaves_after_a_fault(void **state)
{
    enum { IN_SUM, SECOND_SUM, IN_STEP, IN_COPY, MOMENTS };
    (void)state;
    for (unsigned moment = 0; moment < MOMENTS; moment++) {
        open_both("fake", 5, (struct declared_optimizer){0});
        struct rig *r = t.rig[DEVICE];
        step_both(FINITE, 0);
        if (moment > IN_SUM)
            contribute(FINITE, 0);
        if (moment > IN_STEP)
            commit_both(0);
        unsigned prepared = r->prepared_count;
        if (moment != SECOND_SUM)
            stream_abort(t.shard.stream);
        if (moment <= SECOND_SUM)
            contribute(FINITE, moment == SECOND_SUM);
        if (moment <= IN_STEP)
            commit_both(RECORD_CHECKPOINT);
        ps_host_save_ram(host(DEVICE));
        ps_host_linked(host(DEVICE), PS_TO_COORDINATOR);
        assert_non_null(ps_host_fault(host(DEVICE)));
        assert_int_equal(r->prepared_count, prepared);
        assert_int_equal(ask(r, 0, 1, 0, r->blocks), 0);
        assert_false(ps_host_copy_weights(host(DEVICE), ps_host_version(host(DEVICE)), t.arena));
        assert_false(ps_host_held(host(DEVICE), &(struct step_times){0})); /* no checkpoint */
        assert_int_equal(versions_in_ram(), 0);
        wait_for_parts(t.rig[HOST], moment <= IN_STEP);
        close_both();
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_all_kinds_of_steps_and_optimizers),
        cmocka_unit_test(test_a_large_shard_and_a_late_disk),
        cmocka_unit_test(test_nothing_leaves_after_a_fault),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
