/* The spare process of a node: a Python interpreter that has imported PyTorch, and forks the ranks
 * of a script. A fork waits, as a child of the agent, until it is told which rank it is. No call
 * here waits for the interpreter.
 *
 * The spare forks twice, and the process in between exits. The agent is a subreaper for that
 * moment, so the fork becomes its child. Signals, exit codes and adoption by a later agent work as
 * usual.
 *
 * The spare ends with its agent. If it dies earlier, the next restart starts another. If it dies
 * before its first fork, or misses a deadline before it, the agent starts fresh interpreters from
 * then on. */
#ifndef VIADUCT_AGENT_SPARE_H
#define VIADUCT_AGENT_SPARE_H

#include "jobs/launch/launch.h"
#include "lib/net/net.h"

struct spare;

struct spare_setup {
    struct loop *loop;
    struct log *log;
    const struct worker_command *command; /* of a Python script; must outlive the spare */
    cpu_set_t cores;                      /* of the first rank; empty: ranks are not bound */
    void (*prepared)(void *arg);          /* spare_prepare may have a new answer */
    void *arg;
};

/* Starts the import. NULL, with a line in the log: all ranks need a fresh interpreter. The other
 * functions accept NULL. */
struct spare *spare_open(const struct spare_setup *setup);
/* Asks for forks. True if `ranks` forks are waiting, or if no more will come. Otherwise `prepared`
 * is called later. */
bool spare_prepare(struct spare *s, unsigned ranks);
/* Turns a waiting fork into the rank. `variable` is a "NAME=value" for this rank alone, or NULL.
 * False: the caller must start a fresh interpreter. */
bool spare_launch(struct spare *s, const struct launch *what, const char *variable, pid_t *pid);
/* Ends the spare and its waiting forks. Call it after loop_free. */
void spare_close(struct spare *s);

#endif
