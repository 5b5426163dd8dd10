/* In-site sums by real processes: the same bits for any number of ranks, dead and slow peers,
 * mismatched gangs. */
#include "tests/unit/unit.h"

#include <signal.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include "collectives/arenas.h"
#include "collectives/collectives.h"

static struct layout layout;
static char segment[64];
static unsigned turn;
static unsigned together = 1; /* ranks that hold one model */
static bool in_weights, on_device;
static unsigned at_once; /* lanes whose gradients a rank fills at the same time; 0: any */

static int set_up(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
#ifdef __SANITIZE_THREAD__ /* It pays for each element: as many blocks, but short ones. */
    static const struct tensor_desc t[] = {
        {.name = "a", .kind = TENSOR_PARAMETER, .dim_count = 2, .dims = {64, 128}},
        {.name = "b", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {8192}},
        {.name = "c", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {2366}},
        {.name = "d", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {33}},
        {.name = "e", .kind = TENSOR_STATE, .dim_count = 1, .dims = {8192}},
        {.name = "f", .kind = TENSOR_STATE, .dim_count = 1, .dims = {559}}};
#else
    static const struct tensor_desc t[] = {
        {.name = "a", .kind = TENSOR_PARAMETER, .dim_count = 2, .dims = {300, 500}},
        {.name = "b", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {33}},
        {.name = "c", .kind = TENSOR_STATE, .dim_count = 1, .dims = {70001}}};
#endif
    return layout_init(&layout, t, ARRAY_LEN(t), &e);
}

static struct coll_config config(unsigned rank, unsigned ranks, unsigned lanes,
                                 struct lane_range gang)
{
    snprintf(segment, sizeof segment, "/viaduct-test-%d-%u", (int)getpid(), turn);
    return (struct coll_config){.transport = "shm",
                                .segment = segment,
                                .rank = rank,
                                .ranks = ranks,
                                .lanes = lanes,
                                .model_ranks = together,
                                .gang = gang,
                                .at_once = at_once,
                                .layout = &layout,
                                .sums_in_weights = in_weights,
                                .open_timeout_ms = 60000,
                                .timeout_ms = 60000};
}

static float value(unsigned lane, uint64_t i, unsigned round)
{
    return philox_unit(philox4x32(lane * 1000 + round, (uint32_t)i, 0, 0, 0).v[0]) - 0.5f;
}

/* A rank whose memory the host cannot touch. */
struct far {
    struct device *d;
    struct memory gradient, weights;
    float *host;
};

static void far_open(struct far *f)
{
    struct err e = ERR_INIT;
    size_t bytes = layout.elems * sizeof(float);
    *f = (struct far){
        .gradient.space = SPACE_DEVICE, .weights.space = SPACE_DEVICE, .host = calloc(1, bytes)};
    assert_ok(device_open("fake", &f->d, &e));
    assert_ok(stream_open(f->d, &f->gradient.stream, &e));
    assert_ok(device_alloc(f->d, bytes, &f->gradient.pointer, &e));
    assert_ok(device_alloc(f->d, bytes, &f->weights.pointer, &e));
    f->weights.stream = f->gradient.stream;
}

/* What the trainer computed in device memory goes to its lane; all lanes use the same device
 * memory, one after the other. */
static void far_put(struct far *f, struct coll *k, unsigned lane, unsigned round)
{
    struct err e = ERR_INIT;
    struct handle h;
    for (uint64_t i = 0; i < layout.elems; i += 17)
        f->host[i] = value(lane, i, round);
    assert_ok(memory_copy(f->gradient, (struct memory){.pointer = f->host},
                          layout.elems * sizeof(float), &h, &e));
    /* The last blocks come from the host. */
    struct coll_run front = coll_blocks(&layout, 0, 2);
    struct coll_run rest = {2, layout.block_count - 2, front.elems, layout.elems - front.elems};
    assert_ok(coll_put_lane(k, lane, front, f->gradient, &e));
    assert_ok(
        coll_put_lane(k, lane, rest, (struct memory){.pointer = f->host + rest.first_offset}, &e));
    assert_ok(coll_wait_lanes(k, &e));
}

