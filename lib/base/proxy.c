#include "lib/base/proxy.h"

#include <arpa/inet.h>
#include <ctype.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

#include "lib/base/base.h"

#define DIGITS "0123456789"
#define LETTERS "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
#define SCHEME "http://"
#define STATUS_FORM "HTTP/1.0 000" /* 0: any digit */

static bool is_host(const char *text)
{
    return *text && !text[strspn(text, LETTERS DIGITS ".-_:")];
}

/* Splits HOST, HOST:PORT, [HOST]:PORT, or an IPv6 address alone. port: "" if the text has none. */
static bool split(const char *text, size_t size, char host[HOST_BYTES], char port[8])
{
    const char *end = text + size, *colon = memrchr(text, ':', size);
    bool has_port = colon && (memchr(text, ':', size) == colon || colon[-1] == ']');
    size_t length = has_port ? (size_t)(colon - text) : size;
    size_t digits = has_port ? (size_t)(end - colon) - 1 : 0;
    size_t bracket = length >= 2 && text[0] == '[' && text[length - 1] == ']';
    if (length >= HOST_BYTES || digits > 5)
        return false;
    snprintf(host, HOST_BYTES, "%.*s", (int)(length - (2 * bracket)), text + bracket);
    snprintf(port, 8, "%.*s", (int)digits, end - digits);
    return is_host(host) && strspn(port, DIGITS) == digits && strtol(port, NULL, 10) <= UINT16_MAX;
}

/* ---- the URL ---- */
static bool take_credentials(const char *at, const char *end, struct proxy *out)
{
    if (end - at >= PROXY_CREDENTIALS_MAX)
        return false;
    bool has_password = memchr(at, ':', (size_t)(end - at)) != NULL;
    while (at < end) {
        char byte = *at++;
        if (byte == '%' && end - at >= 2 && isxdigit((unsigned char)at[0]) &&
            isxdigit((unsigned char)at[1])) {
            byte = (char)strtol((const char[]){at[0], at[1], '\0'}, NULL, 16);
            at += 2;
        }
        out->credentials[out->credentials_size++] = byte;
    }
    if (!has_password)
        out->credentials[out->credentials_size++] = ':';
    return true;
}

int proxy_parse(const char *url, struct proxy *out, struct err *err)
{
    *out = (struct proxy){0};
    if (strncasecmp(url, SCHEME, strlen(SCHEME)) == 0)
        url += strlen(SCHEME);
    else if (strncmp(url + strspn(url, LETTERS DIGITS), "://", 3) == 0)
        return err_set(err, ERR_USAGE,
                       "https_proxy names a kind of proxy that Viaduct cannot use; it needs one "
                       "whose URL begins with " SCHEME);
    /* The last one, because people forget to escape a password. */
    const char *sign = strrchr(url, '@'), *place = sign ? sign + 1 : url;
    size_t size = strcspn(place, "/");
    if ((sign && !take_credentials(url, sign, out)) || strlen(place + size) > 1 ||
        !split(place, size, out->host, out->port))
        return err_set(err, ERR_USAGE,
                       "https_proxy is not of the form " SCHEME "[USER:PASSWORD@]HOST:PORT");
    if (!out->port[0])
        snprintf(out->port, sizeof out->port, "80");
    return 0;
}

/* ---- no_proxy ---- */
static bool is_in_network(const char *host, const char *network, const char *bits_text)
{
    uint8_t a[16], b[16];
    int family = strchr(host, ':') ? AF_INET6 : AF_INET;
    unsigned long all = family == AF_INET ? 32 : 128;
    unsigned long bits = bits_text ? strtoul(bits_text, NULL, 10) : all;
    if (bits > all || inet_pton(family, host, a) != 1 || inet_pton(family, network, b) != 1)
        return false;
    for (unsigned i = 0; i < bits; i++)
        if ((a[i / 8] ^ b[i / 8]) & 0x80U >> i % 8)
            return false;
    return true;
}

static bool is_in_domain(const char *host, const char *domain)
{
    size_t all = strlen(host), own = strlen(domain);
    return own <= all && strcasecmp(host + all - own, domain) == 0 &&
           (own == all || host[all - own - 1] == '.');
}

