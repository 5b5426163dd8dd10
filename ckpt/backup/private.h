/* What the files of backup/ share. */
#ifndef VIADUCT_BACKUP_PRIVATE_H
#define VIADUCT_BACKUP_PRIVATE_H

#include "ckpt/backup/backup.h"

#define MARK_VERIFIED "verified"
#define MARK_DAMAGED "damaged" /* as any further file, it makes the copy BACKUP_DAMAGED */
#define MODEL_NAME "model.h5"

/* ---- catalog.c ---- */
/* Fills the rest of `c` from its listing, which is of that address. */
int catalog_decode(struct backup_catalog *c, const char *address, struct err *err);
/* Fills c->pools from a listing of that address. */
void catalog_take_pools(struct backup_catalog *c, const char *address,
                        const struct store_files *listing);
void catalog_branch_name(const struct backup_copy *copy, char out[64]);
void catalog_hash_files(const struct store_files *files, uint8_t out[BACKUP_HASH_BYTES]);

/* ---- core.c: decisions, without I/O. All lists are sorted by copy_order. ---- */
int copy_order(const void *a, const void *b);
/* Whether both are of the same point of the training, maybe at different sites. */
bool copy_same_state(const struct backup_copy *a, const struct backup_copy *b);
/* Whether both are the same checkpoint, maybe with different encryption. */
bool copy_is_twin(const struct backup_copy *a, const struct backup_copy *b);
bool copy_is_equal(const struct backup_copy *a, const struct backup_copy *b);
/* Returns the copy with the fewest steps that the run saved after it had left the line of `c`.
 * NULL: it has not left that line, or has continued from `c`. */
const struct backup_copy *copy_after_rollback(const struct backup_catalog *all,
                                              const struct backup_copy *c);
/* Counts the different sites that have a verified copy of the state of `c`. */
int copy_count_sites(const struct backup_catalog *all, const struct backup_copy *c);
struct holdings { /* of one branch */
    const struct backup_copy *local, *stored;
    uint32_t local_count, stored_count, keep;
    const char *site; /* with a hub: the only site whose copies this writer deletes; else NULL */
    const struct backup_copy *whole; /* with a hub: as in struct survey */
};
/* Returns the verified copy of a local checkpoint, or NULL. */
const struct backup_copy *holdings_copy_of(const struct holdings *h, const struct backup_copy *l);
bool holdings_lack(const struct holdings *h, const struct backup_copy *l);
/* Returns the index of the local checkpoint to upload now; local_count: none. */
uint32_t holdings_next(const struct holdings *h);
/* Whether the store has all local checkpoints of that state. The sites of an own loop have
 * different checkpoints of one state, and a resume needs all. */
bool holdings_are_whole(const struct holdings *h, const struct backup_copy *s);
bool holdings_may_delete(const struct holdings *h, const struct backup_copy *s);
/* Returns the number in (after, last] that the highest power of two divides. after < last. */
uint64_t landmark_step(uint64_t after, uint64_t last);
/* Returns the own copy that a slower site of a hub will complete. NULL: there is none. */
const struct backup_copy *holdings_awaited(const struct holdings *h);
/* How long a hub has seen uploads of some sites, but no newer step with all. Zeroed at first. */
struct lag {
    uint64_t whole_steps, since_ms, before_ms; /* before_ms: the length of the lag before */
};
#define LAG_LEAST_MS 300000
/* Whether a site is stuck, and not only slower than the others. Call it after each listing. */
bool lag_is_overdue(struct lag *l, uint64_t whole_steps, bool lags, uint64_t now_ms);
/* The sites of a hub have the same contents, so one uploads them while the others wait. */
struct turn_view {
    unsigned sites_before;  /* that may begin first; 0 once one has begun this step */
    uint64_t lacking_bytes; /* of the contents that no verified copy has. Of these: */
    uint64_t begun_bytes;   /* another site has announced them */
    uint64_t absent_bytes;  /* they are not in the store yet */
    uint64_t largest_bytes;
};
struct turn { /* zeroed at first */
    uint64_t began_ms, progress_ms, least_absent_bytes;
};
enum { TURN_MS = 10000, TURN_STUCK_MS = 60000, TURN_LEAST_BYTES = 256 << 10 };
/* Whether the site should still leave its contents to another. Call it after each listing. */
bool turn_waits(struct turn *t, struct turn_view v, uint64_t now_ms);

/* ---- landmarks.c: a thread that holds on to one new checkpoint of each site ---- */
struct landmarks;
/* Starts a thread that holds each site's landmark checkpoint. NULL: it could not start. */
struct landmarks *landmarks_start(const char *run_dir, const struct job_spec *spec);
/* Takes the landmarks since the last call, and returns a bit for each site that has one. Their
 * folders last until the next call. */
unsigned landmarks_take(struct landmarks *l, char dir[SITES_MAX][PATH_MAX]);
void landmarks_stop(struct landmarks *l);

