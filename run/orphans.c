#include "run/orphans.h"

#include <dirent.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/launch/launch.h"

#define SPARE_NAME "viaduct-spare" /* python/viaduct/torchrun/entry/spare.py */

enum { ROUNDS_MAX = 50, ROUND_NS = 10000000 }; /* one in a call that hangs never ends */

/* Whether it is an adopted child. Those in our session predate an exec, such as a shell's `tee`. */
static bool is_orphan(pid_t pid, bool keeps_spares)
{
    char name[32];
    return pid > 0 && process_parent(pid, name) == getpid() && getsid(pid) != getsid(0) &&
           !(keeps_spares && strcmp(name, SPARE_NAME) == 0);
}

static unsigned kill_orphans(bool keeps_spares)
{
    struct process_end end;
    unsigned count = 0;
    DIR *all = opendir("/proc");
    if (!all)
        return 0;
    for (const struct dirent *e; (e = readdir(all));) {
        pid_t pid = (pid_t)strtol(e->d_name, NULL, 10);
        if (!is_orphan(pid, keeps_spares))
            continue;
        count += kill(pid, SIGKILL) == 0;
        process_look(pid, &end);
    }
    closedir(all);
    return count;
}

/* Kills in rounds, because the children of each orphan become ours when it ends. */
void orphans_end(bool keeps_spares)
{
    for (unsigned i = 0; i < ROUNDS_MAX && kill_orphans(keeps_spares) > 0; i++)
        nanosleep(&(struct timespec){0, ROUND_NS}, NULL);
}
