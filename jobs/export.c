/* The rules of the section `export` on formats and ways to quantize. */
#include "jobs/check.h"

#define TOTAL_DROP 0.02
#define LANGUAGE_FORMATS (EXPORT_HUGGINGFACE | EXPORT_GGUF | EXPORT_COMPRESSED_TENSORS)

bool job_exports_onnx(const struct job_spec *s)
{
    return s->export_to & (EXPORT_ONNX | EXPORT_TRITON) ||
           (s->quantize.on && !(s->export_to & (EXPORT_GGUF | EXPORT_COMPRESSED_TENSORS)));
}

void job_script_formats(const struct job_spec *s, const char *out[SCRIPT_FORMATS])
{
    out[0] = job_exports_onnx(s) ? "onnx" : NULL;
    out[1] = s->export_to & EXPORT_HUGGINGFACE ? "huggingface" : NULL;
    out[2] = s->export_to & EXPORT_GGUF ? "gguf" : NULL;
    out[3] = s->export_to & EXPORT_COMPRESSED_TENSORS ? "compressed-tensors" : NULL;
}

bool job_export_needs_script(const struct job_spec *s)
{
    return s->export_to != EXPORT_SAFETENSORS || s->quantize.on || s->recovery.teacher ||
           s->export_file;
}

/* The model of a large site may not fit in one process. */
bool job_export_starts_script(const struct job_spec *s)
{
    return job_export_needs_script(s) || s->export_script == EXPORT_SCRIPT_START ||
           (s->export_script == EXPORT_SCRIPT_AUTO && !job_has_large_site(s));
}

double job_max_total_drop(const struct job_spec *s)
{
    if (s->quantize.max_total_drop != TOTAL_DROP_UNSET)
        return s->quantize.max_total_drop;
    /* Without pruning, both limits are about the same loss, and the user has allowed that one. */
    bool allowed = s->prune.sparsity == 0 && !job_recovers(s) && s->quantize.max_drop > TOTAL_DROP;
    return allowed ? s->quantize.max_drop : TOTAL_DROP;
}

static void refuse(struct job *job, const struct tree *root, const char *path, const char *why)
{
    problem_at(job, tree_at(root, path), path, NULL, "%s", why);
}

static void check_built_in(struct job *job, const struct tree *root)
{
    const struct job_quantize *q = &job->spec.quantize;
    if (job->spec.export_to & LANGUAGE_FORMATS)
        refuse(job, root, "export.to",
               "huggingface, gguf and compressed-tensors need a script with a model of "
               "transformers; a built-in model has onnx, safetensors and triton");
    if (q->scheme == SCHEME_DYNAMIC || q->scheme == SCHEME_WEIGHT_ONLY)
        refuse(job, root, "export.quantize.scheme",
               "dynamic and weight-only need a PyTorch script; a built-in model has static");
    else if (q->bits == 4)
        refuse(job, root, "export.quantize.bits", "a built-in model has only 8 bits");
}

static void check_script(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    struct job_quantize *q = &s->quantize;
    bool only_gguf = !job_exports_onnx(s) && !(s->export_to & EXPORT_COMPRESSED_TENSORS);
    if (!tree_at(root, "export.quantize.scheme") && (q->bits == 4 || !job_exports_onnx(s)))
        q->scheme = SCHEME_WEIGHT_ONLY;
    bool values = q->scheme == SCHEME_STATIC || q->scheme == SCHEME_DYNAMIC;
    if (q->on && values && only_gguf)
        refuse(job, root, "export.quantize.scheme",
               "GGUF stores quantized weights only; use weight-only or auto");
    else if (values && q->bits == 4)
        refuse(job, root, "export.quantize.bits",
               "static and dynamic have 8 bits; 4 bits need the scheme weight-only or auto");
    if (s->export_script == EXPORT_SCRIPT_SKIP && (s->export_to != EXPORT_SAFETENSORS || q->on))
        refuse(job, root, "export.script",
               "without the script, the only format is safetensors, and nothing is quantized; "
               "remove this key, or the other formats");
    if (!q->on && s->export_to & EXPORT_COMPRESSED_TENSORS)
        refuse(job, root, "export.to",
               "compressed-tensors is a quantized format; add export.quantize={bits: 8}, or use "
               "huggingface");
}

void check_formats(struct job *job, const struct tree *root)
{
    struct job_quantize *q = &job->spec.quantize;
    if (!tree_at(root, "export.gate.max_total_drop"))
        q->max_total_drop = TOTAL_DROP_UNSET;
    if (job->spec.export_file && job->spec.mode != MODE_TORCHRUN && !job->spec.recovery.teacher)
        refuse(job, root, "export.script",
               "a file needs `parallel: torchrun`; other scripts call run.export themselves");
    if (job->spec.export_script == EXPORT_SCRIPT_START && job->spec.mode == MODE_TORCHRUN)
        refuse(job, root, "export.script",
               "with `parallel: torchrun` the export never starts the program; remove this key, or "
               "name a file FILE.py that gives model and samples");
    if (job->spec.mode == MODE_TORCHRUN && job->spec.has_export &&
        job_export_needs_script(&job->spec) && !tree_at(root, "checkpoint.folder"))
        refuse(job, root, "export",
               "the export takes the model from checkpoint.folder; set that key to the folder in "
               "which the program saves");
    if (q->bits > 4 && q->bits < 8)
        refuse(job, root, "export.quantize.bits", "allowed: 4 or 8");
    if (job->spec.worker.program)
        check_script(job, root);
    else
        check_built_in(job, root);
}
