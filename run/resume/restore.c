#include "run/resume/restore.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/home.h"
#include "lib/base/text/shell.h"
#include "lib/base/rundir/leader.h"
#include "coordinator/coordinator.h"
#include "lib/report/report.h"
#include "run/resume/origin.h"
#include "run/rundirs.h"

#define RUNS_LOOKED_AT 8 /* by a new run, because each costs a request */

void restore_warn_of_stored_run(const struct job_spec *spec)
{
    char address[PATH_MAX];
    struct backup_stores s;
    const struct backup_copy *newest = NULL;
    backup_stores_open(&s, spec, true);
    if (backup_stores_find_runs(&s, spec->name, RUNS_LOOKED_AT, &newest))
        (void)fprintf(stderr,
                      "viaduct run: warning: this new run starts at step 1, but the store has step "
                      "%" PRIu64 " of an earlier run named '%s'. Its copies stay. To continue that "
                      "run instead, use an empty --dir, and add: --resume --from %s\n",
                      newest->steps, spec->name, SHELL_WORD(backup_run_address(newest, address)));
    backup_stores_close(&s);
}

uint32_t restore_stored_leader(const struct job_spec *spec, const char *job)
{
    struct backup_stores s;
    backup_stores_open(&s, spec, true);
    s.count = backup_select_history(s.copy, s.count, job, BACKUP_ANY, UINT32_MAX);
    uint32_t leader = s.count ? (uint32_t)(s.copy->generation / LEADER_SPAN) : 0;
    backup_stores_close(&s);
    return leader;
}

int restore_outrank_hubs(const struct rundir *run, const struct job_spec *spec, struct err *err)
{
    const uint32_t leader = spec->mode != MODE_LANES ? restore_stored_leader(spec, run->job) : 0;
    return leader ? leader_write_made(run->path, MIN(leader, (uint32_t)LEADER_MAX), err) : 0;
}

static void tell(void *arg, const char *kind, uint64_t steps, const char *text)
{
    (void)arg, (void)steps;
    (void)fprintf(stderr, "viaduct run: %s%s\n",
                  strcmp(kind, "checkpoint_restored") == 0 ? "" : "warning: ", text);
}

/* Downloads newer copies. *newest: on the disk, before and after. A site that lacks its part of
 * that state asks for it later, unless a new branch begins, which hides the earlier copies. */
static int fetch(const char *dir, const struct job_spec *spec, struct backup_stores *s,
                 bool keeps_branch, struct backup_point *newest, struct err *err)
{
    struct backup_restore r = {.run_dir = dir,
                               .spec = spec,
                               .oldest = *newest,
                               .held = *newest,
                               .annuls = spec->mode != MODE_LANES ? NULL : coordinator_annuls,
                               .tell = tell};
    r.oldest.steps += keeps_branch;
    for (unsigned i = 0; i < spec->site_count; i++)
        r.sites |= (unsigned)(spec->sites[i].via != VIA_JOIN) << i;
    TRY(job_keys(spec, &r.keys, err));
    TRY(backup_restore(s, &r, err));
    if (r.newest.generation)
        *newest = r.newest;
    if (!newest->generation && r.damage.code)
        return err_set(err, ERR_CORRUPT, "all stored copies of this run are damaged: %s",
                       r.damage.text);
    return 0;
}

/* ---- a directory that has a run ---- */
struct on_disk {
    const char *dir;
    char job[40];
    uint64_t generation;        /* the highest that it knows of */
    bool has_log;               /* else it cannot tell what the run has saved */
    struct backup_point newest; /* of its checkpoints that verify */
};

static bool is_annulled(void *arg, const struct ckpt_found *found)
{
    return coordinator_annuls(((const struct on_disk *)arg)->dir, found);
}

static int look_at_disk(struct on_disk *d, const struct job_spec *spec, struct err *err)
{
    char root[PATH_MAX];
    struct rundir run;
    struct takeover took;
    struct ckpt_found found;
    struct ckpt_manifest m;
    struct err none = ERR_INIT;
    TRY(takeover_read(d->dir, &took, err));
    if (rundir_look(&run, d->dir, &none) == 0) {
        (void)snprintf(d->job, sizeof d->job, "%s", run.job);
    } else {
        TRY(rundirs_newest_manifest(d->dir, &m, err));
        memcpy(d->job, m.meta.job_id, sizeof d->job);
        ckpt_manifest_fini(&m);
    }
    (void)snprintf(root, sizeof root, "%s/ckpt", d->dir);
    if (!job_has_hub(spec) &&
        ckpt_newest(&fs_real, root, &found, &m, spec->mode != MODE_LANES ? NULL : is_annulled, NULL,
                    d, &none) == 0) {
        d->newest =
            (struct backup_point){m.meta.generation, m.meta.sequence / 2, m.meta.trained_steps};
        ckpt_manifest_fini(&m);
    }
    const uint64_t logged = coordinator_generation(d->dir),
                   first = (uint64_t)took.leader * LEADER_SPAN;
    d->has_log = logged > 0;
    d->generation = MAX(MAX(logged, first), d->newest.generation);
    return 0;
}

