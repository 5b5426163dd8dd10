/* jobs: the YAML job spec. One table of keys (path, type, unit, limits, default, text) drives
 * loader, overrides, JSON Schema, `init` and the documentation; struct job_spec is what is left
 * when every check has passed. */
#ifndef VIADUCT_JOBS_JOBS_H
#define VIADUCT_JOBS_JOBS_H

#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include "lib/base/arena.h"
#include "lib/base/training/encoding.h"
#include "lib/base/err.h"
#include "lib/base/training/ledger.h"
#include "lib/base/mode.h"
#include "lib/base/notice_kinds.h"
#include "lib/base/training/optimizer.h"
#include "lib/base/training/phases.h"
#include "lib/base/security/secrets.h"
#include "jobs/between.h"
#include "jobs/connections.h"
#include "jobs/needs.h"
#include "jobs/problems.h"
#include "jobs/travel/site_files.h"
#include "jobs/ssh.h"
#include "jobs/travel/version.h"

#define SITES_MAX 8
#define MODEL_INPUT_DIMS_MAX 4
#define MODEL_CHANNELS_MAX 8
#define RANKS_MAX 64         /* per node, MPI job, or site with lanes */
#define SITE_RANKS_MAX 4096  /* with `parallel: script` */
#define SITE_NODES_MAX 512   /* likewise */
#define SERVERS_MAX 32       /* ps_shards of all sites together */
#define LANES_SERVERS_MAX 16 /* per site with lanes */
#define NODE_GPUS_MAX 16
#define GPUS_AUTO UINT32_MAX    /* `gpus: auto`: the GPUs that a node has, possibly none */
#define WAIT_FOREVER UINT32_MAX /* `sync.between.wait: forever` */
#define CODEC_TOP_K 3           /* among the choices of sync.between.codec */
#define TOP_K_DENSITY 0.03125   /* the default */

enum job_family { FAMILY_MLP, FAMILY_CNN };
enum job_schedule { SCHEDULE_CONSTANT, SCHEDULE_LINEAR, SCHEDULE_COSINE, SCHEDULE_STEP };
enum job_loss { LOSS_CROSS_ENTROPY, LOSS_MSE, LOSS_BCE };
/* No loaded site is VIA_KUBERNETES or VIA_SSH: it is VIA_JOIN, with kubernetes.on or ssh.on. */
enum job_via { VIA_LOCAL, VIA_MPIRUN, VIA_SLURM, VIA_JOIN, VIA_KUBERNETES, VIA_SSH };
const char *job_via_word(enum job_via via);
enum job_between { BETWEEN_SYNC, BETWEEN_LOCAL };
enum job_inside { INSIDE_ALLREDUCE, INSIDE_PS };
enum job_calibration {
    CALIBRATION_MSE,
    CALIBRATION_PERCENTILE,
    CALIBRATION_ENTROPY,
    CALIBRATION_MINMAX
};
enum job_scheme { SCHEME_STATIC, SCHEME_DYNAMIC, SCHEME_WEIGHT_ONLY, SCHEME_AUTO };
enum job_export { /* bit set */
                  EXPORT_ONNX = 1,
                  EXPORT_SAFETENSORS = 2,
                  EXPORT_TRITON = 4,
                  EXPORT_HUGGINGFACE = 8,
                  EXPORT_GGUF = 16,
                  EXPORT_COMPRESSED_TENSORS = 32
};

struct job_dataset {
    const char *images, *labels;
}; /* format idx */

#define SOURCES_MAX 8
struct job_residency {
    uint32_t count; /* 0: any site may read the data */
    const char *site[SITES_MAX];
};
enum job_away { AWAY_WAIT, AWAY_SKIP };
struct job_source { /* of data.sources */
    const char *name;
    double share;  /* relative to those of the others */
    uint32_t away; /* enum job_away */
    struct job_residency residency;
};

struct job_model {
    enum job_family family;
    uint32_t classes;
    /* [channels, height, width] for cnn */
    uint32_t input_dim_count, input[MODEL_INPUT_DIMS_MAX];
    uint32_t channel_count, channels[MODEL_CHANNELS_MAX]; /* cnn: default [24, 48] */
    /* cnn: default [128]; mlp: default [128] */
    uint32_t hidden_count, hidden[MODEL_CHANNELS_MAX];
    /* norm: batch (cnn default) | none */
    bool batch_norm;
};

