/* `--from` with an empty run directory. The checkpoint is copied: its own run may prune it.
 *
 * `--from` does not try the script first, because the machine that starts the run may lack the data
 * and the GPUs. So a refusal moves the checkpoints back. */
#include "run/resume/origin.h"

#include <dirent.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/shell.h"
#include "coordinator/coordinator.h"
#include "run/encryption.h"

#define RECORD_BYTES_MAX ((size_t)16 << 20)

void origin_close(struct origin *o)
{
    if (o->dir[0])
        ckpt_manifest_fini(&o->manifest);
    o->dir[0] = '\0';
    backup_temporary_close(&o->downloads);
    if (o->made_dir)
        rmdir(o->made_dir); /* unless the run has begun */
}

bool origin_is_step(const struct origin *o, uint64_t *steps)
{
    size_t digits = strspn(o->given, "0123456789");
    *steps = strtoull(o->given, NULL, 10);
    return digits > 0 && digits < 19 && !o->given[digits];
}

int origin_take(struct origin *o, const char *dir, struct err *err)
{
    char real[PATH_MAX];
    if (!realpath(dir, real))
        return err_errno(err, errno, "--from %s", dir);
    TRY(ckpt_open(&fs_real, real, &o->manifest, err));
    int rc = ckpt_verify(&fs_real, real, &o->manifest, err);
    if (rc < 0)
        ckpt_manifest_fini(&o->manifest);
    else
        snprintf(o->dir, sizeof o->dir, "%s", real);
    return rc;
}

static const char *name_of(const struct origin *o)
{
    return o->address[0] ? o->address : o->dir;
}

static bool has(const char *dir, const char *name)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/%s", dir, name);
    return access(path, F_OK) == 0;
}

static int find(struct origin *o, struct err *err)
{
    struct ckpt_found newest;
    uint64_t steps;
    if (o->address[0])
        return 0;
    if (has(o->given, "manifest.json"))
        return origin_take(o, o->given, err);
    if (has(o->given, "ckpt")) {
        TRY(coordinator_base(o->given, &newest, &steps, err));
        return origin_take(o, newest.dir, err);
    }
    if (origin_is_step(o, &steps))
        return err_set(err, ERR_USAGE,
                       "--from %s: a step names a checkpoint only with --resume and the --dir of "
                       "its run. Otherwise give its folder, which `viaduct ckpt ls RUN` shows",
                       o->given);
    return err_set(err, ERR_NOT_FOUND,
                   "--from %s is neither a checkpoint nor a run directory; `viaduct ckpt ls RUN` "
                   "shows the folders of a run's checkpoints",
                   o->given);
}

/* Refuses a site that joins before one that does not: an own loop takes the weights of the first
 * site that is there. */
static int check_order_of_sites(const struct job_spec *spec, struct err *err)
{
    for (unsigned i = 1; spec->mode != MODE_LANES && i < spec->site_count; i++)
        if (spec->sites[i - 1].via == VIA_JOIN && spec->sites[i].via != VIA_JOIN)
            return err_set(err, ERR_USAGE,
                           "--from: site '%s' joins, so it lacks the checkpoint; list it after "
                           "site '%s'",
                           spec->sites[i - 1].name, spec->sites[i].name);
    return 0;
}

static bool same_model(const struct job_model *a, const struct job_model *b)
{
    return a->family == b->family && a->classes == b->classes && a->batch_norm == b->batch_norm &&
           a->channel_count == b->channel_count && a->hidden_count == b->hidden_count &&
           memcmp(a->input, b->input, sizeof a->input) == 0 &&
           memcmp(a->channels, b->channels, a->channel_count * sizeof a->channels[0]) == 0 &&
           memcmp(a->hidden, b->hidden, a->hidden_count * sizeof a->hidden[0]) == 0;
}

/* Refuses another built-in model, before the run directory is made. Of other programs, only the
 * servers can compare the tensors. */
static int check_model(const struct origin *o, const struct job_spec *spec, struct err *err)
{
    struct job_worker script;
    struct err ignored = ERR_INIT;
    const char *text = o->manifest.meta.spec_yaml;
    if (!text || job_worker_of(spec, &script))
        return 0;
    struct job *was = calloc(1, sizeof *was);
    CHECK(was != NULL);
    bool differs =
        job_load_text(was, "manifest.json", text, strlen(text), NULL, 0, false, &ignored) == 0 &&
        !was->spec.worker.program && !same_model(&was->spec.model, &spec->model);
    job_fini(was);
    free(was);
    return differs ? err_set(err, ERR_USAGE,
                             "--from: the spec has another model than the checkpoint; `viaduct "
                             "ckpt show %s` lists its tensors",
                             name_of(o))
                   : 0;
}

