/* The variables that name a proxy, the request, and the decoder of the answer. */
#include <stdio.h>
#include <stdlib.h>

#include "lib/base/base.h"
#include "lib/base/proxy.h"
#include "tests/unit/unit.h"

static void expect_request(const char *url, const char *host, const char *port, const char *more)
{
    struct proxy p;
    struct err e = ERR_INIT;
    char request[PROXY_REQUEST_BYTES], wanted[200];
    assert_ok(proxy_parse(url, &p, &e));
    assert_string_equal(p.host, host);
    assert_string_equal(p.port, port);
    snprintf(wanted, sizeof wanted,
             "CONNECT [fd00::1]:7 HTTP/1.1\r\nHost: [fd00::1]:7\r\n%s%s%s\r\n",
             *more ? "Proxy-Authorization: Basic " : "", more, *more ? "\r\n" : "");
    assert_int_equal(proxy_request(&p, "fd00::1", "7", request), strlen(wanted));
    assert_string_equal(request, wanted);
    assert_int_equal(proxy_request(&p, "a\r\nb", "7", request), 0);
}

static void urls_give_the_place_and_the_credentials(void **state)
{
    (void)state;
    expect_request("p.example:3128", "p.example", "3128", "");
    expect_request("HTTP://[fd00::2]:8/", "fd00::2", "8", "");
    expect_request("http://a@p", "p", "80", "YTo=");
    expect_request("http://a:b@p:1", "p", "1", "YTpi");
    expect_request("http://a:%40%0a@p:1", "p", "1", "YTpACg==");
    expect_request("a:b/@%@p:1/", "p", "1", "YTpiL0Al");
}

static void errors_do_not_repeat_the_url(void **state)
{
    (void)state;
    static const char *const wrong[] = {"socks5://a:hidden@p:1", "https://a:hidden@p", "a:hidden",
                                        "http://a:hidden@",      "a:hidden@p:65536",   "p:1/hidden",
                                        "a:hidden@p q:1"};
    char long_url[PROXY_CREDENTIALS_MAX + 8];
    struct proxy p;
    struct err e = ERR_INIT;
    for (size_t i = 0; i < ARRAY_LEN(wrong); i++) {
        assert_int_equal(proxy_parse(wrong[i], &p, &e), ERR_USAGE);
        assert_null(strstr(e.text, "hidden"));
    }
    snprintf(long_url, sizeof long_url, "%0*d@p", PROXY_CREDENTIALS_MAX, 0);
    assert_int_equal(proxy_parse(long_url, &p, &e), ERR_USAGE);
    assert_ok(proxy_parse(long_url + 1, &p, &e));
}

static void no_proxy_names_domains_networks_and_ports(void **state)
{
    (void)state;
    const char *list =
        ".a.example, B.example,*.c.example:443,10.8.0.0/15,[fd00::1]:443,fe00::/9,/,";
    static const char *const in[] = {"a.example", "x.a.example", "x.b.example", "x.c.example",
                                     "10.9.3.4",  "fd00:0::1",   "fe7f::5"};
    static const char *const out[] = {"xa.example", "example", "10.10.0.1", "fd00::2", "fe80::5"};
    for (size_t i = 0; i < ARRAY_LEN(in); i++)
        assert_true(proxy_is_excluded(list, in[i], "443"));
    for (size_t i = 0; i < ARRAY_LEN(out); i++)
        assert_false(proxy_is_excluded(list, out[i], "443"));
    assert_false(proxy_is_excluded(list, "x.c.example", "7443"));
    assert_true(proxy_is_excluded("a, *", "b", "1"));
}

static void loopback_never_goes_to_a_proxy(void **state)
{
    (void)state;
    static const char *const own[] = {"localhost:1", "127.3.0.1:1/c", "[::1]:1,a:2",
                                      "0.0.0.0:1",   "127.1:1",       "[::ffff:127.0.0.1]:1"};
    assert_true(setenv("https_proxy", "", 1) == 0 && unsetenv("HTTPS_PROXY") == 0 &&
                unsetenv("no_proxy") == 0 && unsetenv("NO_PROXY") == 0);
    assert_false(proxy_serves("a:1"));
    assert_int_equal(setenv("HTTPS_PROXY", "p:1", 1), 0);
    assert_true(proxy_serves("a:1/c"));
    for (size_t i = 0; i < ARRAY_LEN(own); i++)
        assert_false(proxy_serves(own[i]));
    assert_int_equal(setenv("NO_PROXY", "a", 1), 0);
    assert_false(proxy_serves("a:1/c"));
}

static int answer(const char *text)
{
    return proxy_answer(text, strlen(text));
}

static void an_answer_counts_when_it_is_whole(void **state)
{
    (void)state;
    const char *good = "HTTP/1.0 200 Connection established\r\nProxy-agent: a\r\n\r\n";
    static char endless[PROXY_ANSWER_MAX] = "HTTP/1.1 200 OK\r\n";
    for (size_t size = 0; size < strlen(good); size++)
        assert_int_equal(proxy_answer(good, size), 0);
    assert_int_equal(answer(good), 200);
    assert_int_equal(answer("HTTP/1.1 204\n\n"), 204);
    assert_int_equal(answer("HTTP/1.1 407 Proxy"), 407);
    assert_int_equal(answer("HTTP/1.1 200 OK\r\n\r\n<html>"), ERR_CORRUPT);
    assert_int_equal(answer("HTTP/1.1 2000 OK\r\n\r\n"), ERR_CORRUPT);
    assert_int_equal(answer("HTTP/1.1 000 OK\r\n\r\n"), ERR_CORRUPT);
    assert_int_equal(answer("SSH-"), ERR_CORRUPT);
    assert_int_equal(proxy_answer(endless, sizeof endless - 1), 0);
    assert_int_equal(proxy_answer(endless, sizeof endless), ERR_CORRUPT);
}

static void interim_answers_are_skipped(void **state)
{
    (void)state;
    static const char interim[] = "HTTP/1.1 100 Continue\r\n\r\n";
    const char *good =
        "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103\nLink: a\n\nHTTP/1.1 200 OK\r\n\r\n";
    static char endless[PROXY_ANSWER_MAX];
    for (size_t size = 0; size < strlen(good); size++)
        assert_int_equal(proxy_answer(good, size), 0);
    assert_int_equal(answer(good), 200);
    assert_int_equal(answer("HTTP/1.1 102\n\nHTTP/1.1 407 Proxy"), 407);
    assert_int_equal(answer("HTTP/1.1 100\n\n<html>"), ERR_CORRUPT);
    assert_int_equal(answer("HTTP/1.1 101 Switching\r\n\r\n"), ERR_CORRUPT);
    for (size_t i = 0; i < sizeof endless; i++)
        endless[i] = interim[i % strlen(interim)];
    assert_int_equal(proxy_answer(endless, sizeof endless), ERR_CORRUPT);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(urls_give_the_place_and_the_credentials),
                                       cmocka_unit_test(errors_do_not_repeat_the_url),
                                       cmocka_unit_test(no_proxy_names_domains_networks_and_ports),
                                       cmocka_unit_test(loopback_never_goes_to_a_proxy),
                                       cmocka_unit_test(an_answer_counts_when_it_is_whole),
                                       cmocka_unit_test(interim_answers_are_skipped)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
