/* What the kernel lets a process use: control groups of both versions, and ulimits. machine.c puts
 * it together with what the machine has. root: "" for this machine; tests give a folder with the
 * same text files. */
#ifndef VIADUCT_DEVICE_LIMITS_H
#define VIADUCT_DEVICE_LIMITS_H

#include <stdint.h>

struct group_limits {
    /* the smallest limit from the own group up to the root; UINT64_MAX: none */
    uint64_t memory_bytes;
    double cpus; /* likewise of CPU time, in CPUs; 0: no limit */
    bool slurm;  /* Slurm made the group */
};
void group_limits_read(const char *root, struct group_limits *out);
/* Processes of the own group that the kernel killed because memory was short; where groups do not
 * count them, of the whole machine. */
uint64_t group_oom_kills(const char *root);
uint64_t group_free_bytes(const char *root); /* see machine_free_bytes */

#endif
