#include "run/agent/offspring.h"

#include <dirent.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/process_status.h"
#include "jobs/launch/launch.h"

enum { TREE_MAX = 1024 };

/* ---- who belongs to a launch ---- */
static const char *value_of(const char *entry, const char *name)
{
    size_t n = strlen(name);
    return strncmp(entry, name, n) == 0 && entry[n] == '=' ? entry + n + 1 : NULL;
}

enum { RUN = 1, SITE = 2, LAUNCH = 4, RANK = 8, SCRIPT = 16, EXPORT = 32 };

/* Returns the bit that this variable matches. Servers and the export have the first four too. */
static unsigned match(const struct lineage *of, const char *entry)
{
    const char *run = value_of(entry, "VIADUCT_RUN"), *site = value_of(entry, "VIADUCT_SITE"),
               *launch = value_of(entry, "VIADUCT_INCARNATION"),
               *rank = value_of(entry, "VIADUCT_RANK");
    unsigned long index = rank ? strtoul(rank, NULL, 10) : 0;
    return (run && strcmp(run, of->run_dir) == 0 ? RUN : 0) |
           (site && strcmp(site, of->site) == 0 ? SITE : 0) |
           (launch && strtoul(launch, NULL, 10) == of->incarnation ? LAUNCH : 0) |
           (rank && index >= of->first_rank && index < of->end_rank ? RANK : 0) |
           (value_of(entry, "VIADUCT_RANKS") ? SCRIPT : 0) |
           (value_of(entry, "VIADUCT_PHASE") ? EXPORT : 0);
}

static bool descends(const struct lineage *of, pid_t pid)
{
    char path[64], *entry = NULL;
    size_t room = 0;
    unsigned found = 0;
    snprintf(path, sizeof path, "/proc/%d/environ", (int)pid);
    FILE *f = fopen(path, "re");
    if (!f)
        return false;
    while (getdelim(&entry, &room, '\0', f) > 0)
        found |= match(of, entry);
    free(entry);
    fclose(f);
    return found == (RUN | SITE | LAUNCH | RANK | SCRIPT);
}

unsigned offspring_signal(const struct lineage *of, int signo)
{
    unsigned count = 0;
    DIR *all = opendir("/proc");
    if (!all)
        return 0;
    for (const struct dirent *e; (e = readdir(all));) {
        pid_t pid = (pid_t)strtol(e->d_name, NULL, 10);
        if (pid > 0 && pid != getpid() && descends(of, pid))
            count += kill(pid, signo) == 0;
    }
    closedir(all);
    return count;
}

/* ---- CPU time ---- */
static bool read_line(const char *path, char *out, int size)
{
    FILE *f = fopen(path, "re");
    bool read = f && fgets(out, size, f);
    if (f)
        fclose(f);
    return read;
}

/* Appends the children of each of the process's threads, and returns the new count. */
static unsigned add_children(pid_t pid, pid_t tree[TREE_MAX], unsigned count)
{
    char path[64], line[4096];
    snprintf(path, sizeof path, "/proc/%d/task", (int)pid);
    DIR *threads = opendir(path);
    if (!threads)
        return count;
    for (const struct dirent *e; (e = readdir(threads));) {
        long thread = strtol(e->d_name, NULL, 10);
        snprintf(path, sizeof path, "/proc/%d/task/%ld/children", (int)pid, thread);
        char *at = thread > 0 && read_line(path, line, sizeof line) ? line : NULL;
        while (at && count < TREE_MAX && (tree[count] = (pid_t)strtol(at, &at, 10)) > 0)
            count++;
    }
    closedir(threads);
    return count;
}

bool offspring_exists(pid_t pid)
{
    char name[32];
    bool found = false;
    DIR *all = opendir("/proc");
    if (!all)
        return true;
    for (const struct dirent *e; !found && (e = readdir(all));) {
        pid_t other = (pid_t)strtol(e->d_name, NULL, 10);
        found = other > 0 && process_parent(other, name) == pid;
    }
    closedir(all);
    return found;
}

uint64_t offspring_cpu_ms(pid_t pid)
{
    pid_t tree[TREE_MAX] = {pid};
    uint64_t ticks = 0;
    for (unsigned i = 0, count = 1; i < count; i++) {
        ticks += process_status_of(tree[i]).cpu_ticks;
        count = add_children(tree[i], tree, count);
    }
    return ticks * 1000 / (uint64_t)MAX(sysconf(_SC_CLK_TCK), 1L);
}
