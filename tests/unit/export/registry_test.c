/* The registry: what a card must say, versions given once, aliases as a stack under
 * compare-and-set. */
#include <fcntl.h>
#include <sys/stat.h>

#include "export/serving.h"
#include "lib/base/rundir/leader.h"
#include "export/registry/registry_sql.h"
#include "tests/unit/export/registry_place.h"

static void test_names(void **state)
{
    (void)state;
    static const char *const good[] = {
        "a", "0", "fashion-mnist", "a-",
        "0123456789012345678901234567890123456789012345678901234567890ab"};
    static const char *const bad[] = {
        "",    "-a",
        "A",   "a.b",
        "a/b", "..",
        "a b", "a\n",
        "é",   "0123456789012345678901234567890123456789012345678901234567890abc"};
    for (unsigned i = 0; i < ARRAY_LEN(good); i++)
        assert_true(registry_name_ok(good[i]));
    for (unsigned i = 0; i < ARRAY_LEN(bad); i++)
        assert_false(registry_name_ok(bad[i]));
}

/* Each thing that a version is known by, taken away or made another kind of value. */
static void test_card(void **state)
{
    (void)state;
    static const char *const needed[][3] = {{"name"},
                                            {"input", "shape"},
                                            {"output", "shape"},
                                            {"export"},
                                            {"export", "quantized", "sha256"},
                                            {"export", "quantized", "bytes"},
                                            {"lineage", "step"},
                                            {"lineage", "generation"},
                                            {"lineage", "spec_sha256"},
                                            {"lineage", "weights_sha256"},
                                            {"lineage", "exported_sha256"}};
    struct err e = ERR_INIT;
    static struct registry_version v;
    static struct version_source from;
    size_t size;
    char *text = card_text(&size);
    assert_ok(registry_card_decode(text, size, &v, &from, &e));
    assert_string_equal(v.model, "small");
    assert_string_equal(v.kind, "quantized");
    assert_true(v.sha256[0] == 'b' && v.data_sha256[0] == 'c' && v.exported_sha256[0] == 'd' &&
                v.spec_sha256[0] == 'e' && v.weights_sha256[0] == 'f' && !*v.commit);
    assert_true(v.accuracy == 0.899 && v.accuracy_float == 0.9 && v.drop == 0.001 &&
                v.bytes == 1000 && v.step == 60);
    assert_true(v.channels == 1 && v.height == 9 && v.width == 7 && v.classes == 5);
    for (unsigned i = 0; i < 2 * ARRAY_LEN(needed); i++) {
        const char *const *path = needed[i / 2];
        json_t *card = json_loads(text, 0, NULL), *o = card;
        unsigned k = 0;
        for (; k < 2 && path[k + 1]; k++)
            o = json_object_get(o, path[k]);
        assert_int_equal(
            i % 2 ? json_object_set_new(o, path[k], json_true()) : json_object_del(o, path[k]), 0);
        char *less = json_dumps(card, 0);
        assert_int_equal(registry_card_decode(less, strlen(less), &v, &from, &e), ERR_CORRUPT);
        free(less);
        json_decref(card);
    }
    char *passed = strstr(text, "true");
    memcpy(passed, "null", 4);
    assert_int_equal(registry_card_decode(text, size, &v, &from, &e), ERR_JOB);
    assert_int_equal(registry_card_decode(text, size / 2, &v, &from, &e), ERR_CORRUPT);
    free(text);
}

/* Names of ours become names that Kubernetes takes, and no placeholder is left. */
static void test_manifests(void **state)
{
    (void)state;
    /* of the model, of its objects, of KServe's, which adds -predictor-NAMESPACE to a label of 63
     * letters */
    static const char *const names[][3] = {
        {"small", "\"small\"", "\"small\""},
        {"2nd", "\"model-2nd\"", "\"model-2nd\""},
        {"a--", "\"a\"", "\"a\""},
        {"012345678901234567890123456789012345678901234567890123456789-ab",
         "\"model-012345678901234567890123456789012345678901234567-fd099aab\"",
         "\"model-012345678901-fd099aab\""},
        {"fashion-mnist-large-of-the-second-team", "\"fashion-mnist-large-of-the-second-team\"",
         "\"fashion-mnist-larg-616ceef0\""}};
    static const char *const files[] = {"deployment.yaml", "service.yaml",          "hpa.yaml",
                                        "pdb.yaml",        "inferenceservice.yaml", "Dockerfile"};
    struct err e = ERR_INIT;
    char dir[] = "/tmp/registry-test-XXXXXX", path[100];
    assert_non_null(mkdtemp(dir));
    for (unsigned i = 0; i < ARRAY_LEN(names); i++) {
        struct served s = {.folder = names[i][0],
                           .model = names[i][0],
                           .version = 7,
                           .channels = 1,
                           .height = 9,
                           .width = 7,
                           .classes = 5,
                           .sha256 = "ab",
                           .dockerfile = "serving/Dockerfile"};
        assert_ok(serving_write(&s, dir, &e));
        for (unsigned f = 0; f < ARRAY_LEN(files); f++) {
            void *text;
            size_t size;
            snprintf(path, sizeof path, "%s/%s", dir, files[f]);
            assert_ok(fs_read_file(&fs_real, path, 1 << 20, &text, &size, &e));
            assert_null(strchr(text, '@'));
            assert_non_null(strstr(text, names[i][1]));
            if (strcmp(files[f], "inferenceservice.yaml") == 0)
                assert_memory_equal(strstr(text, "name: ") + 6, names[i][2], strlen(names[i][2]));
            /* Triton's answer for all models at once */
            assert_null(strstr(text, "/v2/health/ready"));
            free(text);
        }
    }
    remove_all(dir);
}

