/* NCCL would guess its network, and may take a bridge, or a link outside the site's VPN. It reads
 * the variable once per process, so the launcher sets it. */
#include <ifaddrs.h>
#include <netdb.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "jobs/launch/launch.h"

#define VARIABLE "NCCL_SOCKET_IFNAME"

static bool same_address(const struct sockaddr *a, const struct sockaddr *b)
{
    if (!a || a->sa_family != b->sa_family)
        return false;
    if (a->sa_family == AF_INET)
        return ((const struct sockaddr_in *)(const void *)a)->sin_addr.s_addr ==
               ((const struct sockaddr_in *)(const void *)b)->sin_addr.s_addr;
    return a->sa_family == AF_INET6 &&
           IN6_ARE_ADDR_EQUAL(&((const struct sockaddr_in6 *)(const void *)a)->sin6_addr,
                              &((const struct sockaddr_in6 *)(const void *)b)->sin6_addr);
}

static bool variable_for(const char *host_address, char out[INTERFACE_VARIABLE_BYTES])
{
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *addresses;
    struct ifaddrs *interfaces;
    char host[256];
    bool found = false;
    host_address += *host_address == '[';
    snprintf(host, sizeof host, "%.*s", (int)strcspn(host_address, "]"), host_address);
    if (getaddrinfo(host, NULL, &hints, &addresses) != 0)
        return false;
    if (getifaddrs(&interfaces) == 0) {
        for (const struct addrinfo *a = addresses; a && !found; a = a->ai_next)
            for (const struct ifaddrs *i = interfaces; i && !found; i = i->ifa_next)
                if (same_address(i->ifa_addr, a->ai_addr)) /* "=" asks for exactly this name */
                    found =
                        snprintf(out, INTERFACE_VARIABLE_BYTES, VARIABLE "==%s", i->ifa_name) > 0;
        freeifaddrs(interfaces);
    }
    freeaddrinfo(addresses);
    return found;
}

bool nccl_interface_variable(const struct launch *what, char out[INTERFACE_VARIABLE_BYTES])
{
    const struct launch_variables *v = &what->tell;
    if (!v->host_index.set || getenv(VARIABLE))
        return false;
    for (const char *const *t = what->env; t && *t; t++)
        if (strncmp(*t, VARIABLE "=", sizeof VARIABLE) == 0)
            return false;
    const char *address = v->host_address ? v->host_address : launch_variables_read().host_address;
    if (v->host_index.value < 0) /* the site's only node */
        address = STORE_LOOPBACK;
    return address && variable_for(address, out);
}
