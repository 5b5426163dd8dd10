/* The transport "nccl" against sums on the CPU, its fallbacks, and ranks that fail. */
#include "tests/gpu/nccl_ranks.h"

static void use_model(uint64_t first_elems, uint32_t tensors)
{
    struct err e = ERR_INIT;
    const struct tensor_desc t[] = {
        {.name = "a", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {first_elems}},
        {.name = "b", .kind = TENSOR_STATE, .dim_count = 1, .dims = {33}},
        {.name = "c",
         .kind = TENSOR_PARAMETER,
         .rules = TENSOR_FROZEN,
         .dim_count = 2,
         .dims = {280, 500}},
        {.name = "d",
         .kind = TENSOR_STATE,
         .rules = TENSOR_DELTA | TENSOR_ROUNDED,
         .dim_count = 3,
         .dims = {7, 11, 13}},
        {.name = "e", .kind = TENSOR_PARAMETER, .dim_count = 2, .dims = {7, 9431}},
        {.name = "f", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {1}}};
    layout_fini(&layout);
    assert_ok(layout_init(&layout, t, tensors, &e));
}

static int usual_model(void **state)
{
    (void)state;
    use_model(70003, 5);
    return 0;
}

/* why: part of the reason against NCCL; NULL: there is none. */
static void succeeds(struct setting s, const char *why)
{
    run_ranks(s);
    for (unsigned r = 0; r < s.ranks; r++)
        if (board->result[r].err.code < 0)
            print_error("rank %u: %s\n", r, board->result[r].err.text);
    for (const struct result *r = board->result; r < board->result + s.ranks; r++) {
        assert_true(r->ended && r->err.code == 0);
        if (why ? r->why.code == 0 || !strstr(r->why.text, why) : r->why.code < 0)
            fail_msg("the reason against NCCL is '%s'", r->why.text);
    }
}

/* Rank 1 has the fault. The others must end long before the usual deadline. */
static void aborts(struct setting s, const char *who, const char *why)
{
    s.lanes = 6;
    assert_in_range(run_ranks(s), 0, PATIENCE_MS / 2);
    for (unsigned r = 0; r < s.ranks; r += 2) {
        const struct err *e = &board->result[r].err;
        assert_true(board->result[r].ended);
        if (e->code != ERR_ABORTED || strstr(e->text, who) != e->text || !strstr(e->text, why))
            fail_msg("rank %u: %d: %s", r, e->code, e->text);
    }
}

#define TEST(name) static void name(__attribute__((unused)) void **state)

TEST(one_rank_has_the_bits_of_the_cpu)
{
    succeeds((struct setting){.ranks = 1,
                              .lanes = 8,
                              .at_once = 1,
                              .gangs = 2,
                              .gang = {{0, 8}, {1, 7}},
                              .encoding = ENCODING_INT4},
             NULL);
}

TEST(two_ranks_have_the_bits_of_the_cpu)
{
    succeeds(
        (struct setting){
            .ranks = 2, .lanes = 12, .at_once = 1, .by_tensor = true, .encoding = ENCODING_INT8},
        NULL);
}

/* Also with no lanes, and with fewer lanes than ranks. */
TEST(lanes_change_on_one_communicator)
{
    succeeds((struct setting){.ranks = 3,
                              .lanes = 8,
                              .by_tensor = true,
                              .gangs = 5,
                              .gang = {{0, 0}, {3, 5}, {0, 8}, {1, 7}, {7, 8}}},
             NULL);
}

TEST(ranks_on_two_hosts)
{
    succeeds((struct setting){.ranks = 2, .lanes = 3, .host = {0, 1}}, NULL);
}

TEST(some_ranks_own_no_block)
{
    use_model(100, 2);
    succeeds((struct setting){.ranks = 4, .lanes = 64, .at_once = 2, .host = {0, 0, 1, 1}}, NULL);
}

TEST(all_buckets_and_several_copies)
{
    use_model(BUCKETS * 2 * BLOCK_ELEMS - 100, 1);
    succeeds((struct setting){.ranks = 1, .lanes = 1}, NULL);
}

