/* After a takeover, two coordinators may complete one run. A line of the log names the later one,
 * and only its result becomes a version. */
#include <stdlib.h>
#include <time.h>

#include "lib/base/base.h"
#include "lib/base/rundir/leader.h"
#include "export/registry/registry_db.h"
#include "lib/report/report.h"

#define ACTION "takeover"
#define REASON "job %s leader "

struct newest {
    const char *model, *job;
    uint32_t leader;
    struct registry_audit line;
};

static void see_line(void *arg, const struct registry_audit *a)
{
    struct newest *n = arg;
    char start[80];
    size_t length = (size_t)snprintf(start, sizeof start, REASON, n->job);
    if (strncmp(a->reason, start, length) != 0)
        return;
    unsigned long leader = strtoul(a->reason + length, NULL, 10);
    if (leader > n->leader && leader <= LEADER_MAX) {
        n->leader = (uint32_t)leader;
        n->line = *a;
    }
}

/* Finds the model's newest leader in the log. A broken chain is for `models verify` to report, and
 * must not prevent a repair. */
static int find_newest(struct registry *r, struct newest *n, struct err *err)
{
    return registry_db_notes(r->db, ACTION, n->model, see_line, n, err);
}

uint32_t registry_leader(struct registry *r, const char *model, const char *job)
{
    struct newest n = {.model = model, .job = job};
    struct err unknown = ERR_INIT;
    (void)find_newest(r, &n, &unknown);
    return n.leader;
}

/* Opens the folder's run; for a recovery run, its first run. False: it has only an export. */
static bool find_run(const char *dir, struct rundir *run)
{
    char path[PATH_MAX];
    struct err none = ERR_INIT;
    if (!realpath(dir, path))
        return false;
    char *name = strrchr(path, '/');
    *name++ = '\0';
    return (strcmp(name, REPORT_RECOVERY_DIR) == 0 && rundir_look(run, path, &none) == 0) ||
           rundir_look(run, dir, &none) == 0;
}

/* Whether a person has continued the run from a checkpoint since then: see backup_begin_branch. */
static bool has_branched_since(const struct rundir *run, const char *at)
{
    char path[PATH_MAX];
    struct err none = ERR_INIT;
    struct tm utc = {0};
    void *text_ms = NULL;
    size_t size = 0;
    snprintf(path, sizeof path, "%s/state/branch", run->path);
    bool has = fs_read_file(&fs_real, path, 32, &text_ms, &size, &none) == 0 &&
               strptime(at, "%Y-%m-%dT%H:%M:%S", &utc) &&
               strtoll(text_ms, NULL, 10) / 1000 > timegm(&utc);
    free(text_ms);
    return has;
}

int registry_claim(struct registry *r, const char *dir, const char *model, struct err *err)
{
    char reason[100];
    struct rundir run;
    struct takeover took;
    struct newest n = {.model = model, .job = run.job};
    if (!find_run(dir, &run))
        return 0;
    TRY(takeover_read(run.path, &took, err));
    TRY(find_newest(r, &n, err));
    if (took.leader < n.leader && !has_branched_since(&run, n.line.at))
        return err_set(err, ERR_CONFLICT,
                       "a hub on %s took this run over at %s, so only that hub's result becomes a "
                       "version of '%s'. Use the folder of that hub, or another name for the model",
                       n.line.host, n.line.at, model);
    if (took.leader <= n.leader)
        return 0;
    TRY(registry_permit(r, REGISTRY_OPERATOR, ACTION, err));
    snprintf(reason, sizeof reason, REASON "%u", run.job, took.leader);
    return registry_note(r, ACTION, model, 0, 0, reason, err);
}