/* The weights that the device got are the gang's. */
static void far_check(struct far *f, struct coll *k)
{
    struct err e = ERR_INIT;
    struct handle h;
    assert_ok(coll_get_weights(k, coll_whole(&layout), f->weights, &e));
    assert_ok(memory_copy((struct memory){.pointer = f->host}, f->weights,
                          layout.elems * sizeof(float), &h, &e));
    assert_ok(handle_wait(h, 5000, &e));
    assert_memory_equal(f->host, coll_weights(k), layout.elems * sizeof(float));
    stream_close(f->gradient.stream);
    device_free(f->d, f->gradient.pointer, layout.elems * sizeof(float));
    device_free(f->d, f->weights.pointer, layout.elems * sizeof(float));
    device_close(f->d);
    free(f->host);
}

/* One rank's life: rounds of fill, reduce, weights = sum of all nodes, gather. Returns the hash of
 * the weights after the last round. */
static uint64_t live(struct coll_config c, unsigned rounds, unsigned die_at, double *loss)
{
    struct err e = ERR_INIT;
    struct coll *k;
    if (coll_open(&c, &k, &e) < 0)
        return 1;
    struct lane_range mine = coll_rank_lanes(k);
    struct far far = {0};
    if (on_device)
        far_open(&far);
    for (unsigned round = 0; round < rounds; round++) {
        struct lane_totals totals[LANES_MAX];
        struct coll_sums sums;
        for (unsigned l = mine.lo; l < mine.hi; l++) {
            float *g = coll_lane_buffer(k, l);
            if (at_once) /* another lane was there before */
                memset(g, 0, layout.elems * sizeof *g);
            for (uint64_t i = 0; i < layout.elems && !on_device; i += 17)
                if (i / 17 % together == c.rank % together) /* its part of the tensors */
                    g[i] = value(l, i, round);
            /* `at_once` lanes are open, and end out of order */
            if (at_once > 1 && l % 2 == 0 && l + 1 < mine.hi)
                assert_non_null(coll_lane_buffer(k, l + 1));
            if (at_once)
                coll_lane_done(k, l);
            if (on_device)
                far_put(&far, k, l, round);
            totals[l - mine.lo] = (struct lane_totals){
                .loss_sum = 0.1 * l, .correct = l, .samples = 1, .weight = 2 * l, .settings = 5};
        }
        if (round == die_at)
            kill(getpid(), SIGKILL);
        if (coll_reduce(k, totals, &sums, &e) < 0)
            return (uint64_t)-e.code;
        float *w = coll_weights(k);
        for (uint64_t i = 0; i < sums.elems; i++) {
            float total = 0;
            for (unsigned n = 0; n < sums.count; n++)
                total += sums.sum[n][i];
            w[sums.first_offset + i] = total;
        }
        *loss = 0;
        for (unsigned n = 0; n < sums.count; n++) {
            *loss += sums.totals[n].loss_sum + (double)sums.totals[n].correct;
            if (sums.totals[n].settings != 5 ||
                sums.totals[n].weight != 2 * (double)sums.totals[n].correct)
                return 4;
        }
        if (coll_gather(k, &e) < 0)
            return (uint64_t)-e.code;
    }
    if (on_device)
        far_check(&far, k);
    uint64_t hash = 0, all[LANES_MAX];
    for (uint32_t b = 0; b < layout.block_count; b++)
        hash =
            xxh64_of(coll_weights(k) + layout.blocks[b].offset, layout.blocks[b].elems * 4, hash);
    if (coll_exchange(k, hash, all, &e) < 0)
        return 2;
    for (unsigned r = 0; r < c.ranks; r++)
        if (all[r] != hash)
            return 3;
    coll_close(k);
    return hash;
}

struct result {
    uint64_t hash;
    double loss;
};