/* A training script of the user: it runs as every rank of every site, instead of the built-in
 * worker. */
struct job_worker {
    /* whole path, or with `parallel: torchrun` the name of a command on the PATH; NULL: the
     * built-in worker trains `model` */
    const char *program;
    /* working directory; NULL: that of the process that starts it */
    const char *folder;
    uint32_t arg_count, env_count;
    const char *const *args, *const *env; /* env: "NAME=value" */
    const char *const *resume_args;       /* NULL: not given, which differs from an empty list */
    uint32_t resume_arg_count;
    const char *const *inputs; /* worker.inputs: further files and folders that travel */
    const char *const *local;  /* worker.local: paths that differ between the sites on purpose */
    uint32_t input_count, local_count;
    bool restarts_always, trusts_command; /* worker.restart, worker.exit_code */
    const char *lost; /* "env.NAME" or "args.N": a private value that is not at hand; or NULL */
    uint32_t grace_s; /* for the code behind the training loop */
    /* OMP_NUM_THREADS, where the environment does not say it; 0: not set. Who starts the script
     * takes it from the site: sums over another number of threads have other bits */
    uint32_t threads;
    /* train.seed and parallel; job_worker_of sets them */
    uint64_t seed;
    uint32_t shard, tensor;
    /* VIADUCT_EXPORT: what the export will ask the script for, "onnx,gguf", so that a missing
     * package is told before training; NULL: nothing */
    const char *exports;
    const struct job_spec *spec; /* NULL with lanes; by job_worker_of */
};

struct job_optim {
    struct optim_config config; /* what shards and the built-in worker get */
    double lr;
    enum job_schedule schedule;
    double final;        /* lr at the last step as a fraction of lr */
    double step_factor;  /* schedule step: multiply by this */
    uint64_t step_every; /* ... each so many steps */
    uint64_t warmup;     /* steps: lr * (step + 1) / warmup */
    double clip;         /* global norm; 0: off */
};

/* Why a Slurm job ended before its run was complete; each has a retry budget of its own. */
enum job_retry {
    RETRY_TIME_LIMIT,
    RETRY_PREEMPTION,
    RETRY_NODE_FAILURE,
    RETRY_JOB_FAILURE,
    RETRIES
};
#define SLURM_OPTIONS_MAX 40
#define SRUN_OPTIONS_MAX 16
/* of a site that is `via: slurm`; of one that is `via: join`, for a job of another cluster that
 * joins */
struct job_slurm {
    bool given;                      /* any of it stands in the spec */
    uint32_t time_s;                 /* 0: the partition's own limit */
    const char *partition, *account; /* NULL: Slurm's default */
    uint32_t drain_s;                /* so long before the time limit the run is saved */
    uint32_t retries[RETRIES];
    uint32_t option_count; /* further options of sbatch; value NULL: a flag */
    struct {
        const char *name, *value;
    } option[SLURM_OPTIONS_MAX];
    uint32_t srun_count; /* further options of the steps that start agents */
    const char *srun[SRUN_OPTIONS_MAX];
};

#define POD_OVERRIDES_MAX 16
/* of a joined site whose pods the run starts itself; NULL and 0: not given */
struct job_kubernetes {
    bool on;
    const char *image, *volume, *mount, *space, *context, *memory, *patch; /* space: namespace */
    uint32_t cpus, patience_hours, override_count;
    const char *overrides[POD_OVERRIDES_MAX];
};

#define CHECKPOINT_STORES_MAX 4
#define PATTERNS_OF_KEY_MAX 16
#define OTHER_ADDRESSES_MAX 3

enum job_token { TOKEN_SINGLE_USE, TOKEN_REUSABLE };
struct job_site {
    const char *name;
    enum job_via via;
    enum job_token token;
    uint32_t ranks, threads, ps_shards, nodes; /* ranks: of all nodes; threads: of a rank */
    uint32_t gpus;                             /* per node, or GPUS_AUTO */
    uint32_t ps_nodes;                         /* that have parameter servers; 0 counts as 1 */
    uint32_t connections;                      /* of a node to one address; 0: USUAL_CONNECTIONS */
    /* HOST:PORT of its front door, and as others see it; or NULL */
    const char *door, *door_address;
    struct job_slurm slurm;
    struct job_kubernetes kubernetes;
    struct job_ssh ssh;
};

