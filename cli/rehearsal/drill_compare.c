/* The steps of a drill against those of the run, and the words for the result. */
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "cli/rehearsal/drill.h"
#include "cli/json_fields.h"
#include "lib/report/report.h"

#define TOLERANCE 1e-3         /* another processor rounds in another way */
#define TOLERANCE_INEXACT 1e-6 /* other random numbers may come within TOLERANCE by chance */
#define INEXACT_MAX 0.1        /* other random numbers hardly explain more */
#define SEAL_GAP_MAX 1000      /* steps; a longer gap is one in the records */
#define CHECKPOINTS_MAX 4096

/* Finds the trial's first step at which a site came or went. That changes the batch of an own loop,
 * and a drill keeps its sites. */
static void find_regrouping(const struct drill *d, struct trial *t)
{
    char path[DRILL_PATH_BYTES], *line = NULL;
    size_t room = 0;
    snprintf(path, sizeof path, "%s/events.jsonl", d->run);
    FILE *f = *d->run ? fopen(path, "re") : NULL;
    t->regrouped_step = t->goal_step;
    while (f && getline(&line, &room, f) > 0) {
        json_t *event = json_loads(line, 0, NULL);
        uint64_t step = (uint64_t)number_at(event, "step");
        if (strcmp(text_at(event, "kind"), "global_batch_changed") == 0 && step >= t->step &&
            step <= t->regrouped_step) {
            t->regrouped = true;
            t->regrouped_step = step;
        }
        json_decref(event);
    }
    free(line);
    if (f)
        fclose(f);
}

/* ---- losses ---- */
static FILE *open_metrics(const char *run)
{
    char path[DRILL_PATH_BYTES];
    snprintf(path, sizeof path, "%s/metrics.jsonl", run);
    return *run ? fopen(path, "re") : NULL;
}

static bool next_metric(FILE *f, struct metric *m)
{
    char line[METRIC_LINE_BYTES + 1];
    while (f && fgets(line, sizeof line, f))
        if (metric_read(line, m))
            return true;
    return false;
}

json_t *drill_follow_seals(const struct drill *d, struct trial *t)
{
    FILE *f = open_metrics(d->run);
    json_t *steps = json_array();
    uint64_t last = t->step;
    for (struct metric m; last < t->goal_step && next_metric(f, &m);)
        if (m.step > last && m.step <= last + SEAL_GAP_MAX) {
            last = m.step;
            json_array_append_new(steps, json_integer((json_int_t)last));
        }
    if (f)
        fclose(f);
    if (json_array_size(steps) == last - t->step) {
        json_decref(steps);
        return NULL;
    }
    t->goal_step = last;
    return steps;
}

bool drill_is_between_lines(const struct drill *d, const struct trial *t)
{
    char path[DRILL_PATH_BYTES];
    FILE *f = open_metrics(d->run);
    if (!f)
        return false;
    snprintf(path, sizeof path, "%s/report.json", d->run);
    json_t *report = json_load_file(path, 0, NULL);
    uint64_t before = (uint64_t)json_integer_value(json_object_get(report, "measured_from_step"));
    json_decref(report);
    for (struct metric m; next_metric(f, &m) && m.step <= t->step;)
        before = m.step;
    fclose(f);
    return before < t->step;
}

static int compare_losses(const struct drill *d, struct trial *t, const char *drilled,
                          struct err *err)
{
    FILE *ours = open_metrics(drilled), *theirs = t->extended ? NULL : open_metrics(d->run);
    struct metric got, was = {0};
    double difference = 0, size = 0;
    uint64_t was_before = 0;
    bool from_start = false;
    while (t->last_step < t->goal_step && next_metric(ours, &got)) {
        from_start = from_start || (got.step == 1 && t->step > 1);
        if (got.step <= t->step)
            continue;
        while (was.step < got.step) {
            was_before = MAX(was.step, t->step);
            if (!next_metric(theirs, &was))
                break;
        }
        /* a line may have the mean of several steps */
        bool same_steps = was.step == got.step && was_before == t->last_step;
        t->last_step = got.step;
        if (!same_steps || !isfinite(was.loss))
            continue;
        t->losses++;
        t->equal_losses += got.loss == was.loss;
        if (got.step < t->regrouped_step &&
            !(fabs(got.loss - was.loss) <= t->tolerance * fabs(was.loss)))
            t->regrouped = false;
        difference += isfinite(got.loss) ? fabs(got.loss - was.loss) : (double)INFINITY;
        size += fabs(was.loss);
    }
    t->deviation = difference > 0 ? difference / size : 0;
    if (ours)
        fclose(ours);
    if (theirs)
        fclose(theirs);
    return from_start ? err_set(err, ERR_JOB, "the run began at step 1, not at %s", t->source) : 0;
}

