/* The result of `viaduct ckpt merge` is a completed run of its own. So export, gate and registry
 * take it as they take any run. */
#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"
#include "ckpt/ckpt.h"
#include "lib/report/report.h"
#include "run/encryption.h"
#include "run/run.h"

/* ---- the spec ---- */
/* Finds the run directory that the checkpoint still lies in; false: it was copied elsewhere. */
static bool run_of(const struct ckpt_source *source, char out[PATH_MAX])
{
    struct rundir run;
    struct err none = ERR_INIT;
    char *ckpt = NULL;
    if (!realpath(source->dir, out))
        return false;
    for (char *p = out; (p = strstr(p, "/ckpt/")); p++)
        ckpt = p;
    if (ckpt)
        *ckpt = '\0';
    return ckpt && rundir_look(&run, out, &none) == 0 &&
           strcmp(run.job, source->manifest->meta.job_id) == 0;
}

/* Loads the first source's spec. A run's own file has the private values beside it, which a
 * manifest lacks. */
static int load_spec(const struct ckpt_source *first, struct job *job, struct err *err)
{
    char run[PATH_MAX], path[2 * PATH_MAX];
    const char *text = first->manifest->meta.spec_yaml;
    bool in_run = run_of(first, run);
    snprintf(path, sizeof path, "%s/spec.yaml", run);
    if ((in_run ? job_load(job, path, NULL, 0, false, err)
                : job_load_text(job, "manifest.json", text, strlen(text), NULL, 0, false, err)) < 0)
        return err_set(err, ERR_CORRUPT,
                       "the spec of %s cannot be read%s%s; name another checkpoint first",
                       first->dir, job->problems.count ? ": " : "",
                       job->problems.count ? job->problems.item[0].text : "");
    struct job_spec *s = &job->spec;
    s->prune.sparsity = s->prune.epochs = 0; /* a phase of the training, which is over */
    if (in_run && s->recovery.teacher && *s->recovery.teacher != '/') {
        snprintf(path, sizeof path, "%s/%s", run, s->recovery.teacher);
        job_make_recovery(job, path);
    }
    job_resolve_again(job);
    return 0;
}

/* ---- the files beside the checkpoint ---- */
static char *sources_json(const struct ckpt_source *source, unsigned count)
{
    char *text = NULL, real[PATH_MAX], dir[6 * PATH_MAX], job[300], weight[NUMBER_TEXT_BYTES];
    size_t size = 0;
    double all = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    for (unsigned i = 0; i < count; i++)
        all += source[i].weight;
    for (unsigned i = 0; i < count; i++) {
        const struct ckpt_meta *m = &source[i].manifest->meta;
        json_quote(dir, sizeof dir, realpath(source[i].dir, real) ? real : source[i].dir);
        json_quote(job, sizeof job, m->job_id);
        number_text(weight, source[i].weight / all);
        fprintf(f, "%s{\"checkpoint\": %s, \"job\": %s, \"step\": %llu, \"weight\": %s}",
                i ? ", " : "[", dir, job, (unsigned long long)m->trained_steps, weight);
    }
    fputs("]", f);
    CHECK(fclose(f) == 0);
    return text;
}

static int write_records(const char *dir, const struct job *job, const struct ckpt_meta *meta,
                         struct err *err)
{
    char path[PATH_MAX + 32], id[48], *lineage = NULL;
    snprintf(path, sizeof path, "%s/state", dir);
    TRY(fs_mkdirs(&fs_real, path, err));
    TRY(fs_make_private(path, NULL, err));
    snprintf(path, sizeof path, "%s/state/job", dir);
    snprintf(id, sizeof id, "%s\n", meta->job_id);
    TRY(fs_publish_file(&fs_real, path, id, strlen(id), err));
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    /* Without its private values it still converts, and an export says what is missing. */
    TRY(job->spec.worker.lost
            ? fs_publish_file(&fs_real, path, job->resolved_yaml, strlen(job->resolved_yaml), err)
            : job_store(job, dir, "spec.yaml", err));
    snprintf(path, sizeof path, "%s/" REPORT_LINEAGE_FILE, dir);
    CHECK(asprintf(&lineage, "{\"merged_from\": %s}\n", meta->merged_json) >= 0);
    int rc = fs_publish_file(&fs_real, path, lineage, strlen(lineage), err);
    free(lineage);
    return rc;
}

