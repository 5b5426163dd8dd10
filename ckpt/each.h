/* Work on all files of a checkpoint. One core hashes about 1 GB/s, and they may have terabytes. */
#ifndef VIADUCT_CKPT_EACH_H
#define VIADUCT_CKPT_EACH_H

#include "lib/base/err.h"
#include "lib/base/files/fs.h"

/* 1 for little work, and for any file system but the real one. */
unsigned ckpt_threads_for(const struct fs *fs, uint64_t size_bytes);

/* Calls work for 0 to count - 1, in so many threads. Returns the error of the lowest that failed;
 * higher ones may be left out then. */
typedef int ckpt_work(const void *arg, uint32_t index, struct err *err);
int ckpt_each(uint32_t count, unsigned threads, ckpt_work *work, const void *arg, struct err *err);

#endif
