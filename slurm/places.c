/* Where the steps of a site run, and whether Slurm has done as it was asked. Pure but for the
 * environment of a step. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "slurm/slurm.h"

#define DIGITS "0123456789"

static const char *next_line(const char *text)
{
    text += strcspn(text, "\n");
    return text + (*text == '\n');
}

/* The letters before a name's first digit also begin an entry of the list. */
static bool fits_list(const char *name, size_t length, const char *list)
{
    const size_t stem = MIN(strcspn(name, DIGITS), length);
    if (!length || length >= SLURM_NODE_BYTES || strcspn(name, " \t,[") < length)
        return false;
    for (const char *entry = list; *entry; entry += strcspn(entry, ","), entry += *entry == ',')
        if (strcspn(entry, DIGITS "[,") == stem && strncmp(entry, name, stem) == 0)
            return true;
    return false;
}

unsigned slurm_places_name(const char *names, const char *list, const char *own,
                           struct slurm_place *out, unsigned most)
{
    unsigned count = 0;
    for (unsigned pass = 0; pass < 2; pass++)
        for (const char *line = names; *line && count < most; line = next_line(line)) {
            const size_t length = strcspn(line, "\r\n");
            const bool is_own = length == strlen(own) && strncmp(line, own, length) == 0;
            if (is_own == (pass == 0) && fits_list(line, length, list))
                snprintf(out[count++].node, SLURM_NODE_BYTES, "%.*s", (int)length, line);
        }
    return count;
}

/* The names are those of slurm_step_of(). */
static bool is_agent_of(const char *line, const struct job_spec *spec)
{
    for (unsigned i = 0; spec && i < spec->site_count; i++) {
        char name[96];
        const int length = snprintf(name, sizeof name, " Name=viaduct-%.64s", spec->sites[i].name);
        const char *end = memmem(line, strcspn(line, "\n"), name, (size_t)length);
        if (!end)
            continue;
        end += length;
        end += *end == '.' ? 1 + strspn(end + 1, DIGITS) : 0;
        if (strcspn(end, " \n") == 0)
            return true;
    }
    return false;
}

bool slurm_has_other_steps(const char *text, const struct job_spec *own)
{
    static const char mark[] = "StepId=";
    for (; *text; text = next_line(text)) {
        /* not 12.batch, 12.extern or 12.interactive, which hold nothing */
        const char *dot = text + strcspn(text, ". \n");
        if (strncmp(text, mark, strlen(mark)) == 0 && *dot == '.' && strspn(dot + 1, DIGITS) &&
            !is_agent_of(text, own))
            return true;
    }
    return false;
}

unsigned slurm_gpus_in(const char *tres)
{
    unsigned gpus = 0;
    for (; *tres; tres += strcspn(tres, ","), tres += *tres == ',') {
        const char *name =
            strncmp(tres, "gres", 4) == 0 && strspn(tres + 4, ":/") ? tres + 5 : tres;
        if (strcspn(name, ":=,") != 3 || strncmp(name, "gpu", 3) != 0)
            continue;
        const char *end = name + strcspn(name, ","), *last = end;
        while (last > name && !strchr(":=", last[-1]))
            last--;
        const bool counted = last + strspn(last, DIGITS) == end;
        gpus += counted ? (unsigned)MIN(strtoul(last, NULL, 10), 1024UL) : 1;
    }
    return gpus;
}

uint32_t slurm_step_gpus(const struct job_site *site, uint32_t of_job)
{
    for (uint32_t i = 0; i < site->slurm.srun_count; i++) {
        const char *option = site->slurm.srun[i];
        if (strncmp(option, "--gres=", 7) == 0 || strncmp(option, "--gpu", 5) == 0 ||
            strncmp(option, "--tres", 6) == 0)
            return 0;
    }
    return site->gpus == GPUS_AUTO ? of_job : site->gpus;
}

static int compare_step(struct err *err)
{
    const char *node = getenv(SLURM_WANTED_NODE), *gpus = getenv(SLURM_WANTED_GPUS),
               *has_node = getenv("SLURMD_NODENAME"), *has_gpus = getenv("SLURM_GPUS_ON_NODE");
    if (!node || !has_node)
        return 0;
    if (strcmp(node, has_node) != 0)
        return err_set(err, ERR_JOB,
                       "Slurm started the step for node %.63s on node %.63s, so two agents could "
                       "share that node. Remove any wrapper or plugin that changes the --nodelist "
                       "of srun, and submit the job again",
                       node, has_node);
    if (gpus && has_gpus && strtoul(has_gpus, NULL, 10) < strtoul(gpus, NULL, 10))
        return err_set(err, ERR_JOB,
                       "Slurm gave the step on node %.63s only %.8s of the job's %.8s GPUs. Before "
                       "26.05.3, it does so with steps that overlap others. Start no other step in "
                       "the job, or set `slurm: {exclusive: true}`, and submit the job again",
                       node, has_gpus, gpus);
    return 0;
}

void slurm_let_tools_overlap(void)
{
    setenv("SLURM_OVERLAP", "1", 0);
}

int slurm_step_check(struct err *err)
{
    int rc = compare_step(err);
    if (getenv(SLURM_WANTED_NODE))
        slurm_let_tools_overlap();
    unsetenv(SLURM_WANTED_NODE);
    unsetenv(SLURM_WANTED_GPUS);
    return rc;
}
