/* A model that was trained by a program of the user. The stage writes its tensors and hashes them,
 * block by block. If a PyTorch script trained it, the script is started once more: it writes the
 * ONNX files, quantizes and measures (python/viaduct/export.py), and answers with a JSON file. */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <math.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/process.h"
#include "export/registry/registry_db.h"
#include "export/stage.h"
#include "jobs/launch/launch.h"

#define ANSWER_MAX (4u << 20)
#define LAST "checkpoint" SAFETENSORS
#define TRAINED "trained" SAFETENSORS
#define SAFETENSORS ".safetensors"

/* ---- tensors ---- */
static int hash_tensor(struct ckpt_reader *r, const struct tensor_desc *d,
                       const struct block_desc *blocks, float *block, struct sha256 *sum,
                       uint64_t *zeros, struct err *err)
{
    for (uint32_t b = d->first_block; b < d->first_block + d->block_count; b++) {
        TRY(ckpt_reader_block(r, b, block, err));
        sha256_add(sum, block, blocks[b].elems * sizeof *block);
        for (uint32_t i = 0; zeros && i < blocks[b].elems; i++)
            *zeros += block[i] == 0;
    }
    return 0;
}

/* weights_sha256 of a model that may not fit into memory; *zeros: of what pruning prunes */
static int hash_kind(const struct stage *s, struct ckpt_reader *r, const struct layout *l,
                     enum tensor_kind kind, char out[SHA256_HEX], uint64_t *zeros, struct err *err)
{
    uint8_t digest[SHA256_BYTES];
    float *block = malloc(BLOCK_ELEMS * sizeof *block);
    CHECK(block != NULL);
    struct sha256 *sum = sha256_new();
    int rc = 0;
    for (uint32_t t = 0; t < l->tensor_count && rc == 0; t++) {
        const struct tensor_desc *d = l->by_name[t];
        bool pruned = result_is_pruned(s, l, (uint32_t)(d - l->tensors));
        if (d->kind == kind && !d->alias)
            rc = hash_tensor(r, d, l->blocks, block, sum, pruned ? zeros : NULL, err);
    }
    sha256_end(sum, digest);
    hex_of(digest, sizeof digest, out);
    free(block);
    return rc;
}

static int hash(const struct stage *s, const char *dir, const struct ckpt_manifest *m,
                struct script_tensors *out, struct err *err)
{
    struct ckpt_reader *r;
    uint64_t zeros = 0, prunable = 0;
    TRY(ckpt_reader_open(dir, m, &r, err));
    int rc = hash_kind(s, r, &m->layout, TENSOR_PARAMETER, out->weights_sha256, &zeros, err);
    if (rc == 0)
        rc = hash_kind(s, r, &m->layout, TENSOR_STATE, out->state_sha256, &zeros, err);
    if (rc == 0)
        rc = finite_scan(r, m, out, err);
    ckpt_reader_close(r);
    for (uint32_t t = 0; t < m->layout.tensor_count; t++)
        prunable += result_is_pruned(s, &m->layout, t) ? m->layout.tensors[t].elems : 0;
    out->sparsity = prunable ? (double)zeros / (double)prunable : 0;
    out->there = rc == 0;
    return rc;
}

bool script_trained(const struct ckpt_manifest *m)
{
    return !m->meta.model_json || !*m->meta.model_json || script_framework(m->meta.model_json);
}

int script_take(struct stage *s, const char *dir, const struct ckpt_manifest *m, bool last,
                struct err *err)
{
    char file[PATH_MAX];
    struct converted done;
    struct conversion how = {.out = file};
    TRY(path_in(s->attempt_dir, last ? LAST : TRAINED, file, err));
    /* A folder may have many old saves. The export checks the files that it unpacks. */
    TRY((ckpt_is_folder(m) ? ckpt_present : ckpt_verify)(&fs_real, dir, m, err));
    TRY(fs_mkdirs(&fs_real, s->attempt_dir, err));
    if (s->job.spec.has_export && s->job.spec.mode != MODE_TORCHRUN)
        TRY(checkpoint_convert(dir, m, &how, &done, err));
    s->script.on = true;
    if (last)
        snprintf(s->script.checkpoint, sizeof s->script.checkpoint, "%s", dir);
    s->script.python = s->job.spec.mode == MODE_TORCHRUN ||
                       (m->meta.model_json && script_framework(m->meta.model_json));
    return s->job.spec.mode == MODE_TORCHRUN
               ? 0
               : hash(s, dir, m, last ? &s->script.last : &s->script.trained, err);
}

