/* Reads what the kernel says about a process in /proc/PID/stat. */
#ifndef VIADUCT_BASE_PROCESS_STATUS_H
#define VIADUCT_BASE_PROCESS_STATUS_H

#include <stdint.h>
#include <sys/types.h>

struct process_status {
    char name[32];
    char state; /* a letter of proc(5), such as Z for a zombie */
    pid_t parent;
    uint64_t cpu_ticks;   /* with those of the children that it has reaped */
    uint64_t start_ticks; /* since the boot */
    int wait_status;      /* of a zombie, as waitpid gives it */
};

/* Returns the status of a process. All of it is zero if there is no such process. */
struct process_status process_status_of(pid_t pid);

#endif
