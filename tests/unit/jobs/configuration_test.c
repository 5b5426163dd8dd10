/* Where a joining site puts the configuration files that it has received. */
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>
#include <ftw.h>

#include "jobs/travel/pack.h"
#include "tests/unit/jobs/specs.h"

static char top[40], told[600];

static int set_up(void **state)
{
    (void)state;
    snprintf(top, sizeof top, "/tmp/viaduct-test-XXXXXX");
    return !mkdtemp(top) || chdir(top) || mkdir("work", 0700);
}

static int remove_one(const char *path, const struct stat *st, int kind, struct FTW *at)
{
    (void)st, (void)kind, (void)at;
    return remove(path);
}

static int tear_down(void **state)
{
    (void)state;
    return nftw(top, remove_one, 8, FTW_DEPTH | FTW_PHYS);
}

/* An empty name: the run sends no file. */
static int receive(const char *name, uint8_t places, const char *text)
{
    uint8_t image[400];
    struct writer w = writer_over(image, sizeof image);
    const struct job_worker worker = {.program = "site/script/train.py", .folder = "work"};
    put_str(&w, CONFIGURATION_MARK);
    pack_put(&w, name, places, text, strlen(text));
    *told = '\0';
    FILE *tell = fmemopen(told, sizeof told, "w");
    int rc =
        configuration_place(image, *name ? w.pos : 0, "site", &worker, tell, &(struct err)ERR_INIT);
    fclose(tell);
    return rc;
}

static void assert_holds(const char *path, const char *text)
{
    struct err e = ERR_INIT;
    void *found = NULL;
    size_t size = 0;
    assert_ok(fs_read_file(&fs_real, path, 100, &found, &size, &e));
    assert_string_equal(found, text);
    free(found);
}

static void a_received_file_is_renewed_until_the_site_edits_it(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    assert_ok(receive("a.json", BESIDE_SCRIPT | IN_NEW_SUBFOLDER, "1"));
    assert_string_equal(told, "");
    assert_ok(receive("a.json", BESIDE_SCRIPT | IN_NEW_SUBFOLDER, "2"));
    assert_holds("work/a.json", "2");
    assert_non_null(strstr(told, "replaces work/a.json"));
    assert_ok(receive("a.json", BESIDE_SCRIPT | IN_NEW_SUBFOLDER, "2"));
    assert_string_equal(told, "");
    assert_ok(fs_write_file(&fs_real, "work/a.json", "1", 1, &e));
    assert_ok(receive("a.json", BESIDE_SCRIPT | IN_NEW_SUBFOLDER, "3"));
    assert_holds("work/a.json", "1");
    assert_holds("site/script/a.json", "3");
    assert_non_null(strstr(told, "keeps its own work/a.json"));
}

static void an_own_file_stays_although_it_once_was_equal(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    assert_ok(fs_write_file(&fs_real, "work/a.json", "1", 1, &e));
    assert_ok(receive("a.json", IN_WORKING_FOLDER, "1"));
    assert_ok(receive("a.json", IN_WORKING_FOLDER, "2"));
    assert_holds("work/a.json", "1");
    assert_ok(symlink("unmounted", "work/b.json"));
    assert_ok(receive("b.json", IN_WORKING_FOLDER, "2"));
    assert_int_equal(access("work/b.json", F_OK), -1);
}

static void an_own_subfolder_gets_only_what_is_named(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    assert_ok(mkdir("work/data", 0700));
    assert_ok(receive("data/0.json", IN_NEW_SUBFOLDER, "0"));
    assert_ok(receive("data/named.json", IN_WORKING_FOLDER | IN_NEW_SUBFOLDER, "1"));
    assert_ok(receive("data/0.json", IN_NEW_SUBFOLDER, "0"));
    assert_int_equal(access("work/data/0.json", F_OK), -1);
    assert_holds("work/data/named.json", "1");
    assert_ok(receive("new/0.json", IN_NEW_SUBFOLDER, "0"));
    assert_ok(receive("new/1.json", IN_NEW_SUBFOLDER, "1"));
    assert_holds("work/new/1.json", "1");
}

static void a_wrong_place_is_refused_and_a_blocked_one_is_named(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    assert_int_equal(receive("../a.json", IN_WORKING_FOLDER, ""), ERR_CORRUPT);
    assert_int_equal(receive("state/a.json", ABOVE_SCRIPT, ""), ERR_CORRUPT);
    assert_ok(fs_write_file(&fs_real, "work/conf", "", 0, &e));
    assert_ok(receive("conf/a.json", ABOVE_SCRIPT | IN_WORKING_FOLDER, "1"));
    assert_holds("site/conf/a.json", "1");
    assert_non_null(strstr(told, "lacks configuration files"));
}

static void a_file_that_is_no_longer_sent_stays_and_is_named(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    assert_ok(receive("conf/a.json", IN_WORKING_FOLDER, "1"));
    assert_string_equal(told, "");
    assert_ok(receive("b.json", IN_WORKING_FOLDER, "2"));
    assert_non_null(strstr(told, "keeps work/conf/a.json from an earlier join"));
    assert_holds("work/conf/a.json", "1");
    assert_ok(unlink("work/conf/a.json"));
    assert_ok(receive("", 0, ""));
    assert_non_null(strstr(told, "keeps work/b.json"));
    assert_null(strstr(told, "a.json"));
    assert_holds("work/b.json", "2");
}