static void test_versions_are_given_once(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct place p;
    int64_t version;
    two_versions(&p);
    assert_ok(enter(p.r, p.run[0], &version, &e));
    assert_int_equal(version, 1);
    assert_int_equal(lines(p.r), 2);
    assert_int_equal(served(&p), 0);
    make_run(p.run[0], 3); /* exported anew, with other bytes */
    assert_ok(enter(p.r, p.run[0], &version, &e));
    assert_int_equal(version, 3);
    assert_int_equal(wrong(p.r), 0);
    place_close(&p);
}

/* Files of earlier versions have 8-bit weights, with which a server's CPU changes the answers. */
static void test_weights_for_any_cpu(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct place p;
    struct exported_model m, q = {.config = config};
    struct value_range range[GRAPH_EDGES_MAX];
    static struct registry_version v;
    place_open(&p);
    make_model(&m, 7);
    assert_ok(quantized_model_fold(m.graph, &m.layout, m.weights, &q.quantized, &e));
    for (unsigned i = 0; i < GRAPH_EDGES_MAX; i++)
        range[i] = (struct value_range){0, 1};
    quantized_model_plan(q.quantized, ~0ull);
    quantized_model_set(q.quantized, range);
    assert_ok(registry_open(p.root, true, &p.r, &e));
    put_run(p.run[0], &q);
    assert_ok(registry_register(p.r, p.run[0], NULL, &v, &e));
    assert_false(v.needs_vnni);
    q.quantized->layer[1].weight[3] = 127;
    put_run(p.run[1], &q);
    assert_ok(registry_register(p.r, p.run[1], NULL, &v, &e));
    assert_true(v.needs_vnni);
    exported_model_close(&q);
    exported_model_close(&m);
    place_close(&p);
}

static mode_t mode_of(const char *path)
{
    struct stat st;
    assert_int_equal(stat(path, &st), 0);
    return st.st_mode & 0777;
}

/* So a server of another user can read an open registry, whatever the umask of its writers. */
static void expect_readers_of_the_folder(mode_t mode)
{
    static const char *const served_paths[] = {"",
                                               "/registry.db",
                                               "/triton",
                                               "/triton/small",
                                               "/triton/small/config.pbtxt",
                                               "/triton/small/labels.txt",
                                               "/triton/small/1",
                                               "/triton/small/1/model.onnx",
                                               "/triton/small/2",
                                               "/triton/small/2/model.onnx",
                                               "/serving",
                                               "/serving/small",
                                               "/serving/small/deployment.yaml",
                                               "/store/small/2/model.onnx"};
    struct err e = ERR_INIT;
    struct place p;
    char path[200];
    unsigned files, wrong = 0;
    const mode_t was = umask(077);
    int64_t version;
    place_open(&p);
    if (mode != 0700) { /* else the registry makes its folder */
        assert_int_equal(mkdir(p.root, 0700), 0);
        assert_int_equal(chmod(p.root, mode), 0);
    }
    assert_ok(registry_open(p.root, true, &p.r, &e));
    for (unsigned i = 0; i < 2; i++)
        assert_ok(enter(p.r, p.run[i], &version, &e));
    assert_ok(move(p.r, 1, 0, &e));
    assert_ok(move(p.r, 2, 1, &e));
    for (unsigned i = 0; i < ARRAY_LEN(served_paths); i++) {
        snprintf(path, sizeof path, "%s%s", p.root, served_paths[i]);
        if (mode_of(path) != (strchr(served_paths[i], '.') ? mode & 0666 : mode))
            fail_msg("%s has mode %o in a registry of mode %o", path, mode_of(path), mode);
    }
    /* Files that an earlier version, or somebody else, closed. */
    snprintf(path, sizeof path, "%s/triton/small/1", p.root);
    assert_int_equal(chmod(path, 0700), 0);
    assert_ok(move(p.r, 0, 2, &e));
    assert_int_equal(mode_of(path), mode & 04 ? mode : 0700);
    assert_ok(registry_verify(p.r, ignore, &wrong, &files, &e));
    assert_int_equal(chmod(path, 0700), 0);
    assert_int_equal(registry_verify(p.r, ignore, &wrong, &files, &e), mode & 04 ? ERR_CORRUPT : 0);
    assert_int_equal(wrong, mode & 04 ? 1 : 0);
    umask(was);
    place_close(&p);
}

