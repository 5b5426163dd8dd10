/* Checkpoints: written and read back, damage, manifests, which ones are kept. */
#include <errno.h>
#include <unistd.h>

#include "tests/unit/ckpt/folder.h"

static void test_write_and_read_back(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct sample s;
    char a[128], b[128];
    snprintf(a, sizeof a, "%s/onprem/step-00000200", root);
    snprintf(b, sizeof b, "%s/cloud/step-00000200", root);
    assert_ok(sample_open(&s, 200, &e));
    assert_ok(sample_write(&s, &fs_real, a, &e));
    check_right(a, &s);
    assert_ok(sample_write(&s, &fs_real, b, &e));
    shell("diff -r %s %s", a, b);                 /* both sites write the same bytes */
    assert_ok(sample_write(&s, &fs_real, a, &e)); /* once more is no conflict */
    s.weights[0] += 1;
    /* another history of this step is fenced */
    assert_int_equal(sample_write(&s, &fs_real, a, &e), ERR_CONFLICT);
    sample_close(&s);
}

static bool is_above_300(void *arg, const struct ckpt_found *found)
{
    (void)arg;
    return found->step > 300;
}

static void test_damage_is_named_and_passed_over(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct sample s, older;
    struct ckpt_found found;
    struct ckpt_manifest m;
    char dir[128], old[128];
    snprintf(dir, sizeof dir, "%s/onprem/step-00000400", root);
    snprintf(old, sizeof old, "%s/cloud/step-00000200", root);
    assert_ok(sample_open(&s, 400, &e));
    assert_ok(sample_open(&older, 200, &e));
    assert_ok(sample_write(&s, &fs_real, dir, &e));
    assert_ok(sample_write(&older, &fs_real, old, &e));
    assert_ok(ckpt_newest(&fs_real, root, &found, &m, NULL, NULL, NULL, &e));
    assert_int_equal(found.step, 400);
    ckpt_manifest_fini(&m);
    assert_ok(ckpt_newest(&fs_real, root, &found, &m, is_above_300, NULL, NULL, &e));
    assert_int_equal(found.step, 200);
    ckpt_manifest_fini(&m);
    static const char *const harm[] = {"truncate -s -1 %s/part-0001-00000400-01-*.h5",
                                       "rm %s/part-0001-00000400-00-*.h5",
                                       "printf x | dd of=$(ls %s/part-0001-00000400-00-*.h5) bs=1 "
                                       "seek=70000 conv=notrunc 2>/dev/null"};
    static const char *const named[] = {"00000400-01-", "00000400-00-", "00000400-00-"};
    for (unsigned i = 0; i < ARRAY_LEN(harm); i++) {
        shell(harm[i], dir);
        assert_ok(ckpt_open(&fs_real, dir, &m, &e));
        assert_int_equal(ckpt_verify(&fs_real, dir, &m, &e), ERR_CORRUPT);
        assert_non_null(strstr(e.text, named[i]));
        ckpt_manifest_fini(&m);
        /* the older, whole one */
        assert_ok(ckpt_newest(&fs_real, root, &found, &m, NULL, NULL, NULL, &e));
        assert_int_equal(found.step, 200);
        assert_string_equal(found.site, "cloud");
        ckpt_manifest_fini(&m);
        /* reads no part: the flipped byte is left to who does */
        assert_ok(ckpt_newest_present(&fs_real, root, &found, &m, NULL, NULL, NULL, &e));
        assert_int_equal(found.step, i < 2 ? 200 : 400);
        ckpt_manifest_fini(&m);
        shell("rm -rf %s", dir);
        assert_ok(sample_write(&s, &fs_real, dir, &e));
    }
    assert_ok(ckpt_open(&fs_real, dir, &m, &e));
    assert_ok(ckpt_verify_model(&fs_real, dir, &m, &e));
    shell("printf x | dd of=%s/model.h5 bs=1 seek=900 conv=notrunc 2>/dev/null", dir);
    assert_ok(ckpt_verify(&fs_real, dir, &m, &e));
    assert_int_equal(ckpt_verify_model(&fs_real, dir, &m, &e), ERR_CORRUPT);
    shell("rm %s/model.h5", dir);
    assert_int_equal(ckpt_verify_model(&fs_real, dir, &m, &e), ERR_CORRUPT);
    ckpt_manifest_fini(&m);
    sample_close(&s);
    sample_close(&older);
}

