#include "lib/device/limits.h"

#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/device/device.h"

#define UNLIMITED ((uint64_t)1 << 60) /* version 1 writes a number near 2^63 */

/* dir: below mount, or mount itself */
struct group {
    char mount[PATH_MAX], dir[PATH_MAX];
    bool v2;
};

/* ---- where a controller's files are ---- */
static bool has_word(const char *list, const char *word)
{
    size_t n = strlen(word);
    for (const char *p = list; (p = strstr(p, word)); p += n)
        if ((p == list || p[-1] == ',') && (p[n] == '\0' || p[n] == ','))
            return true;
    return false;
}

/* /proc/self/cgroup has lines like "4:memory:/slurm/job_7" (version 1) and "0::/user.slice"
 * (version 2). */
static bool own_path(const char *root, const char *controller, bool v2, char *out, size_t size)
{
    char path[PATH_MAX], line[PATH_MAX];
    bool found = false;
    snprintf(path, sizeof path, "%s/proc/self/cgroup", root);
    FILE *f = fopen(path, "re");
    while (f && !found && fgets(line, sizeof line, f)) {
        char *names = strchr(line, ':'), *at = names ? strchr(++names, ':') : NULL;
        if (!at)
            continue;
        *at++ = '\0';
        at[strcspn(at, "\n")] = '\0';
        found = v2 ? names[0] == '\0' : has_word(names, controller);
        if (found)
            /* "/..": above what this container sees */
            snprintf(out, size, "%s", strstr(at, "/..") || strcmp(at, "/") == 0 ? "" : at);
    }
    if (f)
        fclose(f);
    return found;
}

/* A line of mountinfo: ID PARENT DEVICE ROOT MOUNT_POINT OPTIONS [TAGS] - TYPE SOURCE
 * SUPER_OPTIONS. A container may see only its own group below the mount point, while its path is
 * the one outside: then ROOT is the beginning of that path. */
static bool find_group(const char *root, const char *controller, bool v2, struct group *g)
{
    char path[PATH_MAX], line[2 * PATH_MAX], own[PATH_MAX / 2];
    bool found = false;
    if (!own_path(root, controller, v2, own, sizeof own))
        return false;
    snprintf(path, sizeof path, "%s/proc/self/mountinfo", root);
    FILE *f = fopen(path, "re");
    while (f && !found && fgets(line, sizeof line, f)) {
        char from[PATH_MAX / 2], at[PATH_MAX / 2], type[32], options[512];
        const char *rest = strstr(line, " - ");
        if (!rest || sscanf(line, "%*s %*s %*s %2047s %2047s", from, at) != 2 ||
            sscanf(rest, " - %31s %*s %511s", type, options) != 2)
            continue;
        found = v2 ? strcmp(type, "cgroup2") == 0
                   : strcmp(type, "cgroup") == 0 && has_word(options, controller);
        if (!found)
            continue;
        size_t n = strcmp(from, "/") == 0 ? 0 : strlen(from);
        bool below = strncmp(own, from, n) == 0 && (own[n] == '/' || own[n] == '\0');
        g->v2 = v2;
        snprintf(g->mount, sizeof g->mount, "%.1000s%.2000s", root, at);
        snprintf(g->dir, sizeof g->dir, "%.3000s%.1000s", g->mount, below ? own + n : "");
    }
    if (f)
        fclose(f);
    return found;
}

static bool group_of(const char *root, const char *controller, struct group *g)
{
    return find_group(root, controller, false, g) || find_group(root, controller, true, g);
}

/* To the group above; false when dir was the mount point. */
static bool go_up(struct group *g)
{
    char *slash = strrchr(g->dir, '/');
    if (!slash || strlen(g->dir) <= strlen(g->mount))
        return false;
    *slash = '\0';
    return true;
}

/* ---- what they say ---- */
static bool read_line(const char *dir, const char *name, char out[64])
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/%s", dir, name);
    FILE *f = fopen(path, "re");
    bool good = f && fgets(out, 64, f);
    if (f)
        fclose(f);
    return good;
}