/* As the spec has it. */
static inline enum job_via job_written_via(const struct job_site *site)
{
    if (site->ssh.on)
        return VIA_SSH;
    return site->kubernetes.on ? VIA_KUBERNETES : site->via;
}

/* Whether the site runs on the host of `viaduct run`. */
static inline bool job_site_is_local(const struct job_site *site)
{
    return site->via == VIA_LOCAL || site->via == VIA_MPIRUN;
}
/* The most ranks that one node of the site has. */
static inline uint32_t job_node_ranks(const struct job_site *site)
{
    return (site->ranks + site->nodes - 1) / site->nodes;
}
/* The GPUs that each node of the site must have. */
static inline uint32_t job_required_gpus(const struct job_site *site)
{
    return site->gpus == GPUS_AUTO ? 0 : site->gpus;
}

#define LAYER_PATTERNS_MAX 32
#define TOTAL_DROP_UNSET (-2.0)
struct job_quantize {
    bool on;
    enum job_calibration calibration;
    uint32_t images;       /* of data.train */
    double max_drop;       /* export.gate */
    double max_total_drop; /* as written; job_max_total_drop has the default */
    enum job_scheme scheme;
    uint32_t bits; /* 0: not given */
    uint32_t layer_count, skip_count;
    const char *layers[LAYER_PATTERNS_MAX], *skip[LAYER_PATTERNS_MAX];
};

#define SHRINK_LAYERS_MAX 256
/* What a second run does to the model of an own loop. 0 and NULL: not given. */
struct job_recovery {
    bool shrinks, student; /* export.shrink */
    uint32_t layers, number_count, layer_numbers[SHRINK_LAYERS_MAX];
    double heads, channels;
    double sparsity, prune_epochs; /* export.prune; job_spec.prune is then zero */
    bool aware;                    /* export.quantize.aware */
    bool given;                    /* export.recover */
    uint64_t steps;
    double epochs, lr, distill, temperature;
    uint32_t batch, precision, freeze_count;
    const char *freeze[LAYER_PATTERNS_MAX];
    const char *teacher; /* not NULL: this is the second run */
    bool from_disk;      /* export() reads the user's files, and not the first run's version */
};