/* ---- the script ---- */
/* The uncompressed model is always kept, in one format at least. */
static bool needs_safetensors(const struct job_spec *spec)
{
    return spec->export_to & EXPORT_SAFETENSORS || !job_exports_onnx(spec);
}

static void add_words(struct page *p, const char *key, const char *const *words, uint32_t count)
{
    const char *comma = "";
    page_add(p, "\"%s\":[", key);
    for (uint32_t i = 0; i < count; i++)
        if (words[i]) {
            page_add(p, "%s", comma);
            page_quote(p, words[i]);
            comma = ",";
        }
    page_add(p, "],");
}

static void add_wishes(const struct job_spec *spec, struct page *p)
{
    static const char *const schemes[] = {"static", "dynamic", "weight-only", "auto"};
    const struct job_quantize *q = &spec->quantize;
    const char *formats[SCRIPT_FORMATS];
    job_script_formats(spec, formats);
    add_words(p, "formats", formats, ARRAY_LEN(formats));
    if (server_has_limits(spec))
        page_add(p, "\"serve\":%s,", spec->serve);
    page_add(p, "\"safetensors\":%s,\"max_total_drop\":%.17g,\"quantize\":%s",
             needs_safetensors(spec) ? "true" : "false", job_max_total_drop(spec),
             q->on ? "{" : "null");
    if (!q->on)
        return;
    add_words(p, "layers", q->layers, q->layer_count);
    add_words(p, "skip", q->skip, q->skip_count);
    page_add(p, "\"scheme\":\"%s\",\"bits\":%u,\"calibration\":\"%s\",\"images\":%u}",
             schemes[q->scheme], q->bits, job_calibration_name(q->calibration), q->images);
}

/* For viaduct/torchrun/export/edits.py and one_process.py. Other arguments may be secrets. */
static void add_for_edits(const struct stage *s, struct page *p)
{
    const struct job_worker *w = &s->job.spec.worker;
    const char **named = calloc(w->arg_count + 1, sizeof *named);
    CHECK(named != NULL);
    for (uint32_t i = 0; i < w->arg_count; i++) {
        const char *suffix = strrchr(w->args[i], '.');
        named[i] = suffix && strcmp(suffix, ".json") == 0 ? w->args[i] : NULL;
    }
    add_words(p, "json_arguments", named, w->arg_count);
    page_add(p, "\"is_asked\":%s,", s->always ? "true" : "false");
    page_add(p, "\"has_arguments\":%s,", w->arg_count ? "true" : "false");
    free(named);
}

int script_ask(const struct stage *s, const char *request, const char *answer, struct err *err)
{
    const struct job_spec *spec = &s->job.spec;
    const struct {
        const char *key, *file;
    } paths[] = {{"answer", NULL}, {"checkpoint", LAST}, {"trained", TRAINED}, {"dir", ""}};
    struct page p = {0};
    char path[PATH_MAX];
    page_add(&p, "{");
    if (s->is_trial)
        page_add(&p, "\"trial\":true,\"free_bytes\":%llu,",
                 (unsigned long long)s->trial_free_bytes);
    for (unsigned i = 0; i < ARRAY_LEN(paths); i++) {
        page_add(&p, "\"%s\":", paths[i].key);
        TRY(path_in(s->attempt_dir, paths[i].file ? paths[i].file : "", path, err));
        if (i == 2 && !s->script.trained.there)
            page_add(&p, "null");
        else
            page_quote(&p, i == 0 ? answer : path);
        page_add(&p, ",");
    }
    if (spec->mode != MODE_LANES) {
        page_add(&p, "\"folder\":");
        page_quote(&p, realpath(s->script.checkpoint, path) ? path : s->script.checkpoint);
        page_add(&p, ",\"run\":");
        page_quote(&p, realpath(s->run, path) ? path : s->run);
        page_add(&p, ",");
    }
    if (spec->mode == MODE_TORCHRUN || spec->export_file)
        add_for_edits(s, &p);
    if (spec->mode == MODE_TORCHRUN && s->is_trial && job_recovers(spec)) {
        char *wishes = job_recovery_json(spec, false);
        page_add(&p, "\"shrink\":%s,\"ranks\":%u,", wishes, job_ranks(spec));
        free(wishes);
    }
    if (spec->export_file) {
        page_add(&p, "\"recover_batch\":%u,\"script\":", spec->recovery.batch);
        page_quote(&p, spec->export_file);
        struct job_worker w;
        page_add(&p, ",\"program\":");
        page_quote(&p, job_worker_of(spec, &w) ? w.program : "");
        page_add(&p, ",");
    }
    add_wishes(spec, &p);
    page_add(&p, ",\"max_drop\":%.17g,\"seed\":%llu,\"step\":%llu,\"batch\":%u}\n",
             spec->quantize.max_drop, (unsigned long long)spec->seed,
             (unsigned long long)s->trained_steps, spec->batch);
    int rc = p.failed ? err_set(err, ERR_NO_MEMORY, "no memory for %s", request)
                      : fs_write_file(&fs_real, request, p.at, p.used, err);
    page_free(&p);
    return rc;
}