static int check_not_continued(const struct on_disk *d, const struct job_spec *spec,
                               const struct backup_stores *s, struct err *err)
{
    char address[PATH_MAX];
    const uint64_t branch = backup_branch(d->dir);
    for (const struct backup_copy *c = s->copy; c < s->copy + s->count; c++)
        if (strcmp(c->job, d->job) == 0 &&
            backup_is_beyond(c, job_has_hub(spec) ? 0 : branch, d->generation))
            return err_set(
                err, ERR_CONFLICT,
                "the store has step %" PRIu64 " of a start that the log in %s does not "
                "know, such as a takeover or a restore. Resume in the directory of that "
                "start, or rename this directory, and resume in an empty --dir with --from "
                "%s. To continue here without those steps, give checkpoint.to another address",
                c->steps, d->dir, SHELL_WORD(backup_run_address(c, address)));
    return 0;
}

static bool lists_newest(const struct on_disk *d, const struct backup_stores *s, uint64_t branch)
{
    for (const struct backup_copy *c = s->copy; c < s->copy + s->count; c++)
        if (strcmp(c->job, d->job) == 0 && c->branch >= branch &&
            !backup_is_before(backup_point_of(c), d->newest) &&
            !backup_is_before(d->newest, backup_point_of(c)))
            return true;
    return false;
}

/* Refuses an abandoned checkpoint. Without a log nothing annuls it, so it could beat a download. */
static int check_not_abandoned(const struct on_disk *d, const struct backup_stores *history,
                               struct err *err)
{
    if (!history->count || lists_newest(d, history, 0) ||
        (d->newest.steps <= history->copy->steps &&
         backup_is_before(d->newest, backup_point_of(history->copy))))
        return 0;
    return err_set(err, ERR_CONFLICT,
                   "the run has abandoned step %" PRIu64 " in %s, and its newest stored copy has "
                   "step %" PRIu64 ". For that copy, rename this directory, and resume in an "
                   "empty --dir. To continue here anyway, add: --from %" PRIu64,
                   d->newest.steps, d->dir, history->copy->steps, d->newest.steps);
}

static int update(struct on_disk *d, const struct job_spec *spec, struct backup_stores *s,
                  uint64_t saved_steps, struct err *err)
{
    struct err why = s->unread;
    const uint64_t branch = backup_branch(d->dir);
    if (d->has_log || job_has_hub(spec))
        TRY(check_not_continued(d, spec, s, err));
    if (job_has_hub(spec))
        return 0;
    const bool was_stored = lists_newest(d, s, branch);
    s->count = backup_select_history(s->copy, s->count, d->job, d->has_log ? branch : BACKUP_ANY,
                                     UINT32_MAX);
    if (s->count && s->copy->branch < branch)
        s->count = 0;
    if (was_stored && !d->has_log)
        TRY(check_not_abandoned(d, s, err));
    const bool keeps_branch = d->has_log && home_look(d->dir, NULL) == HOME_HERE;
    if (fetch(d->dir, spec, s, keeps_branch, &d->newest, &why) == 0 &&
        (!s->unread.code || (d->has_log && d->newest.steps >= saved_steps)))
        return 0;
    return err_set(err, why.code,
                   "%s %s the run's newest checkpoint: %.450s. Mend that, and resume again. To "
                   "continue from an older state, resume without that store in checkpoint.to",
                   d->dir, d->has_log ? "lacks" : "may lack", why.text);
}

int restore_checkpoint(const char *dir, const struct job_spec *spec, struct err *err)
{
    struct on_disk d = {.dir = dir};
    struct backup_stores s;
    if (home_is_copy(dir)) /* what the original has saved since is not this run's */
        return 0;
    TRY(look_at_disk(&d, spec, err));
    const uint64_t saved_steps = origin_outdates_report(dir) ? 0 : report_checkpoint_step(dir);
    backup_stores_open(&s, spec, job_has_hub(spec) || (d.has_log && d.newest.steps >= saved_steps));
    int rc = update(&d, spec, &s, saved_steps, err);
    backup_stores_close(&s);
    return rc;
}

/* ---- an empty directory ---- */
static int select_by_name(const char *dir, const char *name, struct backup_stores *s,
                          struct err *err)
{
    char address[PATH_MAX];
    const struct backup_copy *newest = NULL;
    unsigned runs = backup_stores_find_runs(s, name, UINT_MAX, &newest);
    if (!runs && s->unread.code)
        return err_set(err, s->unread.code, "%s contains no run to resume, and: %s", dir,
                       s->unread.text);
    if (!runs)
        return err_set(err, ERR_NOT_FOUND,
                       "%s contains no run to resume, and no store of checkpoint.to has a run "
                       "named '%s'; check the address, or start the run without --resume",
                       dir, name);
    const struct backup_copy found = *newest;
    backup_run_address(&found, address);
    if (runs > 1)
        return err_set(
            err, ERR_CONFLICT,
            "checkpoint.to has %u runs named '%s', which `viaduct ckpt ls %s` shows. For "
            "the one with the most steps (%" PRIu64 "), add: --from %s",
            runs, name, SHELL_WORD(found.root), found.steps, SHELL_WORD(address));
    if (s->unread.code)
        return err_set(err, s->unread.code,
                       "%.400s. That store may have a newer checkpoint. To continue after step "
                       "%" PRIu64 " anyway, add: --from %s",
                       s->unread.text, found.steps, SHELL_WORD(address));
    s->count = backup_select_history(s->copy, s->count, found.job, BACKUP_ANY, UINT32_MAX);
    return 0;
}

