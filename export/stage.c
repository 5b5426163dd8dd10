/* The stage as a table of steps. Whatever moment it is killed at, another attempt starts over and
 * comes to the same files: everything is made in the attempt's folder, takes its place by renames,
 * and result.json comes last. */
#include "export/stage.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/security/audit.h"
#include "lib/base/base.h"

/* ---- set-up ---- */
static int spec_error(const struct stage *s, const char *file, struct err *err)
{
    const struct problem *first = &s->job.problems.item[0];
    return s->job.problems.count
               ? err_set(err, ERR_USAGE, "%s line %u: %s", file, first->line, first->text)
               : err->code;
}

static int load_spec(struct stage *s, struct err *err)
{
    char spec[PATH_MAX], attempt[40];
    uint8_t sha256[SHA256_BYTES];
    /* a resume counts attempts from 1 again, and one of before may still be there */
    uint32_t own;
    TRY(path_in(s->run, "spec.yaml", spec, err));
    if (job_load(&s->job, spec, s->overrides, s->override_count, false, err) < 0)
        return spec_error(s, spec, err);
    if (s->always && !s->job.spec.has_export) {
        s->job.spec.has_export = true;
        s->job.spec.export_to =
            (s->job.spec.mode == MODE_TORCHRUN ? 0 : EXPORT_ONNX) | EXPORT_SAFETENSORS;
    }
    if (job_starts_recovery(&s->job.spec)) { /* the second run makes the files that are served */
        s->job.spec.export_to = EXPORT_SAFETENSORS;
        s->job.spec.quantize.on = false;
        s->job.spec.registry = NULL;
    }
    sha256_of(s->job.resolved_yaml, strlen(s->job.resolved_yaml), sha256);
    hex_of(sha256, sizeof sha256, s->spec_sha256);
    random_bytes(&own, sizeof own);
    snprintf(attempt, sizeof attempt, "attempt-%u-%08x.tmp", s->attempt, own);
    TRY(path_in(s->run, "export", s->export_dir, err));
    TRY(path_in(s->export_dir, attempt, s->attempt_dir, err));
    TRY(fs_mkdirs(&fs_real, s->export_dir, err));
    TRY(fs_fsync_dir(&fs_real, s->run, err));
    return attempt_sweep(s->export_dir, err);
}

static int open_model(struct stage *s, struct err *err)
{
    TRY(stage_open_checkpoints(s, err));
    if (s->script.on) {
        const struct script_tensors *last = &s->script.last,
                                    *trained = s->script.trained.there ? &s->script.trained : last;
        memcpy(s->weights_sha256, trained->weights_sha256, SHA256_HEX);
        memcpy(s->state_sha256, trained->state_sha256, SHA256_HEX);
        memcpy(s->exported_sha256, last->weights_sha256, SHA256_HEX);
    } else {
        const struct exported_model *trained = stage_trained(s);
        weights_sha256(&trained->layout, trained->weights, TENSOR_PARAMETER, s->weights_sha256);
        weights_sha256(&trained->layout, trained->weights, TENSOR_STATE, s->state_sha256);
        weights_sha256(&s->model.layout, s->model.weights, TENSOR_PARAMETER, s->exported_sha256);
    }
    if (s->script.python)
        return 0;
    const char *why;
    s->job.spec.export_to = exported_model_formats(&s->model, s->job.spec.export_to, &why);
    if (s->job.spec.has_export && why)
        log_warn(&s->log, "%s", why);
    return 0;
}

/* ---- models ---- */
/* Whoever names other test data on the command line means it. */
static int same_eval_data(const struct stage *s, struct err *err)
{
    char sha256[SHA256_HEX];
    for (unsigned i = 0; i < s->override_count; i++)
        if (strncmp(s->overrides[i], "data", 4) == 0)
            return 0;
    hex_of(s->eval_data.sha256, SHA256_BYTES, sha256);
    return rundir_eval_data(s->run, sha256, s->job.spec.eval.images, false, err);
}