struct job_spec {
    const char *name;
    struct job_model model; /* model, train, eval: only without worker.program */
    struct job_dataset train, eval;
    bool has_eval;
    struct job_residency residency; /* of train and eval */
    uint32_t source_count;          /* 0 with lanes */
    struct job_source sources[SOURCES_MAX];
    struct job_worker worker;
    /* In a mode without lanes, epochs, steps and batch are 0 unless the spec says them, and lanes
     * is site_count. */
    enum run_mode mode;
    double epochs;  /* passes; 0 when steps was given */
    uint64_t steps; /* 0 when epochs was given */
    uint32_t batch, lanes;
    struct job_optim optimizer;
    enum job_loss loss;
    uint64_t seed;
    bool deterministic;
    uint32_t on_spike;   /* 0: continue; 1: rollback */
    const char *listen;  /* coordinator.listen, HOST:PORT */
    const char *address; /* coordinator.address or NULL */
    /* site whose front door the coordinator stands behind, or NULL: it listens itself */
    const char *coordinator_door;
    bool has_gateway_for_ssh; /* that door is not in the spec, and only SSH leads to it */
    uint32_t other_address_count;
    const char *other_addresses[OTHER_ADDRESSES_MAX]; /* of that door */
    const char *metrics; /* coordinator.metrics, HOST:PORT, or NULL: not shown */
    /* coordinator.silence_seconds and start_seconds; 0: by the size of the model */
    uint32_t silence_s, start_s;
    uint32_t step_timeout_s; /* or WAIT_FOREVER; 0: by the model and the steps so far */
    uint32_t mask_count;     /* log.mask; the patterns are in job.secrets */
    uint32_t site_count;
    struct job_site sites[SITES_MAX];
    enum job_inside inside;
    enum encoding codec; /* of gradients between sites; with top-k, the script's ranks encode */
    struct job_sync between;
    uint64_t checkpoint_every;   /* steps; 0: by time */
    uint32_t checkpoint_every_s; /* 0: by steps */
    uint32_t checkpoint_keep, checkpoint_replicas, ram_every;
    const char *checkpoint_to[CHECKPOINT_STORES_MAX];
    uint32_t checkpoint_to_count;
    const char *checkpoint_folder; /* of torchrun, as written: from worker.folder; or NULL */
    struct job_patterns {          /* of paths in that folder, or of the calls of sync.between */
        const char *pattern[PATTERNS_OF_KEY_MAX];
        uint32_t count;
    } checkpoint_logs, checkpoint_state, checkpoint_local, keep_inside, keep_global;
    struct job_patterns accept;    /* kinds of notice that do not stop this run */
    const char *checkpoint_marker; /* one pattern of paths, or NULL */
    bool checkpoint_missing_ok;
    struct {
        double sparsity, epochs;
    } prune; /* export.prune; sparsity 0: none */
    struct {
        const char *key, *old[8]; /* key NULL: new files are plain */
        uint32_t old_count;
    } encryption;
    /* of a script: ranks of a site that hold one model together; 1: each has a whole one */
    struct {
        uint32_t shard, tensor;
    } parallel;
    bool has_export;
    unsigned export_to;      /* enum job_export bits */
    uint32_t export_script;  /* enum job_export_script */
    const char *export_file; /* export.script, if it names a file; relative to worker.folder */
    struct job_quantize quantize;
    struct job_recovery recovery;
    const char *registry;       /* folder, or NULL: what is exported is not registered */
    const char *registry_model; /* its name there */
    const char *serve;          /* that section as JSON, without defaults; or NULL */
    const char *serve_labels;   /* serve.labels, or NULL */
};
enum job_export_script { EXPORT_SCRIPT_AUTO, EXPORT_SCRIPT_START, EXPORT_SCRIPT_SKIP };
bool job_export_needs_script(const struct job_spec *spec); /* for what only a script can write */
bool job_export_starts_script(const struct job_spec *spec);
enum notice_effect job_notice_effect(const struct job_spec *spec, const char *kind);
uint32_t job_ranks(const struct job_spec *spec);      /* of all sites */
bool job_has_large_site(const struct job_spec *spec); /* more than RANKS_MAX ranks */

/* Where strings and problems live; freed by job_fini. */
struct job {
    struct arena arena;
    struct job_spec spec;
    struct problems problems;
    bool lanes_follow_ranks; /* train.lanes is not given, and local steps have one per rank */
    bool is_of_checkpoint;   /* set by the caller: only this checkpoint is left of its run */
    bool goes_back;          /* set by the caller: a resume with --from, which may change rates */
    char *resolved_yaml;     /* for anyone to read: it only refers to the values in `secrets` */
    struct secrets secrets;
    uint32_t default_servers; /* bits: sites of an own loop without ps_shards and ps_nodes */
    const char *exposed;      /* says which key outside of `worker` uses a secret; or NULL */
};

/* For a resume of the run in `dir`: while the sites keep their sizes, its numbers of servers stay
 * the default. So a new release changes nothing for pods that still run. */
void job_keep_servers(struct job *job, const char *dir);
/* Whether a script's sites have several servers each, and just as many as without ps_shards. */
bool job_servers_follow_model(const struct job_spec *spec);

/* Loads a spec file and overrides ("key.path=value"; YAML values). Returns 0 with job->spec
 * complete when there is no error-level problem, ERR_USAGE with job->problems filled otherwise (all
 * problems of one pass, sorted by position), another code when the file cannot be read. The caller
 * calls job_fini in every case. job->resolved_yaml: the spec with defaults and variables filled in,
 * which loads again to the same spec. check_files: also look at the data files (existence, IDX
 * header, dimensions against model.input). */
int job_load(struct job *job, const char *file, const char *const *overrides,
             unsigned override_count, bool check_files, struct err *err);
/* The same from memory; `file` names it in problems. */
int job_load_text(struct job *job, const char *file, const char *text, size_t size,
                  const char *const *overrides, unsigned override_count, bool check_files,
                  struct err *err);
