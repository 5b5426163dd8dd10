#include "client/checkpoints.h"

#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/rundir/rundir.h"
#include "ckpt/ckpt.h"

#define SPEC_BYTES_MAX ((size_t)16 << 20)

struct viaduct_ckpt {
    char dir[PATH_MAX];
    struct ckpt_manifest manifest;
    char *text;
    struct ckpt_reader *reader; /* NULL until the first read */
};

static int answer(int rc, const struct err *err, struct viaduct_error *error)
{
    if (rc < 0) {
        error->code = rc;
        snprintf(error->text, sizeof error->text, "%s", err->text);
    }
    return rc;
}

/* ---- writing ---- */
/* *spec: malloc; meta points to it. */
static int take_run(const char *run_dir, struct ckpt_meta *meta, void **spec, struct err *err)
{
    struct rundir run;
    char path[PATH_MAX];
    uint8_t digest[SHA256_BYTES];
    size_t size;
    TRY(rundir_look(&run, run_dir, err));
    snprintf(meta->job_id, sizeof meta->job_id, "%s", run.job);
    snprintf(path, sizeof path, "%s/spec.yaml", run.path);
    TRY(fs_read_file(&fs_real, path, SPEC_BYTES_MAX, spec, &size, err));
    meta->spec_yaml = *spec;
    sha256_of(*spec, size, digest);
    hex_of(digest, sizeof digest, meta->spec_sha256);
    return 0;
}

static int describe(const struct viaduct_tensor *from, struct tensor_desc *to, struct err *err)
{
    if (strlen(from->name) >= sizeof to->name || from->dim_count > TENSOR_DIMS_MAX ||
        from->type >= TENSOR_TYPES)
        return err_set(err, ERR_USAGE, "a checkpoint cannot hold tensor '%s'", from->name);
    *to =
        (struct tensor_desc){.kind = from->flags & VIADUCT_STATE ? TENSOR_STATE : TENSOR_PARAMETER,
                             .type = (uint8_t)from->type,
                             .alias = from->alias,
                             .dim_count = from->dim_count};
    snprintf(to->name, sizeof to->name, "%s", from->name);
    memcpy(to->dims, from->dims, from->dim_count * sizeof *to->dims);
    return 0;
}

int viaduct_ckpt_write_share(const char *dir, const struct viaduct_ckpt_config *config,
                             const struct ckpt_share *share, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    void *spec = NULL;
    struct tensor_desc *tensor = calloc((size_t)config->tensor_count + 1, sizeof *tensor);
    if (!tensor)
        return answer(err_set(&err, ERR_NO_MEMORY, "no memory to write %s", dir), &err, error);
    struct ckpt_own own = {.meta = {.generation = config->generation,
                                    .step = config->step,
                                    .trained_steps = config->step,
                                    .pass = config->pass,
                                    .seed = config->seed,
                                    .sequence = config->sequence,
                                    .site_index = config->site_index,
                                    .samples_per_pass = 1,
                                    .phase = "train",
                                    .optimizer = "script",
                                    .model_json = config->model_json,
                                    .script_json = config->script_json},
                           .tensor = tensor,
                           .tensor_count = config->tensor_count,
                           .file = config->file,
                           .file_count = config->file_count,
                           .read = config->read};
    int rc = config->run_dir ? take_run(config->run_dir, &own.meta, &spec, &err) : 0;
    for (uint32_t i = 0; i < config->tensor_count && rc == 0; i++)
        rc = describe(&config->tensor[i], &tensor[i], &err);
    if (rc == 0)
        rc = share ? ckpt_own_write_share(&fs_real, dir, &own, share, &err)
                   : ckpt_own_write(&fs_real, dir, &own, &err);
    free(spec);
    free(tensor);
    return answer(rc, &err, error);
}

int viaduct_ckpt_write(const char *dir, const struct viaduct_ckpt_config *config,
                       struct viaduct_error *error)
{
    return viaduct_ckpt_write_share(dir, config, NULL, error);
}

uint64_t viaduct_ckpt_checksum(const void *data, uint64_t size_bytes, uint64_t seed)
{
    return xxh64_of(data, size_bytes, seed);
}

int viaduct_ckpt_adopt(const char *dir, const char *manifest, uint64_t size_bytes,
                       struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct ckpt_manifest m;
    int rc = ckpt_manifest_decode(manifest, size_bytes, &m, &err);
    if (rc == 0) {
        rc = ckpt_publish(&fs_real, dir, &m, &err);
        ckpt_manifest_fini(&m);
    }
    return answer(rc, &err, error);
}

int viaduct_ckpt_prune(const char *site_dir, uint32_t keep, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct ckpt_keep newest = {.count = keep, .always = UINT64_MAX};
    return answer(ckpt_prune(&fs_real, site_dir, newest, &err), &err, error);
}

/* ---- reading ---- */
static int read_manifest(struct viaduct_ckpt *c, const char *dir, bool only_own, struct err *err)
{
    size_t size;
    TRY(ckpt_open(&fs_real, dir, &c->manifest, err));
    snprintf(c->dir, sizeof c->dir, "%s", dir);
    if (only_own && !c->manifest.meta.script_json)
        return err_set(err, ERR_CONFLICT, "%s is a checkpoint of a run without `parallel: script`",
                       dir);
    return ckpt_manifest_encode(&c->manifest, &c->text, &size, err);
}

static int open_checkpoint(const char *dir, bool only_own, struct viaduct_ckpt **out,
                           struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct viaduct_ckpt *c = calloc(1, sizeof *c);
    if (!c)
        return answer(err_set(&err, ERR_NO_MEMORY, "no memory to read %s", dir), &err, error);
    int rc = read_manifest(c, dir, only_own, &err);
    if (rc < 0)
        viaduct_ckpt_close(c);
    else
        *out = c;
    return answer(rc, &err, error);
}

int viaduct_ckpt_open(const char *dir, struct viaduct_ckpt **out, struct viaduct_error *error)
{
    return open_checkpoint(dir, true, out, error);
}

int viaduct_ckpt_open_any(const char *dir, struct viaduct_ckpt **out, struct viaduct_error *error)
{
    return open_checkpoint(dir, false, out, error);
}

const char *viaduct_ckpt_manifest(const struct viaduct_ckpt *c)
{
    return c->text;
}

int viaduct_ckpt_verify(const struct viaduct_ckpt *c, bool hashes, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    int rc = (hashes ? ckpt_verify : ckpt_present)(&fs_real, c->dir, &c->manifest, &err);
    return answer(rc, &err, error);
}

int viaduct_ckpt_read(struct viaduct_ckpt *c, uint32_t tensor, uint64_t first, uint64_t count,
                      void *out, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    int rc = c->reader ? 0 : ckpt_reader_open(c->dir, &c->manifest, &c->reader, &err);
    if (rc == 0)
        rc = ckpt_reader_own(c->reader, tensor, first, count, out, &err);
    return answer(rc, &err, error);
}

int viaduct_ckpt_read_column(struct viaduct_ckpt *c, uint32_t tensor, uint32_t column,
                             uint64_t first, uint64_t count, float *out,
                             struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    int rc = c->reader ? 0 : ckpt_reader_open(c->dir, &c->manifest, &c->reader, &err);
    if (rc == 0)
        rc = ckpt_reader_column(c->reader, tensor, column, first, count, out, &err);
    return answer(rc, &err, error);
}

void viaduct_ckpt_close(struct viaduct_ckpt *c)
{
    if (c->reader)
        ckpt_reader_close(c->reader);
    ckpt_manifest_fini(&c->manifest);
    free(c->text);
    free(c);
}
