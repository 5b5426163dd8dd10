/* `viaduct eval` and `viaduct export`: a trained model measured, and written for others. */
#include <limits.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "lib/base/text/console.h"
#include "lib/base/security/audit.h"
#include "lib/base/base.h"
#include "ckpt/ckpt.h"
#include "cli/cli.h"
#include "run/run.h"
#include "export/export.h"
#include "lib/report/report.h"

static bool has(const char *dir, const char *name)
{
    char path[PATH_MAX];
    struct stat st;
    return snprintf(path, sizeof path, "%s/%s", dir, name) < (int)sizeof path &&
           stat(path, &st) == 0;
}

static bool is_run(const char *path)
{
    return !has(path, "manifest.json") && has(path, "ckpt");
}

static void passed_over(void *verb, const char *text)
{
    fprintf(stderr, "viaduct %s: skipped: %s\n", *(const char *const *)verb, text);
}

/* MODEL on the command line: a run (its newest checkpoint that verifies), a checkpoint, or an ONNX
 * file. */
static int open_model(const char *verb, const char *path, struct exported_model *out,
                      char from[PATH_MAX], struct err *err)
{
    snprintf(from, PATH_MAX, "%s", path);
    if (is_run(path)) {
        char root[PATH_MAX];
        struct ckpt_found found;
        struct ckpt_manifest m;
        if (snprintf(root, sizeof root, "%s/ckpt", path) >= (int)sizeof root)
            return err_set(err, ERR_USAGE, "the path %s is too long", path);
        TRY(ckpt_newest(&fs_real, root, &found, &m, NULL, passed_over, &verb, err));
        ckpt_manifest_fini(&m);
        snprintf(from, PATH_MAX, "%s", found.dir);
    }
    return exported_model_open(from, out, err);
}

/* ---- eval ---- */
/* own: the data is what the run's own spec names, so it must be what the run was measured on. */
static int eval(const char *path, const struct job_spec *spec, bool own, bool json, struct err *err)
{
    struct exported_model m;
    struct evaluation e;
    char from[PATH_MAX], quoted[2 * PATH_MAX], loss[40] = "null", accuracy[NUMBER_TEXT_BYTES];
    TRY(open_model("eval", path, &m, from, err));
    int rc = exported_model_evaluate(&m, spec, 0, &e, err);
    if (rc == 0 && m.quantized && !quantized_weights_fit(m.quantized))
        fprintf(stderr,
                "viaduct eval: warning: an earlier version wrote %s with 8-bit weights. ONNX "
                "Runtime can be far less accurate with it on CPUs without VNNI.\n"
                "Run `viaduct export RUN` on its run to write it again.\n",
                from);
    exported_model_close(&m);
    if (rc == 0 && own)
        rc = rundir_eval_data(path, e.data_sha256, spec->eval.images, false, err);
    if (rc < 0)
        return rc;
    json_quote(quoted, sizeof quoted, from);
    if (isfinite(e.loss))
        number_text(loss, e.loss);
    number_text(accuracy, e.accuracy);
    if (json)
        printf("{\"accuracy\":%s,\"loss\":%s,\"model\":%s,\"samples\":%llu}\n", accuracy, loss,
               quoted, (unsigned long long)e.samples);
    else
        printf("%s\n  loss %.6f, accuracy %.4f over %llu samples\n", from, e.loss, e.accuracy,
               (unsigned long long)e.samples);
    return fflush(stdout) == 0 ? 0
                               : err_set(err, ERR_IO, "the result could not be written to stdout");
}

/* The spec of the data: given, or the run's own. */
static int spec_of(const struct args *a, char out[PATH_MAX], struct err *err)
{
    const char *model = a->positional[0], *data = args_value(a, "--data");
    if (!data && !(is_run(model) && has(model, "spec.yaml")))
        return err_set(err, ERR_USAGE,
                       "--data SPEC is missing; its data.eval is the data to evaluate %s on",
                       model);
    int n =
        data ? snprintf(out, PATH_MAX, "%s", data) : snprintf(out, PATH_MAX, "%s/spec.yaml", model);
    return n < PATH_MAX ? 0 : err_set(err, ERR_USAGE, "the path of the spec is too long");
}