int origin_check_spec(const struct origin *o, const struct job_spec *spec, bool resume,
                      struct err *err)
{
    if (!o->given || !job_has_hub(spec) || origin_is_at_sites(o, spec, resume) ||
        (resume && spec->checkpoint_to_count && store_is_address(o->given)))
        return 0;
    if (spec->mode == MODE_TORCHRUN && !resume)
        return err_set(err, ERR_USAGE,
                       "--from: with a hub, the checkpoint must lie at a site. Run `viaduct ckpt "
                       "download %s DIR` at one site, and give that DIR to --from",
                       SHELL_WORD(o->given));
    return err_set(err, ERR_USAGE,
                   "--from is not possible with a hub, which cannot give a checkpoint to the "
                   "sites that join. %s. To continue a lost run, use `viaduct takeover`, "
                   "or --resume with its store in checkpoint.to, or a spec without the hub",
                   spec->mode == MODE_TORCHRUN
                       ? "To start a new run from a site's copy, leave out --resume"
                       : "A script can load the file that `viaduct ckpt convert` "
                         "makes of the checkpoint");
}

static bool is_of_torchrun(const struct origin *o)
{
    const char *text = o->manifest.meta.spec_yaml; /* resolved, so the line has this form */
    return text && strstr(text, "\nparallel: torchrun\n");
}

static int check_torchrun(const struct origin *o, const struct job_spec *spec, struct err *err)
{
    if (!o->manifest.meta.spec_yaml || (spec->mode == MODE_TORCHRUN) == is_of_torchrun(o))
        return 0;
    return err_set(
        err, ERR_USAGE,
        "--from: only %s has `parallel: torchrun`, whose checkpoints are the program's own files",
        spec->mode == MODE_TORCHRUN ? "this spec, not that of the checkpoint,"
                                    : "the checkpoint's spec, not this one,");
}

/* Whether parameter servers ran the optimizer of its PyTorch script, as they could up to 0.5.0. */
static bool is_of_earlier_interface(const struct origin *o)
{
    const struct ckpt_meta *m = &o->manifest.meta;
    return !m->script_json && m->model_json && strstr(m->model_json, "\"framework\"");
}

/* Refuses sites that join, because each rank loads the optimizer's state from the run directory
 * (loop/stepping/migration.py). */
static int check_migration(const struct job_spec *spec, struct err *err)
{
    for (unsigned i = 0; i < spec->site_count; i++)
        if (spec->sites[i].via == VIA_JOIN)
            return err_set(err, ERR_USAGE,
                           "--from: site '%s' joins, so it cannot read this checkpoint of the "
                           "earlier interface. Start without that site, stop the run after its "
                           "first step, and resume it with all sites",
                           spec->sites[i].name);
    return 0;
}

int origin_open(struct origin *o, const struct job_spec *spec, struct err *err)
{
    TRY(check_order_of_sites(spec, err));
    TRY(find(o, err));
    TRY(encryption_check_origin(o->dir, &o->manifest, spec, err));
    TRY(check_torchrun(o, spec, err));
    if (spec->mode != MODE_LANES && is_of_earlier_interface(o))
        return check_migration(spec, err);
    if ((spec->mode != MODE_LANES) == (o->manifest.meta.script_json != NULL))
        return check_model(o, spec, err);
    return err_set(err, ERR_USAGE,
                   "--from: the checkpoint was made %s `parallel: script`, and this spec is %s it. "
                   "A script can load the file that `viaduct ckpt convert` makes of the checkpoint",
                   spec->mode != MODE_LANES ? "without" : "with",
                   spec->mode != MODE_LANES ? "with" : "without");
}

static bool is_at(const struct origin *o, const char *path)
{
    char real[PATH_MAX];
    return realpath(path, real) && strcmp(real, o->dir) == 0;
}

int origin_give_weights(const struct origin *o, const char *run_dir, struct err *err)
{
    char path[PATH_MAX + 64], dir[2 * PATH_MAX], job[128], text[2 * PATH_MAX + 256];
    unsigned long long steps = o->manifest.meta.trained_steps;
    snprintf(path, sizeof path, "%s/" CKPT_FROM_DIR, run_dir);
    if (is_at(o, path) && has(run_dir, CKPT_FROM_RECORD))
        return 0;
    TRY(ckpt_copy(&fs_real, o->dir, path, err));
    json_quote(dir, sizeof dir, name_of(o));
    json_quote(job, sizeof job, o->manifest.meta.job_id);
    snprintf(text, sizeof text, "{\"checkpoint\": %s, \"job_id\": %s, \"step\": %llu}\n", dir, job,
             steps);
    snprintf(path, sizeof path, "%s/" CKPT_FROM_RECORD, run_dir);
    TRY(fs_publish_file(&fs_real, path, text, strlen(text), err));
    fprintf(stderr, "viaduct run: a new run from the weights of %s (step %llu); %s\n", name_of(o),
            steps,
            is_of_torchrun(o) ? "the program resumes from that save"
            : is_of_earlier_interface(o) && !o->manifest.meta.merged_json
                ? "a script with its own loop also takes the step and the optimizer's state"
                : "its steps, optimizer and schedule begin anew");
    return 0;
}

