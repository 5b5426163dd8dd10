/* The modules that a version's ranks have imported from outside its snapshot. Their copies lie in
 * one folder, each below its whole path (python/viaduct/torchrun/version/imported.py). */
#include <dirent.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>

#include "jobs/travel/pack.h"

#define IMPORTED "imported"
enum { MODULE_BYTES = 1 << 20 };

struct walk {
    char path[PATH_MAX];
    size_t top; /* the user's path begins here */
    version_visitor *visit;
    void *arg;
};

static struct version_bytes text_of(const char *path, void **owned)
{
    size_t size = 0;
    if (fs_read_file(&fs_real, path, MODULE_BYTES, owned, &size, &(struct err)ERR_INIT) < 0)
        *owned = NULL;
    return (struct version_bytes){*owned, (uint32_t)size};
}

/* Visits the module if it has changed. A missing one may lie on another machine's local disk. */
static bool has_changed(const struct walk *w)
{
    void *owned[2] = {0};
    const struct version_change c = {.name = w->path + w->top,
                                     .is_code = true,
                                     .before = text_of(w->path, &owned[0]),
                                     .after = text_of(w->path + w->top, &owned[1])};
    const bool changed = c.before.data && c.after.data && !version_bytes_equal(c.before, c.after);
    if (changed && w->visit)
        w->visit(w->arg, &c);
    free(owned[0]);
    free(owned[1]);
    return changed;
}

/* NOLINTNEXTLINE(misc-no-recursion): the length of a path bounds it */
static unsigned walk(struct walk *w)
{
    unsigned count = 0;
    const size_t length = strlen(w->path), room = sizeof w->path - length;
    DIR *d = opendir(w->path);
    if (!d)
        return length > w->top + 3 && strcmp(w->path + length - 3, ".py") == 0 && has_changed(w);
    for (const struct dirent *e; (e = readdir(d));)
        if (strcmp(e->d_name, ".") != 0 && strcmp(e->d_name, "..") != 0 &&
            (size_t)snprintf(w->path + length, room, "/%s", e->d_name) < room)
            count += walk(w);
    closedir(d);
    return count;
}

unsigned version_compare_imported(const char *dir, version_visitor *visit, void *arg)
{
    struct walk w = {.visit = visit, .arg = arg};
    w.top = (size_t)snprintf(w.path, sizeof w.path, "%s/" IMPORTED, dir);
    return w.top < sizeof w.path ? walk(&w) : 0;
}