int verb_eval(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    char file[PATH_MAX];
    int rc = args_parse(&a, argc, argv, &err);
    if (rc == 0 && a.positional_count != 1)
        rc = err_set(&err, ERR_USAGE,
                     "give one model: viaduct eval RUN|CKPT|FILE.onnx --data SPEC [--json] "
                     "[key.path=value ...]");
    if (rc == 0)
        rc = spec_of(&a, file, &err);
    if (rc < 0)
        return err_print("eval", &err);
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    rc = cli_load_spec("eval", job, file, &a, false);
    bool own = !args_value(&a, "--data") && a.override_count == 0;
    if (rc == 0 &&
        (rc = eval(a.positional[0], &job->spec, own, args_value(&a, "--json") != NULL, &err)) < 0)
        err_print("eval", &err);
    job_fini(job);
    free(job);
    return err_exit_code(rc);
}

/* ---- export ---- */
#define FILES_MAX 12

static int print_files(const char *model, const char *dir, bool json, struct err *err)
{
    static const char *const name[FILES_MAX] = {"model.onnx",
                                                "model.safetensors",
                                                "float/model.onnx",
                                                "float/model.safetensors",
                                                "quantized/model.onnx",
                                                "quantized/model.safetensors",
                                                "trained",
                                                "huggingface",
                                                "gguf/model.gguf",
                                                "compressed-tensors",
                                                "triton",
                                                "card/model-card.html"};
    char quoted[2 * PATH_MAX], path[PATH_MAX];
    json_quote(quoted, sizeof quoted, model);
    if (json)
        printf("{\"files\":[");
    for (unsigned i = 0, n = 0; i < FILES_MAX; i++) {
        char file[2 * PATH_MAX];
        snprintf(file, sizeof file, "%s%s", name[i], has(dir, name[i]) ? "" : CRYPT_SUFFIX);
        if (!has(dir, file))
            continue;
        if (snprintf(path, sizeof path, "%s/%s", dir, file) >= (int)sizeof path)
            return err_set(err, ERR_USAGE, "the path %s is too long", dir);
        json_quote(file, sizeof file, path);
        if (json)
            printf("%s%s", n++ ? "," : "", file);
        else
            console_path(path);
    }
    if (json)
        printf("],\"model\":%s}\n", quoted);
    return fflush(stdout) == 0 ? 0
                               : err_set(err, ERR_IO, "the paths could not be written to stdout");
}

/* A run by its own spec: everything that the run itself would have made, in its place; its report
 * is renewed. */
static int export_again(const char *run, const struct args *a, struct err *err)
{
    uint64_t step = 0;
    int lock;
    TRY(rundirs_hold(run, &lock, err));
    int rc = export_run(run, a->override, a->override_count, &step, err);
    struct err why = ERR_INIT;
    /* a gate that failed is in the result, too */
    bool has_report = !rundirs_has_joined(run);
    int renewed = has_report && (rc == 0 || rc == ERR_JOB) ? report_renew(run, &why) : 0;
    if (rc == 0 && renewed == 0)
        renewed = report_exported(run, &why);
    rundirs_let_go(lock);
    if (rc == 0 && renewed < 0)
        return *err = why, err->code;
    return rc;
}

static int print_export(const char *run, const struct args *a, struct err *err)
{
    char dir[PATH_MAX];
    if (snprintf(dir, sizeof dir, "%s/export", run) >= (int)sizeof dir)
        return err_set(err, ERR_USAGE, "the path %s is too long", run);
    return print_files(run, dir, args_value(a, "--json") != NULL, err);
}

static int export_whole(const char *run, const struct args *a, struct err *err)
{
    TRY(export_again(run, a, err));
    live_print_export(run, stderr);
    return print_export(run, a, err);
}

/* ---- with a recovery run ---- */
/* The section `export` of `job`, with what the recovery run in `second` trained by. NULL: its spec
 * cannot be read. Else malloc. */
