#include "run/launchers/slurm_notes.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/service.h"
#include "lib/report/report.h"
#include "run/run.h"

#define REQUEUED "state/slurm-requeued"
#define SUBMITTED "slurm/id"

static const char *path_of(const char *run_dir, const char *name, char out[PATH_MAX])
{
    (void)snprintf(out, PATH_MAX, "%s/%s", run_dir, name);
    return out;
}

/* Accepts a signal to any process. Slurm signals the processes of a job in any order, and in a
 * grace time only the agents. */
void slurm_notes_name_stop(const char *run_dir, enum slurm_cause cause, bool terminated)
{
    char who[200];
    if (cause == CAUSE_NONE || cause == CAUSE_UNKNOWN || cause == CAUSE_JOB_FAILURE ||
        (cause == CAUSE_CANCELLED && !terminated) || !rundir_stop_asked(run_dir, who))
        return;
    if (strcmp(who, SLURM_SIGNALLED) != 0 && strcmp(who, "SIGTERM to the coordinator") != 0 &&
        strncmp(who, STOP_BY_AGENT, strlen(STOP_BY_AGENT)) != 0)
        return;
    (void)snprintf(who, sizeof who, SLURM_SIGNALLED ": %s", slurm_cause_text(cause));
    if (rundir_rename_stop(run_dir, who, &(struct err)ERR_INIT) == 0)
        report_refresh(run_dir);
}

void slurm_notes_set_queued(const char *run_dir, bool queued)
{
    char path[PATH_MAX];
    if (queued)
        (void)fs_write_file(&fs_real, path_of(run_dir, REQUEUED, path), "", 0,
                            &(struct err)ERR_INIT);
    else
        unlink(path_of(run_dir, REQUEUED, path));
}

void slurm_notes_forget_job(const char *run_dir)
{
    char path[PATH_MAX];
    unlink(path_of(run_dir, SUBMITTED, path));
    slurm_notes_set_queued(run_dir, false);
}

/* Returns the text of that note, which the caller frees. NULL: there is none. */
static char *text_of(const char *run_dir, const char *name)
{
    char path[PATH_MAX];
    void *text = NULL;
    size_t size = 0;
    (void)fs_read_file(&fs_real, path_of(run_dir, name, path), BOOK_BYTES_MAX, &text, &size,
                       &(struct err)ERR_INIT);
    return text;
}

uint64_t slurm_notes_queued_job(const char *run_dir)
{
    char path[PATH_MAX], *id = text_of(run_dir, SUBMITTED),
                         *starts = text_of(run_dir, "state/slurm");
    struct slurm_book book = {0};
    const uint64_t submitted = id ? strtoull(id, NULL, 10) : 0;
    const bool is_whole = slurm_book_parse(starts ? starts : "", &book, &(struct err)ERR_INIT) == 0;
    free(id);
    free(starts);
    if (is_whole && submitted > book.job)
        return submitted;
    return access(path_of(run_dir, REQUEUED, path), F_OK) == 0 ? book.job : 0;
}
