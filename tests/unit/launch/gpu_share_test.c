/* Which GPU, cores and NIC each rank gets. hwloc reads the machine from an XML file. */
#include "jobs/launch/launch.h"
#include "tests/unit/jobs/specs.h"

static struct job job;

/* The GPU of each rank: a digit per rank, a word per site. */
static void expect_gpus(const char *sites, unsigned node_gpus, const char *wanted)
{
    char got[80] = "", *at = got;
    load(&job, good, sites, "train.lanes=16");
    for (unsigned s = 0; s < job.spec.site_count; s++) {
        unsigned ranks = job_node_ranks(&job.spec.sites[s]);
        for (unsigned r = 0; r < ranks && job.spec.sites[s].gpus; r++)
            *at++ = (char)('0' + gpu_of_rank(gpu_share_of(&job.spec, s, ranks, node_gpus), r));
        *at++ = ' ';
    }
    at[-1] = '\0';
    job_fini(&job);
    assert_string_equal(got, wanted);
}

static void test_ranks_spread_over_the_gpus(void **state)
{
    (void)state;
    expect_gpus("sites=[{name: a, ranks: 4}]", 4, "0123");
    expect_gpus("sites=[{name: a, ranks: 2}]", 4, "02");
    expect_gpus("sites=[{name: a, ranks: 5}]", 2, "01010");
    expect_gpus("sites=[{name: a, ranks: 3, gpus: 2}]", 4, "010");
    expect_gpus("sites=[{name: a, via: slurm, nodes: 2, ranks: 8, gpus: 4}]", 4, "0123");
}

static void test_local_sites_divide_their_host(void **state)
{
    (void)state;
    const char *automatic = "sites=[{name: a, ranks: 2}, {name: b, via: mpirun, ranks: 2}]",
               *fixed = "sites=[{name: a, ranks: 2, gpus: 2}, {name: b, ranks: 2, gpus: 2}]",
               *mixed = "sites=[{name: a, ranks: 3}, {name: b, gpus: 0}, {name: c, gpus: 2}]";
    expect_gpus(automatic, 4, "01 23");
    expect_gpus(automatic, 1, "00 00");
    expect_gpus(fixed, 8, "01 23");
    expect_gpus(fixed, 3, "01 20");
    expect_gpus(mixed, 4, "232  0");
    expect_gpus(mixed, 2, "010  0");
    expect_gpus("sites=[{name: a, gpus: 1}, {name: b, via: slurm, ranks: 2}]", 2, "0 01");
}

/* GPU 0 shares a bridge with mlx5_1, and GPU 1 only a socket with two NICs. GPUs 2 and 3 share a
 * bridge with three NICs, of which mlx5_2 is down. The file lacks GPU 4.
 * allowed: a bit per core. */
static struct node_gpus *node(unsigned allowed, unsigned threads)
{
    static struct node_gpus g;
    g = (struct node_gpus){
        .threads = threads, .list.count = 5, .share = {.node_gpus = 5, .count = 5, .ranks = 5}};
    for (unsigned i = 0; i < g.list.count; i++) {
        snprintf(g.list.gpu[i].name, sizeof g.list.gpu[i].name, "X");
        snprintf(g.list.gpu[i].pci, sizeof g.list.gpu[i].pci, "0000:%02x:00.0",
                 (uint8_t)(0x1a + i));
    }
    for (unsigned core = 0; core < 8; core++)
        if (allowed >> core & 1)
            CPU_SET(core, &g.allowed);
    setenv("HWLOC_XMLFILE", "tests/fixtures/two-sockets.xml", 1);
    machine_neighbours(&g.list, g.near);
    return &g;
}

static void expect_place(const struct node_gpus *g, unsigned rank, const char *wanted)
{
    struct rank_place p;
    char got[200];
    rank_place_of(g, rank, &p);
    rank_place_text(g, &p, got, sizeof got);
    assert_string_equal(got, wanted);
}

static void test_ranks_get_the_nearest_cores_and_active_nic(void **state)
{
    (void)state;
    const struct node_gpus *g = node(0xff, 2);
    expect_place(g, 0, "GPU 0 (X), cores 0,2,4-5, NIC mlx5_1");
    expect_place(g, 1, "GPU 1 (X), cores 0,2,4-5, NIC mlx5_0");
    expect_place(g, 2, "GPU 2 (X), cores 1,3,6-7, NIC mlx5_3");
    expect_place(g, 3, "GPU 3 (X), cores 1,3,6-7, NIC mlx5_4");
    expect_place(g, 4, "GPU 4 (X), cores 0-7");
}