void job_fini(struct job *job);
/* After a change of job->spec: a new job->resolved_yaml. */
void job_resolve_again(struct job *job);
/* Writes DIR/NAME, the resolved spec, and DIR/state/private, where job_load finds its secrets. */
int job_store(const struct job *job, const char *dir, const char *name, struct err *err);
/* Warns on stderr of secrets in places that cannot keep them. */
void job_warn_of_secrets(const struct job *job, const char *verb, const char *const *overrides,
                         unsigned override_count);
bool job_override_has_secret(const char *override);
/* The same, or it has a text that `job`, loaded with it, masks. */
bool job_override_is_private(const struct job *job, const char *override);
/* Puts its value into DIR/state/private. *out: an override that refers to it; malloc. */
int job_store_override(const char *override, const char *dir, char **out, struct err *err);
/* A variable of this process that has replaced its stored value, or NULL. */
const char *job_renewed_variable(const struct job *job);

const char *job_calibration_name(enum job_calibration c); /* "mse" */

/* Nearest of `count` names by edit distance (at most 2, or a third of the length; 1 for fewer than
 * 4 letters); NULL when none is near. */
const char *nearest_name(const char *text, const char *const *names, unsigned count);

/* Problems for a person (file:line:column, the line, a caret, the hint) or as a JSON array. */
void problems_print(const struct problems *p, FILE *out);
void problems_print_json(const struct problems *p, FILE *out);

#define JOB_SERVE_MAX 4096 /* bytes of job_spec.serve */
/* Applies overrides to a stored job_spec.serve (or NULL). Only job->spec.serve has a meaning. */
int job_load_serve(struct job *job, const char *json, const char *const *overrides,
                   unsigned override_count, struct err *err);

/* The table of keys, for whoever shows it: reference, completion. False: past the last one. */
struct job_key {
    /* "train.optimizer.lr"; an element of a list: "sites[].name" */
    const char *path, *doc;
    char takes[160]; /* "an integer from 1 to 64" */
    /* default as it would be written; "a|b"; why the key is not taken; or NULL */
    const char *fallback, *choices, *refused;
    bool required, map, file, yes_no;
};
bool job_key(unsigned index, struct job_key *out);
/* JSON Schema (draft-07) of the spec, from the same table. */
void job_schema_print(FILE *out);
/* A short spec, commented, for `viaduct init`. */
struct job_init {
    const char *script; /* a file beside the spec; NULL: a model of ours, with all that follows */
    enum run_mode mode; /* with MODE_TORCHRUN, `script` may be a command too */
    bool module;        /* `script` is the name for python3 -m */
    const char *name, *family;
    const char *train[2], *eval[2]; /* images, labels; eval[0] NULL: no held-out set */
    unsigned classes, channels, height, width, sites, ranks; /* ranks: of each site */
    unsigned gpus;    /* of each site; 0: the key is left out */
    uint64_t samples; /* of the training set, from which batch and warm-up follow */
    enum job_via via; /* VIA_JOIN: the first site is local, the others join */
    const char *host; /* of this machine, as those that join reach it */
    /* HOST:PORT of a login node through which a cloud machine joins a Slurm job; NULL: none does */
    const char *relay;
    const char *ssh;         /* [USER@]HOST of a further site; or NULL */
    const char *slurm_lines; /* the first site's keys, from a batch script; or NULL */
    const char *hub;         /* HOST:PORT; all `sites` then join. Or NULL */
    const char *store, *key; /* for checkpoint.to and encryption.key; or NULL */
};
#define JOB_INIT_LANES 8 /* the default of train.lanes */
void job_init_print(FILE *out, const struct job_init *what);

/* What may not change on resume: model, training data, and how it is trained but for the number of
 * steps; ERR_USAGE naming each such key with old and new value. *changes: a line for each other key
 * that differs, or NULL; malloc. */
int job_resume_check(const struct job *was, const struct job *now, char **changes, struct err *err);
/* Prints "key, key", without values, into an empty stream. */
int job_changed_keys(const struct job *was, const struct job *now, FILE *out, struct err *err);
/* Whether training can resume from a checkpoint: the spec's steps include its step, and the next
 * step begins where the checkpoint says, in an even epoch or an uneven one (training/ledger.h).
 * ERR_USAGE with both numbers. */
