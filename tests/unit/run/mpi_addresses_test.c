/* Which addresses the hosts of an MPI job take. */
#include "run/launchers/mpi_addresses.h"
#include "tests/unit/unit.h"

/* wanted: "INDEX=ADDRESS " of each rank */
static void check(const char *const *lines, const char *wanted)
{
    static struct mpi_host of_rank[4];
    struct mpi_place place[4];
    char got[600];
    unsigned ranks = 0, most = 0;
    size_t n = 0;
    for (; lines[ranks]; ranks++)
        assert_true(mpi_host_parse(lines[ranks], &of_rank[ranks]));
    unsigned hosts = mpi_places(of_rank, ranks, place);
    for (unsigned r = 0; r < ranks; r++) {
        n += (size_t)snprintf(got + n, sizeof got - n, "%u=%s ", place[r].host_index,
                              place[r].address);
        most = MAX(most, place[r].host_index);
    }
    assert_string_equal(got, wanted);
    assert_int_equal(hosts, most + 1);
}
#define LINES(...) ((const char *const[]){__VA_ARGS__, NULL})

static void hosts_count_by_their_first_ranks(void **state)
{
    (void)state;
    check(LINES("1 a - 10.0.0.7/24\n", "2 b - 10.0.0.2/24\n", "1 a - 10.0.0.7/24\n",
                "3 b - 10.0.0.3/24\n"),
          "0=10.0.0.7 1=10.0.0.2 0=10.0.0.7 2=10.0.0.3 ");
}

static void a_network_of_all_hosts_comes_first(void **state)
{
    (void)state;
    check(LINES("1 a - 172.17.0.1/16 192.0.2.1/24 10.0.0.1/20\n",
                "2 b - 172.17.0.1/16 10.0.16.2/20 10.0.15.2/20\n"),
          "0=10.0.0.1 1=10.0.15.2 ");
    check(LINES("1 a - 192.0.2.1/24 fd00::1/64\n", "2 b - fd00:1::2/64 fd00::2/64\n"),
          "0=fd00::1 1=fd00::2 ");
}

static void hosts_behind_routers_take_an_address_that_no_other_has(void **state)
{
    (void)state;
    check(
        LINES("1 a - 172.17.0.1/16 10.1.0.1/32\n", "2 b - 172.17.0.1/16 10.2.0.1/32\n", "3 c -\n"),
        "0=10.1.0.1 1=10.2.0.1 2=c ");
}

static void the_users_address_chooses_the_network(void **state)
{
    (void)state;
    check(LINES("1 a 10.9.0.1 10.0.0.1/24 10.9.0.1/24\n", "2 b 10.9.0.1 10.0.0.2/24 10.9.0.2/24\n",
                "3 c - 10.0.0.3/24 10.9.0.3/24\n", "4 d d-ib 10.0.0.4/24\n"),
          "0=10.9.0.1 1=10.9.0.2 2=10.9.0.3 3=d-ib ");
    check(LINES("1 a 100.64.0.1 192.0.2.1/24 100.64.0.1/32\n",
                "2 b 100.64.0.1 192.0.2.2/24 100.99.0.2/32\n"),
          "0=100.64.0.1 1=100.99.0.2 ");
}

static void a_damaged_line_is_none(void **state)
{
    static const char *const bad[] = {"1 a - 10.0.0.1\n", "1 a - 10.0.0.1/33\n", "1 a - x/8\n",
                                      "1 a two words\n",  "1 a - 10.0.0.1/8x\n", "1 a -\nmore"};
    char line[] = "1 a - 10.0.0.1/24 fd00::1/64\n";
    struct mpi_host host;
    (void)state;
    for (unsigned i = 0; i < ARRAY_LEN(bad); i++)
        assert_false(mpi_host_parse(bad[i], &host));
    for (size_t n = strlen(line); n-- > 0;) {
        line[n] = '\0';
        assert_false(mpi_host_parse(line, &host));
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(hosts_count_by_their_first_ranks),
        cmocka_unit_test(a_network_of_all_hosts_comes_first),
        cmocka_unit_test(hosts_behind_routers_take_an_address_that_no_other_has),
        cmocka_unit_test(the_users_address_chooses_the_network),
        cmocka_unit_test(a_damaged_line_is_none)};
    return cmocka_run_group_tests_name("mpi_addresses", tests, NULL, NULL);
}
