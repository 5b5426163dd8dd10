/* Is a version as good as the champion? Both answer the champion's evaluation: a damaged run would
 * bring an evaluation that is damaged in the same way. */
#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/text_file.h"
#include "export/labels.h"
#include "export/parts.h"
#include "export/registry/registry_db.h"
#include "export/registry/registry_folder.h"

#define ANSWER_BYTES 4096
#define SEED 1

/* ---- deciding ---- */
static void say(struct registry_verdict *out, enum registry_outcome outcome, const char *text)
{
    out->outcome = outcome;
    text_shorten(out->text, sizeof out->text, text);
}

static void judge_scores(const struct comparison *c, const struct registry_version *champion,
                         const struct registry_version *owner, struct registry_verdict *out)
{
    char text[2 * REGISTRY_REASON_MAX], change[REGISTRY_CHANGE_BYTES];
    /* On an evaluation with other labels the champion loses, although it is the right one. */
    if (owner != champion && strcmp(c->metric, "accuracy") == 0 &&
        c->champion < champion->accuracy / 2) {
        snprintf(text, sizeof text,
                 "the champion had accuracy %.4f, but has %.4f on the evaluation of version %lld, "
                 "so their classes or data differ",
                 champion->accuracy, c->champion, (long long)owner->version);
        say(out, REGISTRY_UNKNOWN, text);
        return;
    }
    registry_change_text(c->metric, c->gate.drop, c->gate.low95, c->gate.max_drop, change);
    snprintf(text, sizeof text, "%s %.4f, champion %.4f, on %lld samples of version %lld: %s",
             c->metric, c->candidate, c->champion, (long long)c->samples, (long long)owner->version,
             change);
    say(out, c->gate.passed ? REGISTRY_PASSED : REGISTRY_FAILED, text);
}

/* Judges the candidate's recorded metric against the champion's. Higher is better. */
static void judge_recorded(const char *metric, double candidate, double champion, double max_drop,
                           struct registry_verdict *out)
{
    char text[REGISTRY_REASON_MAX];
    snprintf(text, sizeof text, "recorded %s %.4f, champion %.4f: change %+.4f, allowed %+.4f",
             metric, candidate, champion, candidate - champion, 0 - max_drop);
    say(out, candidate - champion >= -max_drop ? REGISTRY_PASSED : REGISTRY_FAILED, text);
}

/* Judges a metric that only the script can compute, by its recorded scores on the same samples. */
static void judge_custom(const struct registry_version *v, const struct registry_version *champion,
                         double max_drop, struct registry_verdict *out)
{
    if (strcmp(v->evaluation_sha256, champion->evaluation_sha256) == 0 &&
        strcmp(v->metric, champion->metric) == 0 && !isnan(v->score - champion->score))
        judge_recorded("score", v->score, champion->score, max_drop, out);
    else
        say(out, REGISTRY_UNKNOWN,
            "the metric is the script's own, and the two versions were not scored on the same "
            "samples");
}

/* ---- measuring ---- */
static int predict(const char *dir, const struct dataset *data, uint8_t *predicted,
                   double *accuracy, struct err *err)
{
    char file[PATH_MAX];
    struct exported_model m;
    struct evaluation result = {0};
    TRY(path_in(dir, "model.onnx", file, err));
    TRY(exported_model_open(file, &m, err));
    int rc = exported_model_predict(&m, data, 0, predicted, &result, err);
    exported_model_close(&m);
    *accuracy = result.accuracy;
    return rc;
}

struct folders {
    struct registry_plain candidate, champion;
    char evaluation[PATH_MAX];
    char answer[ANSWER_BYTES]; /* of Python */
};

static int measure_built_in(const struct folders *f, const struct registry_version *v,
                            double max_drop, struct comparison *out, struct err *err)
{
    char images[PATH_MAX], labels[PATH_MAX];
    struct dataset data;
    TRY(path_in(f->evaluation, "images.idx", images, err));
    TRY(path_in(f->evaluation, "labels.idx", labels, err));
    TRY(dataset_open_idx(&data, images, labels, (uint32_t)v->channels, (uint32_t)v->height,
                         (uint32_t)v->width, (uint32_t)v->classes, err));
    uint8_t *by_champion = malloc(2 * data.count + 1), *by_candidate = by_champion + data.count;
    CHECK(by_champion != NULL);
    *out = (struct comparison){.metric = "accuracy", .samples = (int64_t)data.count};
    int rc = predict(f->champion.dir, &data, by_champion, &out->champion, err);
    if (rc == 0)
        rc = predict(f->candidate.dir, &data, by_candidate, &out->candidate, err);
    if (rc == 0)
        out->gate = gate_decide(data.labels, by_champion, by_candidate, data.count, SEED, max_drop);
    free(by_champion);
    dataset_close(&data);
    return rc;
}

static int measure_in_python(struct folders *f, double max_drop, struct comparison *out,
                             struct err *err)
{
    char limit[48];
    snprintf(limit, sizeof limit, "--max-drop=%.17g", max_drop);
    const char *const words[] = {"compare", f->candidate.dir, f->champion.dir, f->evaluation, limit,
                                 NULL};
    TRY(registry_python("viaduct.compress", words, f->answer, sizeof f->answer, err));
    return registry_comparison_decode(f->answer, strlen(f->answer), out, err);
}