static void test_files_have_the_readers_of_the_registrys_folder(void **state)
{
    (void)state;
    expect_readers_of_the_folder(0700);
    expect_readers_of_the_folder(0750);
    expect_readers_of_the_folder(0755);
    expect_readers_of_the_folder(0770);
}

/* Triton's poll mode loads a model again when the newest time below its folder has grown, also if
 * the clock of an earlier promote was ahead. */
static void test_newer_than_all_before(void **state)
{
    (void)state;
    static const char *const ahead[] = {"config.pbtxt", "2/model.onnx", "", "2"};
    struct err e = ERR_INIT;
    struct place p;
    char folder[120], path[200];
    two_versions(&p);
    assert_ok(move(p.r, 1, 0, &e));
    assert_ok(move(p.r, 2, 1, &e));
    snprintf(folder, sizeof folder, "%s/triton/small", p.root);
    for (unsigned i = 0; i < ARRAY_LEN(ahead); i++) {
        const struct timespec hour = {.tv_sec = time(NULL) + 3600 * (i + 1)};
        snprintf(path, sizeof path, "%s/%s", folder, ahead[i]);
        assert_int_equal(utimensat(AT_FDCWD, path, (const struct timespec[2]){hour, hour}, 0), 0);
        for (unsigned turn = 0; turn < 2; turn++) {
            int64_t before = folder_newest(folder);
            assert_ok(turn ? move(p.r, 2, 1, &e) : move(p.r, 0, 2, &e));
            assert_true(folder_newest(folder) > before);
            /* A server that looked between the two renames has seen the labels: the configuration
             * is newer still. */
            snprintf(path, sizeof path, "%s/labels.txt", folder);
            int64_t labels = folder_newest(path);
            snprintf(path, sizeof path, "%s/config.pbtxt", folder);
            assert_true(folder_newest(path) > labels &&
                        folder_newest(path) == folder_newest(folder));
        }
    }
    place_close(&p);
}

static void test_aliases_are_a_stack(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct place p;
    two_versions(&p);
    assert_int_equal(move(p.r, 0, -1, &e), ERR_NOT_FOUND);
    assert_int_equal(move(p.r, 1, 2, &e), ERR_CONFLICT);
    /* to (0: back), where it stands then */
    static const int64_t steps[][2] = {{1, 1}, {2, 2}, {1, 1}, {2, 2},
                                       {0, 1}, {0, 2}, {2, 2}, {0, 1}};
    int64_t at = 0;
    for (unsigned i = 0; i < ARRAY_LEN(steps); i++) {
        assert_int_equal(move(p.r, steps[i][0], 9, &e), ERR_CONFLICT);
        assert_ok(move(p.r, steps[i][0], at, &e));
        at = steps[i][1];
        assert_int_equal(stands(p.r), at);
        assert_int_equal(served(&p), at);
        assert_int_equal(wrong(p.r), 0);
    }
    assert_int_equal(move(p.r, 0, -1, &e), ERR_NOT_FOUND);
    /* one promote was to where it stood */
    assert_int_equal(lines(p.r), 2 + ARRAY_LEN(steps) - 1);
    place_close(&p);
}

/* Other aliases are served beside the champion, whatever they are called. */
static void test_aliases_side_by_side(void **state)
{
    (void)state;
    static const char *const names[] = {"trash", "tmp", "canary"};
    struct err e = ERR_INIT;
    struct place p;
    int64_t was, is;
    two_versions(&p);
    for (unsigned i = 0; i < ARRAY_LEN(names); i++)
        assert_ok(registry_move(
            p.r,
            &(struct registry_move){.model = "small", .alias = names[i], .version = 2, .expect = 0},
            &was, &is, &e));
    for (int64_t to = 1; to < 3; to++) {
        assert_ok(move(p.r, to, -1, &e));
        assert_int_equal(served(&p), to);
        assert_int_equal(wrong(p.r), 0);
    }
    place_close(&p);
}

static int see_reason(void *arg, const struct registry_audit *a, struct err *e)
{
    (void)e;
    snprintf(arg, REGISTRY_REASON_MAX, "%s", a->reason);
    return 0;
}