static bool matches(const char *entry, size_t size, const char *host, const char *port)
{
    char name[HOST_BYTES], only_port[8];
    const char *slash = memchr(entry, '/', size), *end = slash ? slash : entry + size;
    if (size == 1 && *entry == '*')
        return true;
    entry += strspn(entry, "*.");
    if (!split(entry, (size_t)(end - entry), name, only_port) ||
        (*only_port && strcmp(only_port, port) != 0))
        return false;
    if (slash)
        return isdigit((unsigned char)slash[1]) && is_in_network(host, name, slash + 1);
    return is_in_network(host, name, NULL) || is_in_domain(host, name);
}

bool proxy_is_excluded(const char *list, const char *host, const char *port)
{
    for (size_t size; *(list += strspn(list, ", ")); list += size) {
        size = strcspn(list, ", ");
        if (matches(list, size, host, port))
            return true;
    }
    return false;
}

/* ---- the environment ---- */
static const char *variable(const char *name, const char *other_name)
{
    const char *value = getenv(name);
    if (!value || !*value)
        value = getenv(other_name);
    return value && *value ? value : NULL;
}

const char *proxy_url(void)
{
    return variable("https_proxy", "HTTPS_PROXY");
}

bool proxy_serves(const char *host_port)
{
    char host[HOST_BYTES], port[8];
    const char *excluded = variable("no_proxy", "NO_PROXY");
    return proxy_url() && split(host_port, strcspn(host_port, ",/"), host, port) &&
           !host_is_this_one(host) && !(excluded && proxy_is_excluded(excluded, host, port));
}

/* ---- the dialogue ---- */
size_t proxy_request(const struct proxy *p, const char *host, const char *port,
                     char out[PROXY_REQUEST_BYTES])
{
    static_assert((2 * ADDRESS_BYTES) + (PROXY_CREDENTIALS_MAX / 3 * 4) + 100 < PROXY_REQUEST_BYTES,
                  "any request fits");
    char target[ADDRESS_BYTES];
    if (!is_host(host) || !host_join("", host, port, target, sizeof target))
        return 0;
    size_t n =
        (size_t)snprintf(out, PROXY_REQUEST_BYTES, "CONNECT %s HTTP/1.1\r\nHost: %s\r\n%s", target,
                         target, p->credentials_size ? "Proxy-Authorization: Basic " : "");
    n += base64_of(p->credentials, p->credentials_size, out + n);
    return n + (size_t)snprintf(out + n, PROXY_REQUEST_BYTES - n, "%s\r\n",
                                p->credentials_size ? "\r\n" : "");
}

static size_t head_size(const char *bytes, size_t size)
{
    for (size_t i = 2; i < size; i++)
        if (bytes[i] == '\n' && bytes[i - (bytes[i - 1] == '\r' ? 2 : 1)] == '\n')
            return i + 1;
    return 0;
}

/* Returns the status in an answer's first line, 0 if more bytes must come, or ERR_CORRUPT. */
static int status_of(const char *bytes, size_t size)
{
    const size_t form = strlen(STATUS_FORM);
    for (size_t i = 0; i < MIN(size, form); i++)
        if (STATUS_FORM[i] == '0' ? !isdigit((unsigned char)bytes[i]) : bytes[i] != STATUS_FORM[i])
            return ERR_CORRUPT;
    if (size <= form)
        return 0;
    if (!isspace((unsigned char)bytes[form]))
        return ERR_CORRUPT;
    int status = (int)strtol(bytes + form - 3, NULL, 10);
    return status < 100 || status == 101 ? ERR_CORRUPT : status; /* 101: HTTP ends here */
}

int proxy_answer(const char *bytes, size_t size)
{
    const size_t seen = MIN(size, (size_t)PROXY_ANSWER_MAX);
    for (size_t at = 0;;) {
        int status = status_of(bytes + at, seen - at);
        if (status < 0 || status >= 300) /* the rest is a page for browsers */
            return status;
        size_t head = status ? head_size(bytes + at, seen - at) : 0;
        if (!head)
            return size < PROXY_ANSWER_MAX ? 0 : ERR_CORRUPT;
        at += head;
        if (status >= 200)                            /* else the final answer follows */
            return at == size ? status : ERR_CORRUPT; /* a TLS server never sends first */
    }
}