static void test_binding_respects_the_allowed_cores(void **state)
{
    (void)state;
    expect_place(node(0x07, 1), 0, "GPU 0 (X), cores 0,2, NIC mlx5_1");
    expect_place(node(0x07, 1), 2, "GPU 2 (X), cores 0-2, NIC mlx5_3"); /* one core, two ranks */
    expect_place(node(0x05, 1), 2, "GPU 2 (X), cores 0,2, NIC mlx5_3"); /* no near core */
    expect_place(node(0xff, 3), 0, "GPU 0 (X), cores 0-7, NIC mlx5_1");
    expect_place(node(0, 1), 0, "GPU 0 (X), not bound to cores, NIC mlx5_1");
}

static void expect_variables(const struct node_gpus *g, const char *device, const char *visible)
{
    struct rank_place p;
    rank_place_of(g, 1, &p);
    assert_string_equal(p.device, device);
    assert_string_equal(p.visible, visible);
}

static void test_a_script_sees_its_own_gpu_first(void **state)
{
    (void)state;
    struct node_gpus g = {.list.count = 4,
                          .share = {.node_gpus = 4, .first = 1, .count = 3, .ranks = 3}};
    expect_variables(&g, "cuda:2", "");
    g.script = true;
    expect_variables(&g, "cuda:0", "CUDA_VISIBLE_DEVICES=2,3,1");
    g.visible = "7,5,GPU-a1,10";
    expect_variables(&g, "cuda:0", "CUDA_VISIBLE_DEVICES=GPU-a1,10,5");
    g.list.count = 0;
    expect_variables(&g, "cpu", "");
    g.hidden = true;
    expect_variables(&g, "cpu", "CUDA_VISIBLE_DEVICES=");
    g.by_user = true;
    expect_variables(&g, "", "");
}

/* There a rank takes the GPU with the number LOCAL_RANK. */
static void test_an_own_loop_sees_the_gpus_in_the_order_of_its_ranks(void **state)
{
    (void)state;
    struct node_gpus g = {.script = true,
                          .mode = MODE_SCRIPT,
                          .list.count = 4,
                          .share = {.node_gpus = 4, .count = 4, .ranks = 2}};
    expect_variables(&g, "cuda:1", "CUDA_VISIBLE_DEVICES=0,2,1,3");
    g.share.ranks = 4;
    g.share.ranks_before = 2;
    expect_variables(&g, "cuda:1", "CUDA_VISIBLE_DEVICES=2,3,0,1");
    g.share = (struct gpu_share){.node_gpus = 4, .first = 3, .count = 1, .ranks = 2};
    expect_variables(&g, "cuda:0", "CUDA_VISIBLE_DEVICES=3");
}

static void test_advice_fits_the_program(void **state)
{
    (void)state;
    const char *spec = "viaduct: v1\nname: job\nsites: [{name: a, gpus: 1}]\n";
    load(&job, spec, "worker.program=/jobs/train.py", "parallel=script");
    assert_non_null(strstr(gpu_failure_advice(&job.spec, 0, false), "under torchrun"));
    job_fini(&job);
    load(&job, spec, "worker.program=/jobs/trainer", NULL);
    assert_non_null(strstr(gpu_failure_advice(&job.spec, 0, false), "VIADUCT_NCCL=off"));
    job_fini(&job);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_ranks_spread_over_the_gpus),
        cmocka_unit_test(test_an_own_loop_sees_the_gpus_in_the_order_of_its_ranks),
        cmocka_unit_test(test_local_sites_divide_their_host),
        cmocka_unit_test(test_ranks_get_the_nearest_cores_and_active_nic),
        cmocka_unit_test(test_binding_respects_the_allowed_cores),
        cmocka_unit_test(test_a_script_sees_its_own_gpu_first),
        cmocka_unit_test(test_advice_fits_the_program),
    };
    return cmocka_run_group_tests_name("GPUs of ranks", tests, NULL, NULL);
}
