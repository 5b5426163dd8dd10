/* export: the post-training stage: evaluate, quantize, gate, write what a server needs, and read
 * back what was written. */
#ifndef VIADUCT_EXPORT_EXPORT_H
#define VIADUCT_EXPORT_EXPORT_H

#include <stdint.h>
#include "lib/base/err.h"
#include "lib/base/training/layout.h"
#include "jobs/jobs.h"
#include "export/registry/registry.h"
#include "worker/model/model.h"

/* `viaduct export --run DIR --site NAME --step N --generation G --attempt A [--always 1]`: the
 * process that an agent launches after the last round. --always: writes files even if the spec says
 * `export: null`. */
int export_main(int argc, char **argv);
/* The whole stage over the newest checkpoint of a run, by its own spec with these overrides, for a
 * person. Exit code and ERR_JOB as a process of the run: the gate failed. `step` gets the
 * checkpoint's. */
int export_run(const char *run_dir, const char *const *overrides, unsigned override_count,
               uint64_t *step, struct err *err);
/* Before a run starts: an error if its export would fail whatever the training achieves. */
int export_trial(const struct job *job, const char *run_dir, bool resume, struct err *err);
/* An error if serve.labels cannot name the model's classes. signature NULL: it is not known. */
int export_check_labels(const struct job_spec *spec, const char *signature, struct err *err);
/* ERR_USAGE: one of them would change the training. */
int export_check_overrides(const char *const *overrides, unsigned count, struct err *err);

/* data_sha256: exported_model_evaluate fills it in */
struct evaluation {
    double loss, accuracy;
    uint64_t samples;
    char data_sha256[SHA256_HEX];
};

/* A trained model in memory: from a checkpoint folder (with manifest.json) or an ONNX file that
 * export wrote. Of a quantized one only `config` and `quantized` are set. graph NULL of another:
 * its trainer was not viaduct's own and described no model; it has tensors, and can be neither
 * evaluated nor written as ONNX. */
struct exported_model {
    struct model_config config;
    struct graph *graph;
    struct layout layout;
    float *weights;
    size_t weights_bytes;
    struct quantized_model *quantized;
};
int exported_model_open(const char *path, struct exported_model *out, struct err *err);
void exported_model_close(struct exported_model *m);
/* Loss and accuracy over the whole of spec->eval, by our own engine; the numbers do not depend on
 * threads. 0: as many threads as this process has processors. */
int exported_model_evaluate(const struct exported_model *m, const struct job_spec *spec,
                            unsigned threads, struct evaluation *out, struct err *err);
/* The part of `to` (enum job_export bits) that can be written of this model. Less than `to`: `why`
 * says what is missing. */
unsigned exported_model_formats(const struct exported_model *m, unsigned to, const char **why);
/* Writes what `to` (enum job_export bits) asks for into dir: model.onnx (for triton too),
 * model.safetensors. */
int exported_model_write(const struct exported_model *m, const char *dir, unsigned to,
                         struct err *err);

/* ---- a checkpoint as safetensors files, in memory that does not grow with the model ---- */
/* Tensors that a trainer keeps for itself (schedules, random state), not for its model. */
#define TRAINER_PREFIX "viaduct."
struct conversion {
    const char *out; /* FILE.safetensors */
    /* false: each tensor has the type that the trainer's own has */
    bool one_type;
    enum tensor_type type; /* of all floating-point tensors */
    uint64_t file_bytes;   /* a larger model becomes several files and an index; 0: one file */
};
struct converted {
    uint32_t tensors, files;
    uint64_t bytes; /* of all tensors */
};
/* Options of a person; type and file_bytes ("5GB") may be NULL. */
int conversion_parse(const char *out, const char *type, const char *file_bytes,
                     struct conversion *how, struct err *err);
/* dir: a checkpoint that ckpt_verify has passed, with its manifest. */
struct ckpt_manifest;
int checkpoint_convert(const char *dir, const struct ckpt_manifest *m, const struct conversion *how,
                       struct converted *done, struct err *err);

/* Whether an encrypted run encrypts that path below RUN/export. */
bool export_is_secret(const char *below);

#endif
