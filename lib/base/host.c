#include "lib/base/host.h"

#include <arpa/inet.h>
#include <stdio.h>
#include <string.h>
#include <strings.h>

#include "lib/base/base.h"

bool host_is_everywhere(const char *host)
{
    static const char *const names[] = {"0.0.0.0", "[::]", "::", "*"};
    for (unsigned i = 0; i < ARRAY_LEN(names); i++) {
        size_t n = strlen(names[i]);
        if (strncmp(host, names[i], n) == 0 &&
            (host[n] == '\0' || (host[n] == ':' && names[i][0] != ':')))
            return true;
    }
    return false;
}

bool host_is_localhost(const char *host)
{
    size_t n = strlen(host);
    return strncasecmp(host, "localhost", 9) == 0 || strcasecmp(host, "ip6-localhost") == 0 ||
           strcasecmp(host, "ip6-loopback") == 0 ||
           (n > 10 && strcasecmp(host + n - 10, ".localhost") == 0);
}

bool host_is_this_one(const char *host)
{
    struct in_addr four;
    struct in6_addr six;
    if (inet_pton(AF_INET6, host, &six) == 1)
        return IN6_IS_ADDR_LOOPBACK(&six) || IN6_IS_ADDR_UNSPECIFIED(&six) ||
               (IN6_IS_ADDR_V4MAPPED(&six) && six.s6_addr[12] == 127);
    if (inet_aton(host, &four))
        return ntohl(four.s_addr) >> 24 == 127 || four.s_addr == 0;
    return host_is_localhost(host);
}

bool host_join(const char *prefix, const char *host, const char *port, char *out, size_t size)
{
    bool bare = strchr(host, ':') && host[0] != '[';
    return snprintf(out, size, bare ? "%s[%s]:%s" : "%s%s:%s", prefix, host, port) < (int)size;
}
