#include "base/routes.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/base.h"
#include "base/fs.h"

#define LIST_FILE "%s/state/routes"
#define CHOSEN_FILE "%s/state/coordinator.addr"
#define GATEWAY "gateway" /* a line of that file: GATEWAY:SITE:HOST:PORT */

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
    if (routes_count(list) > 1)
        TRY(fs_publish_file(&fs_real, path, list, strlen(list), err));
    else
        unlink(path);
    routes_pick(list, index, address);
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
    for (unsigned i = routes_count(list); i-- > 0;) {
        routes_pick(list, i, address);
        *index = strcmp(address, chosen) == 0 ? i : *index;
    }
}

int routes_choose(const struct rundir *r, const char *address, unsigned site, struct err *err)
{
    char path[PATH_MAX + 64], text[(2 * ADDRESS_BYTES) + 32];
    const char *host_port = address + strlen("tls:");
    snprintf(text, sizeof text, "%s\n" GATEWAY ":%u:%.*s\n", address, site,
             (int)strcspn(host_port, "/"), host_port);
    snprintf(path, sizeof path, CHOSEN_FILE, r->path);
    return fs_publish_file(&fs_real, path, text, strlen(text), err);
}

void routes_to_site(const struct rundir *r, unsigned site, const char *address,
                    char out[ADDRESS_BYTES])
{
    char line[ADDRESS_BYTES], start[32];
    struct err none = ERR_INIT;
    const char *name = strncmp(address, "tls:", strlen("tls:")) == 0 ? strchr(address, '/') : NULL;
    size_t length = (size_t)snprintf(start, sizeof start, GATEWAY ":%u:", site);
    bool leads = r && name && rundir_coordinator(r, GATEWAY, line, &none) == 0 &&
                 strncmp(line, start, length) == 0;
    if (!leads || snprintf(out, ADDRESS_BYTES, "tls:%s%s", line + length, name) >= ADDRESS_BYTES)
        snprintf(out, ADDRESS_BYTES, "%s", address);
}
