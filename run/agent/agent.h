/* agent: one per host and site. Launches the gang and the shards that the view wants here, watches
 * them, reports every death at once, adopts what a dead agent left alive, publishes this site's
 * copy of each decided checkpoint, runs the export process. `viaduct agent --run DIR --site NAME
 * [--node I] [--external-gang]`: host I of the site; 0 has its checkpoints, export and front door
 * besides its ranks and shards. With --external-gang (under mpirun) the ranks are started by
 * others. */
#ifndef VIADUCT_AGENT_AGENT_H
#define VIADUCT_AGENT_AGENT_H

#include <stdint.h>
#include <stdio.h>
#include <sys/types.h>

int agent_main(int argc, char **argv);
int agent_mask_main(int argc, char **argv); /* `viaduct mask RUN FD`: see filter.h */

/* How a script that ran as a rank ended: one line each in RUN/state/scripts, of those that failed.
 */
enum script_when {
    SCRIPT_TRAINS,
    SCRIPT_AFTER, /* in the code behind its training loop */
    SCRIPT_LATE,  /* it was still there after worker.grace, and was ended */
};
struct script_end {
    char site[64];
    unsigned rank;
    int code, signo; /* signo 0: by itself */
    enum script_when when;
    uint64_t from, to; /* what it printed: bytes of RUN/log/worker-SITE-RANK.out */
};
/* False: no line is left. */
bool script_end_read(FILE *f, struct script_end *out);

/* ---- for the command that starts an agent; `agent` is SITE, or SITE.NODE ---- */
struct log;
bool agent_has_launched(const char *run_dir, const char *agent);
/* Whether this zombie is a rank whose exit code is still unread. Nobody may reap it then. */
bool agent_awaits_rank(const char *run_dir, const char *agent, pid_t pid);
/* Whether a script of that agent runs the code after its loop, on this host.
 * was_stopped: the run was, so a loop that has ended early counts too. */
bool agent_has_finishing_script(const char *run_dir, const char *agent, const char *site,
                                bool was_stopped);
/* Adds the scripts that have outlived their last agent to RUN/state/scripts, if they failed. */
void agent_keep_unseen_ends(const char *run_dir, const char *agent, const char *site,
                            bool was_stopped, struct log *log);

/* ---- also for the ranks of `mpirun viaduct run`, which no agent starts ---- */
struct script_rank {
    const char *run_dir, *site;
    unsigned rank;
    uint32_t incarnation;
};
/* Whether it has said that it only cleans up. */
bool script_cleans_up(struct script_rank who);
/* How long that may delay a restart. grace_s: worker.grace. */
uint64_t script_clean_up_ms(pid_t pid, uint32_t grace_s);
#define SCRIPT_CUT_SHORT                                                                      \
    "was killed in its clean-up before a restart; if its atexit handlers need longer, raise " \
    "worker.grace"
/* Signals the processes that it has started. Returns their number; signo 0 only counts. */
unsigned script_signal_offspring(struct script_rank who, int signo);

#endif