static char *section_as_recovered(const char *second, const struct job *job)
{
    char spec[PATH_MAX + 16], *section = NULL;
    struct err none = ERR_INIT;
    struct job *stored = calloc(1, sizeof *stored), *mixed = malloc(sizeof *mixed);
    CHECK(stored != NULL && mixed != NULL);
    snprintf(spec, sizeof spec, "%s/spec.yaml", second);
    if (job_load(stored, spec, NULL, 0, false, &none) == 0) {
        *mixed = *job; /* owns nothing */
        mixed->spec.recovery = stored->spec.recovery;
        mixed->spec.recovery.teacher = NULL;
        mixed->spec.recovery.from_disk = false;
        mixed->spec.export_file = stored->spec.export_file;
        if (stored->spec.recovery.aware) {
            mixed->spec.quantize = stored->spec.quantize;
            mixed->spec.export_to = stored->spec.export_to;
        }
        section = job_export_override(mixed);
    }
    job_fini(stored);
    free(stored);
    free(mixed);
    return section;
}

/* The keys that started a recovery run are not in the first run's spec. They hold unless the
 * command line says otherwise. Takes over `job`. */
static struct job *keep_recovery(const char *run, const char *spec, struct job *job,
                                 const struct args *a)
{
    char second[PATH_MAX], *section = NULL;
    const char *keys[CLI_OVERRIDES_MAX + 1];
    struct err none = ERR_INIT;
    if (recovery_find(run, second) && !recovery_matches(run, &job->spec))
        section = section_as_recovered(second, job);
    if (!section)
        return job;
    keys[0] = section;
    memcpy(keys + 1, a->override, a->override_count * sizeof keys[0]);
    struct job *kept = calloc(1, sizeof *kept);
    CHECK(kept != NULL);
    bool keeps = job_load(kept, spec, keys, a->override_count + 1, false, &none) == 0 &&
                 recovery_matches(run, &kept->spec);
    if (keeps)
        fprintf(stderr,
                "viaduct export: keeps the recovery run with the settings in %s/spec.yaml; to "
                "start another, give the keys that should differ\n",
                second);
    struct job *unused = keeps ? job : kept;
    job_fini(unused);
    free(unused);
    free(section);
    return keeps ? kept : job;
}

/* NULL: the spec asks for none, or the stage will say what is wrong with it. Else malloc. */
static struct job *job_with_recovery(const char *run, const struct args *a)
{
    char spec[PATH_MAX + 16];
    struct err none = ERR_INIT;
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    snprintf(spec, sizeof spec, "%s/spec.yaml", run);
    if (job_load(job, spec, a->override, a->override_count, false, &none) == 0 &&
        job_starts_recovery(&job->spec))
        return keep_recovery(run, spec, job, a);
    job_fini(job);
    free(job);
    return NULL;
}

/* The second run gets the first one's section `export`, and the keys of the command line. */
static int export_recovered(const char *second, struct job *job, const struct args *a,
                            struct err *err)
{
    char spec[PATH_MAX + 16], *section = NULL;
    struct job *stored = calloc(1, sizeof *stored);
    CHECK(stored != NULL);
    snprintf(spec, sizeof spec, "%s/spec.yaml", second);
    int rc = job_load(stored, spec, NULL, 0, false, err);
    if (rc == 0 && !stored->spec.recovery.teacher)
        rc = err_set(err, ERR_CORRUPT, "%s has no export.recover.teacher", spec);
    if (rc == 0) {
        struct args whole = *a;
        job_make_recovery(job, stored->spec.recovery.teacher);
        whole.override[0] = section = job_export_override(job);
        whole.override_count = 1;
        for (unsigned i = 0; i < a->override_count && whole.override_count < CLI_OVERRIDES_MAX; i++)
            if (strncmp(a->override[i], "serve.", 6) == 0)
                whole.override[whole.override_count++] = a->override[i];
        rc = export_whole(second, &whole, err);
    }
    free(section);
    job_fini(stored);
    free(stored);
    return rc;
}