/* ---- weights ---- */
/* Hashes the parameters in that run's valid checkpoint after so many steps. False: it has none. */
static bool hash_parameters(const char *dir, uint64_t steps, uint8_t out[SHA256_BYTES])
{
    struct err none = ERR_INIT;
    struct ckpt_manifest m;
    struct ckpt_reader *reader = NULL;
    if (ckpt_open(&fs_real, dir, &m, &none) < 0)
        return false;
    bool ok = m.meta.trained_steps == steps && ckpt_verify(&fs_real, dir, &m, &none) == 0 &&
              ckpt_reader_open(dir, &m, &reader, &none) == 0;
    float *values = malloc(BLOCK_ELEMS * sizeof *values);
    CHECK(values != NULL);
    uint8_t chain[2 * SHA256_BYTES] = {0};
    for (uint32_t i = 0; ok && i < m.layout.block_count; i++) {
        const struct block_desc *b = &m.layout.blocks[i];
        if (m.layout.tensors[b->tensor].kind != TENSOR_PARAMETER)
            continue;
        ok = ckpt_reader_block(reader, i, values, &none) == 0;
        sha256_of(values, ok ? b->elems * sizeof *values : 0, chain + SHA256_BYTES);
        sha256_of(chain, sizeof chain, out);
        memcpy(chain, out, SHA256_BYTES);
    }
    free(values);
    if (reader)
        ckpt_reader_close(reader);
    ckpt_manifest_fini(&m);
    return ok;
}

static bool hash_in_run(const char *run, uint64_t steps, uint8_t out[SHA256_BYTES])
{
    char root[DRILL_PATH_BYTES];
    struct err none = ERR_INIT;
    struct ckpt_found *found = calloc(CHECKPOINTS_MAX, sizeof *found);
    CHECK(found != NULL);
    uint32_t count = 0;
    bool have = false;
    snprintf(root, sizeof root, "%s/ckpt", run);
    (void)ckpt_list(root, found, CHECKPOINTS_MAX, &count, &none);
    for (uint32_t i = 0; i < count && !have; i++) /* odd: code behind the loop has run */
        have = found[i].published && found[i].sequence % 2 == 0 &&
               hash_parameters(found[i].dir, steps, out);
    free(found);
    return have;
}

int drill_compare(const struct drill *d, struct trial *t, struct err *err)
{
    char drilled[PATH_MAX + 32];
    uint8_t ours[SHA256_BYTES] = {0}, theirs[SHA256_BYTES] = {0};
    snprintf(drilled, sizeof drilled, "%s/run", t->folder);
    t->tolerance = d->tolerance >= 0 ? d->tolerance : t->inexact ? TOLERANCE_INEXACT : TOLERANCE;
    find_regrouping(d, t);
    TRY(compare_losses(d, t, drilled, err));
    if (*d->run && !t->extended && t->last_step > t->step &&
        hash_in_run(d->run, t->last_step, theirs) && hash_in_run(drilled, t->last_step, ours))
        t->weights = memcmp(ours, theirs, sizeof ours) == 0 ? WEIGHTS_SAME : WEIGHTS_DIFFER;
    return 0;
}

/* ---- the result ---- */
enum verdict { LOADED, TRAINED, ROUGH, CLOSE, SAME, UNPROVEN, DIFFERS };
static const struct {
    const char *word, *meaning;
} verdicts[] = {
    [LOADED] = {"loaded", "the copy restores and loads, but no step was trained or compared"},
    [TRAINED] = {"trained", "the copy restores and trains, but no step was compared"},
    [ROUGH] = {"rough", "the copy restores, and its losses are within your --tolerance. That is no "
                        "proof: lost state can "
                        "hide in such a difference; `viaduct rehearse` checks that exactly"},
    [CLOSE] = {"close", "the copy restores, and its losses are within the tolerance"},
    [SAME] = {"same", "the copy restores, and all compared values equal the run's"},
    [UNPROVEN] = {"unproven",
                  "the copy restores, but does not train exactly as the run did. Missing sites or "
                  "ranks can cause that, and so can lost state. Drill a store or a folder that has "
                  "this step of all sites, with the run's ranks"},
    [DIFFERS] = {"differs", "the copy restores, but does not train as the run did. Check whether "
                            "data, script, spec or sites have changed; `viaduct rehearse` finds "
                            "state that a script does not name"}};

bool trial_is_compared(const struct trial *t)
{
    return t->losses || t->weights == WEIGHTS_SAME || (t->weights == WEIGHTS_DIFFER && !t->inexact);
}

static enum verdict verdict_of(const struct trial *t)
{
    if (!trial_is_compared(t))
        return t->last_step > t->step ? TRAINED : LOADED;
    if (t->equal_losses == t->losses && t->weights != WEIGHTS_DIFFER)
        return SAME;
    if (t->losses && t->deviation < t->tolerance)
        return t->deviation < TOLERANCE ? CLOSE : ROUGH;
    return t->regrouped || (t->inexact && t->deviation < INEXACT_MAX) ? UNPROVEN : DIFFERS;
}