static void test_manifest_decoder_refuses(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct sample s;
    char dir[128], path[160];
    void *text;
    size_t size;
    struct ckpt_manifest m;
    snprintf(dir, sizeof dir, "%s/a/step-00000001", root);
    snprintf(path, sizeof path, "%s/manifest.json", dir);
    assert_ok(sample_open(&s, 1, &e));
    assert_ok(sample_write(&s, &fs_real, dir, &e));
    assert_ok(fs_read_file(&fs_real, path, 1 << 20, &text, &size, &e));
    for (size_t n = 0; n + 2 < size; n += 7) /* the last bytes are "]}\n" */
        assert_int_equal(ckpt_manifest_decode(text, n, &m, &e), ERR_CORRUPT);
    char *copy = malloc(size + 1);
    static const char *const wrong[][2] = {{"\"version\":1", "\"version\":9"},
                                           {"[[0,1]", "[[7,1]"},
                                           {"[[0,1]", "[[0,2]"},
                                           {"\"bytes\":", "\"bytez\":"},
                                           {"\"kind\":\"state\"", "\"kind\":\"stats\""},
                                           {"pass\":60000", "pass\":0    "},
                                           {"exp_avg\"", "../avg\""}};
    for (unsigned i = 0; i < ARRAY_LEN(wrong); i++) {
        memcpy(copy, text, size + 1);
        char *at = strstr(copy, wrong[i][0]);
        assert_non_null(at);
        memcpy(at, wrong[i][1], strlen(wrong[i][1]));
        int rc = ckpt_manifest_decode(copy, size, &m, &e);
        assert_int_equal(rc, i == 0 ? ERR_CONFLICT : ERR_CORRUPT);
    }
    free(copy);
    free(text);
    sample_close(&s);
}

/* What version 1 of the manifest looks like; changed bytes mean a new version, never a new
 * fixture. */
static void test_golden_manifest_version_1(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct sample s;
    assert_ok(sample_open(&s, 200, &e));
    struct ckpt_manifest m = {.meta = s.meta,
                              .layout = s.l,
                              .part_count = 2,
                              .part_of_block = s.shard,
                              .part = {{.index = 0, .size_bytes = 11},
                                       {.index = 1, .size_bytes = 22}}},
                         back;
    memset(m.part[1].sha256, 0xab, SHA256_BYTES);
    char *got, *again;
    void *want;
    size_t n, k;
    assert_ok(ckpt_manifest_encode(&m, &got, &n, &e));
    if (getenv("VIADUCT_WRITE_GOLDEN"))
        assert_ok(fs_write_file(&fs_real, "tests/fixtures/manifest-v1.json", got, n, &e));
    assert_ok(fs_read_file(&fs_real, "tests/fixtures/manifest-v1.json", 1 << 16, &want, &k, &e));
    assert_string_equal(got, want);
    assert_ok(ckpt_manifest_decode(want, k, &back, &e));
    assert_ok(ckpt_manifest_encode(&back, &again, &k, &e));
    assert_string_equal(got, again);
    ckpt_manifest_fini(&back);
    free(got);
    free(again);
    free(want);
    sample_close(&s);
}

/* Checkpoints of earlier versions: parts whose names have no hash, and a model.h5 that names them
 * so. */
static void test_earlier_part_names(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct sample s;
    struct ckpt_manifest m;
    char dir[128], to[128];
    snprintf(dir, sizeof dir, "%s/onprem/step-00000400", root);
    snprintf(to, sizeof to, "%s/cloud/step-00000400", root);
    assert_ok(sample_open(&s, 400, &e));
    assert_ok(sample_write(&s, &fs_real, dir, &e));
    assert_ok(ckpt_open(&fs_real, dir, &m, &e));
    shell(
        "cd %s && for p in part-*; do mv $p ${p%%-*}.h5; done && test -f part-0001-00000400-01.h5",
        dir);
    /* it names the other files */
    assert_int_equal(ckpt_verify_model(&fs_real, dir, &m, &e), ERR_CORRUPT);
    shell("rm %s/model.h5", dir);
    /* as they were written then */
    assert_ok(ckpt_publish(&fs_real, dir, &m, &e));
    assert_ok(ckpt_present(&fs_real, dir, &m, &e));
    assert_ok(ckpt_verify_model(&fs_real, dir, &m, &e));
    check_right(dir, &s);
    assert_ok(ckpt_copy(&fs_real, dir, to, &e));
    check_right(to, &s);
    shell("test -f %s/part-0001-00000400-01-*.h5", to);
    ckpt_manifest_fini(&m);
    sample_close(&s);
}

