/* The registry: a folder with every version of every model, which of them an alias stands at, who
 * moved it, and what a server reads.
 *
 *   registry.db                       SQLite, the truth; synced before its files are rendered
 *   store/MODEL/VERSION/              every version, never changed: see registry_folder.h
 *   live/MODEL/                       what running servers report: python/viaduct/serve
 *   scores/                           results of comparisons, which may be deleted
 *   triton/MODEL/                     a model repository with the version of alias `champion`
 *   triton/MODEL.ALIAS/               the same for every other alias
 *   serving/MODEL/                    manifests and Dockerfile of the champion
 *
 * SQLite's write lock is the registry's one lock: it dies with its process, whatever that leaves is
 * swept or completed by the next one.
 *
 * - SQLite uses a rollback journal, not WAL, because a registry may be on a network file system,
 *   and some users may only read it.
 * - Only promoted versions are in the server's folder, because Triton would serve every version
 *   that it finds.
 * - A served folder is never edited. A version is renamed into place. The new `config.pbtxt` gets a
 *   later time, because Triton compares times.
 * - `champion` is served as MODEL, other aliases as MODEL.ALIAS. With one name for two versions,
 *   the server would choose the higher one.
 * - A version is copied without the lock, so a large model delays no rollback.
 * - `promote` scores both versions on the champion's evaluation. A run with shuffled labels would
 *   win on its own.
 * - The log is a chain of hashes, which each check replays. Anyone who can write the database can
 *   forge it, unless the newest hash is kept elsewhere. */
#ifndef VIADUCT_EXPORT_REGISTRY_H
#define VIADUCT_EXPORT_REGISTRY_H

#include <limits.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/checksum.h"
#include "lib/base/security/crypt.h"
#include "lib/base/err.h"
#include "lib/base/text/shell.h"

#define REGISTRY_NAME_MAX 64
#define REGISTRY_REASON_MAX 400
#define REGISTRY_SIGNATURE_MAX 2048
#define REGISTRY_SERVE_MAX 4096
#define REGISTRY_CHAMPION "champion"

struct registry_version {
    char model[REGISTRY_NAME_MAX];
    int64_t version;         /* from 1, never given twice */
    char kind[16];           /* "quantized" or "float" */
    char sha256[SHA256_HEX]; /* of the model's file; of several files: of their list */
    int64_t bytes;
    /* NAN: not measured; the last three: the gate */
    double accuracy, accuracy_float, drop, low95, max_drop;
    /* the same for every version of a model, so that a client meets no other when an alias moves */
    int64_t channels, height, width, classes;
    /* of a script's model instead of those four: struct served has the same */
    char signature[REGISTRY_SIGNATURE_MAX];
    char run[PATH_MAX], job[40], commit[SHA256_HEX];
    int64_t step, generation;
    char spec_sha256[SHA256_HEX], data_sha256[SHA256_HEX], weights_sha256[SHA256_HEX],
        exported_sha256[SHA256_HEX];
    int64_t parent; /* where `champion` stood when it was registered; 0: nowhere */
    char created[32];
    char format[24];      /* onnx, gguf, huggingface, compressed-tensors or safetensors */
    char method[64];      /* of the quantization, as "Q8_0" */
    char base_model[256]; /* the pretrained model that the run began with */
    char metric[16];      /* of `score` */
    double score;
    char evaluation_sha256[SHA256_HEX]; /* "": the version has no evaluation data */
    char serve[REGISTRY_SERVE_MAX];     /* job_spec.serve */
    char files_sha256[SHA256_HEX];      /* of viaduct/SHA256SUMS; "": only a model.onnx is stored */
    /* Only from registry_register: 8-bit weights, with which a server's CPU changes the answers. */
    bool needs_vnni;
};

/* a line of the log: what was done, by whom; chained by hashes */
struct registry_audit {
    int64_t position;        /* from 1 */
    char at[32], action[16]; /* register, promote, rollback, or that of a note */
    char model[REGISTRY_NAME_MAX], alias[REGISTRY_NAME_MAX];
    int64_t from, to; /* versions; 0: none */
    int64_t uid;
    char user[64], host[256], reason[REGISTRY_REASON_MAX];
    char chain[SHA256_HEX]; /* SHA-256 of the line before's and this line */
};

/* previous: where a rollback goes; 0: nowhere */
struct registry_alias {
    char model[REGISTRY_NAME_MAX], name[REGISTRY_NAME_MAX];
    int64_t version, previous;
};

