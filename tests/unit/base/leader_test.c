/* The numbers of leaders, and the files of a takeover. */
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/leader.h"
#include "tests/unit/unit.h"

static char dir[64], state_dir[80], path[100];

static int make_folder(void **state)
{
    (void)state;
    snprintf(dir, sizeof dir, "/tmp/viaduct-leader-XXXXXX");
    if (!mkdtemp(dir))
        return -1;
    snprintf(state_dir, sizeof state_dir, "%s/state", dir);
    snprintf(path, sizeof path, "%s/takeover", state_dir);
    return mkdir(state_dir, 0700);
}

static int remove_folder(void **state)
{
    (void)state;
    unlink(path);
    return rmdir(state_dir) | rmdir(dir);
}

static void no_two_sites_choose_one_number(void **state)
{
    (void)state;
    for (uint32_t seen = 0; seen < 4 * LEADER_SITES; seen++)
        for (unsigned site = 0; site < LEADER_SITES; site++) {
            assert_true(leader_next(seen, site) > seen);
            assert_int_equal(leader_next(seen, site) % LEADER_SITES, site);
        }
    assert_true((LEADER_MAX + 1ULL) * LEADER_SPAN <= 1ULL << 31);
}

static void a_file_is_read_whole_or_refused(void **state)
{
    (void)state;
    static const char *const wrong[] = {"",
                                        "9 2 4 77 ",
                                        "9 2 4 \n",
                                        "9 256 4 7 \n",
                                        "2048 2 4 7 \n",
                                        "9 2 4 -1 \n",
                                        "9 2 4 7 \nx",
                                        "9 2 4 99999999999999999999 \n"};
    struct err e = ERR_INIT;
    struct takeover t;
    assert_ok(takeover_read(dir, &t, &e));
    assert_int_equal(t.leader, 0);
    assert_ok(takeover_write(dir, &(struct takeover){LEADER_MAX, 2, 252, 1ULL << 47}, &e));
    assert_ok(takeover_read(dir, &t, &e));
    assert_true(t.leader == LEADER_MAX && t.needed == 2 && t.optional == 252);
    assert_int_equal(t.step, 1ULL << 47);
    for (unsigned i = 0; i < ARRAY_LEN(wrong); i++) {
        assert_ok(fs_write_file(&fs_real, path, wrong[i], strlen(wrong[i]), &e));
        assert_int_equal(takeover_read(dir, &t, &(struct err)ERR_INIT), ERR_CORRUPT);
        assert_int_equal(t.leader, 0);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(no_two_sites_choose_one_number),
        cmocka_unit_test_setup_teardown(a_file_is_read_whole_or_refused, make_folder,
                                        remove_folder),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