static int evaluate(struct stage *s, struct err *err)
{
    int rc = open_eval_data(&s->job.spec, &s->model.config, &s->eval_data, err);
    if (rc == 0)
        rc = same_eval_data(s, err);
    if (rc == 0 && !(s->with_float = malloc(s->eval_data.count)))
        rc = err_set(err, ERR_NO_MEMORY, "no memory for %llu answers",
                     (unsigned long long)s->eval_data.count);
    if (rc == 0)
        rc = exported_model_predict(&s->model, &s->eval_data, 0, s->with_float, &s->eval, err);
    if (rc < 0)
        return err_wrap(err, "evaluating step %llu", (unsigned long long)s->trained_steps);
    if (!isfinite(s->eval.loss))
        return err_set(
            err, ERR_JOB,
            "the model of step %llu returns NaN or infinity for data.eval, because the training "
            "diverged; nothing is published; train again with a smaller optimizer.lr",
            (unsigned long long)s->trained_steps);
    s->trained_eval = s->eval;
    if (s->trained.weights && !(s->with_trained = malloc(s->eval_data.count)))
        return err_set(err, ERR_NO_MEMORY, "no memory for the answers of the trained model");
    if (s->trained.weights && exported_model_predict(&s->trained, &s->eval_data, 0, s->with_trained,
                                                     &s->trained_eval, err) < 0)
        return err_wrap(err, "evaluating the last step of phase train");
    s->evaluated = true;
    return 0;
}

static int quantize(struct stage *s, struct err *err)
{
    const struct model_config *c = &s->model.config;
    const struct job_dataset *files = &s->job.spec.train;
    struct dataset train;
    if (result_is_of_failed_gate(s))
        return err_set(err, ERR_JOB,
                       "the gate failed before for this checkpoint, spec and data.eval (see "
                       "%s/result.json). The float model is in %s/float. Allow a larger drop, "
                       "train longer, or remove export.quantize",
                       s->export_dir, s->export_dir);
    if (dataset_open_idx(&train, files->images, files->labels, c->channels, c->height, c->width,
                         c->classes, err) < 0)
        return err_wrap(err, "calibrating");
    struct ladder_input in = {&s->model,    &train,  &s->eval_data,        s->with_float,
                              &s->job.spec, &s->log, stage_with_trained(s)};
    int rc = train.count ? ladder_climb(&in, &s->ladder, err)
                         : err_set(err, ERR_USAGE, "%s contains no samples", files->images);
    memcpy(s->train_sha256, train.sha256, sizeof s->train_sha256);
    dataset_close(&train);
    if (rc < 0)
        return err_wrap(err, "quantizing");
    s->quantized = true;
    judge_quantized(s);
    return 0;
}

static int judge(struct stage *s, struct err *err)
{
    (void)err;
    judge_float(s);
    return 0;
}

/* ---- files ---- */
static bool has_files(const struct stage *s)
{
    return s->job.spec.has_export && s->job.spec.export_to;
}
static bool has_export(const struct stage *s)
{
    return has_files(s) && (s->model.graph || s->script.python);
}
static bool has_float(const struct stage *s)
{
    return verdicts_published(&s->verdicts, "float") != NULL;
}
static bool has_trained(const struct stage *s)
{
    return has_files(s) && stage_pruned(s);
}
static bool has_triton(const struct stage *s)
{
    return has_export(s) && s->job.spec.export_to & EXPORT_TRITON && s->verdicts.at[0].passed;
}

static int write_model(struct stage *s, const struct exported_model *m, const char *name,
                       struct published *out, struct err *err)
{
    char dir[PATH_MAX], file[PATH_MAX];
    unsigned to = s->job.spec.export_to;
    if (s->script.on)
        return script_files(s, name, out, err);
    if (m->quantized)
        out->latency = stage_rung(s)->latency;
    else if (m->graph)
        TRY(measure_latency(m, &out->latency, err));
    TRY(path_in(s->attempt_dir, name, dir, err));
    TRY(exported_model_write(m, dir, to, err));
    out->file = to & (EXPORT_ONNX | EXPORT_TRITON) ? "model.onnx" : "model.safetensors";
    TRY(path_in(dir, out->file, file, err));
    TRY(file_sha256(file, out->sha256, &out->bytes, err));
    out->done = true;
    return 0;
}