static void gang(unsigned ranks, unsigned lanes, struct lane_range range, unsigned rounds,
                 int victim, struct result *out)
{
    struct result *shared =
        mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    pid_t pid[LANES_MAX];
    turn++;
    struct coll_config c = config(0, ranks, lanes, range);
    if (victim >= 0) /* elsewhere, a busy machine must not meet a deadline */
        c.timeout_ms = 2000;
    for (unsigned r = 0; r < ranks; r++) {
        pid[r] = fork();
        if (pid[r] == 0) {
            c.rank = r;
            shared[r].hash = live(c, rounds, (int)r == victim ? 1 : UINT32_MAX, &shared[r].loss);
            _exit(0);
        }
    }
    for (unsigned r = 0; r < ranks; r++) {
        int status;
        waitpid(pid[r], &status, 0);
        if ((int)r == victim) {
            assert_true(WIFSIGNALED(status));
            coll_abort_segment(segment); /* as the agent does */
        } else {
            assert_true(WIFEXITED(status));
        }
    }
    memcpy(out, shared, ranks * sizeof *out);
    munmap(shared, 4096);
    char path[100];
    snprintf(path, sizeof path, "/dev/shm%s", segment);
    assert_int_not_equal(access(path, F_OK), 0); /* the last one out removed it */
}

static void test_same_bits_for_any_number_of_ranks(void **state)
{
    (void)state;
    static const struct {
        unsigned lanes;
        struct lane_range gang;
    } cases[] = {{8, {0, 8}}, {8, {3, 8}}, {5, {0, 5}}, {1, {0, 1}}, {8, {4, 4}}};
    for (unsigned k = 0; k < ARRAY_LEN(cases); k++) {
        struct result one[LANES_MAX], more[LANES_MAX];
        gang(1, cases[k].lanes, cases[k].gang, 3, -1, one);
        assert_true(one[0].hash > 100);
        for (unsigned ranks = 2; ranks <= 4; ranks++) {
            gang(ranks, cases[k].lanes, cases[k].gang, 3, -1, more);
            for (unsigned r = 0; r < ranks; r++) {
                assert_true(more[r].hash == one[0].hash);
                assert_true(more[r].loss == one[0].loss);
            }
        }
    }
}

static void test_sums_in_weights(void **state)
{
    (void)state;
    struct result apart[LANES_MAX], in[LANES_MAX];
    static const struct lane_range ranges[] = {{0, 7}, {1, 6}, {3, 3}};
    for (unsigned k = 0; k < ARRAY_LEN(ranges); k++) {
        gang(1, 7, ranges[k], 3, -1, apart);
        in_weights = true;
        gang(3, 7, ranges[k], 3, -1, in);
        in_weights = false;
        assert_true(apart[0].hash > 9 && in[2].hash == apart[0].hash);
    }
}

/* Two or three ranks hold one model, and each gives its part of every lane. */
static void test_model_over_several_ranks(void **state)
{
    (void)state;
    struct result one[LANES_MAX], more[LANES_MAX];
    static const struct {
        unsigned ranks, together;
    } splits[] = {{2, 2}, {4, 2}, {3, 3}, {6, 3}, {4, 4}};
    gang(1, 8, (struct lane_range){1, 7}, 3, -1, one);
    for (unsigned k = 0; k < ARRAY_LEN(splits); k++) {
        together = splits[k].together;
        gang(splits[k].ranks, 8, (struct lane_range){1, 7}, 3, -1, more);
        together = 1;
        for (unsigned r = 0; r < splits[k].ranks; r++)
            assert_true(more[r].hash == one[0].hash && more[r].loss == one[0].loss);
    }
    struct err e = ERR_INIT;
    struct coll *k;
    together = 2;
    struct coll_config odd = config(0, 3, 8, (struct lane_range){0, 8});
    together = 1;
    assert_int_equal(coll_open(&odd, &k, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "3 ranks cannot be divided into models of 2 ranks"));
}

static bool seen[256][256];

/* The largest number of arenas in use, over every order in which lanes can end that keeps to the
 * rule: at most `few` of them are open, and they begin in ascending order. */
static unsigned most_in_use(unsigned lanes, struct lane_range mine, unsigned few, uint64_t done,
                            uint64_t open, unsigned next)
{
    unsigned most = (unsigned)__builtin_popcountll(open);
    if (seen[done][open]) /* by another order */
        return 0;
    seen[done][open] = true;
    for (unsigned l = mine.lo; l < mine.hi;) { /* whole ones, in as few nodes as can be */
        struct lane_range node = {(uint16_t)l, (uint16_t)l};
        for (unsigned hi = l + 1; hi <= mine.hi; hi++) {
            struct lane_range wider = {(uint16_t)l, (uint16_t)hi};
            if (lane_is_node(lanes, wider) && (lane_mask(wider) & ~done) == 0)
                node = wider;
        }
        most += node.hi > node.lo;
        l = node.hi > node.lo ? node.hi : l + 1;
    }
    if (next < mine.hi && (unsigned)__builtin_popcountll(open) < few) {
        unsigned then = most_in_use(lanes, mine, few, done, open | 1ull << next, next + 1);
        most = MAX(most, then);
    }
    for (unsigned l = mine.lo; l < next; l++) {
        if (!(open >> l & 1))
            continue;
        unsigned then = most_in_use(lanes, mine, few, done | 1ull << l, open & ~(1ull << l), next);
        most = MAX(most, then);
    }
    return most;
}

