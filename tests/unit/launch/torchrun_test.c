/* What the ranks of an own-loop run are told, and how they find their store. */
#include <errno.h>
#include <ftw.h>
#include <limits.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/launch/launch.h"
#include "tests/unit/jobs/specs.h"

static const char own[] = "viaduct: v1\nname: job\nworker: {program: /bin/sh}\nparallel: script\n";
static struct job job;
static char run_dir[] = "/tmp/viaduct-test-XXXXXX";

static const char *value_of(const struct worker_command *c, const char *name)
{
    const char *found = "not set";
    size_t n = strlen(name);
    for (const char **v = c->env; *v; v++)
        if (strncmp(*v, name, n) == 0 && (*v)[n] == '=') {
            assert_string_equal(found, "not set");
            found = *v + n + 1;
        }
    return found;
}

static void a_rank_gets_its_place_and_the_settings(void **state)
{
    (void)state;
    struct job_worker w;
    struct worker_command c;
    struct err e = ERR_INIT;
    unsetenv("GLOO_SOCKET_IFNAME");
    unsetenv("PYTHONHASHSEED");
    load(&job, own, "sites=[{name: a, ranks: 5}, {name: b}]", "train={seed: 7, epochs: 1.5}");
    job_worker_of(&job.spec, &w);
    assert_ok(worker_command(&w, &c, &e));
    assert_string_equal(
        c.tell.loop,
        "{\"sites\": [\"a\", \"b\"], \"ranks\": [5, 1], \"checkpoint\": {\"every\": 1000, "
        "\"keep\": 3, \"ram_every\": null}, \"between\": {\"mode\": \"sync\", \"every\": 50, "
        "\"growth\": 16, \"outer\": {\"lr\": 0.7, \"momentum\": 0.6}, \"waits\": true}, "
        "\"train\": {\"batch\": null, \"epochs\": 1.5, \"steps\": null}}");
    assert_string_equal(value_of(&c, "WORLD_SIZE"), "1");
    assert_string_equal(value_of(&c, "GLOO_SOCKET_IFNAME"), "lo");
    assert_string_equal(value_of(&c, "PYTHONHASHSEED"), "7");
    worker_command_place(&c, &w, &(struct torchrun_place){"id", 4, 5, 1, 2, 1, 2, 3, {"n0", 99}});
    static const char *const wanted[][2] = {{"RANK", "4"},
                                            {"WORLD_SIZE", "5"},
                                            {"LOCAL_RANK", "1"},
                                            {"LOCAL_WORLD_SIZE", "2"},
                                            {"GROUP_RANK", "1"},
                                            {"GROUP_WORLD_SIZE", "2"},
                                            {"TORCHELASTIC_RESTART_COUNT", "3"},
                                            {"MASTER_ADDR", "n0"},
                                            {"MASTER_PORT", "99"},
                                            {"GLOO_SOCKET_IFNAME", "not set"}};
    for (unsigned i = 0; i < ARRAY_LEN(wanted); i++)
        assert_string_equal(value_of(&c, wanted[i][0]), wanted[i][1]);
    worker_command_free(&c);
    job_fini(&job);
}

static void the_users_variables_stay(void **state)
{
    (void)state;
    struct job_worker w;
    struct worker_command c;
    struct err e = ERR_INIT;
    load(&job, own, "worker.env={PYTHONHASHSEED: 3, GLOO_SOCKET_IFNAME: ib0}", NULL);
    job_worker_of(&job.spec, &w);
    assert_ok(worker_command(&w, &c, &e));
    assert_string_equal(value_of(&c, "PYTHONHASHSEED"), "3");
    assert_string_equal(value_of(&c, "GLOO_SOCKET_IFNAME"), "ib0");
    worker_command_free(&c);
    job_fini(&job);
    load(&job, own, "parallel=null", NULL);
    job_worker_of(&job.spec, &w);
    assert_ok(worker_command(&w, &c, &e));
    assert_null(c.tell.loop);
    assert_string_equal(value_of(&c, "RANK"), "not set");
    worker_command_free(&c);
    job_fini(&job);
}