/* ---- contents.c ---- */
const char *contents_tag(const char *name);     /* as crypt_tag writes it; of a plain file, "" */
bool contents_expect_tag(struct store_file *f); /* takes the hash from the tag */
/* Finds a manifest's file, encrypted or plain. NULL: it is missing. */
struct store_file *contents_find(const struct store_files *files, const struct ckpt_file *want);
/* Gives each file of the checkpoint the hash that it must have, and drops other files. */
int contents_expect(const struct ckpt_manifest *m, struct backup_copy *copy, struct err *err);

/* ---- shelf.c: the checkpoints on the run's own disk ---- */
struct shelf {
    struct backup_copy *copy; /* each owns its files */
    char (*dir)[1024];
    uint32_t count;
    struct err damage; /* of the newest, if it is left out */
};
/* Returns a number that changes when a checkpoint comes or goes. It reads no file. */
uint64_t shelf_fingerprint(const char *run_dir);
/* Lists the published checkpoints of a run directory. run: has the job and the branch. */
int shelf_read(const char *run_dir, const struct backup_copy *run, struct shelf *out,
               struct err *err);
void shelf_fini(struct shelf *s);
/* Describes one checkpoint in `c`, which has the job, branch and site, and then owns its files. */
int shelf_describe(const char *dir, struct backup_copy *c, struct err *err);

/* ---- request.c, request_text.c ---- */
struct request { /* as text: its members in this order, with one space between them */
    uint64_t generation, hurry;
    struct backup_point oldest, held; /* as in struct backup_restore */
    char site[64];
};
int request_decode(const char *text, struct request *out, struct err *err);
/* Writes PATH.answer: a line of JSON for each notice, and one with the result. */
int request_answer(const char *run_dir, const struct job_spec *spec, const char *path,
                   struct err *err);

/* ---- send.c ---- */
#define SEND_BATCHES_MAX 16
/* Uploads and verifies files, a manifest last. */
int send_files(const char *dir, const char *address, const struct store_files *files,
               struct err *err);
/* Uploads, verifies and marks a local checkpoint. turns_of: as in struct pool_upload. */
int send_copy(const char *dir, const char *root, const struct backup_copy *copy,
              const char *turns_of, struct err *err);
int send_mark(const char *root, const struct backup_copy *copy, const char *mark, struct err *err);

/* ---- sites.c ---- */
struct site_counts { /* saves reads of manifests; zero is empty */
    struct site_count {
        uint64_t key;
        unsigned sites;
    } of[64];
    unsigned count;
};
struct survey {
    const struct backup_copy *whole; /* of the newest state that has all its sites, or NULL */
    unsigned partial_count;          /* newer states */
    bool unsure;                     /* one of those may be whole: its manifest was not read */
    struct err why;                  /* what the newest of them lacks */
};
void sites_survey(struct site_counts *known, const struct backup_catalog *c, struct survey *out);

/* ---- sync.c ---- */
#define SYNC_DAMAGED_MAX 64
struct sync {
    const char *run_dir, *site; /* site: as in struct holdings */
    char root[STORE_ADDRESS_BYTES];
    struct backup_copy run; /* job and branch */
    uint32_t keep;
    enum { REREAD_NONE, REREAD_NEWEST, REREAD_ALL } reread; /* once */
    /* kind NULL: only `newest` may have changed */
    void (*tell)(struct sync *s, const char *kind, uint64_t steps, const char *text);
    void *arg;
    struct {
        bool have;
        uint64_t steps, written_ns; /* as in struct store_status */
    } newest;
    uint64_t damaged[SYNC_DAMAGED_MAX]; /* local checkpoints that are not tried again */
    unsigned damaged_count;
    bool behind, has_met_foreign;
    bool deletes_nothing; /* the directory has moved, and its source may still use the branch */
    bool is_hub;          /* it answers for the copies of all sites */
    enum { SYNC_TRAINING, SYNC_ENDING, SYNC_LAST } stage;
    uint64_t due_steps; /* of the run's last checkpoint, which a stopped hub does not have */
    bool awaits_sites;
    struct lag lag;
    struct site_counts site_counts;
    const struct job_spec *lockstep; /* its sites need copies of the same step; else NULL */
};
/* Uploads until the store has all local checkpoints, or until the first error. */
int sync_store(struct sync *s, struct err *err);

/* ---- own.c ---- */
/* Notes a copy as this directory's, before its upload. Before the upload. False: there is no room
 * for the note, so the copy will never be deleted. */
bool own_note(const struct sync *s, const struct backup_copy *copy);
void own_forget(const struct sync *s, const struct backup_copy *copy);
/* Sets is_foreign of each copy. A directory's first look at a branch takes over all of it. */
void own_find_foreign(const struct sync *s, struct backup_catalog *c);

#endif
