/* export.shrink, export.recover, and export.prune of an own loop or an unchanged program: their
 * rules, and what the script of the recovery run is told (python/viaduct/shrink/). */
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"
#include "jobs/keys.h"

/* ---- rules ---- */
static void refuse_both(struct job *job, const struct tree *root, const char *path,
                        const char *other)
{
    const struct tree *first = tree_at(root, path), *second = tree_at(root, other);
    if (first && second)
        problem_at(job, second, other, NULL, "set %s (%s) or %s (%s), not both", path,
                   line_of(job, first), other, line_of(job, second));
}

static void check_own_loop(struct job *job, const struct tree *root)
{
    const struct job_recovery *r = &job->spec.recovery;
    const char *path = r->shrinks ? "export.shrink"
                       : r->aware ? "export.quantize.aware"
                       : r->given ? "export.recover"
                                  : NULL;
    if (path)
        problem_at(job, tree_at(root, path), path,
                   job->spec.worker.program ? "port the script to its own loop, or use export.prune"
                                            : "use export.prune and export.quantize",
                   "a recovery run needs a PyTorch program with `parallel: script` or `torchrun`");
}

static void check_shrink(struct job *job, const struct tree *root)
{
    static const char *const cuts[] = {"export.shrink.layers", "export.shrink.layer_numbers",
                                       "export.shrink.heads", "export.shrink.channels"};
    const struct job_recovery *r = &job->spec.recovery;
    bool any = r->student;
    refuse_both(job, root, cuts[0], cuts[1]);
    for (unsigned i = 0; i < ARRAY_LEN(cuts); i++) {
        any = any || tree_at(root, cuts[i]);
        if (r->student)
            refuse_both(job, root, cuts[i], "export.shrink.student");
    }
    if (r->shrinks && !any)
        problem_at(job, tree_at(root, "export.shrink"), "export.shrink", NULL,
                   "set one of layers, layer_numbers, heads and channels, or student: true");
    for (uint32_t i = 0; i < r->number_count; i++)
        for (uint32_t k = 0; k < i; k++)
            if (r->layer_numbers[k] == r->layer_numbers[i]) {
                problem_at(job, tree_at(root, cuts[1]), cuts[1], NULL,
                           "layer %u is listed twice, and can be removed only once",
                           r->layer_numbers[i]);
                return;
            }
}

static void check_unchanged(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    const char *own = s->recovery.teacher     ? "export.recover.teacher"
                      : s->recovery.from_disk ? "export.recover.from_disk"
                                              : NULL;
    if (own)
        problem_at(job, tree_at(root, own), own, "remove it",
                   "only Viaduct sets this key, in the spec of the recovery run");
    else if (job_recovers(s) && !s->export_file)
        problem_at(job, tree_at(root, "export"), "export",
                   "set export.script to a file whose function export() returns {\"train\": DATA}",
                   "export.shrink, prune and quantize.aware train the model again, and need the "
                   "training data for that");
}

void check_recovery(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    struct job_recovery *r = &s->recovery;
    if (s->mode == MODE_LANES) {
        check_own_loop(job, root);
        return;
    }
    r->sparsity = s->prune.sparsity;
    r->prune_epochs = s->prune.epochs;
    s->prune.sparsity = s->prune.epochs = 0;
    check_shrink(job, root);
    if (s->mode == MODE_TORCHRUN)
        check_unchanged(job, root);
    refuse_both(job, root, "export.recover.steps", "export.recover.epochs");
    if (r->given && !job_recovers(s))
        problem_at(job, tree_at(root, "export.recover"), "export.recover",
                   "remove it: export.recover=null",
                   "a recovery run needs export.shrink, export.prune or export.quantize.aware");
    if (r->student && r->distill == 0)
        problem_at(job, tree_at(root, "export.recover.distill"), "export.recover.distill", NULL,
                   "with 0, export.shrink.student would learn nothing from the trained model");
}

/* The second run is an own loop. Viaduct saves its state, and it has no collectives of a program.
 * worker.program stays, because export() imports the modules beside it. */
static void forget_program(struct job_spec *s)
{
    s->mode = MODE_SCRIPT;
    s->worker.resume_args = NULL;
    s->worker.resume_arg_count = 0;
    s->worker.restarts_always = s->worker.trusts_command = false;
    s->checkpoint_folder = s->checkpoint_marker = NULL;
    s->checkpoint_missing_ok = false;
    s->checkpoint_logs = s->checkpoint_state = s->checkpoint_local = (struct job_patterns){0};
    s->keep_inside = s->keep_global = (struct job_patterns){0};
    s->between.lend = (struct job_lend){0};
    for (uint32_t i = 0; i < s->site_count; i++)
        s->sites[i].connections = 0;
}