static int check_start(const char *run, const struct job *job, const struct args *a,
                       struct err *err)
{
    TRY(export_check_overrides(a->override, a->override_count, err));
    for (uint32_t i = 0; i < job->spec.site_count; i++)
        if (job->spec.sites[i].via == VIA_SLURM)
            return err_set(err, ERR_USAGE,
                           "the recovery run needs the Slurm job of site '%s'; submit it with the "
                           "same keys: viaduct submit %s/spec.yaml --dir %s KEY=VALUE",
                           job->spec.sites[i].name, SHELL_WORD(run), SHELL_WORD(run));
    /* A resume waits by itself for what a killed start has left. */
    return recovery_matches(run, &job->spec) ? 0 : recovery_check_idle(run, err);
}

static bool is_completed(const char *run)
{
    char status[32];
    rundirs_status(run, status, sizeof status);
    return strcmp(status, "completed") == 0;
}

/* Takes over `job`. Returns the exit code. */
static int export_with_recovery(const char *run, struct job *job, const struct args *a)
{
    char second[PATH_MAX];
    struct err err = ERR_INIT;
    recovery_find(run, second);
    bool matches = recovery_matches(run, &job->spec),
         trained = matches && !recovery_is_due(run, &job->spec);
    int rc = trained ? export_check_overrides(a->override, a->override_count, &err)
                     : check_start(run, job, a, &err);
    if (rc == 0 && trained)
        rc = export_recovered(second, job, a, &err);
    else if (rc == 0 && !matches)
        rc = export_again(run, a, &err);
    if (rc < 0 || trained) {
        job_fini(job);
        return rc < 0 ? err_print("export", &err) : 0;
    }
    job->spec.recovery.from_disk =
        job->spec.mode == MODE_TORCHRUN; /* as this command's first export does */
    int code = run_recovery(run, job);
    if (code == 0 && !is_completed(second)) /* it was stopped, and has said so */
        return err_exit_code(ERR_TEMPORARY);
    return code == 0 && print_export(second, a, &err) < 0 ? err_print("export", &err) : code;
}

static int export_files(const char *path, const char *dir, bool json, struct err *err)
{
    struct exported_model m;
    char from[PATH_MAX];
    const char *why;
    TRY(open_model("export", path, &m, from, err));
    unsigned formats = exported_model_formats(&m, EXPORT_ONNX | EXPORT_SAFETENSORS, &why);
    int rc = exported_model_write(&m, dir, formats, err);
    exported_model_close(&m);
    if (rc == 0)
        audit_note_export(from, dir, true);
    if (rc == 0 && why)
        fprintf(stderr, "viaduct export: %s\n", why);
    return rc < 0 ? rc : print_files(from, dir, json, err);
}

int verb_export(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    if (argc > 1 && strcmp(argv[1], "--run") == 0)
        /* the process that an agent starts, not a person's verb */
        return export_main(argc, argv);
    int rc = args_parse(&a, argc, argv, &err);
    const char *out = args_value(&a, "--out");
    bool whole = rc == 0 && a.positional_count == 1 && !out && is_run(a.positional[0]) &&
                 has(a.positional[0], "spec.yaml");
    if (rc == 0 && a.positional_count == 1 && a.override_count && !whole)
        rc = err_set(&err, ERR_USAGE,
                     "%s: only the export of a whole run directory, without --out, can change keys",
                     a.override[0]);
    else if (rc == 0 && a.positional_count != 1)
        rc = err_set(&err, ERR_USAGE,
                     "give one model: viaduct export RUN [key.path=value ...] [--json], or "
                     "viaduct export RUN|CKPT [--out DIR] [--json]");
    struct job *job = rc == 0 && whole ? job_with_recovery(a.positional[0], &a) : NULL;
    if (job) {
        int code = export_with_recovery(a.positional[0], job, &a);
        free(job);
        return code;
    }
    if (rc == 0)
        rc = whole ? export_whole(a.positional[0], &a, &err)
                   : export_files(a.positional[0], out ? out : "exported",
                                  args_value(&a, "--json") != NULL, &err);
    return rc < 0 ? err_print("export", &err) : 0;
}
