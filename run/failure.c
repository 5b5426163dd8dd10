/* What commands print when they fail. */
#include <stdio.h>
#include <sys/resource.h>

#include "base/base.h"
#include "run/run.h"

#define OPEN_FILES_FEW 128

int err_print(const char *verb, const struct err *err)
{
    struct err shown = *err;
    /* it may quote a file or the command line */
    fprintf(stderr, "viaduct %s: %s\n", verb, text_plain(shown.text));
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
    return rc;
}

void run_warn_of_file_limit(const char *verb)
{
    struct rlimit files;
    uint64_t bytes = process_file_limit_bytes();
    if (getrlimit(RLIMIT_NOFILE, &files) == 0 && files.rlim_cur < OPEN_FILES_FEW)
        fprintf(stderr,
                "viaduct %s: warning: `ulimit -n` allows only %llu open files, so the processes "
                "of the run may never connect; raise it to 1024\n",
                verb, (unsigned long long)files.rlim_cur);
    if (bytes != UINT64_MAX)
        fprintf(stderr,
                "viaduct %s: warning: `ulimit -f` limits each file to %.1f MB, also checkpoints, "
                "logs and shared memory; a larger one can end the run\n",
                verb, (double)bytes / 1e6);
}
