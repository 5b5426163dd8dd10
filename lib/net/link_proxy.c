/* How a link begins behind an HTTP proxy: it asks for a tunnel, and then starts TLS inside. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/proxy.h"
#include "lib/net/link_private.h"

struct link_proxy {
    char name[ADDRESS_BYTES]; /* HOST:PORT of the proxy */
    bool has_credentials;
    size_t request_size, sent, received;
    char request[PROXY_REQUEST_BYTES], answer[PROXY_ANSWER_MAX];
};

void link_proxy_drop(struct link *link)
{
    if (link->proxy)
        explicit_bzero(link->proxy->request, sizeof link->proxy->request);
    free(link->proxy);
    link->proxy = NULL;
}

static int prepare(struct link *link, struct address *to, struct proxy *is, struct err *err)
{
    const char *url = proxy_url();
    if (!url)
        return err_set(err, ERR_USAGE,
                       "this site reaches the run through a proxy, but this process has no "
                       "https_proxy; set that variable on all nodes of the site");
    TRY(proxy_parse(url, is, err));
    struct link_proxy *p = link->proxy = calloc(1, sizeof *p);
    if (!p)
        return err_set(err, ERR_NO_MEMORY, "no memory for a link");
    p->request_size = proxy_request(is, to->host, to->port, p->request);
    if (!p->request_size)
        return err_set(err, ERR_USAGE, "a proxy cannot connect to a host with this name");
    p->has_credentials = is->credentials_size > 0;
    host_join("", is->host, is->port, p->name, sizeof p->name);
    memcpy(to->host, is->host, sizeof to->host);
    memcpy(to->port, is->port, sizeof to->port);
    return 0;
}

int link_proxy_prepare(struct link *link, struct address *to, struct err *err)
{
    struct proxy is;
    link->proxy_refused = prepare(link, to, &is, err) < 0;
    explicit_bzero(&is, sizeof is);
    return link->proxy_refused ? (err->code = ERR_TEMPORARY) : 0;
}

/* Explains a proxy's status. Never ERR_DENIED, which would mean that the run refused this site. */
static int refusal(struct link *link, int status, struct err *err)
{
    link->proxy_refused = status < 500;
    if (status < 0)
        return err_set(err, ERR_TEMPORARY, "its answer is not that of an HTTP proxy");
    /* tinyproxy answers a wrong password with 401. */
    if ((status == 407 || status == 401) && link->proxy->has_credentials)
        return err_set(err, ERR_TEMPORARY,
                       "it refused the user name and password (status %d); correct them in "
                       "https_proxy. Viaduct supports only Basic authentication",
                       status);
    if (status == 407 || status == 401)
        return err_set(err, ERR_TEMPORARY,
                       "it needs a user name and password (status %d); set "
                       "https_proxy=http://USER:PASSWORD@%s",
                       status, link->proxy->name);
    if (link->proxy_refused)
        return err_set(err, ERR_TEMPORARY,
                       "it does not allow this connection (status %d). Many proxies allow only "
                       "port 443; put the run's gateway on that port, or ask the proxy's "
                       "administrator",
                       status);
    return err_set(err, ERR_TEMPORARY, "it cannot reach the run (status %d)", status);
}

int link_proxy_talk(struct link *link, struct err *err)
{
    struct link_proxy *p = link->proxy;
    if (p->sent < p->request_size) {
        const struct iovec rest = {p->request + p->sent, p->request_size - p->sent};
        ssize_t put = wire_send(&link->wire, &rest, 1, err);
        p->sent += (size_t)MAX(put, 0);
        link->blocked = p->sent < p->request_size;
        link_set_interest(link);
        return (int)MIN(put, 0);
    }
    ssize_t got =
        wire_recv(&link->wire, p->answer + p->received, sizeof p->answer - p->received, err);
    if (got <= 0)
        return (int)got;
    p->received += (size_t)got;
    int status = proxy_answer(p->answer, p->received);
    if (status / 100 == 2) {
        link_proxy_drop(link);
        return 1;
    }
    return status ? refusal(link, status, err) : 0;
}

void link_proxy_blame(const struct link *link, struct err *why)
{
    if (link->proxy && link->proxy->name[0] && why->code)
        err_wrap(why, "the proxy %s", link->proxy->name);
}

bool link_proxy_refused(const struct link *link)
{
    return link->proxy_refused;
}
