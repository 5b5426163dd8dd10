/* Tokens and what they buy: good once, cut off anywhere, kept over a start of the run; a folder
 * that a full disk left half written is not enrolled. */
#include "tests/unit/unit.h"

#include <sys/stat.h>
#include <unistd.h>

#include "coordinator/coordinator.h"
#include "jobs/jobs.h"
#include "lib/net/net.h"

#define JOB "job-a"
#define SITE "edge"

struct room {
    struct pem certificates;
    char dir[64], run[96], visitor[96];
    struct job_spec spec;
};

static void write_text(const struct room *r, const char *name, const char *text)
{
    struct err e = ERR_INIT;
    char path[200];
    snprintf(path, sizeof path, "%s/%s", r->run, name);
    assert_ok(fs_publish_file(&fs_real, path, text, strlen(text), &e));
}

static int set_up(void **state)
{
    struct pem request;
    struct key_facts key;
    struct room *r = calloc(1, sizeof *r);
    struct err e = ERR_INIT;
    char tls[128];
    snprintf(r->dir, sizeof r->dir, "/tmp/viaduct-enrol-XXXXXX");
    assert_non_null(mkdtemp(r->dir));
    snprintf(r->run, sizeof r->run, "%s/run", r->dir);
    snprintf(r->visitor, sizeof r->visitor, "%s/visitor", r->dir);
    snprintf(tls, sizeof tls, "%s/state/tls", r->visitor);
    assert_ok(fs_mkdirs(&fs_real, tls, &e));
    assert_ok(identity_request(tls, &request, &e));
    snprintf(tls, sizeof tls, "%s/state/tls", r->run);
    assert_ok(identity_make_ca(tls, JOB, &e));
    assert_ok(identity_sign(tls, JOB, SITE, (struct bytes){request.text, request.size},
                            &r->certificates, &key, &e));
    write_text(r, "spec.yaml", "name: x\n");
    write_text(r, "state/job", JOB "\n");
    write_text(r, "state/sites", SITE "\n");
    r->spec.site_count = 1;
    r->spec.sites[0].name = (char *)(uintptr_t)SITE;
    *state = r;
    return 0;
}

static int tear_down(void **state)
{
    struct room *r = *state;
    char command[100];
    snprintf(command, sizeof command, "rm -rf '%s'", r->dir);
    assert_int_equal(system(command), 0);
    free(r);
    return 0;
}

static struct enrol_token token_of(struct room *r, bool another, char path[700])
{
    struct err e = ERR_INIT;
    struct enrol_token t;
    assert_ok(enrol_make_token(r->run, JOB, &r->spec, 0, another, path, &e));
    assert_ok(enrol_read_token(path, r->visitor, &t, &e));
    return t;
}

static bool visitor_has(const struct room *r, const char *name)
{
    char path[200];
    snprintf(path, sizeof path, "%s/%s", r->visitor, name);
    return access(path, F_OK) == 0;
}

static void a_token_is_good_once(void **state)
{
    struct room *r = *state;
    struct err e = ERR_INIT;
    char path[700];
    struct stat st;
    struct enrol_token t = token_of(r, true, path);
    assert_true(stat(path, &st) == 0 && (st.st_mode & 0777) == 0600);
    assert_string_equal(t.site, SITE);
    t.secret[3] = t.secret[3] == 'a' ? 'b' : 'a';
    assert_int_equal(enrol_spend(r->run, SITE, t.secret, &e), ERR_DENIED);
    assert_non_null(strstr(e.text, "not the newest token"));
    assert_int_equal(enrol_spend(r->run, SITE, "", &e), ERR_DENIED);
    t = token_of(r, false, path);
    assert_ok(enrol_spend(r->run, SITE, t.secret, &e));
    assert_int_equal(enrol_spend(r->run, SITE, t.secret, &e), ERR_DENIED);
    assert_non_null(strstr(e.text, "has already been used"));
}

/* A run that Slurm requeues, or a person resumes: the token that was carried to the other cluster
 * is still its site's. */
static void a_start_keeps_the_token_that_nobody_has_used(void **state)
{
    struct room *r = *state;
    struct err e = ERR_INIT;
    char path[700];
    struct enrol_token carried = token_of(r, false, path), again = token_of(r, false, path);
    assert_string_equal(again.secret, carried.secret);
    struct enrol_token other = token_of(r, true, path);
    assert_string_not_equal(other.secret, carried.secret);
    assert_int_equal(enrol_spend(r->run, SITE, carried.secret, &e), ERR_DENIED);
    assert_ok(enrol_spend(r->run, SITE, other.secret, &e));
    assert_string_not_equal(token_of(r, false, path).secret, other.secret);
}

