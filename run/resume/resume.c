/* What a resume may change of a run, and what must be left of it. */
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/console.h"
#include "ckpt/ckpt.h"
#include "coordinator/coordinator.h"
#include "lib/report/report.h"
#include "run/audit_entries.h"
#include "run/launchers/kubernetes.h"
#include "run/resume/origin.h"
#include "run/rundirs.h"
#include "run/apply/version_start.h"

#define CHECKPOINTS_LOOKED_AT 4096

static int load_earlier(const char *dir, const struct job *job, struct job *old, char **changes,
                        struct err *err)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    int rc = job_load(old, path, NULL, 0, false, err);
    if (rc < 0 && old->problems.count)
        return err_set(err, rc,
                       "%s is damaged (line %u: %s); replace it with the spec that started the run",
                       path, old->problems.item[0].line, old->problems.item[0].text);
    TRY(rc);
    return job_resume_check(old, job, changes, err);
}

/* Of a run that had a checkpoint, one must be left: beginning again at step 1 is not what --resume
 * means. Whether it verifies, the coordinator sees. */
static int check_checkpoints(const char *dir, struct err *err)
{
    char path[PATH_MAX + 64], last[PATH_MAX];
    report_text(dir, "checkpoint.path", last, sizeof last);
    struct ckpt_found *found = calloc(CHECKPOINTS_LOOKED_AT, sizeof *found);
    uint32_t count = 0, published = 0;
    CHECK(found != NULL);
    snprintf(path, sizeof path, "%s/ckpt", dir);
    int rc = *last ? ckpt_list(path, found, CHECKPOINTS_LOOKED_AT, &count, err) : 0;
    for (uint32_t i = 0; i < count; i++)
        published += found[i].published;
    free(found);
    if (published)
        /* a folder that cannot be read is no reason to leave the others alone */
        rc = 0;
    else if (rc == 0 && *last)
        rc =
            err_set(err, ERR_NOT_FOUND,
                    "all checkpoints of this run are missing: its report lists %s, but %s contains "
                    "none. Restore a copy of that folder, or start a new run in another --dir",
                    last, path);
    return rc;
}

static uint64_t last_step(const char *dir)
{
    struct metric m;
    return metrics_newest(dir, &m) ? m.step : 0;
}

/* Steps that the run had planned for phase train; 0: no checkpoint tells how many samples a pass
 * has. Once pruning has begun there is one. */
static uint64_t planned_training(const char *dir, const struct job_spec *old)
{
    char path[PATH_MAX + 64];
    uint64_t steps = 0;
    struct ckpt_found *found = calloc(CHECKPOINTS_LOOKED_AT, sizeof *found);
    struct err none = ERR_INIT;
    uint32_t count = 0;
    CHECK(found != NULL);
    snprintf(path, sizeof path, "%s/ckpt", dir);
    /* those that can be found */
    (void)ckpt_list(path, found, CHECKPOINTS_LOOKED_AT, &count, &none);
    for (uint32_t i = 0; i < count && steps == 0; i++) {
        struct ckpt_manifest m;
        if (!found[i].published || ckpt_open(&fs_real, found[i].dir, &m, &none) < 0)
            continue;
        uint64_t samples = m.meta.samples_per_pass;
        steps = pace_round(m.meta.pace, job_ledger(old, samples),
                           job_phases(old, samples, m.meta.pace).at[0].end)
                    .first;
        ckpt_manifest_fini(&m);
    }
    free(found);
    return steps;
}

/* metrics.jsonl may be lost with the log; then the checkpoint that a resume begins at tells. */
static bool is_beyond(const char *dir, uint64_t step)
{
    struct ckpt_found base;
    struct err none = ERR_INIT;
    uint64_t saved = 0;
    return last_step(dir) > step ||
           (coordinator_base(dir, &base, &saved, &none) == 0 && saved > step);
}