static void receive_code(void)
{
    struct err e = ERR_INIT;
    char program[4096];
    struct worker_files f;
    static const struct job_spec spec = {.worker.program = "work/train.py"};
    assert_ok(worker_pack(&spec, &f, &e));
    assert_ok(worker_unpack(f.code, f.code_bytes, "site/script", program, &e));
    *told = '\0';
    FILE *tell = fmemopen(told, sizeof told, "w");
    pack_list_code(reader_over(f.code, f.code_bytes), "site/script", tell);
    fclose(tell);
    worker_files_free(&f);
}

static void a_module_that_is_no_longer_sent_stays_and_is_named(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    assert_ok(fs_mkdirs(&fs_real, "work/lib", &e));
    assert_ok(fs_write_file(&fs_real, "work/train.py", "import lib.a", 12, &e));
    assert_ok(fs_write_file(&fs_real, "work/lib/a.py", "2", 1, &e));
    receive_code();
    assert_string_equal(told, "");
    assert_ok(fs_write_file(&fs_real, "work/train.py", "", 0, &e));
    receive_code();
    assert_non_null(strstr(told, "keeps site/script/lib/a.py"));
    assert_holds("site/script/lib/a.py", "2");
}

static unsigned mode_of(const char *path)
{
    struct stat st;
    assert_int_equal(stat(path, &st), 0);
    return st.st_mode & 0777;
}

static void only_the_owner_may_open_what_arrives(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    const mode_t before = umask(0);
    assert_ok(receive("a/b/c.json", IN_WORKING_FOLDER, "1"));
    assert_ok(receive("run.sh", IN_WORKING_FOLDER | IS_EXECUTABLE, "1"));
    umask(before);
    assert_int_equal(mode_of("work/a"), 0700);
    assert_int_equal(mode_of("work/a/b"), 0700);
    assert_int_equal(mode_of("work/a/b/c.json"), 0600);
    assert_int_equal(mode_of("work/run.sh"), 0700);
}

static void a_hub_takes_no_module_that_the_ranks_have_not_used(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    assert_ok(fs_mkdirs(&fs_real, "site/state", &e));
    assert_ok(receive("a.py", IN_WORKING_FOLDER | IS_MODULE, "1"));
    assert_ok(configuration_check_modules("site", "work", &e));
    assert_ok(fs_write_file(&fs_real, "work/a.py", "own", 3, &e));
    assert_ok(receive("a.py", IN_WORKING_FOLDER | IS_MODULE, "2"));
    assert_holds("work/a.py", "own");
    assert_int_equal(configuration_check_modules("site", "work", &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "work/a.py is not the run's version"));
    assert_ok(receive("", 0, ""));
    assert_ok(configuration_check_modules("site", "work", &e));
}

static void change_version(const char *text)
{
    uint8_t image[100];
    struct err e = ERR_INIT;
    struct writer w = writer_over(image, sizeof image);
    put_str(&w, "viaduct-script-1");
    pack_put(&w, "train.py", 0, text, strlen(text));
    const struct version after = {.part[PART_CODE] = {image, (uint32_t)w.pos}};
    assert_ok(version_place_code(&(struct version){0}, &after, "site", &e));
}

static void assert_renewed(const char *path, const char *text, time_t *second)
{
    struct stat st;
    assert_holds(path, text);
    assert_int_equal(stat(path, &st), 0);
    assert_true(st.st_mtime > *second);
    *second = st.st_mtime;
}

/* Otherwise Python would run the bytecode of the file before. */
static void a_renewed_file_of_the_same_size_has_a_later_second(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    time_t code = 0, settings = 0;
    for (int i = 0; i < 3; i++) {
        assert_ok(fs_write_file(&fs_real, "work/train.py", "1", 1, &e));
        receive_code();
        assert_renewed("site/script/train.py", "1", &code);
        change_version("2");
        assert_renewed("site/script/train.py", "2", &code);
        const char text[] = {(char)('1' + i), '\0'};
        assert_ok(receive("conf/a.py", IN_WORKING_FOLDER, text));
        assert_renewed("work/conf/a.py", text, &settings);
    }
}

#define T(f) cmocka_unit_test_setup_teardown(f, set_up, tear_down)
int main(void)
{
    const struct CMUnitTest tests[] = {
        T(a_received_file_is_renewed_until_the_site_edits_it),
        T(an_own_file_stays_although_it_once_was_equal),
        T(an_own_subfolder_gets_only_what_is_named),
        T(a_file_that_is_no_longer_sent_stays_and_is_named),
        T(a_module_that_is_no_longer_sent_stays_and_is_named),
        T(a_renewed_file_of_the_same_size_has_a_later_second),
        T(only_the_owner_may_open_what_arrives),
        T(a_hub_takes_no_module_that_the_ranks_have_not_used),
        T(a_wrong_place_is_refused_and_a_blocked_one_is_named),
    };
    return cmocka_run_group_tests_name("configuration", tests, NULL, NULL);
}
