/* Containers: a path in here need not be one outside. */
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/launch/launch.h"
#include "slurm/slurm.h"

#define ANCESTORS 32

static bool mounts_of(const char *process, char out[64])
{
    char path[64];
    snprintf(path, sizeof path, "/proc/%s/ns/mnt", process);
    ssize_t n = readlink(path, out, 63);
    out[n > 0 ? n : 0] = '\0';
    return n > 0;
}

/* The shell that started the container sees the file systems of the host. 0: none that we may look
 * at does. */
static pid_t find_outside(void)
{
    char ours[64], theirs[64], text[24], name[32];
    pid_t pid = getppid();
    if (!mounts_of("self", ours))
        return 0;
    for (unsigned i = 0; i < ANCESTORS && pid > 0; i++, pid = process_parent(pid, name)) {
        snprintf(text, sizeof text, "%d", (int)pid);
        if (mounts_of(text, theirs) && strcmp(ours, theirs) != 0)
            return pid;
    }
    return 0;
}

static bool in_container(void)
{
    static const char *const variables[] = {"APPTAINER_CONTAINER", "SINGULARITY_CONTAINER",
                                            "container"},
                             *const files[] = {"/.dockerenv", "/run/.containerenv",
                                               "/.singularity.d"};
    bool found = false;
    for (unsigned i = 0; i < ARRAY_LEN(variables); i++)
        found = found || getenv(variables[i]) || access(files[i], F_OK) == 0;
    return found;
}

bool program_is_only_here(const char *program, const char *shared)
{
    char path[PATH_MAX + 32];
    struct stat p, s;
    pid_t outside = find_outside();
    if (outside) {
        snprintf(path, sizeof path, "/proc/%d/root%s", (int)outside, program);
        return access(path, X_OK) < 0;
    }
    snprintf(path, sizeof path, "%s", shared);
    while (stat(path, &s) < 0 && strrchr(path, '/') > path) /* it may have to be made yet */
        *strrchr(path, '/') = '\0';
    return in_container() && stat(program, &p) == 0 && stat(path, &s) == 0 && p.st_dev != s.st_dev;
}
