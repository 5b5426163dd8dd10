/* What the programs that we start get of our environment. A user's profile, a surrounding Slurm job
 * and a surrounding MPI world leave variables there that change what Slurm's commands print, what
 * sbatch and srun ask for, and which world mpirun takes itself to be in. */
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/launch/launch.h"

/* From whom a variable is kept. */
#define ASKS (1u << PROGRAM_ASKS)
#define SBATCH (1u << PROGRAM_SBATCH)
#define SRUN (1u << PROGRAM_SRUN)
#define MPIRUN (1u << PROGRAM_MPIRUN)
#define APART (1u << PROGRAM_APART)
/* what describes this Slurm job is wrong in another, and would send mpirun's ranks to other
 * nodes */
#define OTHER_JOBS (SBATCH | MPIRUN)
#define OTHER_WORLDS (ASKS | SBATCH | SRUN | MPIRUN | APART)
/* a person sets these too, so they are kept from others only if a launcher started this process */
#define IF_LAUNCHED (OTHER_WORLDS | 1u << 31)

/* The first rule that matches decides. A name that ends in * is a prefix. A variable without a rule
 * goes to every program. */
static const struct rule {
    const char *name;
    unsigned kept_from;
} rules[] = {
    /* how to reach the controller */
    {"SLURM_CONF*", 0},
    {"SLURM_JWT", SRUN}, /* srun fails with it */
    {"SLURM_SACK_*", 0},
    {"SLURM_DEBUG_FLAGS", 0},
    {"SLURM_CLUSTERS", SRUN | MPIRUN},
    /* how commands print */
    {"SLURM_TIME_FORMAT", ASKS | SRUN | OTHER_JOBS},
    {"SLURM_JSON", ASKS | SRUN | OTHER_JOBS},
    {"SLURM_YAML", ASKS | SRUN | OTHER_JOBS},
    {"SQUEUE_*", ASKS},
    {"SACCT_*", ASKS},
    {"SINFO_*", ASKS},
    {"SCONTROL_*", ASKS},
    {"LC_*", ASKS},
    {"LANG", ASKS},
    {"LANGUAGE", ASKS},
    /* options that the batch script needs as it has them; the others of a profile (SBATCH_ACCOUNT,
     * ...) are meant */
    {"SBATCH_ARRAY_INX", SBATCH},
    {"SBATCH_ERROR", SBATCH},
    {"SBATCH_INPUT", SBATCH},
    {"SBATCH_JOB_NAME", SBATCH},
    {"SBATCH_NO_REQUEUE", SBATCH},
    {"SBATCH_OPEN_MODE", SBATCH},
    {"SBATCH_OUTPUT", SBATCH},
    {"SBATCH_REQUEUE", SBATCH},
    {"SBATCH_SIGNAL", SBATCH},
    {"SBATCH_WAIT", SBATCH},
    /* the program of this job's steps: a job that is submitted from here says its own */
    {"VIADUCT_STEP_PROGRAM", SBATCH},
    /* the task that this process is */
    {"SLURM_PROCID", OTHER_WORLDS},
    {"SLURM_STEP_*", OTHER_WORLDS},
    /* the job that this process is in; the size of a step stands on srun's command line */
    {"SLURM_JOB_*", OTHER_JOBS},
    {"SLURM_JOBID", OTHER_JOBS},
    {"SLURM_HET_SIZE", OTHER_JOBS},
    {"SLURM_RESTART_COUNT", OTHER_JOBS},
    {"SLURM_CLUSTER_NAME", OTHER_JOBS},
    {"SLURM_SUBMIT_*", OTHER_JOBS},
    {"SLURM_HINT", OTHER_JOBS},
    {"SLURM_THREADS_PER_CORE", OTHER_JOBS},
    {"SLURM_NETWORK", OTHER_JOBS},
    {"SLURM_*", SRUN | OTHER_JOBS},
    {"SRUN_*", SRUN | OTHER_JOBS},
    {"SLURMD_*", OTHER_JOBS},
    /* what a launcher told this process of its world; what a person set (OMPI_MCA_btl,
     * PRTE_MCA_rmaps_..., ...) is meant */
    {"OMPI_COMM_WORLD_*", OTHER_WORLDS},
    {"OMPI_MCA_orte_*", IF_LAUNCHED},
    {"OMPI_MCA_ess*", OTHER_WORLDS},
    {"OMPI_MCA_pmix", IF_LAUNCHED},
    {"OMPI_MCA_mpi_oversubscribe", OTHER_WORLDS},
    {"OMPI_MCA_shmem_RUNTIME*", OTHER_WORLDS},
    {"OMPI_MCA_initial_wdir", OTHER_WORLDS},
    {"OMPI_APP_CTX*", OTHER_WORLDS},
    {"OMPI_UNIVERSE_SIZE", OTHER_WORLDS},
    {"OMPI_NUM_APP_CTX", OTHER_WORLDS},
    {"OMPI_FIRST_RANKS", OTHER_WORLDS},
    {"OMPI_FILE_LOCATION", OTHER_WORLDS},
    {"OMPI_COMMAND", OTHER_WORLDS},
    {"OMPI_ARGV", OTHER_WORLDS},
    {"PMIX_MCA_*", 0},
    {"PMIX_INSTALL_PREFIX", 0},
    {"PMIX_*", IF_LAUNCHED},
    {"PRTE_LAUNCHED", OTHER_WORLDS},
    {"PRTE_MCA_prte_*", IF_LAUNCHED},
    {"PRTE_MCA_ess*", OTHER_WORLDS},
    {"PMI_*", OTHER_WORLDS},
    {"PMI2_*", OTHER_WORLDS},
    {"HYDI_*", OTHER_WORLDS},
    {"MPI_LOCAL*", OTHER_WORLDS},
    {"MV2_COMM_WORLD_*", OTHER_WORLDS},
};