int origin_drop_weights(const struct origin *o, const char *run_dir, struct err *err)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/" CKPT_FROM_DIR, run_dir);
    DIR *d = is_at(o, path) ? NULL : opendir(path);
    if (!d)
        return 0;
    for (struct dirent *e; (e = readdir(d));)
        (void)unlinkat(dirfd(d), e->d_name, 0);
    closedir(d);
    if (rmdir(path) < 0)
        return err_errno(err, errno, "cannot remove %s", path);
    snprintf(path, sizeof path, "%s/" CKPT_FROM_RECORD, run_dir);
    return unlink(path) == 0 || errno == ENOENT ? 0
                                                : err_errno(err, errno, "cannot remove %s", path);
}

static void used_path(const char *run_dir, const char *once, char out[PATH_MAX + 64])
{
    snprintf(out, PATH_MAX + 64, "%s/state/from-%.*s", run_dir,
             (int)MIN(strcspn(once, "/"), (size_t)40), once);
}

bool origin_is_used(const char *run_dir, const char *once)
{
    char path[PATH_MAX + 64];
    used_path(run_dir, once, path);
    return access(path, F_OK) == 0;
}

int origin_mark_used(const char *run_dir, const char *once, struct err *err)
{
    char path[PATH_MAX + 64];
    used_path(run_dir, once, path);
    return fs_publish_file(&fs_real, path, "", 0, err);
}

/* Copies the records of a script's data (state/same-*), if the checkpoint still lies in its run. */
static int give_records(const struct origin *o, const char *run_dir, struct err *err)
{
    char state[PATH_MAX + 64], path[2 * PATH_MAX];
    const char *ckpt = NULL;
    int rc = 0;
    for (const char *p = o->dir; (p = strstr(p, "/ckpt/")); p++)
        ckpt = p;
    snprintf(state, sizeof state, "%.*s", ckpt ? (int)(ckpt - o->dir) : 0, o->dir);
    struct rundir run;
    struct err ignored = ERR_INIT;
    if (!ckpt || rundir_look(&run, state, &ignored) < 0 ||
        strcmp(run.job, o->manifest.meta.job_id) != 0)
        return 0;
    snprintf(state, sizeof state, "%s/state", run.path);
    DIR *d = opendir(state);
    for (struct dirent *e; d && rc == 0 && (e = readdir(d));) {
        void *bytes;
        size_t size;
        snprintf(path, sizeof path, "%s/%s", state, e->d_name);
        if (strncmp(e->d_name, "same-", 5) != 0 ||
            fs_read_file(&fs_real, path, RECORD_BYTES_MAX, &bytes, &size, &ignored) < 0)
            continue;
        snprintf(path, sizeof path, "%s/state", run_dir);
        rc = fs_mkdirs(&fs_real, path, err);
        snprintf(path, sizeof path, "%s/state/%s", run_dir, e->d_name);
        rc = rc < 0 ? rc : fs_publish_secret(&fs_real, path, bytes, size, err);
        free(bytes);
    }
    if (d)
        closedir(d);
    return rc;
}

/* Matches the site by name, because a spec without the hub numbers the sites in another way. */
unsigned origin_writer(const struct origin *o, const struct job_spec *spec)
{
    struct err ignored = ERR_INIT;
    const char *text = o->manifest.meta.spec_yaml;
    unsigned site = o->manifest.meta.site_index;
    if (!text || spec->mode == MODE_LANES)
        return site;
    struct job *was = calloc(1, sizeof *was);
    CHECK(was != NULL);
    if (job_load_text(was, "manifest.json", text, strlen(text), NULL, 0, false, &ignored) == 0 &&
        site < was->spec.site_count) {
        const char *name = was->spec.sites[site].name;
        for (site = 0; site < spec->site_count && strcmp(spec->sites[site].name, name) != 0;)
            site++;
    }
    job_fini(was);
    free(was);
    return site;
}

unsigned origin_site(const struct origin *o, const struct job_spec *spec)
{
    unsigned site = origin_writer(o, spec);
    if (site >= spec->site_count || spec->sites[site].via == VIA_JOIN)
        for (site = 0; site + 1 < spec->site_count && spec->sites[site].via == VIA_JOIN;)
            site++;
    return site;
}

int origin_give_checkpoint(const struct origin *o, const struct job_spec *spec, const char *run_dir,
                           struct err *err)
{
    char path[PATH_MAX + 128];
    unsigned site = origin_site(o, spec);
    if (spec->mode != MODE_LANES && is_of_earlier_interface(o))
        return err_set(err, ERR_USAGE,
                       "--from: a checkpoint of the earlier interface goes on in a new run, so "
                       "leave out --resume");
    snprintf(path, sizeof path, "%s/ckpt/%s/step-%08llu", run_dir, spec->sites[site].name,
             (unsigned long long)o->manifest.meta.step);
    TRY(encryption_record(run_dir, spec, err));
    TRY(ckpt_copy(&fs_real, o->dir, path, err));
    TRY(origin_give_others(o, spec, run_dir, err));
    return give_records(o, run_dir, err);
}
