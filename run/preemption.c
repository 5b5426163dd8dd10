/* Files in RUN/state that follow an unchanged program through the ends of its jobs. */
#include "run/preemption.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>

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
    char path[600], line[64] = "", *end;
    const unsigned long long step = report_checkpoint_step(run_dir);
    snprintf(path, sizeof path, "%s/state/slurm-progress", run_dir);
    FILE *f = fopen(path, "re");
    if (f && !fgets(line, sizeof line, f))
        *line = '\0';
    if (f)
        fclose(f);
    const unsigned before = (unsigned)strtoul(line, &end, 10);
    const unsigned jobs = strtoull(end, NULL, 10) == step ? before + 1 : 0;
    if ((f = fopen(path, "we"))) {
        fprintf(f, "%u %llu\n", jobs % JOBS_MAX, step);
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
