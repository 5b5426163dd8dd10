/* A proxy's answer; also the text of https_proxy and no_proxy. */
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/proxy.h"

static void as_variables(const char *text)
{
    struct proxy p;
    struct err err = ERR_INIT;
    char request[PROXY_REQUEST_BYTES];
    proxy_is_excluded(text, "a.example", "443");
    proxy_is_excluded(text, "10.1.2.3", "443");
    proxy_is_excluded(text, "fd00::1", "443");
    if (proxy_parse(text, &p, &err) < 0)
        return;
    size_t size = proxy_request(&p, p.host, p.port, request), lines = 0;
    CHECK(size > 0 && size == strlen(request));
    for (size_t i = 0; i < size; i++)
        lines += request[i] == '\n';
    CHECK(lines == (p.credentials_size ? 4U : 3U)); /* no text can add a line */
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    int whole = proxy_answer((const char *)data, size);
    int half = proxy_answer((const char *)data, size / 2);
    CHECK(whole == 0 || whole == ERR_CORRUPT || (whole >= 200 && whole <= 999));
    CHECK(whole != 0 || size < PROXY_ANSWER_MAX);
    CHECK(half == 0 || whole == (half / 100 == 2 ? ERR_CORRUPT : half));
    char *text = strndup((const char *)data, size);
    CHECK(text != NULL);
    as_variables(text);
    free(text);
    return 0;
}