TEST(nccl_adds_if_any_order_is_allowed)
{
    succeeds((struct setting){.ranks = 2, .lanes = 8, .any_order = true, .by_tensor = true}, NULL);
}

TEST(nccl_adds_in_an_order_of_its_own)
{
    succeeds(
        (struct setting){
            .ranks = 3, .lanes = 8, .any_order = true, .gangs = 2, .gang = {{0, 8}, {1, 6}}},
        NULL);
    assert_true(board->inexact > 0);
}

TEST(one_rank_stages_during_the_backward_pass)
{
    succeeds((struct setting){.ranks = 1,
                              .lanes = 4,
                              .gangs = 1,
                              .gang = {{0, 3}},
                              .by_tensor = true,
                              .overlap = true},
             NULL);
}

TEST(two_ranks_stage_during_the_backward_pass)
{
    succeeds((struct setting){.ranks = 2, .lanes = 2, .by_tensor = true, .overlap = true}, NULL);
}

/* With tensor "f", some ranks have an empty part. */
TEST(a_split_model_has_the_bits_of_the_cpu)
{
    use_model(70003, 6);
    succeeds((struct setting){.ranks = 2,
                              .model_ranks = 2,
                              .lanes = 8,
                              .at_once = 1,
                              .by_tensor = true,
                              .gangs = 2,
                              .gang = {{0, 0}, {1, 7}},
                              .encoding = ENCODING_INT4},
             NULL);
}

TEST(two_split_models_on_two_hosts)
{
    succeeds((struct setting){.ranks = 4,
                              .model_ranks = 2,
                              .lanes = 6,
                              .any_order = true,
                              .host = {0, 1, 1, 1},
                              .gangs = 2,
                              .gang = {{5, 6}, {0, 6}}},
             NULL);
    assert_int_equal(board->inexact, 0);
}

TEST(a_rank_of_a_split_model_needs_memory_only_for_its_share)
{
    use_model(32 * BLOCK_ELEMS, 6);
    succeeds((struct setting){.ranks = 4, .model_ranks = 4, .lanes = 1}, NULL);
    for (unsigned r = 0; r < 4; r++) /* five arrays, each a quarter of the model */
        assert_in_range(board->result[r].device_bytes, 0, layout.elems * sizeof(float) * 53 / 40);
}

TEST(some_ranks_of_a_split_model_own_no_block)
{
    use_model(100, 2);
    succeeds((struct setting){.ranks = 4, .model_ranks = 4, .lanes = 2}, NULL);
}

TEST(a_split_model_falls_back)
{
    use_model(70003, 6);
    succeeds(
        (struct setting){
            .ranks = 2, .model_ranks = 2, .lanes = 2, .by_tensor = true, .device = "cuda:0"},
        "share a GPU");
}

/* The host transport is tried next, where the missing parts spoil the sums. */
static void refuses(struct setting s, const char *why)
{
    s.model_ranks = s.lanes = 2;
    s.gives_nothing = true;
    run_ranks(s);
    for (const struct result *r = board->result; r < board->result + s.ranks; r++)
        assert_true(r->ended && strstr(r->why.text, why));
}

TEST(wrong_parts_are_refused)
{
    refuses((struct setting){.ranks = 2}, "only 35002 of the 70003 elements of tensor 'a'");
    refuses((struct setting){.ranks = 4}, "ranks 1 and 3 have different parts");
}

/* Group 3 shares the parts, 4 gathers weights, and 5 scatters gradients. */
TEST(a_lost_rank_of_a_split_model_is_named)
{
    aborts((struct setting){.ranks = 2, .model_ranks = 2, .fault = "die:1:3"}, "rank 1", "died");
    aborts((struct setting){.ranks = 2, .model_ranks = 2, .dies = true}, "rank 1", "died");
    aborts((struct setting){.ranks = 4, .model_ranks = 2, .fault = "fail:1:5"}, "rank 1",
           "injected fault");
}