static void test_how_many_arenas_lanes_need(void **state)
{
    (void)state;
    assert_int_equal(lane_buffers(8, (struct lane_range){0, 8}, 0), 8);
    assert_int_equal(lane_buffers(8, (struct lane_range){0, 8}, 1), 4);
    assert_int_equal(lane_buffers(64, (struct lane_range){0, 64}, 1), 7);
    assert_int_equal(lane_buffers(64, (struct lane_range){32, 64}, 1), 6);
    assert_int_equal(lane_buffers(8, (struct lane_range){4, 4}, 1), 0);
    for (unsigned lanes = 1; lanes <= 8; lanes++)
        for (uint16_t lo = 0; lo < lanes; lo++)
            for (unsigned few = 1; few <= 3; few++) {
                struct lane_range mine = {lo, (uint16_t)lanes};
                memset(seen, 0, sizeof seen);
                assert_int_equal(lane_buffers(lanes, mine, few),
                                 most_in_use(lanes, mine, few, 0, 0, lo));
            }
}

static void test_lanes_one_after_the_other(void **state)
{
    (void)state;
    static const struct lane_range ranges[] = {{0, 8}, {1, 8}, {0, 5}, {2, 3}};
    for (unsigned k = 0; k < ARRAY_LEN(ranges); k++) {
        struct result all[LANES_MAX], few[LANES_MAX];
        gang(1, 8, ranges[k], 3, -1, all);
        assert_true(all[0].hash > 100);
        for (at_once = 1; at_once <= 2; at_once++)
            for (unsigned ranks = 1; ranks <= 3; ranks++) {
                gang(ranks, 8, ranges[k], 3, -1, few);
                for (unsigned r = 0; r < ranks; r++)
                    assert_true(few[r].hash == all[0].hash && few[r].loss == all[0].loss);
            }
        at_once = 0;
    }
}

static void test_lanes_out_of_order_are_refused(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct coll_sums sums;
    struct lane_totals totals[8] = {{0}};
    struct coll *k;
    turn++;
    at_once = 1;
    struct coll_config c = config(0, 1, 8, (struct lane_range){0, 8});
    at_once = 0;
    assert_ok(coll_open(&c, &k, &e));
    for (unsigned l = 0; l < 4; l++)
        assert_non_null(coll_lane_buffer(k, l)); /* as many as there are, though none is done */
    assert_null(coll_lane_buffer(k, 4));
    coll_lane_done(k, 0);
    assert_null(coll_lane_buffer(k, 0));
    assert_int_equal(coll_reduce(k, totals, &sums, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "lane 4 has no gradient"));
    coll_close(k);
}

static void test_device_memory(void **state)
{
    (void)state;
    struct result near[LANES_MAX], far[LANES_MAX];
    gang(1, 8, (struct lane_range){0, 8}, 3, -1, near);
    on_device = true;
    gang(2, 8, (struct lane_range){0, 8}, 3, -1, far);
    on_device = false;
    assert_true(near[0].hash > 9 && far[0].hash == near[0].hash && far[1].hash == near[0].hash);
}

static void test_dead_peer_ends_the_gang(void **state)
{
    (void)state;
    struct result r[LANES_MAX];
    uint64_t begin = clock_now_ms();
    for (int victim = 0; victim < 3; victim++) {
        turn++;
        /* the victim is waited for in order, so the abort comes when its turn is there: let the
         * others meet their own deadline too */
        gang(3, 6, (struct lane_range){0, 6}, 3, victim, r);
        for (int k = 0; k < 3; k++)
            assert_true(k == victim || r[k].hash == (uint64_t)-ERR_ABORTED);
    }
    assert_true(clock_now_ms() - begin < 20000);
}

