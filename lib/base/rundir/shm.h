/* Shared memory of runs on this host. The segments of a run are named /viaduct-JOB-... and outlive
 * the processes that made them, so each process that may need them holds a lock beside them. A
 * sweep removes the segments of runs whose lock is free: a lock also counts for processes in other
 * containers, whose numbers say nothing here. */
#ifndef VIADUCT_BASE_SHM_H
#define VIADUCT_BASE_SHM_H

#include <stddef.h>
#include <stdint.h>

#include "lib/base/err.h"

/* /dev/shm, or the folder in VIADUCT_SHM_DIR, which an agent sets where /dev/shm is missing or too
 * small for its site. */
const char *shm_dir(void);
/* free bytes; 0 also when nothing can be written there */
uint64_t shm_room(const char *dir);
int shm_file(const char *name, int flags); /* as shm_open */
void shm_remove(const char *name);         /* as shm_unlink */
/* These work in pieces, because a large file takes many seconds and is locked meanwhile. They call
 * `works` (or NULL) after each piece, and return 0 or an errno.
 * shm_reserve backs the first size_bytes with memory. It fails at once if the free space is too
 * small; after a later failure, its pieces stay. shm_shrink cuts the file to size_bytes. */
int shm_reserve(int fd, uint64_t size_bytes, void (*works)(void *arg), void *arg);
int shm_shrink(int fd, uint64_t size_bytes, void (*works)(void *arg), void *arg);

/* Where the processes of this one are to have their `need` bytes: /dev/shm when they fit, counting
 * what the run has there already; else `other`, a folder of the run, with a note of why. Sets
 * VIADUCT_SHM_DIR. ERR_NO_MEMORY: neither has room. note: "" or a line for a person. */
int shm_choose(const char *job, uint64_t need, const char *other, char note[400], struct err *err);

struct shm_hold {
    int lock, sockets;
}; /* descriptors; 0: none */
/* Says that this process belongs to the run, until shm_let_go or its end. sockets: the run's folder
 * of sockets. Where there is no /dev/shm nothing is held. */
struct shm_hold shm_hold(const char *job, const char *sockets);
/* Takes the locks again if their files were removed, as systemd does with all of a user's shared
 * memory at the logout. */
void shm_hold_on(struct shm_hold *h, const char *job, const char *sockets);
/* No sweep removes the run's segments within this time, also if nobody holds them. 0 ends that. */
void shm_keep(const struct shm_hold *h, uint32_t seconds);
void shm_let_go(struct shm_hold *h);
/* A site on this host follows a hub that has taken over. The mark goes with the segments. */
void shm_mark_taken_over(const char *job);
bool shm_is_taken_over(const char *job);
/* How the names of a site's lane snapshots begin; returns the length. */
#define SHM_NAME_BYTES 200
size_t shm_snapshot_prefix(char out[SHM_NAME_BYTES], const char *job, const char *site);
void shm_remove_snapshots(const char *job, const char *site);
/* Segments of this run: nobody else of it lives. */
void shm_remove_run(const char *job);
/* Segments and socket folders of all runs of this user that no process holds. */
void shm_sweep(void);

#endif
