/* Several addresses of one gateway. */
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/rundir/routes.h"
#include "tests/unit/unit.h"

#define LIST "a:1,[::1]:2,c.example:3/coordinator.job"

static void each_address_gets_the_name(void **state)
{
    (void)state;
    char address[ADDRESS_BYTES];
    assert_int_equal(routes_count(LIST), 3);
    routes_pick(LIST, 1, address);
    assert_string_equal(address, "tls:[::1]:2/coordinator.job");
    routes_pick(LIST, 5, address);
    assert_string_equal(address, "tls:c.example:3/coordinator.job");
    routes_pick("a:1", 7, address);
    assert_string_equal(address, "tls:a:1");
}

static void wrong_lists_are_refused(void **state)
{
    (void)state;
    static const char *const wrong[] = {"a:1,b:2", "a:1,/c", ",a:1/c", "a:1,b/c", "a:1,b:2x/c"};
    struct err e = ERR_INIT;
    assert_ok(routes_check(LIST, &e));
    assert_ok(routes_check("a:1", &e));
    for (size_t i = 0; i < sizeof wrong / sizeof wrong[0]; i++)
        assert_int_equal(routes_check(wrong[i], &e), ERR_USAGE);
}

static void expect_way(const struct rundir *r, unsigned site, const char *address, const char *way)
{
    char out[ADDRESS_BYTES];
    routes_to_site(r, site, address, out);
    assert_string_equal(out, way);
}

static void only_the_site_of_the_gateway_is_reached_the_chosen_way(void **state)
{
    (void)state;
    struct rundir r = {.path = "/tmp/viaduct-routes-XXXXXX"};
    struct err e = ERR_INIT;
    char path[sizeof r.path + 64], list[ADDRESS_BYTES];
    unsigned index = 0;
    assert_non_null(mkdtemp(r.path));
    snprintf(path, sizeof path, "%s/state", r.path);
    assert_int_equal(mkdir(path, 0700), 0);
    assert_ok(routes_begin(r.path, LIST, 2, &e));
    routes_stored(&r, list, &index);
    assert_true(strcmp(list, LIST) == 0 && index == 2);

    assert_ok(routes_choose(&r, "tls:[::1]:2/coordinator.job", (struct routes_sites){2, 1}, &e));
    expect_way(&r, 1, "tls:a:1/ps-0.hub.job", "tls:[::1]:2/ps-0.hub.job");
    expect_way(&r, 0, "tls:d:4/ps-1.other.job", "tls:d:4/ps-1.other.job");
    expect_way(&r, 1, "unix:/run/ps-0", "unix:/run/ps-0");

    assert_int_equal(setenv("https_proxy", "p:1", 1), 0);
    expect_way(&r, 0, "tls:d:4", "tls:d:4");
    assert_ok(routes_choose(&r, "tls:proxy@c.example:3/coordinator.job",
                            (struct routes_sites){2, 1}, &e));
    routes_stored(&r, list, &index);
    assert_true(index == 4 && routes_ways(list) == 5); /* none to the loopback address */
    expect_way(&r, 1, "tls:a:1/ps-0.hub.job", "tls:proxy@c.example:3/ps-0.hub.job");
    expect_way(&r, 0, "tls:d:4", "tls:proxy@d:4");
    expect_way(&r, 2, "tls:e:5", "tls:e:5");

    assert_ok(routes_begin(r.path, "a:1/coordinator.job", 0, &e)); /* a later `viaduct join` */
    routes_stored(&r, list, &index);
    assert_string_equal(list, "a:1/coordinator.job");
    expect_way(&r, 1, "tls:a:1/ps-0.hub.job", "tls:a:1/ps-0.hub.job");
    snprintf(path, sizeof path, "%s/state/coordinator.addr", r.path);
    assert_int_equal(unlink(path), 0);
    snprintf(path, sizeof path, "%s/state/routes", r.path);
    assert_int_equal(unlink(path), 0);
    *strrchr(path, '/') = '\0';
    assert_true(rmdir(path) == 0 && rmdir(r.path) == 0);
}

int main(void)
{
    if (unsetenv("https_proxy") || unsetenv("HTTPS_PROXY") || unsetenv("no_proxy") ||
        unsetenv("NO_PROXY"))
        return 1;
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(each_address_gets_the_name), cmocka_unit_test(wrong_lists_are_refused),
        cmocka_unit_test(only_the_site_of_the_gateway_is_reached_the_chosen_way)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
