/* A child that removes a folder when this process ends, also by SIGKILL. */
#ifndef VIADUCT_BASE_JANITOR_H
#define VIADUCT_BASE_JANITOR_H

#include <sys/types.h>
#include "lib/base/err.h"

struct janitor {
    pid_t pid; /* 0: none */
    int pipe_fd;
};
int janitor_start(struct janitor *j, const char *path, struct err *err);
/* Has the janitor remove the folder, and returns when it is gone. */
void janitor_finish(struct janitor *j);

void janitor_close_inherited(int first_fd);

#endif