static int write_report(const char *dir, const struct job_spec *spec, const struct ckpt_meta *meta,
                        const char *checkpoint, struct err *err)
{
    struct report r = {.name = spec->name,
                       .status = "completed",
                       .steps = meta->trained_steps,
                       .epochs = NAN,
                       .wall_seconds = NAN,
                       .samples_per_second = NAN,
                       .train_loss = NAN,
                       .site_count = 1,
                       .site = {{.name = spec->sites[0].name}},
                       .mode = spec->mode,
                       .have_checkpoint = true,
                       .checkpoint_step = meta->trained_steps,
                       .checkpoint_sites = 1};
    snprintf(r.checkpoint_path, sizeof r.checkpoint_path, "%.255s", checkpoint);
    memcpy(r.spec_sha256, meta->spec_sha256, sizeof r.spec_sha256);
    memcpy(r.data_sha256, meta->data_sha256, sizeof r.data_sha256);
    struct restarts *none = restarts_open(dir, false);
    int rc = report_write(dir, &r, none, err);
    restarts_close(none);
    return rc;
}

/* Returns the first source's metadata, as that of a new job. */
static struct ckpt_meta meta_of(const struct ckpt_source *source, unsigned count,
                                const struct job *job)
{
    struct ckpt_meta meta = source[0].manifest->meta;
    uint8_t id[8], digest[SHA256_BYTES];
    random_bytes(id, sizeof id);
    hex_of(id, sizeof id, meta.job_id);
    meta.spec_yaml = job->resolved_yaml;
    sha256_of(meta.spec_yaml, strlen(meta.spec_yaml), digest);
    hex_of(digest, sizeof digest, meta.spec_sha256);
    snprintf(meta.phase, sizeof meta.phase, "%s", phase_name(PHASE_TRAIN));
    meta.limited_pruning = false;
    meta.site_index = 0;
    for (unsigned i = 1; i < count; i++)
        if (strcmp(source[i].manifest->meta.data_sha256, meta.data_sha256) != 0)
            meta.data_sha256[0] = '\0';
    return meta;
}

static int make(const char *dir, const struct ckpt_source *source, unsigned count,
                const struct job *job, struct ckpt_merged *done, char checkpoint[PATH_MAX],
                struct err *err)
{
    char path[2 * PATH_MAX], *sources = sources_json(source, count);
    struct ckpt_meta meta = meta_of(source, count, job);
    meta.merged_json = sources;
    snprintf(checkpoint, PATH_MAX, "ckpt/%s/step-%08llu", job->spec.sites[0].name,
             (unsigned long long)meta.step);
    snprintf(path, sizeof path, "%s/%s", dir, checkpoint);
    int rc = rundir_make(dir, err);
    if (rc == 0)
        rc = encryption_record(dir, &job->spec, err);
    if (rc == 0)
        rc = ckpt_merge(&fs_real, path, source, count, &meta, done, err);
    if (rc == 0)
        rc = write_records(dir, job, &meta, err);
    if (rc == 0)
        rc = write_report(dir, &job->spec, &meta, checkpoint, err);
    free(sources);
    return rc;
}

/* Refuses pruned sources. The export takes an average for a model as trained, so the gate would
 * miss what pruning cost. */
static int check_unpruned(const struct ckpt_source *source, unsigned count, struct err *err)
{
    for (unsigned i = 0; i < count; i++)
        if (strcmp(source[i].manifest->meta.phase, phase_name(PHASE_PRUNE)) == 0)
            return err_set(err, ERR_USAGE,
                           "%s is pruned, and the gate could not compare an average with the model "
                           "as trained; merge checkpoints from before the pruning, which `viaduct "
                           "ckpt ls RUN` lists",
                           source[i].dir);
    return 0;
}

/* Takes the key of the first encrypted source, because a plain average would give that away. */
static int take_key(const struct ckpt_source *source, unsigned count, struct crypt_keys *keys,
                    struct job *job, struct err *err)
{
    job->spec.encryption.key = NULL;
    job->spec.encryption.old_count = 0;
    for (unsigned i = 0; i < count && !job->spec.encryption.key; i++) {
        if (!crypt_folder_is_encrypted(source[i].dir))
            continue;
        TRY(crypt_keys_find(source[i].dir, keys, err));
        TRY(ckpt_check_key(source[i].dir, source[i].manifest, keys, err));
        for (unsigned k = keys->count; k-- > 0;)
            if (access(keys->path[k], R_OK) == 0)
                job->spec.encryption.key = keys->path[k];
    }
    job_resolve_again(job);
    return 0;
}

int merged_run_make(const char *dir, const struct ckpt_source *source, unsigned count,
                    struct ckpt_merged *done, char checkpoint[PATH_MAX], struct err *err)
{
    TRY(check_unpruned(source, count, err));
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    struct crypt_keys keys;
    int rc = load_spec(&source[0], job, err);
    if (rc == 0)
        rc = take_key(source, count, &keys, job, err);
    if (rc == 0)
        rc = make(dir, source, count, job, done, checkpoint, err);
    job_fini(job);
    free(job);
    return rc;
}