struct registry;
/* ERR_NOT_FOUND when there is none and `create` is not set. */
int registry_open(const char *root, bool create, struct registry **out, struct err *err);
/* Whether a registry could be made or written at ROOT: before a run trains for it. Makes
 * nothing. */
int registry_probe(const char *root, struct err *err);
void registry_close(struct registry *r);
const char *registry_root(const struct registry *r);
/* For a printed command: " --registry ROOT", or "" for the default. */
#define REGISTRY_OPTION(root) registry_option(root, (char[PATH_MAX]){0})
const char *registry_option(const char *root, char out[PATH_MAX]);
/* Renders what is behind: the files of a change whose process died before it made them. */
int registry_complete(struct registry *r, struct err *err);

/* Small letters, digits and dashes, at most 63. */
bool registry_name_ok(const char *name);

/* The model that RUN/export holds; model NULL: named as its job. The same file of the same run is
 * one version, however often it is registered; a copy of it that was damaged in the store is
 * replaced. ERR_JOB when the gate failed, ERR_CONFLICT when input or classes are not those of
 * the model's versions. */
/* what can be told before there is a registry: one is not made for nothing */
int registry_check_run(const char *run, const char *model, struct err *err);
int registry_register(struct registry *r, const char *run, const char *model,
                      struct registry_version *out, struct err *err);
/* The refusals of registry_register that need no model. signature: a script's, or NULL. */
int registry_would_take(struct registry *r, const char *model, const char *signature,
                        struct err *err);

/* Notes that the hub in `dir` has taken its run over, if it has. ERR_CONFLICT: a later hub has. */
int registry_claim(struct registry *r, const char *dir, const char *model, struct err *err);
/* The highest leader of that run that was noted, or 0. */
uint32_t registry_leader(struct registry *r, const char *model, const char *job);

/* Moves an alias to a version, or, version 0, back to where it stood before; renders what servers
 * read. expect: the version that it must stand at, 0 nowhere, -1 wherever it stands now;
 * ERR_CONFLICT, and nothing changed, when another came between. ERR_CORRUPT when the file does not
 * verify. To where it stands already: only renders again. When it moved and could not be rendered
 * the error says so: registry_complete is due. */
struct registry_move {
    const char *model, *alias;
    int64_t version, expect;
    const char *reason;
};
int registry_move(struct registry *r, const struct registry_move *m, int64_t *from, int64_t *to,
                  struct err *err);

/* As registry_get, but ERR_CORRUPT unless its files verify. */
int registry_candidate(struct registry *r, const char *model, int64_t version,
                       struct registry_version *out, struct err *err);
int registry_get(struct registry *r, const char *model, int64_t version,
                 struct registry_version *out, struct err *err);
/* 0: there is none */
int registry_champion(struct registry *r, const char *model, int64_t *version, struct err *err);
static inline bool registry_is_onnx(const struct registry_version *v)
{
    return strcmp(v->format, "onnx") == 0;
}
/* A line of the log that moves no alias, such as the result of a comparison. */
int registry_note(struct registry *r, const char *action, const char *model, int64_t from,
                  int64_t to, const char *text, struct err *err);

enum registry_outcome {
    REGISTRY_PASSED,
    REGISTRY_FAILED,
    REGISTRY_UNKNOWN,    /* the measurement did not work */
    REGISTRY_UNMEASURED, /* there is nothing to measure with */
};
struct registry_verdict {
    enum registry_outcome outcome;
    char text[REGISTRY_REASON_MAX];
};
/* A gate's result. For perplexity and loss it names the rise of the loss, in percent. */
#define REGISTRY_CHANGE_BYTES 100
void registry_change_text(const char *metric, double drop, double low95, double max_drop,
                          char out[REGISTRY_CHANGE_BYTES]);
/* Scores both versions on one stored evaluation. max_drop: as export.gate.max_drop. */
void registry_compare(const char *root, const struct registry_version *v,
                      const struct registry_version *champion, double max_drop,
                      struct registry_verdict *out);

/* Runs `python3 -m MODULE WORDS...` and gives the last line that it prints. */
int registry_python(const char *module, const char *const *words, char *line, size_t line_size,
                    struct err *err);
/* This process becomes that program. Returns only after a failure. */
int registry_python_exec(const char *module, const char *const *words, struct err *err);