static void a_token_that_is_cut_off_is_none(void **state)
{
    struct room *r = *state;
    struct err e = ERR_INIT;
    struct enrol_token t;
    char path[700];
    void *bytes;
    size_t size;
    token_of(r, true, path);
    assert_ok(fs_read_file(&fs_real, path, 1 << 20, &bytes, &size, &e));
    for (size_t cut = 2; cut <= size; cut += 13) {
        assert_ok(fs_publish_file(&fs_real, path, bytes, size - cut, &e));
        if (enrol_read_token(path, r->visitor, &t, &e) != ERR_USAGE)
            fail_msg("%zu of %zu bytes of a token are taken for one", size - cut, size);
    }
    free(bytes);
}

static void what_is_cut_off_leaves_nothing(void **state)
{
    struct room *r = *state;
    struct err e = ERR_INIT;
    void *image;
    size_t size;
    assert_ok(enrol_pack(r->run, SITE, (struct bytes){0}, &r->certificates, &image, &size, &e));
    assert_null(memmem(image, size, "PRIVATE KEY", 11));
    for (size_t n = 0; n < size; n += 7)
        assert_int_equal(enrol_unpack(r->visitor, SITE, image, n, &e), ERR_CORRUPT);
    assert_false(visitor_has(r, "spec.yaml") || visitor_has(r, "state/tls/agent-edge.pem"));
    assert_ok(enrol_unpack(r->visitor, SITE, image, size, &e));
    assert_true(visitor_has(r, "state/job") && visitor_has(r, "state/tls/agent-edge.pem"));
    free(image);
}

/* The next try asks again, with another token, and takes no half folder for a whole one. */
static void what_cannot_be_written_is_no_enrolment(void **state)
{
    struct room *r = *state;
    struct err e = ERR_INIT;
    void *image;
    size_t size;
    char in_the_way[200];
    snprintf(in_the_way, sizeof in_the_way, "%s/state/tls/export-edge.pem", r->visitor);
    assert_int_equal(mkdir(in_the_way, 0700), 0);
    assert_ok(enrol_pack(r->run, SITE, (struct bytes){0}, &r->certificates, &image, &size, &e));
    assert_true(enrol_unpack(r->visitor, SITE, image, size, &e) < 0);
    assert_false(visitor_has(r, "state/job"));
    assert_int_equal(rmdir(in_the_way), 0);
    assert_ok(enrol_unpack(r->visitor, SITE, image, size, &e));
    assert_true(visitor_has(r, "state/job"));
    free(image);
}

/* So a site that an earlier release has enrolled keeps its overrides. */
static void configuration_files_leave_the_rest_as_it_was(void **state)
{
    struct room *r = *state;
    struct err e = ERR_INIT;
    static struct job_spec spec = {.mode = MODE_SCRIPT};
    void *image;
    size_t size;
    char path[200];
    snprintf(path, sizeof path, "%s/a.json", r->run);
    assert_ok(fs_write_file(&fs_real, path, "{}", 2, &e));
    spec.worker = (struct job_worker){
        .program = "sh", .folder = r->run, .arg_count = 1, .args = (const char *[]){"a.json"}};
    struct worker_files f;
    assert_ok(worker_pack(&spec, &f, &e));
    assert_ok(enrol_pack(r->run, SITE, (struct bytes){f.code, f.code_bytes}, &r->certificates,
                         &image, &size, &e));
    const size_t before = size;
    assert_ok(enrol_take_configuration(r->visitor, &(struct bytes){image, size - 1}, &e));
    assert_false(visitor_has(r, ENROL_CONFIGURATION_FILE));
    assert_ok(enrol_take_configuration(r->visitor, &(struct bytes){image, size}, &e));
    assert_true(visitor_has(r, ENROL_CONFIGURATION_FILE)); /* so the last file can be named too */
    snprintf(path, sizeof path, "%s/" ENROL_CONFIGURATION_FILE, r->visitor);
    assert_ok(unlink(path));
    enrol_add_configuration((struct bytes){f.configuration, f.configuration_bytes}, &image, &size);
    worker_files_free(&f);
    for (size_t n = 0; n <= size; n++) {
        struct bytes rest = {image, n};
        assert_ok(enrol_take_configuration(r->visitor, &rest, &e));
        assert_int_equal(rest.size, n < before + sizeof(uint32_t) ? n : before);
    }
    assert_true(visitor_has(r, ENROL_CONFIGURATION_FILE));
    free(image);
}

#define T(f) cmocka_unit_test_setup_teardown(f, set_up, tear_down)
int main(void)
{
    const struct CMUnitTest tests[] = {
        T(a_token_is_good_once),
        T(a_start_keeps_the_token_that_nobody_has_used),
        T(a_token_that_is_cut_off_is_none),
        T(what_is_cut_off_leaves_nothing),
        T(configuration_files_leave_the_rest_as_it_was),
        T(what_cannot_be_written_is_no_enrolment),
    };
    return cmocka_run_group_tests_name("enrol", tests, NULL, NULL);
}