static int write_float(struct stage *s, struct err *err)
{
    return write_model(s, &s->model, "float", &s->floats, err);
}
static int write_quantized(struct stage *s, struct err *err)
{
    return write_model(s, &s->ladder.best, "quantized", &s->integers, err);
}
static int write_trained(struct stage *s, struct err *err)
{
    char dir[PATH_MAX];
    if (s->script.on)
        return script_keep_trained(s, err);
    TRY(path_in(s->attempt_dir, "trained", dir, err));
    return exported_model_write(&s->trained, dir, s->job.spec.export_to | EXPORT_SAFETENSORS, err);
}

/* Hashes the main file of each model that is published. */
static int seal(struct stage *s, struct err *err)
{
    char dir[PATH_MAX], file[PATH_MAX];
    for (struct verdict *v = s->verdicts.at; v < s->verdicts.at + s->verdicts.count; v++) {
        const struct published *known = strcmp(v->folder, "float") == 0       ? &s->floats
                                        : strcmp(v->folder, "quantized") == 0 ? &s->integers
                                                                              : NULL;
        int64_t bytes;
        if (v->published && known) {
            memcpy(v->sha256, known->sha256, SHA256_HEX);
            v->bytes = MAX(v->bytes, known->bytes);
        } else if (v->published) {
            TRY(script_sync(s, v->folder, err));
            TRY(path_in(s->attempt_dir, v->folder, dir, err));
            TRY(path_in(dir, v->file, file, err));
            TRY(file_sha256(file, v->sha256, &bytes, err));
        }
    }
    return s->script.on && s->verdicts.evaluation_samples ? script_sync(s, "evaluation", err) : 0;
}
static int write_triton(struct stage *s, struct err *err)
{
    return triton_write(s, err);
}
static int write_card(struct stage *s, struct err *err)
{
    return card_write(s, err);
}

static int publish(struct stage *s, struct err *err)
{
    const struct {
        const char *name;
        bool made;
    } folder[] = {
        {"trained", has_trained(s)},
        {"float", s->floats.done},
        {"quantized", s->integers.done},
        {"huggingface", verdicts_published(&s->verdicts, "huggingface") != NULL},
        {"gguf", verdicts_published(&s->verdicts, "gguf") != NULL},
        {"compressed-tensors", verdicts_published(&s->verdicts, "compressed-tensors") != NULL},
        {"evaluation", s->verdicts.evaluation_samples > 0},
        {"triton", has_triton(s) && s->floats.done},
        {"serving", has_triton(s) && s->floats.done},
        {"card", has_export(s)}};
    for (unsigned i = 0; *s->disk_dir && i < ARRAY_LEN(folder); i++)
        if (folder[i].made)
            TRY(encrypted_move(s, folder[i].name, err));
    const char *made = *s->disk_dir ? s->disk_dir : s->attempt_dir;
    for (unsigned i = 0; i < ARRAY_LEN(folder); i++)
        TRY(folder[i].made ? attempt_publish(s->export_dir, made, folder[i].name, err)
                           : attempt_withdraw(s->export_dir, folder[i].name, err));
    return 0;
}

/* After the result, which stands also when the registry cannot be reached; then the result again,
 * with the version. */
static int enter(struct stage *s, struct err *err)
{
    struct registry *r;
    struct registry_version *v = calloc(1, sizeof *v);
    CHECK(v != NULL);
    int rc = registry_open(s->job.spec.registry, true, &r, err);
    if (rc == 0) {
        struct registry_copies copies;
        struct err behind = ERR_INIT; /* printed, and `viaduct models ls` repeats it */
        /* A registry that was restored from a copy may have taken the next number. */
        const bool is_absent = registry_sync_all(r, false, &copies, &behind) == ERR_TEMPORARY &&
                               copies.count == 1; /* then one wait is enough */
        rc = registry_register(r, s->run, s->job.spec.registry_model, v, err);
        if (rc == 0 && !is_absent)
            (void)registry_sync_all(r, false, &copies, &behind);
        registry_close(r);
    }
    s->registered = v->version;
    free(v);
    return rc < 0 ? err_wrap(err,
                             "the model is in %s, but registering it failed; register it later "
                             "with `viaduct models register %s --registry %s --model %s`",
                             s->export_dir, SHELL_WORD(s->run), SHELL_WORD(s->job.spec.registry),
                             s->job.spec.registry_model)
                  : result_publish(s, err);
}

