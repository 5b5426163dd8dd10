#include "lib/base/plugin.h"

#include <dlfcn.h>
#include <link.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* From the folder of the program or the library: a build tree; PREFIX/bin or PREFIX/lib; a folder
 * of libraries below PREFIX/lib. */
static const char *const places[] = {"", "/plugins", "/build/release/plugins", "/../lib/viaduct",
                                     "/../viaduct"};

/* The folder that this code lies in: the library's own in a trainer of somebody else's, which may
 * lie anywhere. */
static int own_folder(char *out, size_t size, struct err *err)
{
    struct link_map *map = NULL;
    Dl_info info;
    char *slash;
    if (dladdr1(places, &info, (void **)&map, RTLD_DL_LINKMAP) && map && map->l_name[0] == '/') {
        snprintf(out, size, "%s", map->l_name);
    } else {
        ssize_t n = readlink("/proc/self/exe", out, size - 1);
        out[n < 0 ? 0 : n] = '\0';
    }
    if (!(slash = strrchr(out, '/')))
        return err_set(err, ERR_FAILED,
                       "cannot find the folder of this program; set VIADUCT_PLUGINS to the folder "
                       "of the plugins");
    *slash = '\0';
    return 0;
}

static int find(const char *name, const char *needs, char *path, size_t size, struct err *err)
{
    char program[2048];
    const char *folder = getenv("VIADUCT_PLUGINS");
    if (folder) {
        snprintf(path, size, "%s/viaduct-%s.so", folder, name);
        return access(path, R_OK) == 0
                   ? 0
                   : err_set(err, ERR_NOT_FOUND,
                             "the folder in VIADUCT_PLUGINS does not contain %s", path);
    }
    TRY(own_folder(program, sizeof program, err));
    for (unsigned i = 0; i < sizeof places / sizeof *places; i++) {
        snprintf(path, size, "%s%s/viaduct-%s.so", program, places[i], name);
        if (access(path, R_OK) == 0)
            return 0;
    }
    return err_set(err, ERR_NOT_FOUND,
                   "viaduct-%s.so is not in or near %s; install %s, then run `make`", name, program,
                   needs);
}

int plugin_open(const char *name, const char *build_id, const char *needs, const void **table,
                struct err *err)
{
    char path[4096];
    TRY(find(name, needs, path, sizeof path, err));
    /* Its libraries run threads and exit handlers, so it is never unloaded. */
    void *handle = dlopen(path, RTLD_NOW | RTLD_LOCAL | RTLD_NODELETE);
    if (!handle)
        return err_set(err, ERR_NOT_FOUND, "cannot load %s: %s", path, dlerror());
    const struct plugin *p = dlsym(handle, "viaduct_plugin");
    if (!p)
        return err_set(err, ERR_CONFLICT,
                       "%s is not a plugin of this program; build both with one `make`", path);
    if (strncmp(p->build_id, build_id, sizeof p->build_id) != 0)
        return err_set(err, ERR_CONFLICT,
                       "%s is from build %.47s, but this program is from build %s; "
                       "build both with one `make`",
                       path, p->build_id, build_id);
    *table = p->table;
    return 0;
}
