/* Which checkpoints the stage works on: the last step's, and what phase train ended with when
 * pruning followed. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "export/stage.h"

#define FOUND_MAX 4096

static int load(struct stage *s, const char *dir, const struct ckpt_manifest *m,
                struct exported_model *out, struct err *err)
{
    return script_trained(m) ? script_take(s, dir, m, out == &s->model, err)
                             : checkpoint_load(dir, m, out, err);
}

/* generation 0: any. */
static int open_found(struct stage *s, const struct ckpt_found *f, uint64_t step,
                      uint32_t generation, struct exported_model *out, struct err *err)
{
    struct ckpt_manifest m;
    TRY(ckpt_open(&fs_real, f->dir, &m, err));
    if (out == &s->model)
        s->limited_pruning = m.meta.limited_pruning;
    int rc = (m.meta.generation == generation || generation == 0) && m.meta.step == step
                 ? load(s, f->dir, &m, out, err)
                 : err_set(err, ERR_NOT_FOUND, "%s is from another attempt at this step", f->dir);
    s->samples_per_pass = m.meta.samples_per_pass;
    s->pace = m.meta.pace;
    if (m.meta.step == s->step)
        s->trained_steps = m.meta.trained_steps;
    snprintf(s->job_id, sizeof s->job_id, "%s", m.meta.job_id);
    snprintf(s->data_sha256, sizeof s->data_sha256, "%s", m.meta.data_sha256);
    ckpt_manifest_fini(&m);
    return rc;
}

/* It is durable, so there is no manifest to wait for. A damaged copy is passed over and named. */
static int open_any(struct stage *s, const struct ckpt_found *all, uint32_t count, uint64_t step,
                    uint32_t generation, struct exported_model *out, struct err *err)
{
    struct load_core copies;
    err_set(err, ERR_NOT_FOUND, "no site has a checkpoint");
    load_init(&copies, s->site, step, generation, 0);
    load_listed(&copies, all, count, 0);
    for (const struct ckpt_found *f; (f = load_next(&copies));) {
        if (open_found(s, f, step, generation, out, err) == 0)
            return 0;
        log_warn(&s->log, "%s", err->text);
    }
    return err_wrap(err, "no checkpoint of step %llu in %s/ckpt can be read",
                    (unsigned long long)step, s->run);
}

/* `all` has the best one first. Another site's copy stands in for a damaged one only if it is of
 * the same state: a script may change its weights between the last step and its end. */
static int open_own(struct stage *s, const struct ckpt_found *all, uint32_t count, struct err *err)
{
    const struct ckpt_found *best = NULL;
    err_set(err, ERR_NOT_FOUND, "no site has a checkpoint");
    for (uint32_t i = 0; i < count; i++) {
        const struct ckpt_found *f = &all[i];
        if (!f->published || f->step != s->step || f->generation > s->generation)
            continue;
        best = best ? best : f;
        if (f->generation != best->generation || f->sequence != best->sequence)
            break;
        if (open_found(s, f, s->step, f->generation, &s->model, err) == 0)
            return 0;
        log_warn(&s->log, "%s", err->text);
    }
    return err_wrap(err, "no checkpoint of step %llu in %s/ckpt can be read",
                    (unsigned long long)s->step, s->run);
}

/* The weights that training ended with lie below those that pruning ended with. */
static int open_trained(struct stage *s, const struct ckpt_found *all, uint32_t count,
                        struct err *err)
{
    struct phases phases = job_phases(&s->job.spec, s->samples_per_pass, s->pace);
    uint64_t step = phases.at[0].end;
    uint32_t newest = 0; /* generation: an older one's copy of that step is void */
    for (uint32_t i = 0; i < count; i++)
        if (all[i].published && all[i].step == step)
            newest = MAX(newest, all[i].generation);
    return phases.count > 1 && step < s->step
               ? open_any(s, all, count, step, newest, &s->trained, err)
               : 0;
}

int stage_open_checkpoints(struct stage *s, struct err *err)
{
    char root[PATH_MAX];
    uint32_t count = 0;
    struct ckpt_found *all = calloc(FOUND_MAX, sizeof *all);
    if (!all)
        return err_set(err, ERR_NO_MEMORY, "no memory to list checkpoints");
    snprintf(root, sizeof root, "%s/ckpt", s->run);
    int rc = ckpt_list(root, all, FOUND_MAX, &count, err);
    if (rc == 0 || count > 0) /* another site's folder may be out of reach */
        rc = s->job.spec.mode != MODE_LANES
                 ? open_own(s, all, count, err)
                 : open_any(s, all, count, s->step, s->generation, &s->model, err);
    if (rc == 0 && s->job.spec.mode == MODE_LANES)
        rc = open_trained(s, all, count, err);
    free(all);
    return rc;
}