/* In the child. What it prints is no data of ours, so it goes where errors go. */
static void become(const struct worker_command *c, pid_t stage, bool is_trial)
{
    prctl(PR_SET_PDEATHSIG, SIGKILL); /* another attempt starts over */
    process_before_exec(false);
    for (unsigned i = 0; c->env[i]; i++)
        putenv((char *)(uintptr_t)c->env[i]);
    if (is_trial) /* it would take the ID of the training */
        setenv("WANDB_MODE", "disabled", 1);
    struct err none = ERR_INIT;
    bool told = launch_variables_keep(&c->tell, &none) == 0;
    unsigned n = 0;
    while (c->argv[n])
        n++;
    char **argv = calloc(n + 2, sizeof *argv);
    if (told && argv && getppid() == stage && (!c->folder || chdir(c->folder) == 0) &&
        dup2(2, 1) == 1) {
        argv[0] = c->program;
        memcpy(argv + 1, c->argv, n * sizeof *argv);
        execv(c->program, argv);
    }
    fprintf(stderr, "viaduct: export: cannot start %s: %s\n", c->program, strerror(errno));
    _exit(127);
}

/* In the program's Python and environment, but not the program. A hub may lack its folder. */
static int command_for_saved(struct job_worker w, bool tries_recovery, struct worker_command *c,
                             struct err *err)
{
    const char *args[] = {"-c", tries_recovery
                                    ? PYTHON_MAIN("viaduct.shrink.saved", "trial")
                                    : PYTHON_MAIN("viaduct.torchrun.export.stage", "main")};
    char *python;
    TRY(job_worker_python(&w, &python, err));
    w.program = python;
    w.args = args;
    w.arg_count = ARRAY_LEN(args);
    w.spec = NULL;
    w.folder = w.folder && access(w.folder, X_OK) == 0 ? w.folder : NULL;
    int rc = worker_command(&w, c, err);
    free(python);
    return rc;
}

static int command_of(struct stage *s, const char *request, struct job_worker *w,
                      struct worker_command *c, struct err *err)
{
    if (!job_worker_of(&s->job.spec, w))
        return err_set(err, ERR_USAGE,
                       "a PyTorch script trained this model, but the spec of the run does not name "
                       "the script; add worker.program=train.py");
    bool saved = s->job.spec.mode == MODE_TORCHRUN;
    TRY(saved ? command_for_saved(*w, s->is_trial && job_recovers(&s->job.spec), c, err)
              : worker_command(w, c, err));
    c->tell.run = saved ? "" : s->run; /* in a run, the package imports torch */
    c->tell.site = s->site;
    c->tell.rank = LAUNCH_NUMBER(0);
    c->tell.ranks = LAUNCH_NUMBER(1);
    c->tell.parallel = "";
    c->tell.phase = "export";
    c->tell.export_request = request;
    return 0;
}

int script_become(struct stage *s, const char *request, pid_t parent, struct err *err)
{
    struct job_worker w;
    struct worker_command c;
    TRY(command_of(s, request, &w, &c, err));
    become(&c, parent, true);
    return 0;
}

static int script_start(struct stage *s, const char *request, pid_t *pid, struct err *err)
{
    struct job_worker w;
    struct worker_command c;
    TRY(command_of(s, request, &w, &c, err));
    log_info(&s->log, "starts %s for the export",
             s->job.spec.mode == MODE_TORCHRUN ? c.program : w.program);
    pid_t stage = getpid();
    *pid = process_fork();
    if (*pid == 0 && s->always) /* `viaduct export`: no agent masks what the script prints */
        secrets_mask_output(&s->job.secrets);
    if (*pid == 0)
        become(&c, stage, false);
    int rc = *pid < 0 ? err_errno(err, errno, "cannot start %s", w.program) : 0;
    worker_command_free(&c);
    return rc;
}