/* What a run that has begun to prune may not change: how, and how long it had trained before. */
static int check_pruning(const char *dir, const struct job_spec *old, const struct job_spec *now,
                         const struct ckpt_meta *from, struct err *err)
{
    bool same =
             old->prune.sparsity == now->prune.sparsity && old->prune.epochs == now->prune.epochs,
         longer = old->epochs != now->epochs || old->steps != now->steps;
    if (old->prune.sparsity == 0 || (same && !longer))
        return 0;
    uint64_t trains = planned_training(dir, old);
    if (trains == 0 || !(from ? from->trained_steps > trains : is_beyond(dir, trains)))
        return 0;
    if (!same && now->prune.sparsity == 0)
        return err_set(err, ERR_USAGE,
                       "export.prune was {sparsity: %g, epochs: %g} and is null now; a resume "
                       "cannot change it after pruning has begun (step %llu)",
                       old->prune.sparsity, old->prune.epochs, (unsigned long long)trains + 1);
    if (!same)
        return err_set(err, ERR_USAGE,
                       "export.prune was {sparsity: %g, epochs: %g} and is {sparsity: %g, epochs: "
                       "%g} now; a resume cannot change it after pruning has begun (step %llu)",
                       old->prune.sparsity, old->prune.epochs, now->prune.sparsity,
                       now->prune.epochs, (unsigned long long)trains + 1);
    return err_set(err, ERR_USAGE,
                   "train.%s was %g and is %g now; a resume cannot change it after pruning has "
                   "begun (step %llu)",
                   old->steps ? "steps" : "epochs", old->steps ? (double)old->steps : old->epochs,
                   now->steps ? (double)now->steps : now->epochs, (unsigned long long)trains + 1);
}

/* The coordinator asks this of the checkpoint that it starts from, but only when report and spec of
 * what was trained are replaced already. */
static int check_trained(const char *dir, const struct job_spec *now, struct err *err)
{
    char path[2 * PATH_MAX], last[PATH_MAX - 2];
    struct ckpt_manifest m;
    struct err none = ERR_INIT;
    report_text(dir, "checkpoint.path", last, sizeof last);
    snprintf(path, sizeof path, "%s/%s", dir, last);
    int rc = 0;
    if (*last && ckpt_open(&fs_real, path, &m, &none) == 0) {
        rc = coordinator_can_resume(now, &m.meta, err);
        ckpt_manifest_fini(&m);
    }
    return rc;
}

/* The export compares the pruned model with the one that training ended with. */
static void warn_without_trained(const char *dir, const struct job_spec *spec,
                                 const struct ckpt_meta *newest)
{
    char root[PATH_MAX + 64];
    struct ckpt_found found[SITES_MAX];
    struct err none = ERR_INIT;
    uint32_t count = 0;
    uint64_t trained = job_phases(spec, newest->samples_per_pass, newest->pace).at[0].end;
    bool there = newest->step <= trained;
    snprintf(root, sizeof root, "%s/ckpt", dir);
    (void)ckpt_list_step(root, trained, found, SITES_MAX, &count, &none);
    for (uint32_t i = 0; i < count; i++)
        there = there || found[i].published;
    if (!there)
        fprintf(stderr,
                "viaduct run: warning: pruning continues, but the export will fail without the "
                "checkpoint that training ended with. Each site keeps it as step-%08llu; copy it "
                "into %s/SITE too\n",
                (unsigned long long)trained, root);
}

/* Without the run's records, only a checkpoint says what was trained: a spec.yaml may be anybody's
 * replacement. */
static int load_from_manifest(const char *dir, const struct job *job, struct job *old,
                              const struct ckpt_meta *from, char **changes, struct err *err)
{
    struct ckpt_manifest m;
    char path[PATH_MAX + 64];
    int found = rundirs_newest_manifest(dir, &m, err);
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    if (found == ERR_NOT_FOUND && access(path, F_OK) == 0) /* the coordinator names the damage */
        return load_earlier(dir, job, old, changes, err);
    TRY(found);
    const char *text = m.meta.spec_yaml ? m.meta.spec_yaml : "";
    int rc = job_load_text(old, "manifest.json", text, strlen(text), NULL, 0, false, err);
    if (rc < 0)
        rc = err_set(err, ERR_CORRUPT,
                     "the spec in the newest checkpoint of %s cannot be read%s%s; resume with the "
                     "release that wrote it",
                     dir, old->problems.count ? ": " : "",
                     old->problems.count ? old->problems.item[0].text : "");
    old->is_of_checkpoint = true;
    if (rc == 0)
        rc = job_resume_check(old, job, changes, err);
    if (rc == 0)
        rc = check_pruning(dir, &old->spec, &job->spec, from, err);
    if (rc == 0)
        rc = coordinator_can_resume(&job->spec, from ? from : &m.meta, err);
    if (rc == 0 && job->spec.mode == MODE_LANES)
        warn_without_trained(dir, &job->spec, &m.meta);
    ckpt_manifest_fini(&m);
    return rc;
}

