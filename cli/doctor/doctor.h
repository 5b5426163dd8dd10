/* What the files of `viaduct doctor` share. */
#ifndef VIADUCT_CLI_DOCTOR_H
#define VIADUCT_CLI_DOCTOR_H

#include "cli/cli.h"
#include "cli/doctor/doctor_gpus.h"
#include "lib/device/device.h"

enum state { OK, MISSING, TOO_OLD, TOO_SMALL, FAILED };

struct finding {
    enum state state;
    bool needed;         /* false: a run works without it */
    const char *matters; /* what it is for */
    char name[24], found[1024], fix[600];
};

#define FINDINGS_MAX 64
struct checkup {
    struct machine machine;
    struct gpu_verdict gpus[GPU_TESTS];
    bool has_other_machines; /* some findings are about them */
    unsigned count;
    struct finding finding[FINDINGS_MAX];
};

/* ---- doctor.c: checks that need no spec ---- */
/* Appends a finding that is OK, and has no texts yet. */
struct finding *doctor_add(struct checkup *c, const char *name, bool needed, const char *matters);
/* Runs the checks with these names, as in "Slurm|Slurm cluster". True: all are OK. */
bool doctor_check(struct checkup *c, const char *names, bool needed);
/* Checks what every run needs; with `optional`, all other checks too. */
void doctor_check_machine(struct checkup *c, bool optional);

/* ---- doctor_spec.c ---- */
/* Checks what this command's spec needs on this machine. ERR_NOT_FOUND: no such --site. */
int doctor_check_spec(struct checkup *c, const struct job_spec *spec, const struct args *a,
                      struct err *err);

/* ---- doctor_ssh.c ---- */
/* Checks the machines of the sites with `via: ssh`. site: one of them, or NULL for all. */
int doctor_check_ssh(struct checkup *c, const struct job_spec *spec, const char *site,
                     struct err *err);

#endif