static void *come_late(void *arg)
{
    struct err e = ERR_INIT;
    uint64_t all[LANES_MAX];
    struct coll *k;
    if (coll_open(arg, &k, &e) < 0)
        return NULL;
    nanosleep(&(struct timespec){0, 400000000}, NULL);
    coll_exchange(k, 7, all, &e);
    coll_close(k);
    return NULL;
}

static void test_without_a_deadline_a_rank_may_take_its_time(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    uint64_t all[LANES_MAX];
    pthread_t other;
    struct coll *k;
    turn++;
    struct coll_config c = config(0, 2, 4, (struct lane_range){0, 4}), late = c;
    c.timeout_ms = late.timeout_ms = 0;
    late.rank = 1;
    assert_int_equal(pthread_create(&other, NULL, come_late, &late), 0);
    assert_ok(coll_open(&c, &k, &e));
    assert_ok(coll_exchange(k, 5, all, &e));
    assert_int_equal(all[1], 7);
    pthread_join(other, NULL);
    coll_close(k);
}

static void test_mismatch_and_late_rank(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct coll *k;
    turn++;
    struct coll_config c = config(0, 2, 4, (struct lane_range){0, 4});
    c.open_timeout_ms = 300;
    assert_int_equal(coll_open(&c, &k, &e), ERR_ABORTED); /* the other rank never comes */
    coll_abort_segment(segment);
    turn++;
    c = config(0, 1, 4, (struct lane_range){0, 4});
    assert_ok(coll_open(&c, &k, &e));
    struct coll *other;
    struct coll_config wrong = config(0, 1, 4, (struct lane_range){0, 4});
    wrong.lanes = 5;
    assert_int_equal(coll_open(&wrong, &other, &e), ERR_CONFLICT);
    assert_non_null(strstr(e.text, "lanes"));
    coll_close(k);
    wrong.transport = "carrier-pigeon";
    assert_int_equal(coll_open(&wrong, &other, &e), ERR_USAGE);
    setenv("VIADUCT_PLUGINS", "/nowhere", 1);
    wrong.transport = "mpi";
    assert_int_equal(coll_open(&wrong, &other, &e), ERR_NOT_FOUND);
    assert_non_null(strstr(e.text, "/nowhere/viaduct-mpi.so"));
}

static void compute_long(void *const *pointer, const void *params)
{
    (void)pointer;
    usleep(*(const unsigned *)params);
}

static void test_a_copy_has_a_deadline_only_after_the_gang(void **state)
{
    struct coll_config c = config(0, 1, 1, (struct lane_range){0, 1});
    struct err e = ERR_INIT;
    struct coll *coll;
    struct device *d;
    struct stream *s;
    struct handle h;
    (void)state;
    assert_ok(coll_open(&c, &coll, &e));
    assert_ok(device_open("fake", &d, &e));
    assert_ok(stream_open(d, &s, &e));
    assert_ok(stream_launch(s, compute_long, NULL, 0, 0, &(unsigned){150000}, 4, &h, &e));
    assert_ok(coll_wait_copy(coll, h, 1, &e));
    coll_abort(coll);
    assert_ok(stream_launch(s, compute_long, NULL, 0, 0, &(unsigned){1000000}, 4, &h, &e));
    assert_int_equal(coll_wait_copy(coll, h, 1, &e), ERR_ABORTED);
    stream_close(s);
    device_close(d);
    coll_close(coll);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_same_bits_for_any_number_of_ranks),
        cmocka_unit_test(test_sums_in_weights),
        cmocka_unit_test(test_model_over_several_ranks),
        cmocka_unit_test(test_how_many_arenas_lanes_need),
        cmocka_unit_test(test_lanes_one_after_the_other),
        cmocka_unit_test(test_lanes_out_of_order_are_refused),
        cmocka_unit_test(test_device_memory),
        cmocka_unit_test(test_a_copy_has_a_deadline_only_after_the_gang),
        cmocka_unit_test(test_dead_peer_ends_the_gang),
        cmocka_unit_test(test_without_a_deadline_a_rank_may_take_its_time),
        cmocka_unit_test(test_mismatch_and_late_rank)};
    return cmocka_run_group_tests_name("collectives", tests, set_up, NULL);
}
