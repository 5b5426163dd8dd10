/* ckpt: durable state. A checkpoint is a value: HDF5 parts written deterministically, a box table,
 * and a manifest published last. A checkpoint exists if and only if its manifest is in place and
 * its parts verify. */
#ifndef VIADUCT_CKPT_CKPT_H
#define VIADUCT_CKPT_CKPT_H

#include <stdint.h>
#include "lib/base/arena.h"
#include "lib/base/checksum.h"
#include "lib/base/security/crypt.h"
#include "lib/base/err.h"
#include "lib/base/files/fs.h"
#include "lib/base/training/layout.h"
#include "lib/base/training/pace.h"
#include "ckpt/core.h"

#define CKPT_PARTS_MAX 64
#define CKPT_SLOTS_MAX 4
#define CKPT_VERSION 1
#define CKPT_VERSION_OWN 2 /* of own-loop runs, and of no others */
#define CKPT_FILES_MAX 65536
#define CKPT_FILE_NAME_MAX 128 /* with its terminator */

struct ckpt_part { /* one HDF5 file: the blocks of one shard */
    uint32_t index;
    uint64_t size_bytes;
    uint8_t sha256[SHA256_BYTES];
};

struct ckpt_file { /* beside the parts: state that only the script of an own-loop run can read */
    char name[CKPT_FILE_NAME_MAX];
    uint64_t size_bytes;
    uint8_t sha256[SHA256_BYTES];
};

/* What the optimizer's state does not say of the steps that made a version. skipped: so many of
 * them changed nothing; last_skipped: the newest did; norm: of the newest one's mean gradient, -1
 * not known. */
struct ckpt_past {
    uint64_t skipped;
    double norm;
    uint64_t last_skipped;
};

/* what a resume must know, besides the bytes; plain data in the manifest */
struct ckpt_meta {
    char job_id[40];
    uint32_t generation;
    uint64_t step; /* applied records; weights of version `step` */
    /* with local steps: how many a round had, and how many steps made this version; else {0} and
     * `step` */
    struct pace pace;
    uint64_t trained_steps;
    uint32_t pass;
    uint64_t position; /* ledger: next sample of the pass */
    uint64_t log_position;
    uint32_t view; /* membership version it was decided in; new ones exceed it */
    uint64_t seed, samples_per_pass;
    struct ckpt_past past; /* of a trainer's own optimizer; else zeros */
    char phase[32];        /* "train" */
    bool limited_pruning;  /* of phase prune: see struct phases */
    char optimizer[32];
    uint32_t slot_count;
    char slot_name[CKPT_SLOTS_MAX][32];
    char spec_sha256[SHA256_HEX], data_sha256[SHA256_HEX];
    /* model_config_print's text; owned by whoever filled the struct */
    const char *model_json;
    const char *spec_yaml; /* resolved spec, for resume checks */
    /* Not NULL: of an own-loop run. A JSON object {"label": ..., "summary": ...} that the script's
     * side wrote. step and trained_steps count steps then, not rounds; log_position, position,
     * view and samples_per_pass mean nothing, and there are no slots. */
    const char *script_json;
    /* Of an own-loop run, whose checkpoints of one step differ. A later state has a higher
     * sequence, and of equal ones the first site's counts, because it has rank 0's buffers.
     * It is odd once the script has left its loop. */
    uint64_t sequence;
    uint32_t site_index;
    /* Not NULL: an average of other checkpoints, which this JSON list names. It has only the
     * model's tensors, so no run can resume from it. */
    const char *merged_json;
};

struct ckpt_manifest { /* decoded manifest.json; owned, ckpt_manifest_fini frees */
    struct ckpt_meta meta;
    struct layout layout;
    uint32_t part_count;
    struct ckpt_part part[CKPT_PARTS_MAX];
    uint32_t *part_of_block; /* layout.block_count entries: the box table */
    /* The rest is of own-loop runs only. file: in bytewise order of their names. empty: tensors
     * without elements, which a layout cannot hold. */
    uint32_t file_count, empty_count;
    struct ckpt_file *file;
    struct tensor_desc *empty;
    struct arena arena;
};

/* ---- writing: called off the training path ---- */
/* What a part is made of: blocks (ascending layout indices) and, for each, the columns: 0 weights,
 * 1 + k optimizer slot k. A part is written from its first byte to its last, so of the floats only
 * one block at a time has to be there. */
