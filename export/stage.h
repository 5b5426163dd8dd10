/* The stage as a whole: what its steps make and hand to each other. */
#ifndef VIADUCT_EXPORT_STAGE_H
#define VIADUCT_EXPORT_STAGE_H

#include <limits.h>
#include <sys/types.h>

#include "lib/base/training/finite.h"
#include "export/page.h"
#include "export/parts.h"
#include "export/verdict.h"

/* file: "model.onnx" */
struct published {
    bool done;
    const char *file;
    int64_t bytes;
    char sha256[SHA256_HEX];
    struct latency latency;
};

/* Of a checkpoint's tensors, when a program of the user trained them; hashes as in the report. */
struct script_tensors {
    bool there;
    char weights_sha256[SHA256_HEX], state_sha256[SHA256_HEX];
    double sparsity;                  /* share of the prunable weights that are zero */
    char spoiled[256];                /* the tensor that stops the export; "": none */
    char doubt[FINITE_WARNING_BYTES]; /* the warning about other NaN; "": none */
};
/* A model that only its trainer can run. */
struct script_model {
    bool on;
    bool python; /* a PyTorch script: it is started once more and writes the other formats */
    struct script_tensors last, trained;
    char checkpoint[PATH_MAX]; /* the folder of `last` */
    char missing[520];         /* why no model is exported; "": one is */
    /* from its answer */
    bool pretrained;                        /* it wrote model.safetensors, as transformers does */
    bool trained_pretrained;                /* likewise in the folder `trained` */
    char signature[REGISTRY_SIGNATURE_MAX]; /* as in struct served */
    char *tensors; /* JSON: {"inputs":[...],"outputs":[...]}; malloc, or NULL */
    char *sizes;   /* JSON: those that the ONNX file takes; malloc, or NULL */
    char sizes_text[400];
    char *shrink;      /* JSON: what a recovery run has removed; malloc, or NULL */
    double difference; /* largest one of ONNX Runtime to PyTorch, see the card */
};

struct stage {
    const char *run, *site;
    uint64_t step;
    uint32_t generation, attempt;
    bool always;                  /* files also when the spec wants none */
    const char *const *overrides; /* of a person */
    unsigned override_count;
    struct log log;
    bool is_trial;    /* before the training: there is no checkpoint, run directory or log */
    int trial_output; /* for what the script prints then */
    uint64_t trial_free_bytes; /* of memory, before the script started */
    bool trial_stopped;        /* by a signal */

    char export_dir[PATH_MAX], attempt_dir[PATH_MAX];
    /* Of an encrypted run, attempt_dir lies in `scratch`, and disk_dir is not "". */
    char disk_dir[PATH_MAX], *tmpdir_before;
    struct crypt_scratch scratch;
    struct crypt_keys keys;
    char spec_sha256[SHA256_HEX];
    char weights_sha256[SHA256_HEX], state_sha256[SHA256_HEX]; /* of what training ended with */
    char exported_sha256[SHA256_HEX];                          /* parameters of `model` */
    /* as the checkpoint has them; "" in one of another trainer */
    char job_id[40], data_sha256[SHA256_HEX];
    struct job job;
    struct exported_model model; /* of the last step, in float: what is exported */
    /* what phase train ended with, when a phase followed; else `model` is */
    struct exported_model trained;
    struct script_model script; /* then neither of those two is there */
    bool limited_pruning;       /* as the last checkpoint has it */
    uint64_t samples_per_pass;
    struct pace pace;
    uint64_t trained_steps; /* that made the exported version, which is `step` */
    struct dataset eval_data;
    bool evaluated;
    struct evaluation eval, trained_eval;
    uint8_t *with_float;   /* what the float model takes eval_data for */
    uint8_t *with_trained; /* the same before pruning; NULL without pruning */
    bool quantized;        /* ladder is filled; published when its gate passed */
    struct ladder ladder;
    uint8_t train_sha256[SHA256_BYTES];
    struct published floats, integers;
    struct verdicts verdicts;
    int64_t registered; /* the version that it became; 0: none */
};

static inline const struct exported_model *stage_trained(const struct stage *s)
{
    return s->trained.weights ? &s->trained : &s->model;
}

static inline bool stage_pruned(const struct stage *s)
{
    return s->trained.weights || s->script.trained.there;
}

static inline const uint8_t *stage_with_trained(const struct stage *s)
{
    return s->with_trained ? s->with_trained : s->with_float;
}

/* ---- judge.c ---- */
void judge_float(struct stage *s); /* unless a script has */
void judge_quantized(struct stage *s);
int judge_store_evaluation(struct stage *s, struct err *err);
/* Fills in what is known once the files are written: sizes and speeds. */
int judge_complete(struct stage *s, struct err *err);
/* ERR_JOB if the spec wants a model registered that the gate could not judge. */
int judge_check_registry(const struct stage *s, struct err *err);