TEST(ranks_without_a_gpu_of_their_own_fall_back)
{
    succeeds((struct setting){.ranks = 2, .lanes = 2, .device = "cuda:0"}, "0 and 1 share a GPU");
    succeeds((struct setting){.ranks = 2, .lanes = 2, .device = ""}, "rank 1 has no GPU");
}

TEST(ranks_fall_back_if_more_lanes_do_not_fit)
{
    struct setting s = {.ranks = 2,
                        .lanes = 16,
                        .gangs = 1,
                        .gang = {{0, 2}, {1, 15}},
                        .variable = "FAKE_CUDA_MEMORY_MB",
                        .value = "6"};
    succeeds(s, NULL);
    s.gangs = 2;
    succeeds(s, "rank 1: buffers for sums on the GPU");
}

TEST(ranks_fall_back_if_nccl_does_not_start)
{
    struct setting s = {.ranks = 2, .lanes = 2, .variable = "FAKE_NCCL_VERSION", .value = "22606"};
    succeeds(s, "rank 1: NCCL 2.26 is too old");
    s.value = "22700";
    succeeds(s, "rank 1 has 22700");
    succeeds((struct setting){.ranks = 2, .lanes = 2, .fault = "stall:1:1", .timeout_ms = 100},
             "did not"); /* a slow machine may not even connect in time */
    succeeds((struct setting){.ranks = 2, .lanes = 2, .fault = "stall:1:0", .timeout_ms = 100},
             "did not connect");
}

TEST(ranks_fall_back_after_a_slow_abort)
{
    succeeds((struct setting){.ranks = 2, .lanes = 2, .fault = "fail:1:0", .abort_ms = "3500"},
             "injected fault");
}

TEST(a_dead_rank_is_named)
{
    aborts((struct setting){.ranks = 2, .dies = true}, "rank 1", "died");
}

/* Groups 1 and 2 try the links, 3 gathers weights, and 4 scatters gradients. */
TEST(a_dead_rank_is_named_on_all_hosts)
{
    aborts((struct setting){.ranks = 3, .fault = "die:1:4", .host = {0, 1, 2}}, "rank 1", "host 1");
    aborts((struct setting){.ranks = 3, .fault = "die:1:4", .host = {0, 0, 1}}, "rank 1", "host 0");
}

TEST(a_failing_rank_is_named)
{
    aborts((struct setting){.ranks = 3, .fault = "fail:1:4"}, "rank 1", "injected fault");
}

TEST(wrong_data_ends_the_gang)
{
    struct setting s = {.ranks = 2, .variable = "FAKE_NCCL_WRONG", .value = "flip:send:1:4"};
    aborts(s, WRONG_DATA, "without NCCL");
    s = (struct setting){
        .ranks = 2, .model_ranks = 2, .variable = "FAKE_NCCL_WRONG", .value = "shift:send:1:4"};
    aborts(s, WRONG_DATA, "without NCCL");
}

TEST(a_rank_that_leaves_is_named)
{
    aborts((struct setting){.ranks = 2, .leaves = true}, "rank 1", "in the middle of a step");
    assert_true(board->result[1].ended);
}

TEST(a_frozen_rank_is_named)
{
    aborts((struct setting){.ranks = 3, .fault = "freeze:1:3", .timeout_ms = 1500}, "rank 1",
           "time limit");
}

TEST(a_stall_ends_even_if_the_abort_hangs)
{
    aborts(
        (struct setting){
            .ranks = 2, .fault = "stall:1:3", .timeout_ms = 1500, .abort_ms = "600000"},
        "rank 0", "2 of 2 ranks wait");
    assert_true(board->result[1].ended);
}

/* These tests wait several seconds for deadlines. Each runs in a process beside the other tests. */
static struct waiting {
    CMUnitTestFunction test;
    pid_t pid; /* 0: not started */
} waiting[] = {{.test = ranks_fall_back_after_a_slow_abort},
               {.test = a_frozen_rank_is_named},
               {.test = a_stall_ends_even_if_the_abort_hangs}};
static bool filtered;