struct ckpt_part_data {
    const struct layout *layout;
    uint32_t block_count;
    const uint32_t *block;
    uint32_t slot_count;
    /* The floats of block[i]; they may go with the next call. Asked for once each; tensors of kind
     * state have column 0 only. NULL: they cannot be had, and the part is not written. */
    const float *(*floats)(void *arg, uint32_t i, uint32_t column);
    void *arg;
    /* after each block; NULL: nobody wants to know */
    void (*progress)(void *arg, uint64_t bytes);
};
/* Writes DIR/part-GGGG-SSSSSSSS-II-HASH.h5 (generation, step, index, SHA-256) by temporary name,
 * fsync, rename. The bytes are a pure function of the arguments. */
int ckpt_part_write(const struct fs *fs, const char *dir, uint32_t generation, uint64_t step,
                    uint32_t index, const struct ckpt_part_data *data, const struct ckpt_meta *meta,
                    struct ckpt_part *out, struct err *err);
/* Writes model.h5 (whole tensors by name, as views into the parts: /parameters, /state,
 * /optimizer/<slot>) and publishes manifest.json, which never replaces another; parts must be in
 * DIR and are verified first. ERR_CONFLICT when another manifest is already there, 0 when the same
 * is. */
int ckpt_publish(const struct fs *fs, const char *dir, const struct ckpt_manifest *manifest,
                 struct err *err);
/* The same, if the writers have verified each part and file. It checks only their sizes. */
int ckpt_publish_verified(const struct fs *fs, const char *dir,
                          const struct ckpt_manifest *manifest, struct err *err);
/* Removes manifest.json: DIR is no checkpoint any more, and another may be published there. 0 or
 * -errno. */
int ckpt_withdraw(const struct fs *fs, const char *dir);
/* The manifest's bytes (JSON, sorted, no time stamps): equal at every site. *out: malloc. */
int ckpt_manifest_encode(const struct ckpt_manifest *m, char **out, size_t *size, struct err *err);
int ckpt_manifest_decode(const char *text, size_t size, struct ckpt_manifest *out, struct err *err);
struct ckpt_sites {
    unsigned count;
    char name[8][64];
};
/* Those that trained when an own loop saved the checkpoint. A run with lanes has none. */
void ckpt_sites_of(const struct ckpt_meta *meta, struct ckpt_sites *out);
void ckpt_manifest_fini(struct ckpt_manifest *m);

/* ---- checkpoints of own-loop runs ---- */
/* A resume needs every bit. So a tensor of a type that fp32 does not hold lies in the parts as its
 * bytes, one in each element, with a last dimension of this size. 0: it lies there as values. */
unsigned ckpt_own_item_bytes(enum tensor_type type);
/* A copy of checkpoint.folder, whose one tensor only holds a place. */
bool ckpt_is_folder(const struct ckpt_manifest *m);
/* Letters, digits and "._-", no dot first, and none of the checkpoint's own names. */
bool ckpt_file_name_is_safe(const char *name);
struct ckpt_own {
    struct ckpt_meta meta;
    /* Of each: name, kind, type, alias, and dims as the script has them, zeros too. */
    const struct tensor_desc *tensor;
    uint32_t tensor_count;
    const char *const *file; /* in DIR already; NAME.age is listed as NAME */
    uint32_t file_count;
    /* At most BLOCK_ELEMS elements of a tensor, as fp32 or as their bytes; not 0: it failed. */
    int (*read)(void *arg, uint32_t tensor, uint64_t first, uint64_t count, void *out);
    void *arg;
};
/* Writes the parts, syncs and hashes the files, and publishes. */
int ckpt_own_write(const struct fs *fs, const char *dir, const struct ckpt_own *own,
                   struct err *err);
/* The same in three stages, for several writers that see one folder. All writers end a stage before
 * any begins the next, because an encrypted file gets another name when it is hashed. */
enum ckpt_stage {
    CKPT_STAGE_PARTS,   /* writes and verifies this writer's parts */
    CKPT_STAGE_FILES,   /* syncs and hashes own->file, which lists this writer's files */
    CKPT_STAGE_PUBLISH, /* one writer, with the results of all, and own->file_count for all files */
};
struct ckpt_share {
    enum ckpt_stage stage;
    uint32_t writer, writer_count;
    /* The results: CKPT_PARTS_MAX parts, without names, then the files. */
    struct ckpt_file *member;
};
int ckpt_own_write_share(const struct fs *fs, const char *dir, const struct ckpt_own *own,
                         const struct ckpt_share *share, struct err *err);

/* ---- reading ---- */
/* manifest only; ERR_NOT_FOUND without one */
int ckpt_open(const struct fs *fs, const char *dir, struct ckpt_manifest *out, struct err *err);
/* Verifies size and SHA-256 of every part and file; ERR_CORRUPT names a damaged or missing one. */
int ckpt_verify(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                struct err *err);
/* Only whether each of them is there, of the size that the manifest says: milliseconds for a
 * checkpoint of any size. */
