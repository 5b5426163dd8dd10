/* backup: copies of a run's checkpoints in object stores. */
#ifndef VIADUCT_BACKUP_BACKUP_H
#define VIADUCT_BACKUP_BACKUP_H

#include <limits.h>

#include "lib/base/security/crypt.h"
#include "lib/base/janitor.h"
#include "ckpt/ckpt.h"
#include "jobs/jobs.h"
#include "lib/store/store.h"

/* ---- catalog.c ---- */
#define BACKUP_HASH_BYTES 4
/* The folder ADDRESS/JOB[-BRANCH]/SITE/step-STEPS-PHASE-GENERATION-SEQUENCE-INDEX-ID. */
struct backup_copy {
    char job[40], site[64];
    uint64_t branch;
    uint64_t steps, generation, sequence, site_index; /* as in ckpt_meta */
    bool pruned;                                      /* of the phase prune */
    /* the starts of the SHA-256 of manifest.json, of model.h5, and of all names and sizes */
    struct backup_id {
        uint8_t manifest[BACKUP_HASH_BYTES], model[BACKUP_HASH_BYTES], files[BACKUP_HASH_BYTES];
    } id;
    enum backup_state { BACKUP_UNFINISHED, BACKUP_VERIFIED, BACKUP_DAMAGED } state;
    bool kept;
    bool is_foreign;          /* another directory has written it since this one began to upload */
    struct store_files files; /* without marks */
    const char *root;         /* of its store; only in struct backup_stores */
    /* Of a copy of a program's folder: see pool.h. */
    bool is_pooled;
    uint64_t list_bytes;
    struct store_files objects; /* those of its list; none: the list is unreadable */
    struct store_files pools;   /* those of its catalog */
};
struct backup_catalog {
    char root[STORE_ADDRESS_BYTES]; /* ADDRESS */
    struct backup_copy *copy;       /* newest first */
    uint32_t count;
    bool is_part;               /* of a folder below ADDRESS */
    struct store_files listing; /* owns the files of all copies */
    struct store_files pools;   /* their objects, below `root`; hashed: pool_verify has read it */
};
/* Lists the copies at an address: as in checkpoint.to, or a folder below it, down to one copy. */
int backup_list(const char *address, struct backup_catalog *out, struct err *err);
void backup_catalog_fini(struct backup_catalog *c);
/* Writes a copy's address, and returns out. name: of a file in the copy, or "". */
const char *backup_address(const char *root, const struct backup_copy *copy, const char *name,
                           char out[PATH_MAX]);

/* ---- core.c ---- */
bool backup_is_encrypted(const struct backup_copy *copy);
/* Finds the first verified copy of that point of the training, at any site; c->count: none. */
uint32_t backup_find_state(const struct backup_catalog *c, const struct backup_copy *like);

/* Where a state is in one history. With lanes, the round is 0. Zeros: before all states. */
struct backup_point {
    uint64_t generation, round, steps;
};
struct backup_point backup_point_of(const struct backup_copy *copy);
bool backup_is_before(struct backup_point a, struct backup_point b);
#define BACKUP_ANY UINT64_MAX
/* Reduces a sorted list to what that run has not abandoned, up to that generation. Returns the new
 * count. branch BACKUP_ANY: the newest. */
uint32_t backup_select_history(struct backup_copy *copy, uint32_t count, const char *job,
                               uint64_t branch, uint64_t generation);
/* Whether a later start has saved it than the one with this branch and generation. */
bool backup_is_beyond(const struct backup_copy *copy, uint64_t branch, uint64_t generation);

/* ---- stores.c ---- */
struct backup_stores {
    struct backup_catalog of[CHECKPOINT_STORES_MAX];
    struct backup_copy *copy; /* the finished ones of all stores, newest first */
    uint32_t count;
    struct err unread; /* of a store whose copies are unknown; code 0: there is none */
};
/* Lists the finished copies in all stores of the spec. hurry: nothing is known to be missing, so a
 * silent store gets only seconds. */
void backup_stores_open(struct backup_stores *s, const struct job_spec *spec, bool hurry);
void backup_stores_close(struct backup_stores *s);
/* Writes the address of a copy's run, ADDRESS/JOB[-BRANCH]. Returns out. */
const char *backup_run_address(const struct backup_copy *copy, char out[PATH_MAX]);
/* Reads that run's first undamaged manifest from `first` on. Returns its index, or an error. */
int backup_stores_manifest(const struct backup_stores *s, const struct backup_copy *first,
                           struct ckpt_manifest *out, struct err *err);
/* Loads the spec in a manifest. The caller frees *out with job_fini, also after an error. */
int backup_load_spec(const struct ckpt_manifest *m, struct job *out, struct err *err);
/* Counts the runs of that name. *newest: of the one with the most steps. */
unsigned backup_stores_find_runs(struct backup_stores *s, const char *name, unsigned runs_max,
                                 const struct backup_copy **newest);

