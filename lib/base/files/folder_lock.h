/* A short lock that holds for all hosts. flock may be missing, or hold on one host only. So the
 * lock is a folder, which counts as abandoned after a time without progress. Where flock works, it
 * protects a slow holder. */
#ifndef VIADUCT_BASE_FOLDER_LOCK_H
#define VIADUCT_BASE_FOLDER_LOCK_H

#include <stdint.h>
#include "lib/base/err.h"
#include "lib/base/files/held_folder.h"

struct folder_lock {
    int fd;              /* of `file`, open for writing */
    const char *file;    /* gets the flock */
    const char *folder;  /* exists while the lock is held */
    const char *written; /* a file whose growth shows that the holder makes progress */
    uint64_t wait_ms;    /* for the flock */
    bool in_loop;        /* the caller has an event loop to serve */
    struct held_folder held;
};

/* Takes the lock. Open the protected file only after this: NFS shows what other hosts wrote at an
 * open. ERR_TEMPORARY: another process holds the flock. */
int folder_lock_take(struct folder_lock *l, struct err *err);
/* Renews the lock; call it before each write. ERR_TEMPORARY: this process stalled, and lost it. */
int folder_lock_check(struct folder_lock *l, struct err *err);
/* Releases the lock. False: folder_lock_check found it lost; take it again and repeat the work. */
bool folder_lock_release(struct folder_lock *l);

/* Appends to a file that several hosts append to. With O_APPEND alone, NFS lets them overwrite
 * each other's lines. */
int folder_lock_append(const char *path, const char *line, struct err *err);

#endif