/* Nobody writes a line of the log into another one's reason. */
static void test_reason_is_one_line(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct place p;
    char head[SHA256_HEX], reason[REGISTRY_REASON_MAX];
    int64_t was, is;
    two_versions(&p);
    struct registry_move m = {.model = "small",
                              .alias = REGISTRY_CHAMPION,
                              .version = 1,
                              .expect = -1,
                              .reason = "a\n5\tb\033[2J\r"};
    assert_ok(registry_move(p.r, &m, &was, &is, &e));
    assert_ok(registry_audit(p.r, NULL, see_reason, reason, head, &e));
    assert_string_equal(reason, "a 5 b?[2J?");
    place_close(&p);
}

#define JOB "0123456789abcdef"

static void put_state(const char *run, const char *name, const char *text)
{
    char path[200];
    struct err e = ERR_INIT;
    snprintf(path, sizeof path, "%s/state", run);
    assert_ok(fs_mkdirs(&fs_real, path, &e));
    snprintf(path, sizeof path, "%s/state/%s", run, name);
    assert_ok(fs_publish_file(&fs_real, path, text, strlen(text), &e));
}

static void test_only_the_newest_leader_registers(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct place p;
    char recovery[100], later_ms[32];
    int64_t version = 0;
    place_open(&p);
    const char *old = p.run[0], *hub = p.run[1];
    snprintf(recovery, sizeof recovery, "%s/recovery", old);
    make_run(recovery, 3);
    put_state(recovery, "job", "fedcba9876543210");
    put_state(old, "job", JOB);
    put_state(hub, "job", JOB);
    assert_ok(takeover_write(hub, &(struct takeover){.leader = 17}, &e));
    assert_ok(registry_open(p.root, true, &p.r, &e));
    assert_ok(registry_claim(p.r, hub, "small", &e));
    assert_ok(registry_claim(p.r, hub, "small", &e));
    assert_int_equal(lines(p.r), 1);
    assert_int_equal(registry_leader(p.r, "small", JOB), 17);
    assert_int_equal(registry_leader(p.r, "small", "01234567"), 0);

    assert_int_equal(enter(p.r, old, &version, &e), ERR_CONFLICT);
    assert_int_equal(enter(p.r, recovery, &version, &e), ERR_CONFLICT);
    assert_ok(takeover_write(old, &(struct takeover){.leader = 9}, &e));
    put_state(old, "branch", "1000");
    assert_int_equal(enter(p.r, old, &version, &e), ERR_CONFLICT);
    assert_ok(registry_claim(p.r, old, "other", &e));
    assert_ok(enter(p.r, hub, &version, &e));
    assert_int_equal(version, 1);

    snprintf(later_ms, sizeof later_ms, "%lld000", (long long)time(NULL) + 2);
    put_state(old, "branch", later_ms); /* as after --resume --from */
    assert_ok(enter(p.r, old, &version, &e));
    assert_int_equal(wrong(p.r), 0);
    place_close(&p);
}

static void test_a_broken_chain_hides_no_takeover(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct place p;
    char head[SHA256_HEX];
    int64_t version = 0;
    place_open(&p);
    const char *old = p.run[0], *hub = p.run[1];
    put_state(old, "job", JOB);
    put_state(hub, "job", JOB);
    assert_ok(takeover_write(hub, &(struct takeover){.leader = 17}, &e));
    assert_ok(registry_open(p.root, true, &p.r, &e));
    assert_ok(registry_note(p.r, "gate", "other", 0, 0, "passed", &e));
    assert_ok(
        sql_run(p.r->db, "DROP TRIGGER audit_stays; UPDATE audit SET reason = 'x'", "write", &e));
    assert_ok(registry_claim(p.r, hub, "small", &e));
    assert_int_equal(registry_audit(p.r, NULL, NULL, NULL, head, &e), ERR_CORRUPT);
    assert_int_equal(enter(p.r, old, &version, &e), ERR_CONFLICT);
    assert_ok(enter(p.r, hub, &version, &e));
    place_close(&p);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_names),
        cmocka_unit_test(test_card),
        cmocka_unit_test(test_manifests),
        cmocka_unit_test(test_versions_are_given_once),
        cmocka_unit_test(test_weights_for_any_cpu),
        cmocka_unit_test(test_files_have_the_readers_of_the_registrys_folder),
        cmocka_unit_test(test_newer_than_all_before),
        cmocka_unit_test(test_aliases_are_a_stack),
        cmocka_unit_test(test_aliases_side_by_side),
        cmocka_unit_test(test_reason_is_one_line),
        cmocka_unit_test(test_only_the_newest_leader_registers),
        cmocka_unit_test(test_a_broken_chain_hides_no_takeover),
    };
    return cmocka_run_group_tests_name("registry", tests, NULL, NULL);
}