/* ---- fetch.c ---- */
struct backup_restore {
    const char *run_dir;
    const struct job_spec *spec;
    struct crypt_keys keys;
    unsigned sites;             /* a bit for each whose folder is filled */
    struct backup_point oldest; /* that is of use */
    struct backup_point held;   /* some site has it, so up to here a site takes only its own copy */
    bool (*annuls)(const char *run_dir, const struct ckpt_found *found); /* or NULL */
    void (*tell)(void *arg, const char *kind, uint64_t steps, const char *text);
    void *arg;
    /* results */
    struct backup_point newest; /* that is on the disk now; after an error, that is missing */
    struct err damage;          /* of a copy that was passed over */
};
/* Puts the newest state onto the run's disk. Only damage lets it take an older one. s: after
 * backup_select_history. */
int backup_restore(struct backup_stores *s, struct backup_restore *r, struct err *err);
/* Checks that the keys open a copy. It reads only the start of each file. */
int backup_check_key(const struct backup_copy *copy, const struct crypt_keys *keys,
                     struct err *err);

/* ---- restore.c ---- */
int backup_manifest(const char *root, const struct backup_copy *copy, struct ckpt_manifest *out,
                    struct err *err);
/* Checks a copy against its manifest. It reads every byte, and needs neither disk nor key. */
int backup_verify(const char *root, const struct backup_copy *copy, struct err *err);
/* Lists as backup_list does, and fails unless a copy was finished and all are of one run. */
int backup_list_run(const char *address, struct backup_catalog *out, struct err *err);
/* Downloads and verifies one copy. After an error, `dir` is gone. */
int backup_fetch(const char *root, const struct backup_copy *copy, const char *dir,
                 struct err *err);
/* Downloads the newest undamaged copy, and names others on stderr. Returns its index or an
 * error. */
int backup_fetch_newest(const struct backup_catalog *c, const char *dir, struct err *err);
/* Whether a resume from copy `base` also uses copy i. */
bool backup_goes_with(const struct backup_catalog *c, uint32_t base, uint32_t i);
int backup_keep(const char *root, const struct backup_copy *copy, bool keep, struct err *err);

/* ---- warnings.c: on stderr ---- */
void backup_warn_of_rollback(const struct backup_catalog *c, uint32_t chosen);
void backup_warn_of_partial_step(const struct backup_catalog *c);
/* Warns of each site that the chosen state lacks. dir: the download of the chosen copy. */
void backup_warn_of_missing_sites(const struct backup_catalog *c, uint32_t chosen, const char *dir);

/* ---- rekey.c ---- */
/* Returns 1 if the keys open all its files, 0 if not, or an error. It reads only their starts. */
int backup_opens(const char *root, const struct backup_copy *copy, const struct crypt_keys *keys,
                 struct err *err);
/* Deletes copy i after it has verified one with the first key. The caller holds the run's lock. */
int backup_rekey(const struct backup_catalog *c, uint32_t i, const struct crypt_keys *keys,
                 const char *run_dir, struct err *err);

/* ---- pool.c ---- */
/* Deletes the shared contents that no copy of that run needs. address: ADDRESS[/JOB[-BRANCH]]. */
int backup_sweep(const char *address, const char *job, struct err *err);

/* ---- temporary.c: a private folder, which also goes when this process is killed ---- */
struct backup_temporary {
    char path[PATH_MAX - 64];
    struct janitor janitor;
};
int backup_temporary_open(struct backup_temporary *t, const char *parent, struct err *err);
void backup_temporary_close(struct backup_temporary *t);

/* ---- uploader.c ---- */
/* `viaduct uploader --run DIR --store ADDRESS`. Once this file is there, it tries once more and
 * ends. If the file is not empty, it waits for no other site. */
#define BACKUP_END_FILE "state/uploads-end"
/* With `--request FILE` in place of --store, it answers one request in this folder, and ends. */
#define BACKUP_REQUESTS_DIR "state/restore"
int backup_uploader_main(int argc, char **argv);
/* Writes where that run's copies go: a recovery run has a folder of its own. */
int backup_root(const struct job_spec *spec, const char *address, char out[STORE_ADDRESS_BYTES],
                struct err *err);
/* Brings one store up to date with a run. It reads the copies that are there, and replaces damaged
 * ones. *steps: of the newest copy. */
int backup_upload(const char *run_dir, const struct job_spec *spec, const char *address,
                  uint64_t *steps, struct err *err);

/* ---- shelf.c ---- */
uint64_t backup_branch(const char *run_dir);
/* Starts a new branch, for a run whose numbers no longer follow those in its stores: it has lost
 * its log, or goes back. */
int backup_begin_branch(const char *run_dir, struct err *err);

#endif