static int record_export(struct stage *s, struct err *err)
{
    char text[AUDIT_TEXT_BYTES];
    (void)err; /* the files are there in any case */
    size_t n = (size_t)snprintf(text, sizeof text, "the model of step %llu, to %.600s",
                                (unsigned long long)s->trained_steps, s->export_dir);
    for (unsigned i = 0; i < s->override_count && n < sizeof text; i++)
        n += (size_t)snprintf(text + n, sizeof text - n, "%s %.*s", i ? "," : "; with other",
                              (int)strcspn(s->overrides[i], "="), s->overrides[i]);
    audit_note(s->run, &s->log,
               &(struct audit_entry){.action = AUDIT_EXPORTED, .site = s->site, .text = text});
    return 0;
}

static int publish_result(struct stage *s, struct err *err)
{
    return result_publish(s, err);
}

static int finish(struct stage *s, struct err *err)
{
    char kept[PATH_MAX];
    TRY(attempt_sweep(s->export_dir, err)); /* the files that were replaced */
    TRY(path_in(s->export_dir, stage_pruned(s) ? "trained" : "float", kept, err));
    lineage_original(s, kept);
    TRY(verdicts_check(&s->verdicts, kept, s->job.spec.recovery.teacher != NULL, err));
    TRY(judge_check_registry(s, err));
    log_info(&s->log, "step %llu evaluated and published", (unsigned long long)s->trained_steps);
    return 0;
}

/* ---- the table ---- */
static bool always(const struct stage *s)
{
    return s != NULL;
}
static bool has_eval(const struct stage *s)
{
    return s->job.spec.has_eval && s->model.graph;
}
static bool has_samples(const struct stage *s)
{
    return has_files(s) && has_eval(s);
}
static bool has_registry(const struct stage *s)
{
    return s->job.spec.registry && verdicts_served(&s->verdicts);
}
static bool has_quantize(const struct stage *s)
{
    return has_export(s) && s->model.graph && s->job.spec.quantize.on && s->verdicts.at[0].passed;
}
static bool has_nan(const struct stage *s)
{
    return has_files(s) && s->script.last.doubt[0];
}

static bool has_script(const struct stage *s)
{
    return has_files(s) && s->script.python;
}

static const struct step {
    const char *name;
    bool (*wanted)(const struct stage *s);
    int (*run)(struct stage *s, struct err *err);
} steps[] = {
    {"spec", always, load_spec},
    {"key", always, encrypted_begin},
    {"checkpoint", always, open_model},
    {"script", has_script, script_run},
    {"warning", has_nan, finite_warn},
    {"evaluate", has_eval, evaluate},
    {"gate", has_files, judge},
    {"quantize", has_quantize, quantize},
    {"trained files", has_trained, write_trained},
    {"float files", has_float, write_float},
    {"quantized files", stage_passed, write_quantized},
    {"evaluation", has_samples, judge_store_evaluation},
    {"hashes", has_files, seal},
    {"sizes and speeds", has_files, judge_complete},
    {"server", server_wanted, server_measure},
    {"triton", has_triton, write_triton},
    {"card", has_export, write_card},
    {"publish", always, publish},
    {"audit", has_export, record_export},
    {"result", always, publish_result},
    {"registry", has_registry, enter},
    {"finish", always, finish},
};

/* What was made until then: on a full disk it would be in the way. */
static void clear_attempt(struct stage *s)
{
    struct err why = ERR_INIT;
    if (*s->attempt_dir && folder_remove(s->attempt_dir, &why) < 0)
        log_warn(&s->log, "%s", why.text);
}

int stage_run(struct stage *s, struct err *err)
{
    int rc = 0;
    for (unsigned i = 0; i < ARRAY_LEN(steps) && rc == 0; i++)
        if (steps[i].wanted(s)) {
            log_debug(&s->log, "step: %s", steps[i].name);
            rc = steps[i].run(s, err);
        }
    if (rc < 0)
        clear_attempt(s);
    encrypted_end(s);
    return rc;
}

void stage_close(struct stage *s)
{
    ladder_close(&s->ladder);
    exported_model_close(&s->model);
    exported_model_close(&s->trained);
    dataset_close(&s->eval_data);
    free(s->script.tensors);
    free(s->script.sizes);
    free(s->script.shrink);
    free(s->with_float);
    free(s->with_trained);
    job_fini(&s->job);
}