/* round: that many are trained; samples: of an epoch; pass, position: of the next step */
struct job_trained {
    uint64_t round, samples;
    struct pace pace;
    uint32_t pass;
    uint64_t position;
    bool pruned;
};
int job_resume_trained(const struct job_spec *spec, const struct job_trained *t, struct err *err);

/* Whether any key of train.optimizer differs from its default. */
bool job_sets_optimizer(const struct job_spec *spec);

/* ---- residency ---- */
bool job_permits(const struct job_residency *r, const char *site);
/* A bit for each site that has ranks and may read it. */
unsigned job_source_sites(const struct job_spec *s, const struct job_source *source);
/* Whether the output of that site's scripts could quote samples that must not leave it. */
bool job_site_has_restricted(const struct job_spec *s, const char *site);
/* A site that may not read the source, but has one run directory with a site that may; or NULL. */
const char *job_source_shares_folder(const struct job_spec *s, const struct job_source *source);
/* The site that the machine of `viaduct run` counts as. */
const char *job_home_site(const struct job_spec *s);
/* For a trial of an own loop with these sites on that machine: an override that leaves the sources
 * which it may read; malloc. NULL: it may read none of them. */
char *job_sources_override(const struct job_spec *s, const char *const *sites, unsigned site_count);

/* ---- a script as a worker ---- */
/* The script that runs as the ranks: `worker` of the spec, or what `run --worker` named
 * (VIADUCT_WORKER). False: the built-in worker. */
bool job_worker_of(const struct job_spec *spec, struct job_worker *out);
/* `exports` at a site: only the first one that does not join from elsewhere exports. */
const char *job_worker_exports(const struct job_spec *spec, uint32_t site);
bool job_exports_onnx(const struct job_spec *spec); /* of a script */
#define SCRIPT_FORMATS 4
/* The names of those that the script writes, and NULL for the others. */
void job_script_formats(const struct job_spec *s, const char *out[SCRIPT_FORMATS]);
double job_max_total_drop(const struct job_spec *spec);
const char *job_codec_word(const struct job_spec *s); /* of sync.between.codec */
/* The value of `parallel` in a spec without lanes, for messages. */
static inline const char *job_parallel_word(const struct job_spec *s)
{
    return s->mode == MODE_TORCHRUN ? "torchrun" : "script";
}
/* True in the specs of both runs. */
static inline bool job_recovers(const struct job_spec *s)
{
    return s->recovery.shrinks || s->recovery.sparsity > 0 || s->recovery.aware;
}
static inline bool job_starts_recovery(const struct job_spec *s)
{
    return job_recovers(s) && !s->recovery.teacher;
}
/* The recovery run of an unchanged program: an own loop whose script is viaduct.shrink.saved. */
static inline bool job_recovers_saved(const struct job_spec *s)
{
    return s->recovery.teacher && s->export_file;
}
/* Python code for -c, without the working folder on the path. */
#define PYTHON_MAIN(module, function)                                                    \
    "import sys; sys.path[:] = filter(None, sys.path); from " module " import " function \
    "; raise SystemExit(" function "())"
/* VIADUCT_SHRINK; malloc. only_training: without what only changes the export after it. */
char *job_recovery_json(const struct job_spec *spec, bool only_training);
/* "export={...}": the whole section as an override; malloc. */
char *job_export_override(const struct job *job);
/* Turns the first run's job into the second's. teacher: the value of export.recover.teacher. */
void job_make_recovery(struct job *job, const char *teacher);

/* Whether the program or an argument is a .py file or a Python interpreter, or the program is a
 * script (#!) that mentions one. */
bool job_worker_is_python(const struct job_worker *w);
/* ERR_USAGE: a private value is lost, so the script must not start. */
int job_worker_is_whole(const struct job_worker *w, struct err *err);
/* The value of an environment variable as the script will have it. */
const char *job_worker_variable(const struct job_worker *w, const char *name);
/* *out: the python3 that runs the script (malloc); NULL: the program runs by itself. ERR_NOT_FOUND:
 * there is no python3. launch/ starts the script. */