static uint64_t read_bytes(const char *dir, const char *name)
{
    char text[64];
    uint64_t n;
    /* "max": none */
    return read_line(dir, name, text) && sscanf(text, "%" SCNu64, &n) == 1 && n < UNLIMITED
               ? n
               : UINT64_MAX;
}

static double read_cpus(const struct group *g)
{
    char quota[64], period[64];
    double of = 0, each = 0;
    if (g->v2)
        return read_line(g->dir, "cpu.max", quota) && sscanf(quota, "%lf %lf", &of, &each) == 2 &&
                       each > 0
                   ? of / each
                   : 0;
    if (!read_line(g->dir, "cpu.cfs_quota_us", quota) ||
        !read_line(g->dir, "cpu.cfs_period_us", period))
        return 0;
    of = strtod(quota, NULL);
    each = strtod(period, NULL);
    return of > 0 && each > 0 ? of / each : 0;
}

static uint64_t memory_limit(const struct group *g)
{
    if (!g->v2)
        return read_bytes(g->dir, "memory.limit_in_bytes");
    /* above memory.high the kernel slows a process down until it stands still */
    uint64_t max = read_bytes(g->dir, "memory.max"), high = read_bytes(g->dir, "memory.high");
    return MIN(max, high);
}

void group_limits_read(const char *root, struct group_limits *out)
{
    struct group g;
    *out = (struct group_limits){.memory_bytes = UINT64_MAX};
    if (group_of(root, "memory", &g)) {
        out->slurm = strstr(g.dir + strlen(g.mount), "slurm") != NULL;
        do {
            out->memory_bytes = MIN(out->memory_bytes, memory_limit(&g));
        } while (go_up(&g));
    }
    if (group_of(root, "cpu", &g))
        do {
            double cpus = read_cpus(&g);
            if (cpus > 0 && (out->cpus <= 0 || cpus < out->cpus))
                out->cpus = cpus;
        } while (go_up(&g));
}

static bool count_in(const char *path, const char *key, uint64_t *out)
{
    char line[256];
    bool found = false;
    FILE *f = fopen(path, "re");
    while (f && !found && fgets(line, sizeof line, f))
        found = strncmp(line, key, strlen(key)) == 0 &&
                sscanf(line + strlen(key), "%" SCNu64, out) == 1;
    if (f)
        fclose(f);
    return found;
}

uint64_t group_oom_kills(const char *root)
{
    struct group g;
    char path[PATH_MAX + 64];
    uint64_t n = 0;
    if (group_of(root, "memory", &g)) {
        snprintf(path, sizeof path, "%s/%s", g.dir, g.v2 ? "memory.events" : "memory.oom_control");
        if (count_in(path, "oom_kill ", &n))
            return n;
    }
    snprintf(path, sizeof path, "%.4000s/proc/vmstat", root);
    return count_in(path, "oom_kill ", &n) ? n : 0;
}

uint64_t group_free_bytes(const char *root)
{
    struct group g;
    char path[PATH_MAX + 64];
    uint64_t kib;
    snprintf(path, sizeof path, "%.4000s/proc/meminfo", root);
    uint64_t left = count_in(path, "MemAvailable:", &kib) ? kib * 1024 : UINT64_MAX;
    for (bool more = group_of(root, "memory", &g); more; more = go_up(&g)) {
        /* cached files do not count: the kernel drops them */
        uint64_t limit = memory_limit(&g), anonymous = 0, shared = 0;
        snprintf(path, sizeof path, "%s/memory.stat", g.dir);
        count_in(path, g.v2 ? "anon " : "total_rss ", &anonymous);
        count_in(path, g.v2 ? "shmem " : "total_shmem ", &shared);
        limit -= MIN(limit, anonymous + shared);
        left = MIN(left, limit);
    }
    return left;
}

uint64_t machine_free_bytes(void)
{
    return group_free_bytes("");
}
