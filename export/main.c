/* `viaduct export`: the process that runs the stage after the last round, and the same stage for a
 * person. */
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/security/patterns.h"
#include "export/stage.h"

static int parse(struct stage *s, int argc, char **argv, struct err *err)
{
    bool have_step = false;
    for (int i = 1; i + 1 < argc; i += 2) {
        if (strcmp(argv[i], "--run") == 0)
            s->run = argv[i + 1];
        else if (strcmp(argv[i], "--site") == 0)
            s->site = argv[i + 1];
        else if (strcmp(argv[i], "--step") == 0)
            have_step = (s->step = strtoull(argv[i + 1], NULL, 10), true);
        else if (strcmp(argv[i], "--generation") == 0)
            s->generation = (uint32_t)strtoul(argv[i + 1], NULL, 10);
        else if (strcmp(argv[i], "--attempt") == 0)
            s->attempt = (uint32_t)strtoul(argv[i + 1], NULL, 10);
        else if (strcmp(argv[i], "--always") == 0)
            s->always = strcmp(argv[i + 1], "1") == 0;
        else
            return err_set(err, ERR_USAGE, "unknown argument '%s'", argv[i]);
    }
    return s->run && s->site && have_step && argc % 2 == 1
               ? 0
               : err_set(err, ERR_USAGE,
                         "viaduct export --run DIR --site NAME --step N --generation G --attempt A "
                         "is started by an agent");
}

static int start(struct stage *s, struct err *err)
{
    char name[100], who[64];
    struct rundir run;
    TRY(rundir_look(&run, s->run, err));
    /* as its agent has it; the attempts have a log each */
    snprintf(who, sizeof who, "export %.40s/0", s->site);
    snprintf(name, sizeof name, "export-%s-%u", s->site, s->attempt);
    log_close(&s->log);
    TRY(rundir_begin(&run, name, who, &s->log, err));
    failpoint(FAIL_EXPORT_START);
    return stage_run(s, err);
}

int export_main(int argc, char **argv)
{
    struct err err = ERR_INIT;
    struct stage *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    log_open(&s->log, NULL, "export", "");
    int rc = parse(s, argc, argv, &err);
    if (rc == 0)
        rc = start(s, &err);
    if (rc < 0) {
        log_info(&s->log, "ends: %s", err.text);
        fprintf(stderr, "viaduct: export: %s\n", err.text);
    }
    stage_close(s);
    log_close(&s->log);
    free(s);
    return err_exit_code(rc);
}

/* ---- for a person ---- */
static void passed_over(void *log, const char *text)
{
    log_warn((struct log *)log, "skipped: %s", text);
}

static bool has_hub(const char *run)
{
    char spec[PATH_MAX];
    struct err ignored = ERR_INIT;
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    bool has = path_in(run, "spec.yaml", spec, &ignored) == 0 &&
               job_load(job, spec, NULL, 0, false, &ignored) == 0 && job_has_hub(&job->spec);
    job_fini(job);
    free(job);
    return has;
}

static int newest(struct stage *s, struct ckpt_found *found, struct err *err)
{
    char root[PATH_MAX];
    struct ckpt_manifest m;
    TRY(path_in(s->run, "ckpt", root, err));
    int rc = ckpt_newest(&fs_real, root, found, &m, NULL, passed_over, &s->log, err);
    if (rc == ERR_NOT_FOUND && has_hub(s->run))
        return err_set(err, ERR_NOT_FOUND,
                       "%s contains no valid checkpoint. A hub gets one only when the training is "
                       "complete. Until then, run `viaduct export DIR` at a site that has saved, "
                       "with the --dir of its `viaduct join`",
                       root);
    TRY(rc);
    s->step = m.meta.step;
    s->generation = m.meta.generation;
    s->site = found->site;
    ckpt_manifest_fini(&m);
    return stage_run(s, err);
}

static bool names(const char *override, const char *key)
{
    size_t n = strlen(key);
    return strncmp(override, key, n) == 0 && (override[n] == '.' || override[n] == '=');
}

/* What was trained, and how, is over: card and report would say what never was. Where the data lies
 * may change. */
int export_check_overrides(const char *const *overrides, unsigned count, struct err *err)
{
    for (unsigned i = 0; i < count; i++)
        if (!names(overrides[i], "export") && !names(overrides[i], "data") &&
            !names(overrides[i], "serve.limits"))
            return err_set(err, ERR_USAGE,
                           "%.100s: the training is over, so only export.*, data.* and "
                           "serve.limits can be changed here",
                           overrides[i]);
    return 0;
}

static int check_overrides(const struct stage *s, struct err *err)
{
    char spec[PATH_MAX];
    struct err ignored = ERR_INIT; /* the stage says what is wrong with its spec */
    TRY(export_check_overrides(s->overrides, s->override_count, err));
    TRY(path_in(s->run, "spec.yaml", spec, err));
    struct job *job = calloc(2, sizeof *job);
    CHECK(job != NULL);
    bool loaded = job_load(&job[0], spec, NULL, 0, false, &ignored) == 0 &&
                  job_load(&job[1], spec, s->overrides, s->override_count, false, &ignored) == 0;
    bool same = job[0].spec.prune.sparsity == job[1].spec.prune.sparsity &&
                job[0].spec.prune.epochs == job[1].spec.prune.epochs;
    char *changes = NULL;
    int rc = loaded && (job[0].spec.recovery.teacher || job[1].spec.recovery.teacher)
                 ? job_resume_check(&job[0], &job[1], &changes, err)
                 : 0;
    free(changes);
    job_fini(&job[0]);
    job_fini(&job[1]);
    free(job);
    TRY(rc);
    return same || !loaded ? 0
                           : err_set(err, ERR_USAGE,
                                     "export.prune belongs to the training and cannot be changed "
                                     "here; to prune a completed run, use `viaduct run --resume`");
}

int export_run(const char *run_dir, const char *const *overrides, unsigned override_count,
               uint64_t *step, struct err *err)
{
    struct stage *s = calloc(1, sizeof *s);
    struct ckpt_found *found = calloc(1, sizeof *found);
    CHECK(s != NULL && found != NULL);
    s->run = run_dir;
    s->always = true;
    s->overrides = overrides;
    s->override_count = override_count;
    log_open(&s->log, NULL, "export", "");
    s->log.mask = patterns_of_run(run_dir);
    int rc = check_overrides(s, err);
    if (rc == 0)
        rc = newest(s, found, err);
    *step = s->step;
    stage_close(s);
    log_close(&s->log);
    free(found);
    free(s);
    return rc;
}