static int read_answer(struct stage *s, const char *path, const struct process_end *end,
                       struct err *err)
{
    struct err none = ERR_INIT;
    void *text;
    size_t size;
    if (fs_read_file(&fs_real, path, ANSWER_MAX, &text, &size, &none) < 0)
        return end->signo
                   ? err_set(err, ERR_TEMPORARY,
                             "the script was killed by signal %d%s during the export", end->signo,
                             process_signal_words(end->signo))
                   : err_set(err, ERR_JOB,
                             "the script ended with exit code %d before %s, which "
                             "writes the export; RUN/log/export-%s-0.out has its output",
                             end->code,
                             s->job.spec.mode == MODE_TORCHRUN ? "its last part" : "its first step",
                             s->site);
    int rc = script_answer_decode(text, size, s, err);
    secrets_mask_of_run(s->run, s->verdicts.failure);
    secrets_mask_of_run(s->run, s->verdicts.base_model);
    secrets_mask_of_run(s->run, s->verdicts.unjudged);
    secrets_mask_of_run(s->run, s->verdicts.warning);
    if (s->verdicts.warning[0])
        log_warn(&s->log, "%s", s->verdicts.warning);
    secrets_mask_of_run(s->run, s->verdicts.saved.left_out);
    for (unsigned i = 0; i < s->verdicts.count; i++)
        secrets_mask_of_run(s->run, s->verdicts.at[i].server.text);
    if (rc < 0)
        secrets_mask_of_run(s->run, err->text);
    free(text);
    return rc;
}

/* ---- its files ---- */
static int sync_file(const char *path, struct err *err)
{
    int fd = fs_real.open(fs_real.state, path, O_RDONLY, 0);
    int rc = fd < 0 ? fd : fs_real.fsync(fs_real.state, fd);
    if (fd >= 0)
        fs_real.close(fs_real.state, fd);
    return rc < 0 ? err_errno(err, -rc, "cannot sync %s", path) : 0;
}

static int sync_files(const char *dir, struct err *err)
{
    char path[PATH_MAX];
    int rc = 0;
    DIR *d = opendir(dir);
    if (!d)
        return err_errno(err, errno, "cannot open %s", dir);
    for (struct dirent *e; rc == 0 && (e = readdir(d));)
        if (e->d_name[0] != '.') {
            rc = path_in(dir, e->d_name, path, err);
            if (rc == 0)
                rc = sync_file(path, err);
        }
    closedir(d);
    return rc;
}

static bool is_there(const char *path)
{
    return fs_real.size(fs_real.state, path) >= 0;
}

int script_files(struct stage *s, const char *name, struct published *out, struct err *err)
{
    char dir[PATH_MAX], from[PATH_MAX], file[PATH_MAX];
    TRY(path_in(s->attempt_dir, name, dir, err));
    TRY(fs_mkdirs(&fs_real, dir, err));
    TRY(path_in(dir, "model.safetensors", file, err));
    if (needs_safetensors(&s->job.spec) && out == &s->floats && !s->script.pretrained) {
        TRY(path_in(s->attempt_dir, LAST, from, err));
        if (rename(from, file) < 0)
            return err_errno(err, errno, "cannot rename %s", from);
    }
    TRY(sync_files(dir, err));
    TRY(path_in(dir, "model.onnx", file, err));
    out->file = is_there(file) ? "model.onnx" : "model.safetensors";
    if (s->job.spec.mode == MODE_TORCHRUN && out == &s->floats)
        out->file = s->verdicts.at[0].file; /* an adapter has another name */
    TRY(path_in(dir, out->file, file, err));
    TRY(file_sha256(file, out->sha256, &out->bytes, err));
    out->done = true;
    return 0;
}

int script_sync(const struct stage *s, const char *name, struct err *err)
{
    char dir[PATH_MAX];
    TRY(path_in(s->attempt_dir, name, dir, err));
    return sync_files(dir, err);
}

int script_keep_trained(struct stage *s, struct err *err)
{
    char dir[PATH_MAX], from[PATH_MAX], file[PATH_MAX];
    TRY(path_in(s->attempt_dir, "trained", dir, err));
    TRY(path_in(s->attempt_dir, TRAINED, from, err));
    TRY(path_in(dir, "model.safetensors", file, err));
    TRY(fs_mkdirs(&fs_real, dir, err));
    if (!s->script.trained_pretrained && rename(from, file) < 0)
        return err_errno(err, errno, "cannot rename %s", from);
    return sync_files(dir, err);
}

