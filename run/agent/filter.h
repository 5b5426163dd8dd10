/* With log.mask, a child prints into a pipe, and a process `viaduct mask` writes the file. Like the
 * child, that process outlives the agent. */
#ifndef VIADUCT_AGENT_FILTER_H
#define VIADUCT_AGENT_FILTER_H

#include <sys/types.h>
#include "lib/base/err.h"
#include "lib/net/net.h"

struct filter {
    pid_t pid;      /* 0: none, or one of an earlier agent */
    int fd;         /* keeps the pipe open until the child has opened it */
    char input[48]; /* the path of the pipe */
};

int filter_start(struct filter *f, struct loop *loop, const char *run_dir, const char *output_path,
                 struct err *err);
/* After the child's end: waits briefly until its last words are in the file. */
void filter_finish(struct filter *f);

#endif
