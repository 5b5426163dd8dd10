#include "lib/net/rdma_choice.h"

#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/net/net.h"

#define VALID_MS 60000 /* a scan is slow, and many links open at once */

static const char *const fabric_names[] = {[FABRIC_ROCE1] = "RoCE v1",
                                           [FABRIC_ROCE2_IPV6] = "RoCE v2 over IPv6",
                                           [FABRIC_ROCE2_IPV4] = "RoCE v2 over IPv4",
                                           [FABRIC_INFINIBAND] = "InfiniBand"};

void rdma_port_text(const struct verbs_port *p, char out[RDMA_PORT_TEXT_BYTES])
{
    snprintf(out, RDMA_PORT_TEXT_BYTES, "%s:%u:%u (%s)", p->device, p->number, p->gid_index,
             fabric_names[p->address.fabric]);
}

void rdma_choice_init(struct rdma_choice *c)
{
    const char *setting = getenv("VIADUCT_RDMA"), *nearest = getenv("VIADUCT_NIC");
    snprintf(c->setting, sizeof c->setting, "%s", setting && *setting ? setting : "auto");
    snprintf(c->nearest, sizeof c->nearest, "%s", nearest ? nearest : "");
    c->valid_until_ms = 0;
}

/* The setting is "auto", or the first fields of DEVICE:PORT:GID. */
static bool allowed(const char *setting, const struct verbs_port *p)
{
    char text[RDMA_PORT_TEXT_BYTES];
    size_t n = strlen(setting);
    rdma_port_text(p, text);
    return strcmp(setting, "auto") == 0 ||
           (strncmp(text, setting, n) == 0 && (text[n] == ':' || text[n] == ' '));
}

static int find_allowed(struct rdma_choice *c, struct err *err)
{
    if (strcmp(c->setting, "off") == 0)
        return err_set(err, ERR_NOT_FOUND, "VIADUCT_RDMA is off");
    int found = verbs_ports(c->port, err), count = 0;
    if (found < 0 && strcmp(c->setting, "auto") != 0) {
        err->code = ERR_USAGE;
        return err_wrap(err, "VIADUCT_RDMA=%s", c->setting);
    }
    TRY(found);
    for (int i = 0; i < found; i++)
        if (allowed(c->setting, &c->port[i]))
            c->port[count++] = c->port[i];
    if (count == 0)
        return err_set(err, ERR_USAGE,
                       "VIADUCT_RDMA=%s matches no active port; write auto, off or "
                       "DEVICE[:PORT[:GID]], such as %s:%u",
                       c->setting, c->port[0].device, c->port[0].number);
    return count;
}

/* The GID of RoCE is an IP address. */
static bool gid_is(const uint8_t gid[16], const char *host)
{
    uint8_t ip[16] = {[10] = 0xff, [11] = 0xff};
    return (inet_pton(AF_INET, host, ip + 12) == 1 || inet_pton(AF_INET6, host, ip) == 1) &&
           memcmp(ip, gid, sizeof ip) == 0;
}

/* Whether both seem to lie in one subnet. A GID has no netmask, so this assumes /24 or /64. */
static bool same_subnet(const struct rdma_address *a, const struct rdma_address *b)
{
    return memcmp(a->gid, b->gid, a->fabric == FABRIC_ROCE2_IPV4 ? 15 : 8) == 0;
}

static unsigned score(const struct rdma_choice *c, const struct verbs_port *p, const char *own_host,
                      const struct rdma_address *peer)
{
    const struct rdma_address *a = &p->address;
    bool link_local = a->gid[0] == 0xfe && a->gid[1] == 0x80;
    /* The most important comes first. The subnets of a multi-rail cluster are often separate. */
    const bool merits[] = {peer && same_subnet(a, peer), !link_local,
                           strcmp(p->device, c->nearest) == 0, gid_is(a->gid, own_host)};
    unsigned sum = a->fabric;
    for (unsigned i = 0; i < ARRAY_LEN(merits); i++)
        sum = 2 * sum + merits[i];
    return sum;
}

int rdma_choose(struct rdma_choice *c, const char *own_host, const struct rdma_address *peer,
                struct verbs_port *out, struct err *err)
{
    const struct verbs_port *best = NULL;
    if (clock_now_ms() >= c->valid_until_ms) {
        c->count = find_allowed(c, &c->why);
        c->valid_until_ms = clock_now_ms() + VALID_MS;
    }
    if (c->count < 0)
        return *err = c->why, err->code;
    for (const struct verbs_port *p = c->port; p < c->port + c->count; p++)
        if ((!peer || peer->fabric == p->address.fabric) &&
            (!best || score(c, p, own_host, peer) > score(c, best, own_host, peer)))
            best = p;
    if (!best)
        return err_set(err, ERR_FAILED,
                       "only one end has %s; select a common fabric with VIADUCT_RDMA",
                       fabric_names[peer->fabric]);
    *out = *best;
    return 0;
}

void rdma_choice_pause(struct rdma_choice *c, const struct err *why)
{
    c->why = *why;
    c->count = err_wrap(&c->why, "an earlier attempt");
    c->valid_until_ms = clock_now_ms() + VALID_MS;
}

int net_rdma_check(char *port_text, size_t size, struct err *err)
{
    struct rdma_choice choice;
    struct verbs_port port;
    struct verbs_qp *q;
    struct rdma_endpoint own;
    char text[RDMA_PORT_TEXT_BYTES];
    rdma_choice_init(&choice);
    TRY(rdma_choose(&choice, "", NULL, &port, err));
    rdma_port_text(&port, text);
    if (verbs_open(&port, &q, &own, err) < 0)
        return err_wrap(err, "%s", text);
    verbs_close(q);
    snprintf(port_text, size, "%s", text);
    return 0;
}
