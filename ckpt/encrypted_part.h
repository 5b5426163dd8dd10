/* Reads an encrypted part without a plain copy of it. For ckpt/ alone. */
#ifndef VIADUCT_CKPT_ENCRYPTED_PART_H
#define VIADUCT_CKPT_ENCRYPTED_PART_H

#include "ckpt/files.h"

struct encrypted_part;
/* Part p, which lies at `path`. ERR_DENIED: no key opens it. */
int encrypted_part_open(const struct fs *fs, const char *path, const struct ckpt_manifest *m,
                        uint32_t p, struct encrypted_part **out, struct err *err);
/* As ckpt_read_blocks, of the blocks that lie in this part. It takes one pass. */
int encrypted_part_fill(struct encrypted_part *e, uint32_t block_count, const uint32_t *block,
                        float *const *weights, float *const *slots, struct err *err);
/* Or one column of one block at a time, in any order. */
int encrypted_part_block(struct encrypted_part *e, uint32_t block, uint32_t column, float *out,
                         struct err *err);
void encrypted_part_rest(struct encrypted_part *e);  /* as crypt_reader_rest */
void encrypted_part_close(struct encrypted_part *e); /* NULL is none */

#endif