/* Versions never change, so the scores of a pair are kept for the next try. */
struct kept {
    char dir[PATH_MAX], file[PATH_MAX];
};

static int kept_place(const char *root, const struct registry_version *v,
                      const struct registry_version *champion, const char *evaluation_sha256,
                      struct kept *out, struct err *err)
{
    char name[160];
    TRY(path_in(root, "scores", out->dir, err));
    snprintf(
        name, sizeof name, "%.32s-%.32s-%.32s.json", *v->files_sha256 ? v->files_sha256 : v->sha256,
        *champion->files_sha256 ? champion->files_sha256 : champion->sha256, evaluation_sha256);
    return path_in(out->dir, name, out->file, err);
}

static bool kept_read(const struct kept *k, double max_drop, struct comparison *out)
{
    struct err none = ERR_INIT;
    void *text = NULL;
    size_t size;
    bool found = fs_read_file(&fs_real, k->file, ANSWER_BYTES, &text, &size, &none) == 0 &&
                 registry_comparison_decode(text, size, out, &none) == 0 &&
                 isfinite(out->gate.low95);
    free(text);
    out->gate.max_drop = max_drop;
    out->gate.passed = found && out->gate.low95 >= -max_drop;
    return found;
}

static void kept_write(const char *root, const struct kept *k, const char *answer)
{
    struct err ignored = ERR_INIT; /* the next try scores again */
    if (registry_mkdirs(root, k->dir, &ignored) == 0 &&
        fs_publish_file(&fs_real, k->file, answer, strlen(answer), &ignored) == 0)
        registry_inherit(root, k->file);
}

static int measure(const char *root, const struct registry_version *v,
                   const struct registry_version *champion, const struct registry_version *owner,
                   double max_drop, struct comparison *out, struct err *err)
{
    struct folders f = {0};
    struct kept kept;
    TRY(version_verify(root, champion, err));
    TRY(kept_place(root, v, champion, owner->evaluation_sha256, &kept, err));
    if (kept_read(&kept, max_drop, out))
        return 0;
    int rc = registry_plain(root, v, &f.candidate, err);
    if (rc == 0)
        rc = registry_plain(root, champion, &f.champion, err);
    if (rc == 0)
        rc = path_in(owner == v ? f.candidate.dir : f.champion.dir, VERSION_EVALUATION,
                     f.evaluation, err);
    if (rc == 0)
        rc = v->classes ? measure_built_in(&f, v, max_drop, out, err)
                        : measure_in_python(&f, max_drop, out, err);
    if (rc == 0 && *f.answer)
        kept_write(root, &kept, f.answer);
    crypt_scratch_close(&f.candidate.scratch);
    crypt_scratch_close(&f.champion.scratch);
    return rc;
}

/* Hashes the version's class names, with the same result whichever editor has saved them. */
static int labels_sha256(const char *root, const struct registry_version *v, char out[SHA256_HEX])
{
    char dir[PATH_MAX], file[PATH_MAX];
    struct err none = ERR_INIT;
    uint8_t digest[SHA256_BYTES];
    void *text;
    size_t size;
    TRY(version_dir(root, v, dir, &none));
    TRY(path_in(dir, VERSION_OWN "/labels.txt", file, &none));
    TRY(fs_read_file(&fs_real, file, LABELS_BYTES_MAX, &text, &size, &none));
    text_file_decode(&text, &size);
    text_file_trim(text, &size);
    while (size && ((const char *)text)[size - 1] == '\n')
        size--;
    sha256_of(text, size, digest);
    hex_of(digest, sizeof digest, out);
    free(text);
    return 0;
}

/* Whether two versions have different class names. Scores do not show a wrong order of them. */
static bool labels_differ(const char *root, const struct registry_version *a,
                          const struct registry_version *b)
{
    char first[SHA256_HEX], second[SHA256_HEX];
    return labels_sha256(root, a, first) == 0 && labels_sha256(root, b, second) == 0 &&
           strcmp(first, second) != 0;
}

void registry_compare(const char *root, const struct registry_version *v,
                      const struct registry_version *champion, double max_drop,
                      struct registry_verdict *out)
{
    const struct registry_version *owner = *champion->evaluation_sha256 ? champion : v;
    struct comparison c = {0};
    struct err why = ERR_INIT;
    if (samples_are_absent(root, owner) &&
        strcmp(owner->evaluation_sha256, v->evaluation_sha256) == 0)
        owner = v;
    if (labels_differ(root, v, champion))
        say(out, REGISTRY_UNKNOWN, "its serve.labels differ from those of the champion");
    else if (!*owner->evaluation_sha256 && isnan(v->accuracy - champion->accuracy))
        say(out, REGISTRY_UNKNOWN,
            "neither version has stored evaluation data; export the new one with some");
    else if (!*owner->evaluation_sha256)
        judge_recorded("accuracy", v->accuracy, champion->accuracy, max_drop, out);
    else if (strcmp(owner->metric, "custom") == 0)
        judge_custom(v, champion, max_drop, out);
    else if (samples_are_absent(root, owner))
        say(out, REGISTRY_UNKNOWN,
            "the evaluation samples have not come to this registry; promote at home, or register "
            "the champion's run again");
    else if (measure(root, v, champion, owner, max_drop, &c, &why) < 0)
        say(out, REGISTRY_UNKNOWN, why.text);
    else
        judge_scores(&c, champion, owner, out);
}
