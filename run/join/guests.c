#include "run/join/guests.h"

#include <dirent.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/rundir/shm.h"

struct guests guests_of(const struct job_spec *spec)
{
    struct guests g = {.site_count = spec->mode != MODE_LANES ? spec->site_count : 0};
    for (unsigned i = 0; i < g.site_count; i++) {
        snprintf(g.site[i].name, sizeof g.site[i].name, "%s", spec->sites[i].name);
        g.site[i].is_guest = spec->sites[i].via == VIA_JOIN;
    }
    return g;
}

/* Returns the file's site, or -1. One name may begin with another, so the longest counts. */
static int site_of(const struct guests *g, const char *job, const char *file, const char *kind)
{
    char prefix[SHM_NAME_BYTES];
    int found = -1, longest = 0;
    for (unsigned i = 0; i < g->site_count; i++) {
        int n = snprintf(prefix, sizeof prefix, "viaduct-%s-%s-%s", job, g->site[i].name, kind);
        if (n > longest && strncmp(file, prefix, (size_t)n) == 0) {
            found = (int)i;
            longest = n;
        }
    }
    return found;
}

bool guests_clear_others(const struct guests *g, const char *job)
{
    bool has_seals = false;
    DIR *d = opendir(shm_dir());
    for (struct dirent *e; d && (e = readdir(d));) {
        int sealer = site_of(g, job, e->d_name, "seal-"),
            site = sealer >= 0 ? sealer : site_of(g, job, e->d_name, "");
        if (site >= 0 && !g->site[site].is_guest)
            shm_remove(e->d_name);
        else if (sealer >= 0)
            has_seals = true;
    }
    if (d)
        closedir(d);
    return has_seals;
}