int ckpt_present(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                 struct err *err);
/* The same as ckpt_verify for model.h5, byte for byte, which a resume does not read. */
int ckpt_verify_model(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                      struct err *err);
/* Reads blocks (any subset, ascending) into the given pointers, from whichever parts hold them;
 * verifies each part it opens first. slots may be NULL. */
int ckpt_read_blocks(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                     uint32_t block_count, const uint32_t *block, float *const *weights,
                     float *const *slots, struct err *err);

/* A run that began with `--from` has a copy of that checkpoint in RUN/from, and RUN/from.json says
 * so. Its servers load the copy as the checkpoint of step 0 and generation 0. */
#define CKPT_FROM_DIR "from"
#define CKPT_FROM_RECORD "from.json"
/* Whether a model can take those weights. ERR_USAGE names a tensor that differs. */
int ckpt_weights_fit(const struct layout *from, const struct layout *to, struct err *err);
/* Fills blocks [first, first + count) of the layout `to` with the weights of the same names. */
int ckpt_read_weights(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                      const struct layout *to, uint32_t first, uint32_t count,
                      float *const *weights, struct err *err);

/* Block by block, in any order: memory does not grow with the model. Of a checkpoint that
 * ckpt_verify has passed; the manifest must outlive the reader. All parts are open from the
 * beginning, so a run may remove the checkpoint meanwhile. */
struct ckpt_reader;
int ckpt_reader_open(const char *dir, const struct ckpt_manifest *m, struct ckpt_reader **out,
                     struct err *err);
/* out: the block's elements, at most BLOCK_ELEMS */
int ckpt_reader_block(struct ckpt_reader *r, uint32_t block, float *out, struct err *err);
/* Any elements of a tensor of an own-loop run, in the form that ckpt_own.read gave them. */
int ckpt_reader_own(struct ckpt_reader *r, uint32_t tensor, uint64_t first, uint64_t count,
                    void *out, struct err *err);
/* Copies stored floats of any checkpoint. Column 0 has a tensor's values, and column 1 + k the
 * optimizer's slot k. Only parameters have slots. */
int ckpt_reader_column(struct ckpt_reader *r, uint32_t tensor, uint32_t column, uint64_t first,
                       uint64_t count, float *out, struct err *err);
void ckpt_reader_close(struct ckpt_reader *r);

/* ---- encryption. All functions above write and read with the keys of crypt_keys_find(dir).
 * ckpt_verify and ckpt_present need none. ---- */
/* Where DIR has that one of the parts, and then the files. */
int ckpt_stored_path(const char *dir, const struct ckpt_manifest *m, uint32_t index,
                     char out[PATH_MAX], struct err *err);
/* Whether an entry of a folder is the file of the manifest with that name and hash, encrypted. */
bool ckpt_is_encrypted_as(const char *entry, const char *name, const uint8_t *sha256);
/* ERR_DENIED: an undamaged file needs another key. It reports no damage. */
int ckpt_check_key(const char *dir, const struct ckpt_manifest *m, const struct crypt_keys *keys,
                   struct err *err);
/* After ckpt_verify: decrypts each encrypted file, and compares it with the manifest. */
int ckpt_verify_plain(const char *dir, const struct ckpt_manifest *m, const struct crypt_keys *keys,
                      struct err *err);
/* Replaces a plain or encrypted part or file. The checkpoint is valid at every moment. */
int ckpt_file_encrypt(const struct crypt_keys *keys, const char *path, struct err *err);
/* The same by a hard link, if `path` was one file with `done`, which that call has replaced. */
bool ckpt_file_relink(const char *done, const char *path);

/* ---- averages ---- */
#define CKPT_SOURCES_MAX 32
struct ckpt_source {
    const char *dir; /* that ckpt_verify has passed */
    const struct ckpt_manifest *manifest;
    double weight; /* greater than 0; the sum need not be 1 */
};
struct ckpt_merged {
    uint32_t averaged, copied;          /* tensors; copied: integers that differ, from the first */
    char first_copied[TENSOR_NAME_MAX]; /* "": none */
    /* of the weight matrices of each source with those of the first; NAN: there are none */
    double cosine[CKPT_SOURCES_MAX];
};
/* Writes the weighted mean as a checkpoint with `meta`, block by block. ERR_USAGE names a tensor
 * that cannot be averaged. */
int ckpt_merge(const struct fs *fs, const char *dir, const struct ckpt_source *source,
               unsigned count, const struct ckpt_meta *meta, struct ckpt_merged *out,
               struct err *err);

/* ---- folders: ROOT/<site>/step-NNNNNNNN/ ---- */
/* All checkpoints under every site's folder of root (published ones, and leftovers with
 * published=false), newest first; of more than `max` the newest. A site's folder that cannot be
 * looked into is an error, but *count is of all others then. */
