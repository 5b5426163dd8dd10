/* The run's certificates: made once, renewed in time, valid on hosts whose clocks differ. */
#include <openssl/pem.h>
#include <signal.h>
#include <sys/stat.h>

#include "tests/unit/net/link_bench.h"

static void identities(void **state)
{
    struct bench *b = *state;
    struct err e = ERR_INIT;
    struct stat before, after;
    struct identity *i;
    char path[160];
    static const char *const files[] = {"ca.pem", "ca.key", "worker-here.pem", "worker-here.key"};
    for (unsigned k = 0; k < ARRAY_LEN(files); k++) {
        snprintf(path, sizeof path, "%s/%s", b->tls, files[k]);
        assert_int_equal(stat(path, &before), 0);
        assert_int_equal(before.st_mode & 0777, 0600);
        assert_ok(identity_make_ca(b->tls, "job-a", &e));
        assert_ok(identity_issue(b->tls, "job-a", "here", ROLE_WORKER, &e));
        assert_int_equal(stat(path, &after), 0);
        assert_int_equal(before.st_ino, after.st_ino); /* kept */
    }
    assert_int_equal(stat(b->tls, &after), 0);
    assert_int_equal(after.st_mode & 0777, 0700);
    assert_int_equal(truncate(path, 10), 0); /* the worker's key: made anew */
    assert_int_equal(identity_load(b->tls, "here", ROLE_WORKER, &i, &e), ERR_FAILED);
    assert_ok(identity_issue(b->tls, "job-a", "here", ROLE_WORKER, &e));
    assert_ok(identity_load(b->tls, "here", ROLE_WORKER, &i, &e));
    identity_free(i);
    assert_int_equal(identity_load(b->tls, "there", ROLE_WORKER, &i, &e), ERR_NOT_FOUND);
    assert_int_equal(identity_issue(b->tls, "job-a", "../x", ROLE_WORKER, &e), ERR_USAGE);
    assert_int_equal(identity_issue(b->dir, "job-a", "here", ROLE_WORKER, &e), ERR_NOT_FOUND);
}

static X509 *read_certificate(const char *path)
{
    FILE *f = fopen(path, "re");
    assert_non_null(f);
    X509 *cert = PEM_read_X509(f, NULL, NULL, NULL);
    assert_non_null(cert);
    fclose(f);
    return cert;
}

static int days_left(const char *path)
{
    int days, seconds;
    X509 *cert = read_certificate(path);
    assert_int_equal(ASN1_TIME_diff(&days, &seconds, NULL, X509_get0_notAfter(cert)), 1);
    X509_free(cert);
    return days;
}

/* The authority itself signs it again with another beginning or end. */
static void sign_again(const struct bench *b, const char *path, ASN1_TIME *(*which)(const X509 *),
                       long days)
{
    char key[128];
    snprintf(key, sizeof key, "%s/ca.key", b->tls);
    FILE *f = fopen(key, "re");
    assert_non_null(f);
    EVP_PKEY *ca = PEM_read_PrivateKey(f, NULL, NULL, NULL);
    fclose(f);
    X509 *cert = read_certificate(path);
    assert_true(X509_gmtime_adj(which(cert), days * 86400) &&
                X509_sign(cert, ca, EVP_sha256()) > 0);
    f = fopen(path, "we");
    assert_true(f && PEM_write_X509(f, cert));
    fclose(f);
    X509_free(cert);
    EVP_PKEY_free(ca);
}

static void ends_in(const struct bench *b, const char *path, long days)
{
    sign_again(b, path, X509_getm_notAfter, days);
}

/* What this host takes for the time; the libraries ask here. */
static time_t skew;

__attribute__((visibility("default"))) time_t time(time_t *out)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (out)
        *out = now.tv_sec + skew;
    return now.tv_sec + skew;
}

/* A host may come whose clock is behind by any time, as with a dead battery; one that is years
 * ahead is told what is wrong. */