static void test_prune_and_copy(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    char dir[128], site[128], to[128];
    struct sample s;
    for (uint64_t step = 100; step <= 500; step += 100) {
        snprintf(dir, sizeof dir, "%s/onprem/step-%08llu", root, (unsigned long long)step);
        assert_ok(sample_open(&s, step, &e));
        assert_ok(sample_write(&s, &fs_real, dir, &e));
        sample_close(&s);
    }
    /* an unfinished one, newer: it stays */
    shell("rm %s/onprem/step-00000500/manifest.json", root);
    snprintf(site, sizeof site, "%s/onprem", root);
    struct ckpt_found found[16];
    uint32_t count;
    /* and one that the report will need */
    assert_ok(ckpt_prune(&fs_real, site, (struct ckpt_keep){.count = 2, .always = 100}, &e));
    assert_ok(ckpt_list(root, found, 16, &count, &e));
    assert_true(count == 4 && found[2].step == 300 && found[3].step == 100);
    assert_ok(ckpt_prune(&fs_real, site, (struct ckpt_keep){.count = 2}, &e));
    assert_ok(ckpt_list(root, found, 16, &count, &e));
    assert_int_equal(count, 3);
    assert_true(found[0].step == 500 && !found[0].published && found[1].step == 400 &&
                found[2].step == 300);
    assert_ok(ckpt_prune(&fs_real, site, (struct ckpt_keep){0}, &e)); /* never the last one */
    assert_ok(ckpt_list(root, found, 16, &count, &e));
    assert_true(count == 2 && found[1].step == 400);
    snprintf(dir, sizeof dir, "%s/onprem/step-00000400", root);
    snprintf(to, sizeof to, "%s/cloud/step-00000400", root);
    assert_ok(ckpt_copy(&fs_real, dir, to, &e));
    assert_ok(sample_open(&s, 400, &e));
    check_right(to, &s);
    /* a copy that broke off goes on */
    shell("rm %s/manifest.json && truncate -s 5 %s/part-0001-00000400-00-*.h5", to, to);
    assert_ok(ckpt_copy(&fs_real, dir, to, &e));
    check_right(to, &s);
    shell("rm -rf %s && truncate -s 5 %s/part-0001-00000400-00-*.h5", to, dir);
    assert_int_equal(ckpt_copy(&fs_real, dir, to, &e), ERR_CORRUPT);
    sample_close(&s);
}

/* As in a folder with the sticky bit, where the link is another user's. */
static int keep_link(void *s, const char *path)
{
    return strstr(path, "/link") && !strstr(path, "/link/") ? -EPERM : fs_real.unlink(s, path);
}

static void test_prune_follows_no_link(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    char dir[128], site[128], kept[128];
    struct fs fs = quick();
    fs.unlink = keep_link;
    for (uint64_t step = 100; step <= 200; step += 100) {
        struct sample s;
        snprintf(dir, sizeof dir, "%s/onprem/step-%08llu", root, (unsigned long long)step);
        assert_ok(sample_open(&s, step, &e));
        assert_ok(sample_write(&s, &fs, dir, &e));
        sample_close(&s);
    }
    shell("mkdir %s/other && touch %s/other/file && ln -s %s/other %s/onprem/step-00000100/link",
          root, root, root, root);
    snprintf(site, sizeof site, "%s/onprem", root);
    snprintf(kept, sizeof kept, "%s/other/file", root);
    ckpt_prune(&fs, site, (struct ckpt_keep){.count = 1}, &e);
    assert_int_equal(access(kept, F_OK), 0);
}

/* After a rollback below them: those of the older generation above the newer one's are void, and
 * must not push out what the run can start from. */
