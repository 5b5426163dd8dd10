/* Between the registry's files: a version as a folder. The files of the model are at its top, as a
 * server loads them. The registry's own are below viaduct/. */
#ifndef VIADUCT_EXPORT_REGISTRY_FOLDER_H
#define VIADUCT_EXPORT_REGISTRY_FOLDER_H

#include "export/registry/registry.h"

#define VERSION_OWN "viaduct"
#define VERSION_EVALUATION VERSION_OWN "/evaluation"

/* Where the files of a new version come from. "": there is none. */
struct version_source {
    char model[PATH_MAX], evaluation[PATH_MAX], labels[PATH_MAX], lineage[PATH_MAX];
    char main_file[REGISTRY_NAME_MAX], main_sha256[SHA256_HEX]; /* as the model card has them */
    char folder[REGISTRY_NAME_MAX];                             /* `model`, below RUN/export */
    char measured[REGISTRY_REASON_MAX]; /* what its server showed during the export */
    char total[REGISTRY_REASON_MAX];    /* its loss against the model as trained, and the cut */
    char warning[REGISTRY_REASON_MAX];  /* of its export */
    bool pruned_by_release;             /* whose gate did not look at the model before pruning */
};

/* For a model that a release has pruned: compares the accuracies that its export has recorded. */
int version_check_pruned(const char *run, const struct registry_version *v, struct err *err);

/* ---- registry_modes.c ---- */
/* Gives a file or folder of this user the readers of the folder `root` above it, and the right to
 * write if root's group has that. Evaluation samples get only the rights of such a group. */
void registry_inherit(const char *root, const char *path);
/* Whether other users, such as that of a server, can read path if they can read root. */
bool registry_is_open(const char *root, const char *path);
/* Makes a folder below root. Each folder on the way inherits. */
int registry_mkdirs(const char *root, const char *dir, struct err *err);

/* Copies the evaluation samples into the new folder `to`, which only their readers can open. */
struct file_list;
int samples_copy(const char *root, const struct file_list *list, const char *from, const char *to,
                 struct err *err);

/* Marks a version that came from a copy without its samples, by a file N.no-samples beside it. */
int samples_mark_absent(const char *root, const struct registry_version *v, struct err *err);
bool samples_are_absent(const char *root, const struct registry_version *v);
/* Copies those of the version's folder `from`, if it has any, to the version's folder `to`. */
int samples_keep(const char *root, const char *from, const char *to, bool *kept, struct err *err);

/* ---- registry_crypt.c ---- */
bool model_is_encrypted(const char *dir);
char *plain_name(char *name); /* cuts ".age" off */
/* Gives the list the names, sizes and hashes of the plain files. keys_at: see crypt_keys_find. */
int model_hash_plain(struct file_list *list, const char *dir, const char *keys_at, struct err *err);

/* Reads the model's files, and sets v->sha256 and v->bytes. */
int version_identify(const struct version_source *from, struct registry_version *v,
                     struct err *err);

/* A copy on its way into the store. Copying needs no lock, so a large model delays no rollback. */
#define INCOMING_COPY "copy" /* the version's folder inside `dir` */
struct incoming {
    char dir[PATH_MAX];
    int lock_fd;
    struct file_list *files;
};
/* Makes a folder for a new copy, and removes those of dead processes. Hold the registry's lock. */
int incoming_open(const char *root, struct incoming *in, struct err *err);
int incoming_fill(const char *root, struct incoming *in, const struct version_source *from,
                  const struct registry_version *v, struct err *err);
/* Describes the copy, and moves it into the store: under the lock, once v has its number. Sets
 * v->files_sha256, or for a repair checks it. */
int incoming_publish(const char *root, struct incoming *in, struct registry_version *v,
                     bool repairs, struct err *err);
/* Moves a folder that is complete and verified into the store, also under the lock. */
int incoming_place(const char *root, struct incoming *in, const struct registry_version *v,
                   struct err *err);
void incoming_close(struct incoming *in); /* also of a zeroed one */

int version_dir(const char *root, const struct registry_version *v, char out[PATH_MAX],
                struct err *err);
/* Returns ERR_CORRUPT unless the store holds exactly the version's files. Samples do not count
 * where they are absent, nor for a user who may not read them. */
int version_verify(const char *root, const struct registry_version *v, struct err *err);
int version_verify_folder(const char *dir, const struct registry_version *v, bool with_samples,
                          struct err *err);
/* These two give the model's files a second name, for a server, and check that folder. */
int version_link_model(const char *root, const struct registry_version *v, const char *to,
                       struct err *err);
int version_verify_model(const char *dir, const struct registry_version *v, struct err *err);

#endif
