/* Files in RUN/state that follow an unchanged program through the ends of its jobs. */
#include "run/preemption.h"

#include <limits.h>
#include <stdio.h>
#include <string.h>

#include "report/report.h"

/* python/viaduct/world/parent/member.py reads the file. */
void preemption_note_signal(const char *run_dir, int signo, int64_t left_s)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/state/signal", run_dir);
    FILE *f = fopen(path, "we");
    if (!f) /* the ranks still get SIGTERM */
        return;
    fprintf(f, "%d %lld\n", signo, (long long)left_s);
    fclose(f);
}

bool preemption_gets_no_further(const char *run_dir, const char *resume)
{
    enum { JOBS_MAX = 3 };
    char path[600], newest[200], before[200] = "";
    unsigned jobs = 0;
    snprintf(path, sizeof path, "%s/state/slurm-progress", run_dir);
    report_text(run_dir, "checkpoint.path", newest, sizeof newest);
    const char *step = strrchr(newest, '/') ? strrchr(newest, '/') : "";
    FILE *f = fopen(path, "re");
    if (f && fscanf(f, "%u %199s", &jobs, before) < 1)
        jobs = 0;
    if (f)
        fclose(f);
    jobs = strcmp(before, step) == 0 ? jobs + 1 : 0;
    if ((f = fopen(path, "we"))) {
        fprintf(f, "%u %s\n", jobs % JOBS_MAX, step);
        fclose(f);
    }
    if (jobs >= JOBS_MAX)
        fprintf(stderr,
                "viaduct run: the job is not restarted, because it has reached its time limit %u "
                "times in a row without a new save. Let the program save more often or on SIGTERM, "
                "or raise the time limit. Resume with: %s\n",
                jobs, resume);
    return jobs >= JOBS_MAX;
}