static bool was_launched(void)
{
    return getenv("OMPI_COMM_WORLD_RANK") || getenv("PMIX_RANK") || getenv("PMIX_NAMESPACE") ||
           getenv("PMI_RANK") || getenv("PRTE_LAUNCHED");
}

static bool goes_to(const char *variable, enum program_kind kind, bool launched)
{
    size_t length = strcspn(variable, "=");
    for (unsigned i = 0; i < ARRAY_LEN(rules); i++) {
        size_t n = strcspn(rules[i].name, "*");
        if (strncmp(variable, rules[i].name, n) == 0 && (rules[i].name[n] == '*' || length == n))
            return !(rules[i].kept_from & 1u << kind) ||
                   (rules[i].kept_from == IF_LAUNCHED && !launched);
    }
    return true;
}

static bool is_in(const char *variable, const char *const *list)
{
    size_t n = strcspn(variable, "=") + 1;
    for (; list && *list; list++)
        if (strncmp(variable, *list, n) == 0)
            return true;
    return false;
}

char **environment_for(enum program_kind kind, const char *const *more)
{
    static const char *const plain[] = {"LC_ALL=C", "SLURM_TIME_FORMAT=standard", NULL};
    const char *const *lists[] = {more, kind == PROGRAM_ASKS ? plain : NULL};
    size_t n = 0, size = ARRAY_LEN(plain) + 1;
    for (char **v = environ; *v; v++)
        size++;
    for (const char *const *m = more; m && *m; m++)
        size++;
    char **out = calloc(size, sizeof *out);
    CHECK(out != NULL);
    for (unsigned i = 0; i < ARRAY_LEN(lists); i++)
        for (const char *const *m = lists[i]; m && *m; m++)
            if (!is_in(*m, (const char *const *)out))
                out[n++] = (char *)(uintptr_t)*m;
    bool launched = was_launched();
    for (char **v = environ; *v; v++)
        if (goes_to(*v, kind, launched) && !is_in(*v, more))
            out[n++] = *v;
    return out;
}

void environment_leave_world(void)
{
    bool launched = was_launched();
    for (char **v = environ; *v;) {
        char name[256];
        snprintf(name, sizeof name, "%.*s", (int)strcspn(*v, "="), *v);
        if (goes_to(*v, PROGRAM_APART, launched) || unsetenv(name) < 0)
            v++;
    }
}
