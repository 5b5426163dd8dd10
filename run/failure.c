/* What commands print when they fail. */
#include <stdio.h>
#include <string.h>
#include <sys/resource.h>

#include "lib/base/base.h"
#include "lib/base/text/size_text.h"
#include "run/resume/own_spec.h"
#include "run/run.h"

#define OPEN_FILES_FEW 128 /* a script needs some too */
#define OWN_FILES 32       /* logs, listeners, and a checkpoint that is being written */
#define FILES_PER_PROCESS 2

int err_print(const char *verb, const struct err *err)
{
    fprintf(stderr, "viaduct %s: %s\n", verb, err->text);
    return err_exit_code(err->code);
}

int job_load_or_print(struct job *job, const char *verb, const char *file,
                      const char *const *overrides, unsigned override_count, bool check_files)
{
    struct err err = ERR_INIT;
    int rc = job_load(job, file, overrides, override_count, check_files, &err);
    if (job->problems.count)
        problems_print(&job->problems, stderr);
    else if (rc < 0)
        err_print(verb, &err);
    if (rc == 0)
        job_warn_of_secrets(job, verb, overrides, override_count);
    own_spec_warn(verb, file);
    return rc;
}

/* The coordinator needs most: it has links to all. At a joined site, its agent or a server does. */
static unsigned files_needed(const struct job_spec *spec, const char *joined)
{
    /* A server that relays has five links to each rank: three of its parent, two of its program. */
    unsigned processes = 0, per_rank = spec->mode == MODE_TORCHRUN ? 3 : 1;
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (!joined || strcmp(s->name, joined) == 0)
            processes += per_rank * s->ranks + s->ps_shards + MAX(s->nodes, 1U);
    return OWN_FILES + FILES_PER_PROCESS * processes;
}

/* The soft limit was raised at the start, as far as the hard one allows. */
int run_check_file_limits(const char *verb, const struct job_spec *spec, const char *joined,
                          struct err *err)
{
    struct rlimit files = {RLIM_INFINITY, RLIM_INFINITY};
    uint64_t bytes = process_file_limit_bytes();
    unsigned needed = files_needed(spec, joined);
    if (getrlimit(RLIMIT_NOFILE, &files) == 0 && files.rlim_cur < needed)
        return err_set(err, ERR_USAGE,
                       "`ulimit -n` allows only %llu open files, and this run needs at least %u; "
                       "raise the hard limit (`ulimit -Hn`) to %u",
                       (unsigned long long)files.rlim_cur, needed, MAX(2 * needed, 1024U));
    if (files.rlim_cur < OPEN_FILES_FEW)
        fprintf(stderr,
                "viaduct %s: warning: `ulimit -n` allows only %llu open files, which may be too "
                "few for a script or a GPU; raise it to 1024\n",
                verb, (unsigned long long)files.rlim_cur);
    if (bytes != UINT64_MAX)
        fprintf(stderr,
                "viaduct %s: warning: `ulimit -f` limits each file to %s, also checkpoints, "
                "logs and shared memory; a larger one can end the run\n",
                verb, SIZE_TEXT(bytes));
    return 0;
}