static void new_board(unsigned gpus)
{
    board = mmap(NULL, sizeof *board, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    board->gpus = gpus;
}

static void start_waiting(struct waiting *w)
{
    if ((w->pid = fork()) != 0)
        return;
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    signal(SIGSEGV, SIG_DFL);
    setenv("CMOCKA_TEST_ABORT", "1", 1);
    new_board(board->gpus);
    usual_model(NULL);
    w->test(NULL);
    _exit(0);
}

static void finish_waiting(void **state)
{
    const struct waiting *w = *state;
    int status = 0;
    if (w->pid <= 0)
        w->test(state);
    else
        assert_int_equal(waitpid(w->pid, &status, 0), w->pid);
    assert_int_equal(status, 0);
}

static int set_up(void **state)
{
    static struct gpu_list list;
    struct err e = ERR_INIT;
    (void)state;
    new_board(0);
    if (fork() == 0) {
        if (device_list_gpus(&list, &e) < 0)
            print_error("%s\n", e.text);
        else
            board->gpus = list.count;
        _exit(0);
    }
    wait(NULL);
    assert_true(board->gpus > 0);
    /* Only this process can skip a test. */
    bool all_run = !filtered && board->gpus >= RANKS && !getenv("VIADUCT_REAL_GPU");
    for (size_t i = 0; all_run && i < ARRAY_LEN(waiting); i++)
        start_waiting(&waiting[i]);
    snprintf(tls, sizeof tls, "/tmp/viaduct-nccl-XXXXXX");
    assert_non_null(mkdtemp(tls));
    assert_ok(identity_make_ca(tls, JOB, &e));
    return identity_issue(tls, JOB, "here", ROLE_WORKER, &e);
}

static int tear_down(void **state)
{
    char command[128];
    (void)state;
    layout_fini(&layout);
    snprintf(command, sizeof command, "rm -rf '%s'", tls);
    return system(command);
}

#define CASE(name) cmocka_unit_test_setup(name, usual_model)

static struct CMUnitTest waiting_case(const char *name, CMUnitTestFunction test)
{
    struct waiting *w = waiting;
    while (w->test != test)
        w++;
    return (struct CMUnitTest){name, finish_waiting, usual_model, NULL, w};
}
#define WAITING_CASE(name) waiting_case(#name, name)

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        CASE(one_rank_has_the_bits_of_the_cpu),
        CASE(two_ranks_have_the_bits_of_the_cpu),
        CASE(lanes_change_on_one_communicator),
        CASE(ranks_on_two_hosts),
        CASE(some_ranks_own_no_block),
        CASE(all_buckets_and_several_copies),
        CASE(nccl_adds_if_any_order_is_allowed),
        CASE(nccl_adds_in_an_order_of_its_own),
        CASE(one_rank_stages_during_the_backward_pass),
        CASE(two_ranks_stage_during_the_backward_pass),
        CASE(a_split_model_has_the_bits_of_the_cpu),
        CASE(two_split_models_on_two_hosts),
        CASE(a_rank_of_a_split_model_needs_memory_only_for_its_share),
        CASE(some_ranks_of_a_split_model_own_no_block),
        CASE(a_split_model_falls_back),
        CASE(wrong_parts_are_refused),
        CASE(a_lost_rank_of_a_split_model_is_named),
        CASE(ranks_without_a_gpu_of_their_own_fall_back),
        CASE(ranks_fall_back_if_more_lanes_do_not_fit),
        CASE(ranks_fall_back_if_nccl_does_not_start),
        CASE(a_dead_rank_is_named),
        CASE(a_dead_rank_is_named_on_all_hosts),
        CASE(a_failing_rank_is_named),
        CASE(wrong_data_ends_the_gang),
        CASE(a_rank_that_leaves_is_named),
        WAITING_CASE(ranks_fall_back_after_a_slow_abort),
        WAITING_CASE(a_frozen_rank_is_named),
        WAITING_CASE(a_stall_ends_even_if_the_abort_hangs),
    };
    filtered = argc > 1;
    if (filtered)
        cmocka_set_test_filter(argv[1]);
    return cmocka_run_group_tests_name("nccl", tests, set_up, tear_down);
}