int job_worker_python(const struct job_worker *w, char **out, struct err *err);

/* Whether the first site is a hub: it has no ranks, and all others join it. */
static inline bool job_has_hub(const struct job_spec *s)
{
    return s->mode != MODE_LANES && s->site_count > 0 && s->sites[0].ranks == 0;
}

static inline uint32_t job_training_sites(const struct job_spec *s)
{
    return s->site_count - job_has_hub(s);
}

static inline uint32_t job_model_ranks(const struct job_spec *s)
{
    uint32_t together = s->parallel.shard * s->parallel.tensor;
    return together ? together : 1;
}

/* The files of a program, for a machine that joins, as two images. */
#define WORKER_PACK_BYTES (4u << 20)
struct worker_files {
    void *code;          /* the script and the code beside it */
    void *configuration; /* all other files; it has no bytes if there are none */
    size_t code_bytes, configuration_bytes;
    char *staying; /* the files that were chosen and must stay, as in worker_pack_names */
};
int worker_pack(const struct job_spec *spec, struct worker_files *out, struct err *err);
/* Fails as worker_pack would, if a site joins. ERR_CONFLICT: git is needed, and does not answer. */
int worker_check_pack(const struct job_spec *spec, struct err *err);
void worker_files_free(struct worker_files *files);
/* Writes the code into a folder; program (PATH_MAX): where the script lies there. */
int worker_unpack(const void *image, size_t size, const char *folder, char *program,
                  struct err *err);
bool configuration_has_suffix(const char *name);
/* The names in either image, each with its NUL, and then an empty one; malloc. */
char *worker_pack_names(const void *image, size_t size);
/* Likewise the entries of worker.inputs that no image holds, relative to the working folder. */
char *worker_large_inputs(const struct job_spec *spec);

/* Makes the spec of a hub that takes the run over, from that of a joined site. Load it again to
 * check it. door_address may be NULL. */
int job_for_takeover(struct job *job, const char *door, const char *door_address, struct err *err);
/* A joined site takes what such a hub may have changed. Its job then points into `hub`. */
void job_follow_takeover(struct job *job, const struct job_spec *hub);

/* Whether a site that joins may have this "key.path=value" for itself. */
bool job_override_is_local(const char *override);
struct crypt_keys;
int job_keys(const struct job_spec *spec, struct crypt_keys *out, struct err *err);
int job_check_keys(const struct job_spec *spec, struct err *err); /* on this machine */
/* Whether a spec given at a site that joins says what the run's says: ERR_USAGE naming the key with
 * both values. Where the data lies, how the coordinator is reached and how many ranks that site has
 * may differ. */
int job_agree(const struct job *run, const struct job *here, const char *site, struct err *err);

static inline struct pace job_pace(const struct job_spec *spec)
{
    /* an own loop makes its local steps by itself: each of its rounds is one exchange */
    return spec->between.mode == BETWEEN_LOCAL && spec->mode == MODE_LANES
               ? (struct pace){.every = spec->between.every,
                               .growth = spec->between.growth,
                               .span_epochs = spec->between.span_epochs}
               : (struct pace){0};
}
static inline uint32_t job_every(const struct job_spec *spec) /* local steps of a round; 0: none */
{
    return job_pace(spec).every;
}
static inline struct ledger job_ledger(const struct job_spec *spec, uint64_t samples)
{
    return (struct ledger){samples, spec->batch, 0};
}
/* Steps of phase train and of phase prune (0: none), and learning rates of a step of each (0-based
 * in its phase; schedule and warm-up as in the contract), for a training set of `samples`. Pure. */
uint64_t job_steps(const struct job_spec *spec, uint64_t samples);
uint64_t job_prune_steps(const struct job_spec *spec, uint64_t samples);
/* The same as rounds of a run with that pace: versions of the weights are counted so. */
struct phases job_phases(const struct job_spec *spec, uint64_t samples, struct pace pace);
double job_lr(const struct job_optim *o, uint64_t step, uint64_t total_steps);
/* Cosine from a tenth of optimizer.lr to `final` of it, whatever schedule phase train had. */
double job_prune_lr(const struct job_optim *o, uint64_t step, uint64_t total_steps);

#endif
