#include "lib/base/rundir/routes.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/files/fs.h"
#include "lib/base/proxy.h"

#define LIST_FILE "%s/state/routes"
#define CHOSEN_FILE "%s/state/coordinator.addr"
#define GATEWAY "gateway" /* a line of that file: GATEWAY:SITE:HOST:PORT */
#define PROXIED "proxied" /* PROXIED:SITE: is the own site, which uses the proxy for all others */

unsigned routes_count(const char *list)
{
    unsigned count = 1;
    for (const char *p = list; *p && *p != '/'; p++)
        count += *p == ',';
    return count;
}

void routes_pick(const char *list, unsigned index, char out[ADDRESS_BYTES])
{
    const char *name = list + strcspn(list, "/");
    for (index %= routes_count(list); index > 0; index--)
        list += strcspn(list, ",") + 1;
    snprintf(out, ADDRESS_BYTES, "tls:%.*s%s", (int)strcspn(list, ",/"), list, name);
}

/* Returns the number of ways, and writes the one with that index if it uses the proxy. */
static unsigned walk_ways(const char *list, unsigned index, char out[ADDRESS_BYTES])
{
    const char *name = list + strcspn(list, "/");
    unsigned ways = routes_count(list);
    for (const char *at = list; at < name; at += strcspn(at, ",/") + 1)
        if (proxy_serves(at) && ways++ == index)
            snprintf(out, ADDRESS_BYTES, "tls:" PROXY_MARK "%.*s%s", (int)strcspn(at, ",/"), at,
                     name);
    return ways;
}

unsigned routes_ways(const char *list)
{
    char unused[ADDRESS_BYTES];
    return walk_ways(list, 0, unused);
}

void routes_way(const char *list, unsigned index, char out[ADDRESS_BYTES])
{
    index %= routes_ways(list);
    routes_pick(list, index, out);
    walk_ways(list, index, out);
}

static bool has_host_and_port(const char *text, size_t length)
{
    const char *colon = memrchr(text, ':', length);
    size_t digits = colon ? strspn(colon + 1, "0123456789") : 0;
    return colon && colon > text && digits > 0 && colon + 1 + digits == text + length;
}

int routes_check(const char *list, struct err *err)
{
    unsigned count = routes_count(list);
    if (count == 1)
        return 0;
    if (strlen(list) >= ADDRESS_BYTES)
        return err_set(err, ERR_USAGE, "the addresses have more than %d characters together",
                       ADDRESS_BYTES - 1);
    if (!strchr(list, '/'))
        return err_set(err, ERR_USAGE,
                       "several addresses must lead to the gateway of the run. Set "
                       "coordinator.door in its spec, and write them as `viaduct token` prints "
                       "them: HOST:PORT,HOST:PORT/NAME");
    for (const char *at = list; count > 0; count--, at += strcspn(at, ",/") + 1)
        if (!has_host_and_port(at, strcspn(at, ",/")))
            return err_set(err, ERR_USAGE, "'%.*s' in the list of addresses is not HOST:PORT",
                           (int)strcspn(at, ",/"), at);
    return 0;
}

int routes_begin(const char *dir, const char *list, unsigned index, struct err *err)
{
    char path[PATH_MAX + 64], address[ADDRESS_BYTES], line[ADDRESS_BYTES + 1];
    snprintf(path, sizeof path, LIST_FILE, dir);
    TRY(fs_publish_file(&fs_real, path, list, strlen(list), err));
    routes_way(list, index, address);
    snprintf(line, sizeof line, "%s\n", address);
    snprintf(path, sizeof path, CHOSEN_FILE, dir);
    return fs_publish_file(&fs_real, path, line, strlen(line), err);
}

void routes_stored(const struct rundir *r, char list[ADDRESS_BYTES], unsigned *index)
{
    char path[PATH_MAX + 64], chosen[ADDRESS_BYTES] = "", address[ADDRESS_BYTES];
    struct err none = ERR_INIT;
    void *text = NULL;
    size_t size = 0;
    list[0] = '\0';
    *index = 0;
    snprintf(path, sizeof path, LIST_FILE, r->path);
    if (fs_read_file(&fs_real, path, ADDRESS_BYTES, &text, &size, &none) < 0)
        return;
    snprintf(list, ADDRESS_BYTES, "%s", (const char *)text);
    free(text);
    (void)rundir_coordinator(r, "tls", chosen, &none);
    for (unsigned i = routes_ways(list); i-- > 0;) {
        routes_way(list, i, address);
        *index = strcmp(address, chosen) == 0 ? i : *index;
    }
}

int routes_choose(const struct rundir *r, const char *way, struct routes_sites sites,
                  struct err *err)
{
    char path[PATH_MAX + 64], text[(2 * ADDRESS_BYTES) + 64];
    const char *host_port = way + strlen("tls:");
    size_t n = (size_t)snprintf(text, sizeof text, "%s\n", way);
    if (sites.gateway >= 0)
        n += (size_t)snprintf(text + n, sizeof text - n, GATEWAY ":%d:%.*s\n", sites.gateway,
                              (int)strcspn(host_port, "/"), host_port);
    if (strncmp(host_port, PROXY_MARK, strlen(PROXY_MARK)) == 0)
        snprintf(text + n, sizeof text - n, PROXIED ":%u:\n", sites.own);
    snprintf(path, sizeof path, CHOSEN_FILE, r->path);
    return fs_publish_file(&fs_real, path, text, strlen(text), err);
}

/* Finds the line of that kind. Returns what follows its site, and NULL if there is no line. */
static const char *find_line(const struct rundir *r, const char *kind, char line[ADDRESS_BYTES],
                             unsigned *site)
{
    char *rest = NULL;
    struct err none = ERR_INIT;
    if (rundir_coordinator(r, kind, line, &none) < 0)
        return NULL;
    *site = (unsigned)strtoul(line + strlen(kind) + 1, &rest, 10);
    return *rest == ':' ? rest + 1 : NULL;
}

void routes_to_site(const struct rundir *r, unsigned site, const char *address,
                    char out[ADDRESS_BYTES])
{
    char line[ADDRESS_BYTES];
    unsigned named = 0;
    int length = -1;
    if (r && strncmp(address, "tls:", strlen("tls:")) == 0) {
        const char *host_port = address + strlen("tls:"), *name = strchr(address, '/');
        const char *gateway = name ? find_line(r, GATEWAY, line, &named) : NULL;
        if (gateway && named == site)
            length = snprintf(out, ADDRESS_BYTES, "tls:%s%s", gateway, name);
        else if (proxy_serves(host_port) && find_line(r, PROXIED, line, &named) && named != site)
            length = snprintf(out, ADDRESS_BYTES, "tls:" PROXY_MARK "%s", host_port);
    }
    if (length < 0 || length >= ADDRESS_BYTES)
        snprintf(out, ADDRESS_BYTES, "%s", address);
}