static void test_void_ones_are_neither_newest_nor_kept(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    char dir[128], site[128];
    struct ckpt_found found[8];
    uint32_t count;
    snprintf(site, sizeof site, "%s/onprem", root);
    for (uint64_t step = 100; step <= 500; step += 100) {
        struct sample s;
        snprintf(dir, sizeof dir, "%s/onprem/step-%08llu", root, (unsigned long long)step);
        assert_ok(sample_open(&s, step, &e));
        s.meta.generation = step == 200 ? 2 : 1;
        assert_ok(sample_write(&s, &fs_real, dir, &e));
        sample_close(&s);
    }
    struct ckpt_found newest;
    struct ckpt_manifest m;
    /* what `viaduct export RUN` takes */
    assert_ok(ckpt_newest(&fs_real, root, &newest, &m, NULL, NULL, NULL, &e));
    assert_int_equal(newest.step, 200);
    ckpt_manifest_fini(&m);
    assert_ok(ckpt_prune(&fs_real, site, (struct ckpt_keep){.count = 2}, &e));
    assert_ok(ckpt_list(root, found, 8, &count, &e));
    /* parts of the new generation may lie beside a void manifest */
    assert_true(count == 5 && found[3].step == 200 && found[3].published && found[4].step == 100);
    assert_ok(ckpt_prune(&fs_real, site, (struct ckpt_keep){.count = 1}, &e));
    assert_ok(ckpt_list(root, found, 8, &count, &e));
    assert_true(count == 4 && found[3].step == 200);
    /* a slow agent publishes a void one while those parts wait for their manifest */
    snprintf(dir, sizeof dir, "%s/onprem/step-00000200", root);
    assert_ok(ckpt_withdraw(&fs_real, dir));
    struct ckpt_keep late = {.count = 1, .step = 500, .generation = 1};
    assert_ok(ckpt_prune(&fs_real, site, late, &e));
    assert_ok(ckpt_list(root, found, 8, &count, &e));
    assert_true(count == 2 && found[0].step == 500 && found[1].step == 200);
}

static void count_damaged(void *arg, const char *text)
{
    assert_non_null(strstr(text, "cloud"));
    ++*(unsigned *)arg;
}

/* A disk that is not there, a folder of somebody else's: another site's older copy serves, but not
 * without a word. */
static void test_a_folder_that_cannot_be_read_is_told(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct ckpt_found found[4], newest;
    struct ckpt_manifest m;
    uint32_t count;
    unsigned damaged = 0;
    char dir[128];
    struct sample s;
    snprintf(dir, sizeof dir, "%s/onprem/step-00000100", root);
    assert_ok(sample_open(&s, 100, &e));
    assert_ok(sample_write(&s, &fs_real, dir, &e));
    sample_close(&s);
    shell("ln -s /nowhere %s/cloud && touch %s/README", root, root);
    assert_int_equal(ckpt_list(root, found, 4, &count, &e), ERR_NOT_FOUND);
    assert_true(count == 1 && found[0].published && strstr(e.text, "cloud"));
    assert_ok(ckpt_newest(&fs_real, root, &newest, &m, NULL, count_damaged, &damaged, &e));
    assert_true(newest.step == 100 && damaged == 1);
    ckpt_manifest_fini(&m);
}

static void test_of_too_many_the_newest_are_listed(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct ckpt_found found[4];
    uint32_t count;
    for (unsigned i = 1; i <= 40; i++)
        shell("mkdir -p %s/%s/step-%08u", root, i % 2 ? "onprem" : "cloud", i * 7 % 41);
    assert_ok(ckpt_list(root, found, 4, &count, &e));
    assert_int_equal(count, 4);
    for (unsigned i = 0; i < 4; i++)
        assert_int_equal(found[i].step, 40 - i);
    assert_ok(ckpt_list_step(root, 9, found, 4, &count, &e));
    assert_true(count == 1 && found[0].step == 9);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(test_write_and_read_back, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_damage_is_named_and_passed_over, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_a_folder_that_cannot_be_read_is_told, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(test_void_ones_are_neither_newest_nor_kept, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(test_of_too_many_the_newest_are_listed, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_manifest_decoder_refuses, set_up, tear_down),
        cmocka_unit_test(test_golden_manifest_version_1),
        cmocka_unit_test_setup_teardown(test_earlier_part_names, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_prune_and_copy, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_prune_follows_no_link, set_up, tear_down),
    };
    return cmocka_run_group_tests_name("checkpoints", tests, NULL, NULL);
}
