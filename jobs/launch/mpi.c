/* MPI: the world that a launcher put this process into, the cores that it left to it, and the
 * mpirun that we call ourselves. */
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/launch/launch.h"

#define MPIRUN_MS 60000 /* its libraries may come from a slow network file system */
#define ANCESTORS 8

/* ---- the world ---- */
static bool number_of(const char *name, unsigned *out)
{
    const char *text = getenv(name);
    if (!text || !*text)
        return false;
    char *end;
    unsigned long v = strtoul(text, &end, 10);
    if (*end || v > 1u << 20)
        return false;
    *out = (unsigned)v;
    return true;
}

struct mpi_environment mpi_environment_read(void)
{
    struct mpi_environment m = {0};
    if (!number_of("OMPI_COMM_WORLD_RANK", &m.rank) || !number_of("OMPI_COMM_WORLD_SIZE", &m.ranks))
        return (struct mpi_environment){0};
    number_of("OMPI_COMM_WORLD_LOCAL_RANK", &m.local_rank);
    if (!number_of("OMPI_COMM_WORLD_LOCAL_SIZE", &m.local_ranks))
        m.local_ranks = m.ranks;
    return m;
}

const char *mpi_world_name(void)
{
    const char *name = getenv("PMIX_NAMESPACE");
    return name && *name ? name : getenv("OMPI_MCA_ess_base_jobid");
}

/* A shell of `srun --pty` is one process, whatever the size of its step. */
struct foreign_world foreign_world_read(void)
{
    static const struct {
        const char *rank, *ranks, *launcher;
    } known[] = {
        {"SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "srun"},
        {"PMI_RANK", "PMI_SIZE",
         "the mpirun of MPICH, Intel MPI or another MPI that is not Open MPI"},
        {"MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE", "the mpirun of MVAPICH"},
    };
    struct foreign_world w = {0};
    for (unsigned i = getenv("SLURM_PTY_PORT") || getenv("SLURM_PTY_WIN_COL"); i < ARRAY_LEN(known);
         i++)
        if (number_of(known[i].rank, &w.rank) && number_of(known[i].ranks, &w.processes) &&
            w.processes > 1) {
            w.launcher = known[i].launcher;
            w.variable = known[i].ranks;
            return w;
        }
    return (struct foreign_world){0};
}

/* ---- cores ---- */
/* mpirun binds its ranks, not itself: what it may use is what the person, or Slurm, gave it. */
bool mpi_cores_of_launcher(cpu_set_t *out)
{
    static const char *const launchers[] = {"mpirun",  "mpiexec", "orterun", "orted",
                                            "prterun", "prted",   "prte"};
    char name[32];
    pid_t above, pid = getppid();
    for (unsigned i = 0; i < ANCESTORS && (above = process_parent(pid, name)) > 0; i++, pid = above)
        for (unsigned k = 0; k < ARRAY_LEN(launchers); k++)
            if (strncmp(name, launchers[k], strlen(launchers[k])) == 0)
                return sched_getaffinity(pid, sizeof *out, out) == 0;
    return false;
}

/* Hardware threads of one core count once. */
unsigned mpi_cores_here(void)
{
    cpu_set_t mask;
    unsigned cores = 0;
    if (sched_getaffinity(0, sizeof mask, &mask) < 0)
        return 1;
    for (unsigned cpu = 0; cpu < CPU_SETSIZE; cpu++) {
        char path[100];
        unsigned first = cpu;
        if (!CPU_ISSET(cpu, &mask))
            continue;
        snprintf(path, sizeof path, "/sys/devices/system/cpu/cpu%u/topology/thread_siblings_list",
                 cpu);
        FILE *f = fopen(path, "re");
        if (f && fscanf(f, "%u", &first) != 1)
            first = cpu;
        if (f)
            fclose(f);
        cores += first == cpu || !CPU_ISSET(first, &mask);
    }
    return cores;
}

/* ---- mpirun ---- */
void mpirun_words(unsigned ranks, char *out, size_t size)
{
    snprintf(out, size, "mpirun %s-n %u", geteuid() == 0 ? "--allow-run-as-root " : "", ranks);
}

/* Under another name than mpirun it calls itself OpenRTE. */
static const char *open_mpi_in(const char *said)
{
    const char *at = strstr(said, "(Open MPI)");
    return at ? at : strstr(said, "(OpenRTE)");
}

/* "mpirun (Open MPI) 4.1.4", "HYDRA build details:\n Version: 4.0.2", "Intel(R) MPI Library for
 * Linux* OS, Version 2021.8 ...", whatever a wrapper prints before. */
void mpirun_name(const char *said, char *out, size_t size)
{
    static const struct {
        const char *mark, *name;
    } known[] = {{"HYDRA", "MPICH"}, {"Intel(R) MPI", "Intel MPI"}, {"MVAPICH", "MVAPICH"}};
    const char *name = "Open MPI", *at = open_mpi_in(said), *version = at;
    for (unsigned i = 0; i < ARRAY_LEN(known) && !at; i++)
        if ((at = strstr(said, known[i].mark))) {
            name = known[i].name;
            version = strstr(at, "Version");
        }
    if (!at) {
        snprintf(out, size, "an unknown MPI");
        return;
    }
    version = version ? version + strcspn(version, "0123456789\n") : "";
    snprintf(out, size, "%s %.*s", name, (int)strspn(version, "0123456789."), version);
}

int mpirun_find(char *out, size_t size, struct err *err)
{
    static const char *const names[] = {"mpirun", "mpirun.openmpi", "orterun"};
    char said[4000], first[100] = "";
    struct err why = ERR_INIT;
    for (unsigned i = 0; i < ARRAY_LEN(names); i++) {
        const char *const argv[] = {names[i], "--version", NULL};
        struct err e = ERR_INIT;
        if (!command_find(names[i], out, size))
            continue;
        int rc = command_run(argv, PROGRAM_ASKS, MPIRUN_MS, said, sizeof said, &e);
        if (rc == 0 && open_mpi_in(said))
            return 0;
        if (rc == 0 && !first[0])
            mpirun_name(said, first, sizeof first);
        if (rc < 0 && !why.code)
            why = e;
    }
    if (first[0])
        return err_set(err, ERR_NOT_FOUND,
                       "`mpirun` on this host belongs to %s, but Viaduct needs Open MPI: apt-get "
                       "install openmpi-bin, or put Open MPI first on the PATH",
                       first);
    if (why.code)
        return err_set(err, why.code, "%s", why.text);
    return err_set(err, ERR_NOT_FOUND,
                   "`mpirun` is not on the PATH of this host: apt-get install openmpi-bin");
}