void job_make_recovery(struct job *job, const char *teacher)
{
    struct job_spec *s = &job->spec;
    if (s->mode == MODE_TORCHRUN)
        forget_program(s);
    s->recovery.given = true;
    s->recovery.teacher = arena_strdup(&job->arena, teacher);
    CHECK(s->recovery.teacher != NULL);
    s->steps = s->batch = 0;
    s->epochs = 0;
    job_resolve_again(job);
}

/* ---- VIADUCT_SHRINK ---- */
static void print_text(FILE *f, const char *text)
{
    size_t size = 6 * strlen(text) + 3;
    char *quoted = malloc(size);
    CHECK(quoted != NULL);
    json_quote(quoted, size, text);
    fputs(quoted, f);
    free(quoted);
}

static void print_texts(FILE *f, const char *key, const char *const *texts, uint32_t count)
{
    const char *comma = "";
    fprintf(f, "\"%s\": [", key);
    for (uint32_t i = 0; i < count; i++)
        if (texts[i]) {
            fputs(comma, f);
            print_text(f, texts[i]);
            comma = ", ";
        }
    fputs("]", f);
}

/* 0 stands for a key that the spec does not have. */
static void print_given(FILE *f, const char *key, double value)
{
    char number[NUMBER_TEXT_BYTES];
    number_text(number, value);
    if (value > 0)
        fprintf(f, "\"%s\": %s, ", key, number);
}

static void print_shrink(FILE *f, const struct job_recovery *r)
{
    fputs("\"shrink\": {", f);
    print_given(f, "layers", r->layers);
    for (uint32_t i = 0; i < r->number_count; i++)
        fprintf(f, "%s%u%s", i ? "" : "\"layer_numbers\": [", r->layer_numbers[i],
                i + 1 < r->number_count ? ", " : "], ");
    print_given(f, "heads", r->heads);
    print_given(f, "channels", r->channels);
    fprintf(f, "\"student\": %s}, ", r->student ? "true" : "false");
}

static void print_prune(FILE *f, const struct job_recovery *r)
{
    char sparsity[NUMBER_TEXT_BYTES], epochs[NUMBER_TEXT_BYTES];
    number_text(sparsity, r->sparsity);
    number_text(epochs, r->prune_epochs);
    fprintf(f, "\"prune\": {\"sparsity\": %s, \"epochs\": %s}, ", sparsity, epochs);
}

static void print_formats(FILE *f, const struct job_spec *s)
{
    const struct job_quantize *q = &s->quantize;
    const char *formats[SCRIPT_FORMATS];
    job_script_formats(s, formats);
    print_texts(f, "formats", formats, ARRAY_LEN(formats));
    fputs(", ", f);
    if (!q->on)
        return;
    fprintf(f, "\"quantize\": {\"aware\": %s, \"scheme\": \"%s\", ",
            s->recovery.aware ? "true" : "false",
            key_find("export.quantize.scheme")->words[q->scheme]);
    print_given(f, "bits", q->bits);
    print_texts(f, "layers", q->layers, q->layer_count);
    fputs(", ", f);
    print_texts(f, "skip", q->skip, q->skip_count);
    fputs("}, ", f);
}

static void print_recover(FILE *f, const struct job_recovery *r)
{
    char distill[NUMBER_TEXT_BYTES];
    number_text(distill, r->distill);
    fputs("\"recover\": {", f);
    if (r->steps)
        fprintf(f, "\"steps\": %" PRIu64 ", ", r->steps);
    print_given(f, "epochs", r->epochs);
    print_given(f, "lr", r->lr);
    print_given(f, "batch", r->batch);
    print_given(f, "temperature", r->temperature);
    fprintf(f, "\"distill\": %s, \"precision\": \"%s\", ", distill,
            key_find("export.recover.precision")->words[r->precision]);
    print_texts(f, "freeze", r->freeze, r->freeze_count);
    fputs("}", f);
}

char *job_recovery_json(const struct job_spec *spec, bool only_training)
{
    const struct job_recovery *r = &spec->recovery;
    char *text = NULL;
    size_t size = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    fputs("{", f);
    if (r->shrinks)
        print_shrink(f, r);
    if (r->sparsity > 0)
        print_prune(f, r);
    if (r->aware || !only_training)
        print_formats(f, spec);
    print_recover(f, r);
    if (r->teacher && !only_training) {
        fputs(", \"teacher\": ", f);
        print_text(f, r->teacher);
    }
    if (r->from_disk && !only_training)
        fputs(", \"from_disk\": true", f);
    if (spec->export_file) {
        fputs(", \"script\": ", f);
        print_text(f, spec->export_file);
    }
    fputs("}", f);
    CHECK(fclose(f) == 0);
    return text;
}
