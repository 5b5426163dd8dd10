/* Addresses, and the texts that come from rclone. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>

#include <cmocka.h>

#include "lib/base/base.h"
#include "lib/store/private.h"

static void test_addresses(void **state)
{
    static const char *const good[][2] = {{"s3://b/x/", ":s3:b/x/"},
                                          {"gs://b", ":gcs:b"},
                                          {"az://c/x", ":azureblob:c/x"},
                                          {"rclone://nas//x", "nas:/x"}};
    static const char *const bad[] = {"s3://",       "s3:b",      "s3://a:b@c",
                                      "s3://b/../x", "s3://b//x", "rclone://n,key=1/x",
                                      "rclone://-v", "ftp://b"};
    char remote[REMOTE_BYTES];
    struct err err = ERR_INIT;
    (void)state;
    for (unsigned i = 0; i < ARRAY_LEN(good); i++) {
        assert_int_equal(store_remote(good[i][0], remote, &err), 0);
        assert_string_equal(remote, good[i][1]);
    }
    for (unsigned i = 0; i < ARRAY_LEN(bad); i++)
        assert_true(store_is_address(bad[i]) && store_check_address(bad[i], &err) == ERR_USAGE);
}

static void test_a_listing_is_whole_and_stays_in_its_folder(void **state)
{
    struct store_files files;
    struct err err = ERR_INIT;
    (void)state;
    assert_int_equal(store_files_parse("1;a\n2;b", &files, &err), ERR_TEMPORARY);
    assert_int_equal(store_files_parse("1;../a\n2;/b\n3;c/d\n", &files, &err), 0);
    assert_true(files.count == 1 && store_files_find(&files, "c/d"));
    store_files_fini(&files);
}

static void test_a_message_has_no_credentials(void **state)
{
    char log[] = "2026/01/01 ERROR: x\n2026/01/01 NOTICE: abcdef \"https://u:p@h/x?sig=1\" no\n";
    (void)state;
    setenv("AWS_SESSION_TOKEN", "abcdef", 1);
    assert_string_equal(rclone_cause(log), "****** \"https://h/x\" no");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_addresses),
        cmocka_unit_test(test_a_listing_is_whole_and_stays_in_its_folder),
        cmocka_unit_test(test_a_message_has_no_credentials)};
    cmocka_set_message_output(CM_OUTPUT_TAP);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