static void print_trial(const struct drill *d, const struct trial *t)
{
    unsigned long long step = t->step, last = t->last_step;
    printf("%s\n  files    step %llu: %u files of %llu bytes match the SHA-256 in the manifest\n",
           t->source, step, t->files, (unsigned long long)t->bytes);
    for (unsigned i = 0; i < t->with.count; i++)
        printf("  sites    also restored the checkpoint of site %s, which an exact resume needs\n",
               t->with.name[i]);
    for (unsigned i = 0; i < t->without.count; i++)
        printf("  sites    found no checkpoint of site %s for this step\n", t->without.name[i]);
    if (last == step) {
        printf("  trained  nothing: the state loads, and the run has no step left\n");
        return;
    }
    printf("  trained  steps %llu to %llu%s\n", step + 1, last,
           t->extended ? ", beyond the end of the run" : "");
    if (t->losses)
        printf("  losses   %u of %u equal those in %s/metrics.jsonl\n", t->equal_losses, t->losses,
               d->run);
    else
        printf("  losses   not compared: %s\n", *d->run ? "the run has recorded none of these steps"
                                                        : "name the run with --run RUN");
    if (t->equal_losses < t->losses)
        printf("           they differ by %.3g %% on average, and %g %% are allowed%s%s\n",
               100 * t->deviation, 100 * t->tolerance, t->inexact ? "; " : "",
               t->inexact ? t->inexact : "");
    printf("  weights  %s checkpoint of step %llu\n",
           t->weights == WEIGHTS_SAME     ? "bitwise identical with the run's"
           : t->weights == WEIGHTS_DIFFER ? "differ from the run's"
                                          : "not compared: that needs the run's periodic",
           last);
}

static json_t *names_of(const struct ckpt_sites *sites)
{
    json_t *names = json_array();
    for (unsigned i = 0; i < sites->count; i++)
        json_array_append_new(names, json_string(sites->name[i]));
    return names;
}

static json_t *json_of(const struct trial *t)
{
    return json_pack("{ss?sIsisIsIsisiso?sfso?sssoso}", "checkpoint", t->source, "step",
                     (json_int_t)t->step, "files", t->files, "bytes", (json_int_t)t->bytes,
                     "last_step", (json_int_t)t->last_step, "losses", t->losses, "equal_losses",
                     t->equal_losses, "deviation", t->losses ? json_real(t->deviation) : NULL,
                     "tolerance", t->tolerance, "equal_weights",
                     t->weights ? json_boolean(t->weights == WEIGHTS_SAME) : NULL, "verdict",
                     verdicts[verdict_of(t)].word, "other_sites", names_of(&t->with),
                     "missing_sites", names_of(&t->without));
}

static void print_verdict(const struct drill *d, enum verdict verdict)
{
    const struct ckpt_sites *missing = verdict >= UNPROVEN ? &d->trial[d->done - 1].without : NULL;
    printf("%s: ", verdicts[verdict].word);
    if (verdict == UNPROVEN && d->trial[d->done - 1].regrouped) {
        printf("the copy restores, but the run's sites changed after step %llu, so the run trained "
               "on other batches. Drill another checkpoint",
               (unsigned long long)d->trial[d->done - 1].regrouped_step);
        return;
    }
    if (!missing || !missing->count) {
        printf("%s", verdicts[verdict].meaning);
        return;
    }
    printf("the copy restores, but does not train as the run did. This step lacks");
    for (unsigned i = 0; i < missing->count; i++)
        printf("%s site %s", i ? " and" : "", missing->name[i]);
    printf(", whose random numbers, buffers and local steps can cause that. So can lost state, or "
           "changed data, script or spec. Drill a step that has all sites");
}

int drill_print(const struct drill *d, bool json)
{
    enum verdict verdict = LOADED;
    json_t *trials = json_array();
    for (unsigned i = 0; i < d->done; i++) {
        verdict = MAX(verdict, verdict_of(&d->trial[i]));
        json_array_append_new(trials, json_of(&d->trial[i]));
        if (!json)
            print_trial(d, &d->trial[i]);
    }
    json_t *all = json_pack("{ssso?so}", "verdict", verdicts[verdict].word, "run",
                            *d->run ? json_string(d->run) : NULL, "checkpoints", trials);
    if (json)
        json_dumpf(all, stdout, JSON_COMPACT | JSON_SORT_KEYS);
    else
        print_verdict(d, verdict);
    if (!json && d->done > 1 && trial_is_compared(&d->trial[1]))
        printf(". That comparison is of step %llu, not of the newest checkpoint",
               (unsigned long long)d->trial[1].step);
    printf("\n");
    json_decref(all);
    return verdict == DIFFERS ? ERR_JOB : verdict == UNPROVEN ? ERR_NOT_FOUND : 0;
}