/* 0 or an errno. */
static int try_to_listen(uint16_t port, int reuse)
{
    struct sockaddr_in address = {
        .sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    assert_int_equal(setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &reuse, sizeof reuse), 0);
    int why = bind(fd, (struct sockaddr *)&address, sizeof address) || listen(fd, 1) ? errno : 0;
    close(fd);
    return why;
}

static void a_reserved_port_is_taken_but_admits_the_store(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    uint16_t port;
    int fd;
    assert_ok(store_reserve(&port, &fd, &e));
    assert_int_equal(try_to_listen(port, 0), EADDRINUSE);
    assert_int_equal(try_to_listen(port, 1), 0);
    close(fd);
}

static void an_address_counts_only_for_its_gang(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct store_address found;
    struct store_board board = {run_dir, "a", 12, "world"};
    assert_false(store_find(&board, 0, &found));
    assert_ok(store_publish(&board, 0, &(struct store_address){"fd00::1", 65535}, &e));
    assert_true(store_find(&board, 0, &found));
    assert_string_equal(found.host, "fd00::1");
    assert_int_equal(found.port, 65535);
    assert_false(store_find(&(struct store_board){run_dir, "a", 1, "world"}, 0, &found));
    assert_false(store_find(&(struct store_board){run_dir, "a", 12, "worl"}, 0, &found));
    assert_false(store_find(&(struct store_board){run_dir, "a", 12, ""}, 0, &found));
    assert_false(store_find(&(struct store_board){run_dir, "b", 12, "world"}, 0, &found));
}

/* As after `mpirun --map-by node`. */
static void ranks_of_mpirun_number_their_hosts(void **state)
{
    (void)state;
    static const struct store_address others[] = {{"x", 1234}, {"y", 0}, {"x", 0}, {"z", 0}};
    struct err e = ERR_INIT;
    struct store_board board = {run_dir, "m", 1, "job7"};
    struct torchrun_place p;
    for (unsigned rank = 0; rank < ARRAY_LEN(others); rank++)
        assert_ok(store_publish(&board, rank, &others[rank], &e));
    setenv("PMIX_NAMESPACE", "job7", 1);
    setenv("OMPI_COMM_WORLD_RANK", "4", 1);
    setenv("OMPI_COMM_WORLD_SIZE", "5", 1);
    setenv("OMPI_COMM_WORLD_LOCAL_RANK", "1", 1);
    setenv("OMPI_COMM_WORLD_LOCAL_SIZE", "2", 1);
    setenv("VIADUCT_HOST_ADDRESS", "y", 1);
    assert_ok(mpi_meet(board, &p, &e));
    assert_true(p.rank == 4 && p.ranks == 5 && p.local_rank == 1 && p.local_ranks == 2);
    assert_true(p.node == 1 && p.nodes == 3 && p.store.port == 1234);
    assert_string_equal(p.store.host, "x");
}

static int make_run(void **state)
{
    (void)state;
    char path[PATH_MAX];
    if (!mkdtemp(run_dir))
        return -1;
    snprintf(path, sizeof path, "%s/state", run_dir);
    return mkdir(path, 0700);
}

static int remove_one(const char *path, const struct stat *st, int kind, struct FTW *at)
{
    (void)st, (void)kind, (void)at;
    return remove(path);
}

static int remove_run(void **state)
{
    (void)state;
    return nftw(run_dir, remove_one, 4, FTW_DEPTH | FTW_PHYS);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_rank_gets_its_place_and_the_settings),
        cmocka_unit_test(the_users_variables_stay),
        cmocka_unit_test(a_reserved_port_is_taken_but_admits_the_store),
        cmocka_unit_test(an_address_counts_only_for_its_gang),
        cmocka_unit_test(ranks_of_mpirun_number_their_hosts)};
    return cmocka_run_group_tests_name("ranks of own loops", tests, make_run, remove_run);
}