/* By model and version, of one model or, NULL, all. `aliases`: which stand at it, as
 * "canary,champion". A visitor's error ends the walk. */
int registry_versions(struct registry *r, const char *model,
                      int (*visit)(void *arg, const struct registry_version *v, const char *aliases,
                                   struct err *err),
                      void *arg, struct err *err);
int registry_aliases(struct registry *r, const char *model,
                     int (*visit)(void *arg, const struct registry_alias *a, struct err *err),
                     void *arg, struct err *err);
/* Walks the whole log and verifies it; visits the lines of one model or, NULL, all. head: the last
 * line's chain. ERR_CORRUPT when the chain breaks or an alias stands where no line put it. visit
 * NULL: only verifies. */
int registry_audit(struct registry *r, const char *model,
                   int (*visit)(void *arg, const struct registry_audit *a, struct err *err),
                   void *arg, char head[SHA256_HEX], struct err *err);
/* Every file against the database, and the log: tells what is wrong; `files` counts what was read.
 * ERR_CORRUPT when anything was. */
int registry_verify(struct registry *r, void (*wrong)(void *arg, const char *text), void *arg,
                    unsigned *files, struct err *err);

/* Whether this user may not read the version's evaluation samples. */
bool registry_hides_samples(const char *root, const struct registry_version *v);

/* ---- encrypted versions ---- */
bool registry_is_encrypted(const char *root, const struct registry_version *v);
/* ERR_DENIED if a file of the version needs another key than these. */
int registry_opens(const char *root, const struct registry_version *v, struct crypt_keys *keys,
                   struct err *err);
/* ERR_CONFLICT if the alias points to an encrypted version, and triton/ has an earlier one. */
int registry_check_stale(const char *root, const struct registry_alias *a,
                         const struct registry_version *v, struct err *err);
/* Zero it first, and close its scratch in every case. */
struct registry_plain {
    char dir[PATH_MAX];
    struct crypt_scratch scratch;
};
/* The version's own folder, or a decrypted one in memory. out NULL: only checks the key. */
int registry_plain(const char *root, const struct registry_version *v, struct registry_plain *out,
                   struct err *err);

/* ---- roles: each includes those before it ---- */
enum registry_role { REGISTRY_VIEWER, REGISTRY_OPERATOR, REGISTRY_PROMOTER, REGISTRY_OWNER };
/* ERR_DENIED, and a line in the log, unless this process's user has the role. */
int registry_permit(struct registry *r, enum registry_role needed, const char *action,
                    struct err *err);
/* user: a login name or a user ID */
int registry_grant(struct registry *r, const char *user, const char *role, struct err *err);
int registry_roles(struct registry *r, void (*visit)(void *arg, const char *user, const char *role),
                   void *arg, struct err *err);

/* ---- copies: see registry_copies.h ---- */
#define REGISTRY_COPIES_MAX 8
struct registry_copy {
    char address[384];    /* of a store, or a whole path */
    bool samples;         /* evaluation samples travel too */
    int64_t lines_behind; /* of the log */
    char failure[768];    /* of the last exchange */
    unsigned sent, fetched;
};
struct registry_copies {
    bool is_clone; /* it gives no version numbers and no roles */
    unsigned count;
    struct registry_copy copy[REGISTRY_COPIES_MAX];
};
int registry_copies(struct registry *r, struct registry_copies *out, struct err *err);
int registry_copy_name(const char *given, struct registry_copy *out, struct err *err);
/* Whether a registry can be made from it. */
int registry_copy_probe(const struct registry_copy *c, struct err *err);
/* The last two add the copy, and say what the registry is from now on. */
enum registry_link { LINK_ADD, LINK_REMOVE, LINK_CLONE, LINK_HOME };
int registry_link(struct registry *r, const struct registry_copy *c, enum registry_link how,
                  struct err *err);
/* Takes what the copy has and gives what it lacks. thorough: reads all versions on both sides, and
 * replaces damaged ones. ERR_TEMPORARY: the copy is absent. */
int registry_sync(struct registry *r, struct registry_copy *c, bool thorough, struct err *err);
/* With each copy, whatever the others do. Failures and conflicts are printed on stderr. */
int registry_sync_all(struct registry *r, bool thorough, struct registry_copies *out,
                      struct err *err);

/* As JSON, without the braces: "model":"small","version":1,… */
void registry_version_json(const struct registry_version *v, FILE *out);
void registry_audit_json(const struct registry_audit *a, FILE *out);

#endif