/* A key.path=value of an earlier start is in spec.yaml, which the resume may have been given or
 * not. */
static void tell_changes(const char *changes)
{
    if (changes)
        console_list(
            stderr,
            "viaduct run: the run resumes with a changed spec (to keep a key.path=value of an "
            "earlier start, repeat it):\n",
            changes);
}

/* A machine that no version reaches has its own copy of the spec. */
static void tell_of_joined(const char *dir, const struct job_spec *spec, const char *changes)
{
    bool matters =
        changes &&
        (strstr(changes, "  worker.args") || strstr(changes, "  worker.env") ||
         strstr(changes, "  worker.program") || strstr(changes, "  sync.between.outer") ||
         strstr(changes, "  sync.between.mode") || strstr(changes, "  sync.between.every") ||
         strstr(changes, "  sync was") || strstr(changes, "  log"));
    for (uint32_t i = 0; matters && i < spec->site_count; i++)
        if (job_written_via(&spec->sites[i]) == VIA_JOIN &&
            !(version_continues(dir, spec) && version_reaches(dir, spec->sites[i].name)))
            fprintf(
                stderr,
                "viaduct run: warning: a machine that has joined as site %s keeps the `worker`, "
                "`log` and `sync` that it got then. For the new ones, join with a new token and a "
                "new --dir\n",
                spec->sites[i].name);
}

/* With a hub all sites have such a copy. They would agree on the old values, and the report would
 * show the new ones. */
static int outdate_sites(const char *dir, const struct job_spec *spec, const char *changes,
                         struct resume_undo *undo, struct err *err)
{
    static const char *const read_by_sites[] = {"  worker.args",
                                                "  worker.env",
                                                "  worker.program",
                                                "  worker.python",
                                                " has a new value",
                                                "  train.",
                                                "  checkpoint.",
                                                "  sync.between.outer",
                                                "  sync.between.codec",
                                                "  sync.between.mode",
                                                "  sync.between.every",
                                                "  sync.between.growth",
                                                "  sync was",
                                                "  sync.between was",
                                                "  sync.between.density",
                                                "  sync.between.lend",
                                                "  sync.between.overlap",
                                                "  sync.between.quorum",
                                                "  sync.between.replay",
                                                "  log",
                                                "  data"};
    bool matters = spec->mode == MODE_TORCHRUN && changes && strstr(changes, "  sites["),
         all_follow = true;
    for (unsigned i = 0; changes && i < ARRAY_LEN(read_by_sites); i++)
        matters = matters || strstr(changes, read_by_sites[i]);
    undo->outdates_sites = matters;
    const bool has_versions = version_continues(dir, spec);
    for (uint32_t i = 1; i < spec->site_count; i++) {
        const bool follows = has_versions && version_reaches(dir, spec->sites[i].name);
        all_follow &= follows;
        if (matters && !follows)
            TRY(enrol_outdate(dir, spec->sites[i].name, err));
    }
    if (all_follow || (!matters && rundirs_lost_records(dir))) /* the first start of a takeover */
        return 0;
    fprintf(stderr, "viaduct run: %s, join each site with its new token and the same --dir\n",
            matters ? "for the changed spec" : "if you have edited the script");
    return 0;
}

/* No refusal, because the program may adapt its batch by itself. */
static void warn_of_batch(const char *dir, const struct job_spec *old, const struct job_spec *now)
{
    struct err why = ERR_INIT;
    if (now->mode == MODE_TORCHRUN && version_check_batch(dir, old, now, &why) < 0)
        fprintf(stderr, "viaduct run: warning: unless the program adapts its batch, %s\n",
                why.text);
}

/* Whoever names other test files means them. Files that change under their names stay refused. */
static void follow_eval_data(const char *dir, const struct job_spec *old,
                             const struct job_spec *now)
{
    if (old->has_eval != now->has_eval ||
        (now->has_eval && (strcmp(old->eval.images, now->eval.images) != 0 ||
                           strcmp(old->eval.labels, now->eval.labels) != 0)))
        rundir_forget_eval_data(dir);
}