/* Selects the run at that address. It cannot choose a step: a hub's sites take the newest copy. */
static int select_by_address(const char *from, struct backup_stores *s, struct err *err)
{
    char address[PATH_MAX], given[STORE_ADDRESS_BYTES];
    struct backup_catalog named;
    TRY(store_join(from, "", given, err));
    TRY(backup_list_run(from, &named, err));
    s->count = backup_select_history(s->copy, s->count, named.copy->job, BACKUP_ANY, UINT32_MAX);
    bool is_newest = s->count && backup_find_state(&named, s->copy) < named.count;
    for (const struct backup_copy *c = s->copy; c < s->copy + s->count; c++)
        is_newest |= c->branch == s->copy->branch &&
                     (!strcmp(c->root, given) || !strcmp(backup_run_address(c, address), given));
    backup_catalog_fini(&named);
    return is_newest ? 0
                     : err_set(err, ERR_USAGE,
                               "--from: the sites of a hub continue from the run's newest copy in "
                               "checkpoint.to, and %s is another one. Add its store to "
                               "checkpoint.to, or for an older step, use a spec without the hub",
                               from);
}

/* Prints the changes that overrides of the lost start may explain. The lost start may have had
 * overrides. Other keys differ because a site wrote the manifest. */
static void tell_changes(char *changes)
{
    static const char *const shown[] = {"  worker.args", "  worker.env", "  private values",
                                        "  train.", "  sync."};
    for (const char *line; (line = strsep(&changes, "\n"));)
        for (unsigned i = 0; i < ARRAY_LEN(shown); i++)
            if (strncmp(line, shown[i], strlen(shown[i])) == 0)
                (void)fprintf(stderr, "viaduct run: compared with the stored run, %s\n", line + 2);
}

/* Checks the spec against the stored one before the directory gets anything, so that a new run can
 * still start there. */
static int check_spec(const struct backup_stores *s, const struct job *job, struct err *err)
{
    struct ckpt_manifest m;
    struct job was = {0};
    char *changes = NULL;
    TRY(backup_stores_manifest(s, s->copy, &m, err));
    int rc = backup_load_spec(&m, &was, err);
    rc = rc < 0 ? rc : job_resume_check(&was, job, &changes, err);
    if (changes && job_has_hub(&job->spec)) /* any other resume compares with its download */
        tell_changes(changes);
    free(changes);
    job_fini(&was);
    ckpt_manifest_fini(&m);
    return rc;
}

/* Warns of a copy with more steps: the latest start may have been a trial beside the real run. */
static void warn_of_more_steps(const struct backup_stores *s)
{
    char address[PATH_MAX];
    uint64_t steps = s->copy->steps;
    for (const struct backup_catalog *store = s->of; store < s->of + ARRAY_LEN(s->of); store++)
        for (uint32_t i = 0; i < store->count; i++) {
            const struct backup_copy *c = &store->copy[i];
            if (c->state == BACKUP_VERIFIED && !strcmp(c->job, s->copy->job) && c->steps > steps) {
                steps = c->steps;
                backup_address(store->root, c, "", address);
            }
        }
    if (steps > s->copy->steps)
        (void)fprintf(stderr,
                      "viaduct run: warning: the newest copy has step %" PRIu64 ". The store also "
                      "has step %" PRIu64 ", which a later start or a rollback abandoned: %s\n",
                      s->copy->steps, steps, address);
}

int restore_run(const char *dir, const struct job *job, const char *from, struct err *err)
{
    struct backup_stores s;
    const bool existed = access(dir, F_OK) == 0;
    backup_stores_open(&s, &job->spec, false);
    int rc = from ? select_by_address(from, &s, err) : select_by_name(dir, job->spec.name, &s, err);
    rc = rc < 0 ? rc : check_spec(&s, job, err);
    if (rc == 0)
        warn_of_more_steps(&s);
    rc = rc < 0 ? rc : rundir_make(dir, err);
    if (rc == 0)
        rc = job_has_hub(&job->spec)
                 ? restore_hub(dir, job, &s, err)
                 : fetch(dir, &job->spec, &s, false, &(struct backup_point){0}, err);
    if (rc < 0 && !existed)
        rmdir(dir);
    backup_stores_close(&s);
    return rc;
}