/* ---- server.c ---- */
bool server_has_limits(const struct job_spec *spec);
/* Not if the script has measured the model while it chose among its candidates. */
bool server_wanted(const struct stage *s);
/* A model that misses a limit fails the gate. A server that does not start only warns. */
int server_measure(struct stage *s, struct err *err);
int server_answer_decode(const void *text, size_t size, struct in_server *out, struct err *err);

/* ---- a model of a user's program: script.c ---- */
bool script_trained(const struct ckpt_manifest *m);
/* Verifies a checkpoint, hashes it and puts its tensors into the attempt's folder. last: of the
 * last step; else of what phase train ended with. */
int script_take(struct stage *s, const char *dir, const struct ckpt_manifest *m, bool last,
                struct err *err);
/* Starts the script, which writes a folder for each format, and reads its answer. */
int script_run(struct stage *s, struct err *err);
/* Its first two parts. request, answer: files. */
int script_ask(const struct stage *s, const char *request, const char *answer, struct err *err);
/* In a child of `parent`. Returns only with an error. */
int script_become(struct stage *s, const char *request, pid_t parent, struct err *err);
/* Completes a folder that the script has written, and tells of its main file. */
int script_files(struct stage *s, const char *name, struct published *out, struct err *err);
/* Completes the folder `trained`. */
int script_keep_trained(struct stage *s, struct err *err);
/* The script wrote its files without syncing them. */
int script_sync(const struct stage *s, const char *name, struct err *err);
/* The ONNX file of a folder under another name. */
int script_copy_onnx(const struct stage *s, const char *name, const char *dir, struct err *err);
/* finite.c. Fills `spoiled` and `doubt`. */
int finite_scan(struct ckpt_reader *r, const struct ckpt_manifest *m, struct script_tensors *out,
                struct err *err);
/* Adds `doubt` to the warning of the script's answer. */
int finite_warn(struct stage *s, struct err *err);
/* answer.c. Whether a manifest's description of the model names a framework. */
bool script_framework(const char *model_json);
int script_answer_decode(const void *text, size_t size, struct stage *s, struct err *err);

/* Runs the steps; ERR_JOB when all was published but the gate failed. */
int stage_run(struct stage *s, struct err *err);
void stage_close(struct stage *s);

int stage_open_checkpoints(struct stage *s, struct err *err);
static inline const struct rung *stage_rung(const struct stage *s)
{
    return &s->ladder.rung[s->ladder.chosen];
}
static inline bool stage_passed(const struct stage *s)
{
    return s->quantized && stage_rung(s)->gate.passed;
}

/* RUN/export/result.json: the report's `export`, and what else the report wants to know. */
int result_publish(const struct stage *s, struct err *err);
/* A failed gate fails again: whether result.json says that of this very stage. */
bool result_is_of_failed_gate(const struct stage *s);
void result_export(const struct stage *s, struct page *p);
/* Whether the share of zeros counts this tensor. */
bool result_is_pruned(const struct stage *s, const struct layout *l, uint32_t tensor);
/* Share of the prunable weights that are zero. */
double result_sparsity(const struct stage *s);

/* Folders in the attempt's: triton/NAME with the best model and serving/, card with
 * model-card.{json,md,html}. */
int triton_write(const struct stage *s, struct err *err);
int card_write(const struct stage *s, struct err *err);

/* lineage.c: the runs that this model was made from. Members of a JSON object, each with a comma
 * after it; and the same for people, "" if there is none. */
void lineage_members(const struct stage *s, struct page *p);
#define LINEAGE_TEXT_BYTES 4096
void lineage_text(const struct stage *s, char out[LINEAGE_TEXT_BYTES]);
/* Of a recovery run: where the model as trained is. Else `out` stays. */
void lineage_original(const struct stage *s, char out[PATH_MAX]);

/* What the card's three forms share. */
struct confusion {
    uint32_t classes;
    uint64_t *count;
}; /* [label][prediction] */
const char *engine_of(const struct stage *s); /* what measured the latencies */
const char *gate_unit(const struct stage *s); /* what a drop is of */
void card_json(const struct stage *s, struct page *p);
void card_markdown(const struct stage *s, struct page *p);
void card_html(const struct stage *s, const struct confusion *floats,
               const struct confusion *integers, struct page *p);

/* ---- encrypted.c; begin and end do nothing for a run without a key ---- */
int encrypted_begin(struct stage *s, struct err *err);
int encrypted_move(const struct stage *s, const char *name, struct err *err); /* into disk_dir */
void encrypted_end(struct stage *s);

#endif