static void clocks_that_differ(void **state)
{
    struct bench *b = *state;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    static const long behind[] = {-20 * 3600l, -3 * 86400l, -20 * 365 * 86400l};
    for (unsigned i = 0; i < ARRAY_LEN(behind); i++) {
        skew = behind[i];
        b->dialer = (struct side){.b = b};
        b->server = (struct side){.b = b};
        exchange(b, true);
        listener_close(b->listener);
    }
    skew = 3 * 365 * 86400l;
    b->dialer = (struct side){.b = b};
    b->server = (struct side){.b = b};
    refused(b, true, b->worker, b->ps, &h);
    assert_non_null(strstr(b->dialer.why.text, "the clock of this host (20"));
    listener_close(b->listener);
    skew = 0;
}

/* A run that is resumed after its clock was set back finds its authority and certificates in the
 * future. */
static void certificates_of_the_future(void **state)
{
    struct bench *b = *state;
    struct err e = ERR_INIT;
    static const char *const files[] = {"ca", "worker-here"};
    char path[160];
    for (unsigned i = 0; i < ARRAY_LEN(files); i++) {
        snprintf(path, sizeof path, "%s/%s.pem", b->tls, files[i]);
        sign_again(b, path, X509_getm_notBefore, 3);
    }
    assert_ok(identity_make_ca(b->tls, "job-a", &e));
    assert_ok(identity_issue(b->tls, "job-a", "here", ROLE_WORKER, &e));
    identity_free(b->worker);
    assert_ok(identity_load(b->tls, "here", ROLE_WORKER, &b->worker, &e));
    /* with one that was issued before: the key of the authority is the same */
    exchange(b, true);
    listener_close(b->listener);
}

static void certificates_live_a_week(void **state)
{
    struct bench *b = *state;
    struct err e = ERR_INIT;
    char path[160];
    snprintf(path, sizeof path, "%s/ca.pem", b->tls);
    assert_true(days_left(path) > 10 * 365);
    snprintf(path, sizeof path, "%s/worker-here.pem", b->tls);
    const struct key_facts first = identity_facts(b->tls, "here", ROLE_WORKER);
    static const long due[] = {-30, 4, 700}; /* the last: of an earlier release */
    for (unsigned i = 0; i < ARRAY_LEN(due); i++) {
        ends_in(b, path, due[i]);
        assert_ok(identity_issue(b->tls, "job-a", "here", ROLE_WORKER, &e));
        assert_in_range(days_left(path), 6, 7);
    }
    const struct key_facts last = identity_facts(b->tls, "here", ROLE_WORKER);
    assert_string_equal(first.id, last.id);
    ends_in(b, path, 5);
    assert_ok(identity_issue(b->tls, "job-a", "here", ROLE_WORKER, &e));
    assert_true(days_left(path) <= 5); /* kept */
}

/* The server's stays expired, as it looks to a machine whose clock is ahead. */
static void a_loaded_identity_follows_its_renewal(void **state)
{
    struct bench *b = *state;
    struct err e = ERR_INIT;
    skew = 30 * 86400l;
    assert_ok(identity_issue(b->tls, "job-a", "here", ROLE_WORKER, &e));
    exchange(b, true);
    listener_close(b->listener);
    skew = 0;
}

static void a_damaged_request_is_not_signed(void **state)
{
    struct bench *b = *state;
    struct err e = ERR_INIT;
    struct pem request, pems;
    struct key_facts key;
    assert_ok(identity_request(b->strange, &request, &e));
    const struct bytes sent = {request.text, request.size};
    assert_ok(identity_sign(b->tls, "job-a", "edge", sent, &pems, &key, &e));
    char *in_signature = strstr(request.text, "-----END") - 12;
    in_signature -= *in_signature == '\n';
    *in_signature = *in_signature == 'A' ? 'B' : 'A';
    assert_int_equal(identity_sign(b->tls, "job-a", "edge", sent, &pems, &key, &e), ERR_DENIED);
}

#define T(f) cmocka_unit_test_setup_teardown(f, set_up, tear_down)
int main(void)
{
    const struct CMUnitTest tests[] = {
        T(identities),
        T(certificates_live_a_week),
        T(a_loaded_identity_follows_its_renewal),
        T(a_damaged_request_is_not_signed),
        T(clocks_that_differ),
        T(certificates_of_the_future),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
