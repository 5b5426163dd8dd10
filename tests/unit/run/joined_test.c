/* When a joined site says that its coordinator is lost. People decide on a takeover by that. */
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>
#include <utime.h>

#include "lib/base/rundir/heard.h"
#include "run/join/joined.h"
#include "run/lease.h"
#include "tests/unit/unit.h"

enum { HOUR_S = 3600 };
static char dir[] = "/tmp/viaduct-test-XXXXXX";

static const char *in_state(const char *name)
{
    static char path[100];
    snprintf(path, sizeof path, "%s/state/%s", dir, name);
    return path;
}

static int set_up(void **state)
{
    (void)state;
    return mkdtemp(dir) ? mkdir(in_state(""), 0700) : -1;
}

static int tear_down(void **state)
{
    (void)state;
    heard_remove(dir);
    lease_give_back(dir);
    return rmdir(in_state("")) == 0 ? rmdir(dir) : -1;
}

static void hear(int64_t at_s, bool connected)
{
    char json[] = "{}";
    heard_write(dir, &(struct heard){.at_s = at_s, .connected = connected, .json = json});
}

static void date(const char *name, time_t at_s)
{
    assert_int_equal(utime(in_state(name), &(struct utimbuf){at_s, at_s}), 0);
}

static void only_a_loss_outlasts_the_agent(void **state)
{
    (void)state;
    for (int connected = 0; connected < 2; connected++)
        for (int told = 0; told < 2; told++) {
            hear(time(NULL) - HOUR_S, connected);
            assert_true(joined_silence_s(dir) >= HOUR_S);
            joined_forget_contact(dir, told);
            assert_int_equal(joined_silence_s(dir) >= 0, !connected && !told);
        }
}

static void the_clock_of_another_host_does_not_count(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct holder owner = {.host = "another-host", .pid = 2};
    assert_ok(lease_beat(dir, &owner, &e));
    for (int skew_s = -HOUR_S; skew_s <= HOUR_S; skew_s += HOUR_S) {
        hear(time(NULL) + skew_s, true);
        date("run-status", 1000);
        date("owner", 1002);
        assert_true(joined_silence_s(dir) < 0);
        date("owner", 1030);
        assert_int_equal(joined_silence_s(dir), 30);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(only_a_loss_outlasts_the_agent),
                                       cmocka_unit_test(the_clock_of_another_host_does_not_count)};
    return cmocka_run_group_tests_name("joined", tests, set_up, tear_down);
}