int rundirs_check_resume(const char *dir, const struct job *job, const struct ckpt_meta *from,
                         struct resume_undo *undo, struct err *err)
{
    char *changes = NULL;
    struct job *old = calloc(1, sizeof *old);
    CHECK(old != NULL);
    bool lost = rundirs_lost_records(dir) && rundirs_has_checkpoint(dir);
    int rc = lost ? load_from_manifest(dir, job, old, from, &changes, err)
                  : load_earlier(dir, job, old, &changes, err);
    if (rc == 0 && !lost)
        rc = check_pruning(dir, &old->spec, &job->spec, from, err);
    if (rc == 0)
        rc = from ? coordinator_can_resume(&job->spec, from, err)
                  : check_trained(dir, &job->spec, err);
    if (rc == 0 && !(job_has_hub(&job->spec) && job->spec.checkpoint_to_count))
        rc = check_checkpoints(dir, err);
    if (rc == 0)
        rc = resume_check_data(dir, &old->spec, &job->spec, err);
    if (rc == 0)
        rc = kubernetes_check_change(dir, &job->spec, changes, err);
    if (rc == 0 && !lost)
        rc = version_check_sites(dir, &old->spec, &job->spec, err);
    if (rc == 0)
        rc = record_changes(dir, old, job, err);
    if (rc == 0) {
        resume_keep(undo, dir, from);
        tell_changes(changes);
        warn_of_batch(dir, &old->spec, &job->spec);
        if (job_has_hub(&job->spec))
            rc = outdate_sites(dir, &job->spec, changes, undo, err);
        else
            tell_of_joined(dir, &job->spec, changes);
    }
    if (rc == 0) {
        follow_eval_data(dir, &old->spec, &job->spec);
        if (!rundirs_has_checkpoint(dir) && !job_has_hub(&job->spec)) /* it begins again */
            resume_forget_facts(dir);
    }
    free(changes);
    job_fini(old);
    free(old);
    return rc;
}

/* An earlier release wrote private values into that file, and hashed them too. */
static bool is_hash_of_spec_file(const char *dir, const char *told)
{
    char path[PATH_MAX + 64], hex[SHA256_HEX];
    uint8_t digest[SHA256_BYTES];
    void *text = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    if (fs_read_file(&fs_real, path, SIZE_MAX / 2, &text, &size, &none) < 0)
        return false;
    sha256_of(text, size, digest);
    free(text);
    hex_of(digest, sizeof digest, hex);
    return strcmp(told, hex) == 0;
}

/* Whether the report is of that spec, and not of a shorter one that a resume which never began has
 * replaced. */
static bool report_is_of(const char *dir, const struct job *job)
{
    char told[SHA256_HEX], hex[SHA256_HEX];
    uint8_t digest[SHA256_BYTES];
    report_text(dir, "lineage.spec_sha256", told, sizeof told);
    sha256_of(job->resolved_yaml, strlen(job->resolved_yaml), digest);
    hex_of(digest, sizeof digest, hex);
    return !*told || strcmp(told, hex) == 0 || is_hash_of_spec_file(dir, told);
}

static bool same_arguments(const struct job_worker *a, const struct job_worker *b)
{
    bool same = a->arg_count == b->arg_count;
    for (uint32_t i = 0; same && i < a->arg_count; i++)
        same = strcmp(a->args[i], b->args[i]) == 0;
    return same;
}

int rundirs_completed(const char *dir, const struct job *job, bool *completed, struct err *err)
{
    char status[32];
    *completed = false;
    rundirs_status(dir, status, sizeof status);
    if (strcmp(status, "completed") != 0 || origin_outdates_report(dir))
        return 0;
    char *changes = NULL;
    struct job *old = calloc(1, sizeof *old);
    CHECK(old != NULL);
    int rc = load_earlier(dir, job, old, &changes, err);
    bool same = old->spec.epochs == job->spec.epochs && old->spec.steps == job->spec.steps &&
                old->spec.prune.sparsity == job->spec.prune.sparsity &&
                old->spec.prune.epochs == job->spec.prune.epochs;
    /* the length of an own loop is usually one of the script's arguments */
    if (rc == 0 && job->spec.mode != MODE_LANES)
        same = same && same_arguments(&old->spec.worker, &job->spec.worker);
    *completed = rc == 0 && same && report_is_of(dir, old);
    if (*completed && changes && !job_starts_recovery(&job->spec)) { /* or the second takes them */
        console_list(
            stderr, "viaduct run: warning: the run is complete, so these changes have no effect:\n",
            changes);
        if (strstr(changes, "  export"))
            fputs("to export again: viaduct export RUN export.KEY=VALUE\n", stderr);
    }
    free(changes);
    job_fini(old);
    free(old);
    return rc;
}
