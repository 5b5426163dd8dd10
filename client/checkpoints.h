/* Checkpoints of own-loop runs for python/viaduct/common/native/hdf5.py, which is of the same
 * version. No part of the public interface. One thread at a time may write, adopt, read or
 * close. */
#ifndef VIADUCT_CLIENT_CHECKPOINTS_H
#define VIADUCT_CLIENT_CHECKPOINTS_H

#include "client/viaduct.h"

struct viaduct_ckpt_config {
    const char *run_dir; /* gives the job's id and the spec; NULL: there are none */
    const char *model_json, *script_json;
    uint64_t step, seed, sequence;
    uint32_t generation, pass, site_index;
    const struct viaduct_tensor *tensor; /* flags: VIADUCT_STATE or 0; type: enum tensor_type */
    const char *const *file;
    uint32_t tensor_count, file_count;
    /* as ckpt_own.read; arg is NULL */
    int (*read)(void *arg, uint32_t tensor, uint64_t first, uint64_t count, void *out);
};
VIADUCT_API int viaduct_ckpt_write(const char *dir, const struct viaduct_ckpt_config *config,
                                   struct viaduct_error *error);
/* One stage of one of several writers: see ckpt/ckpt.h. share NULL: as viaduct_ckpt_write. */
struct ckpt_share;
VIADUCT_API int viaduct_ckpt_write_share(const char *dir, const struct viaduct_ckpt_config *config,
                                         const struct ckpt_share *share,
                                         struct viaduct_error *error);
/* XXH3, by which ranks find the tensors that only one of them has to store. For any thread. */
VIADUCT_API uint64_t viaduct_ckpt_checksum(const void *data, uint64_t size_bytes, uint64_t seed);
/* Publishes a folder whose parts and files came from another site, if they match this manifest. */
VIADUCT_API int viaduct_ckpt_adopt(const char *dir, const char *manifest, uint64_t size_bytes,
                                   struct viaduct_error *error);
VIADUCT_API int viaduct_ckpt_prune(const char *site_dir, uint32_t keep,
                                   struct viaduct_error *error);

struct viaduct_ckpt;
/* Reads the manifest, and no other file. */
VIADUCT_API int viaduct_ckpt_open(const char *dir, struct viaduct_ckpt **out,
                                  struct viaduct_error *error);
/* The same, also for a checkpoint of a run with lanes. */
VIADUCT_API int viaduct_ckpt_open_any(const char *dir, struct viaduct_ckpt **out,
                                      struct viaduct_error *error);
VIADUCT_API const char *viaduct_ckpt_manifest(const struct viaduct_ckpt *c);
/* hashes false: only whether all files are there, with their sizes. */
VIADUCT_API int viaduct_ckpt_verify(const struct viaduct_ckpt *c, bool hashes,
                                    struct viaduct_error *error);
/* The first call opens all parts. */
VIADUCT_API int viaduct_ckpt_read(struct viaduct_ckpt *c, uint32_t tensor, uint64_t first,
                                  uint64_t count, void *out, struct viaduct_error *error);
/* As ckpt_reader_column. */
VIADUCT_API int viaduct_ckpt_read_column(struct viaduct_ckpt *c, uint32_t tensor, uint32_t column,
                                         uint64_t first, uint64_t count, float *out,
                                         struct viaduct_error *error);
VIADUCT_API void viaduct_ckpt_close(struct viaduct_ckpt *c);

#endif
