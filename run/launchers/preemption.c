/* Files in RUN/state that follow an unchanged program through the ends of its jobs. */
#include "run/launchers/preemption.h"

#include <glob.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "lib/report/report.h"

/* Writes state/signal, which python/viaduct/torchrun/parent/member.py reads. */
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

bool preemption_has_run(const char *run_dir, int64_t since_s)
{
    char pattern[PATH_MAX];
    glob_t found = {0};
    struct stat st;
    snprintf(pattern, sizeof pattern, "%s/state/program-*.json", run_dir);
    const bool has_run = glob(pattern, 0, NULL, &found) == 0 && stat(found.gl_pathv[0], &st) == 0 &&
                         st.st_mtime >= since_s;
    globfree(&found);
    return has_run;
}

/* Returns the newest saved step. A joined site's folder has no report, but it has each copy. */
static unsigned long long newest_step(const char *run_dir)
{
    char pattern[PATH_MAX];
    glob_t found = {0};
    unsigned long long step = report_checkpoint_step(run_dir);
    snprintf(pattern, sizeof pattern, "%s/ckpt/*/step-*", run_dir);
    if (!step && glob(pattern, 0, NULL, &found) == 0)
        step = strtoull(strrchr(found.gl_pathv[found.gl_pathc - 1], '-') + 1, NULL, 10);
    globfree(&found);
    return step;
}

bool preemption_gets_no_further(const char *run_dir, const char *verb, const char *resume)
{
    enum { JOBS_MAX = 3 };
    char path[600], line[64] = "", *end;
    const unsigned long long step = newest_step(run_dir);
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
                "viaduct %s: the job is not restarted, because it has reached its time limit %u "
                "times in a row without a new save. Let the program save more often or on SIGTERM, "
                "or raise the time limit. Resume with: %s\n",
                verb, jobs, resume);
    return jobs >= JOBS_MAX;
}