int ckpt_list(const char *root, struct ckpt_found *out, uint32_t max, uint32_t *count,
              struct err *err);
/* Those of one step. */
int ckpt_list_step(const char *root, uint64_t step, struct ckpt_found *out, uint32_t max,
                   uint32_t *count, struct err *err);
/* The newest that verifies, at any site, and that `is_void` does not take out (NULL: those that a
 * newer generation's checkpoints show to be void); each damaged one passed over is reported through
 * `damaged` (a line each, may be NULL). */
int ckpt_newest(const struct fs *fs, const char *root, struct ckpt_found *out,
                struct ckpt_manifest *manifest,
                bool (*is_void)(void *arg, const struct ckpt_found *found),
                void (*damaged)(void *arg, const char *text), void *arg, struct err *err);
/* As ckpt_newest, of those that are present: which one a resume will look at first. */
int ckpt_newest_present(const struct fs *fs, const char *root, struct ckpt_found *out,
                        struct ckpt_manifest *manifest,
                        bool (*is_void)(void *arg, const struct ckpt_found *found),
                        void (*damaged)(void *arg, const char *text), void *arg, struct err *err);
/* Removes all but the newest published checkpoints of one site's folder, and leftovers of older
 * steps; never the last one. Void ones, that a newer generation went back below, do not count: they
 * stay until that generation has a checkpoint of their step. */
int ckpt_prune(const struct fs *fs, const char *site_dir, struct ckpt_keep keep, struct err *err);
/* Copies a verified checkpoint folder to another site's folder, resumably, by hash; publishes
 * last. */
int ckpt_copy(const struct fs *fs, const char *from_dir, const char *to_dir, struct err *err);

/* ---- members.c ---- */
/* Parts, then files. hashed_name false: as earlier releases named a part. */
struct ckpt_file ckpt_member(const struct ckpt_manifest *m, uint32_t index, bool hashed_name);
/* When the manifest was written; 0: there is none. */
uint64_t ckpt_written_ns(const char *dir);
/* ckpt_prune leaves a folder that has this file. */
#define CKPT_KEPT_NAME "kept"
bool ckpt_is_kept(const char *dir);
int ckpt_set_kept(const char *dir, bool kept, struct err *err);
/* The mark of `viaduct apply`, which Viaduct may remove. ckpt_set_kept makes it a person's. */
int ckpt_keep_for_apply(const char *dir, struct err *err);
bool ckpt_is_kept_for_apply(const char *dir);

/* ---- a checkpoint that comes from another machine, piece by piece ---- */
#define CKPT_MANIFEST_NAME "manifest.json"
#define CKPT_MANIFEST_BYTES_MAX ((size_t)64 << 20)
/* Reads at most *size_bytes of a file of that checkpoint, fewer at its end. The manifest of an
 * encrypted one is followed by a NUL, and a line with tag and size for each part and file. */
int ckpt_read_piece(const char *site_dir, uint64_t step, const char *name, uint64_t offset_bytes,
                    void *out, size_t *size_bytes, struct err *err);
/* It is collected in a hidden folder of site_dir, where a later attempt finds what has come. */
struct ckpt_incoming;
/* The last checkpoint of an own-loop run. spare_bytes: of the disk must stay free. */
struct ckpt_wanted {
    const char *job_id;
    uint32_t generation;
    uint64_t step, spare_bytes;
};
/* ERR_CORRUPT: the manifest is damaged, or of another checkpoint. ERR_IO: there is no room. */
int ckpt_incoming_open(const char *site_dir, const struct ckpt_wanted *wanted, const void *manifest,
                       size_t size, struct ckpt_incoming **out, struct err *err);
/* Parts, then files. False: there are not so many. *have_bytes: of it have come. */
bool ckpt_incoming_file(const struct ckpt_incoming *in, uint32_t index, struct ckpt_file *out,
                        uint64_t *have_bytes);
int ckpt_incoming_write(struct ckpt_incoming *in, const char *name, uint64_t offset_bytes,
                        const void *data, size_t size, struct err *err);
/* Syncs, verifies and publishes, in place of another checkpoint of its step. After ERR_CORRUPT,
 * what had come is gone. */
int ckpt_incoming_publish(struct ckpt_incoming *in, struct err *err);
void ckpt_incoming_close(struct ckpt_incoming *in); /* NULL is none */

/* SHA-256 of tensors of one kind: fp32 little-endian, sorted bytewise by name, raw data
 * concatenated; of tied weights only the tensor, not its other names. */
void weights_sha256(const struct layout *l, const float *arena, enum tensor_kind kind,
                    char out[SHA256_HEX]);

#endif