int script_copy_onnx(const struct stage *s, const char *name, const char *dir, struct err *err)
{
    static const char *const files[] = {"model.onnx", "model.onnx.data"}; /* above 2 GB: both */
    char from_dir[PATH_MAX], from[PATH_MAX], to[PATH_MAX];
    TRY(path_in(s->attempt_dir, name, from_dir, err));
    TRY(fs_mkdirs(&fs_real, dir, err));
    for (unsigned i = 0; i < ARRAY_LEN(files); i++) {
        TRY(path_in(from_dir, files[i], from, err));
        TRY(path_in(dir, files[i], to, err));
        if (!is_there(from) || link(from, to) == 0)
            continue;
        void *bytes; /* a file system without hard links */
        size_t size;
        TRY(fs_read_file(&fs_real, from, SIZE_MAX / 2, &bytes, &size, err));
        int rc = fs_publish_file(&fs_real, to, bytes, size, err);
        free(bytes);
        TRY(rc);
    }
    return 0;
}

/* A program may save no model, or several. That fails no run with just the default export. */
static int without_model(struct stage *s, struct err *err)
{
    if (s->always || job_export_needs_script(&s->job.spec))
        return err->code;
    text_shorten(s->script.missing, sizeof s->script.missing, err->text);
    log_warn(&s->log, "no model is exported: %s", err->text);
    *err = (struct err)ERR_INIT;
    s->job.spec.export_to = 0;
    return 0;
}

/* The training loss does not show such a value, and not every export evaluates its model. */
static int refuse_spoiled(struct stage *s, struct err *err)
{
    err_set(err, ERR_JOB,
            "'%s' is NaN or infinite, so the model is broken. Train again "
            "from an earlier checkpoint. `viaduct ckpt convert` writes the tensors as they are",
            s->script.last.spoiled);
    return job_starts_recovery(&s->job.spec) ? err->code : without_model(s, err);
}

/* The script of a run that the earlier interface has stored no longer starts. */
static int without_script(struct stage *s, struct err *err)
{
    if (job_export_needs_script(&s->job.spec))
        return err_set(err, ERR_USAGE,
                       "this run has used the earlier interface, so only export.to=[safetensors] "
                       "works here. For other formats, port the script as CHANGELOG.md says, and "
                       "start a run with --from this one");
    log_info(&s->log, "writes only model.safetensors, without an evaluation");
    return 0;
}

int script_run(struct stage *s, struct err *err)
{
    char request[PATH_MAX], answer[PATH_MAX];
    struct process_end end = {0};
    if (s->script.last.spoiled[0])
        return refuse_spoiled(s, err);
    if (s->job.spec.mode == MODE_TORCHRUN && !s->job.spec.checkpoint_folder) {
        err_set(err, ERR_JOB, "the spec has no checkpoint.folder, so the run has no saved model");
        return without_model(s, err);
    }
    if (s->job.spec.mode == MODE_LANES)
        return without_script(s, err);
    if (s->job.spec.mode != MODE_TORCHRUN && !job_export_starts_script(&s->job.spec)) {
        log_info(&s->log, "writes only the joined model, without an evaluation; "
                          "export.script=start lets the script export the rest");
        return 0;
    }
    TRY(path_in(s->attempt_dir, "request.json", request, err));
    TRY(path_in(s->attempt_dir, "answer.json", answer, err));
    TRY(script_ask(s, request, answer, err));
    pid_t pid = 0;
    int rc = script_start(s, request, &pid, err);
    if (rc == 0) {
        process_wait(pid, &end);
        rc = read_answer(s, answer, &end, err);
    }
    if (rc == 0 || job_export_needs_script(&s->job.spec))
        return rc;
    if (s->job.spec.mode == MODE_TORCHRUN)
        return without_model(s, err);
    /* the tensors are there already: a run is not lost because its script cannot run twice */
    log_warn(&s->log,
             "wrote model.safetensors, but could not evaluate it or export the other "
             "modules: %s",
             err->text);
    *err = (struct err)ERR_INIT;
    TRY(path_in(s->attempt_dir, "trained", request, err));
    TRY(folder_remove(request, err));
    TRY(path_in(s->attempt_dir, "float", request, err));
    return folder_remove(request, err);
}
