/* What a file system can do, tried by doing it: before a run begins, in each folder that it will
 * write to. What may be missing has a way around in the code that needs it; what may not is an
 * error here. */
#ifndef VIADUCT_BASE_FSPROBE_H
#define VIADUCT_BASE_FSPROBE_H

#include <stdint.h>
#include "lib/base/err.h"

/* "nfs", "lustre", "exfat", ... of the file system that has this path; out >= 24 bytes. */
const char *fs_type_name(const char *path, char out[24]);
/* Whether other hosts may write to the file system that has this path. */
bool fs_is_networked(const char *path);
/* Whether a host may then have old names and sizes in its cache. magic: f_type of statfs. */
bool fs_type_caches_names(uint32_t magic);

#define FS_PROBE_PREFIX ".probe-" /* of the files that it makes for a moment */
/* Creates, syncs, replaces and removes files in DIR. The error names DIR, the file system, what it
 * lacks and the remedy. */
int fs_probe(const char *dir, struct err *err);

/* ERR_IO: this host would read old versions of the files that others write below PATH, as with
 * NFS's option nocto. PATH need not exist yet. */
int fs_check_shared(const char *path, struct err *err);
/* The same by the options of a mount, as /proc/self/mountinfo lists them. */
bool fs_options_keep_old_files(const char *options);

/* Whether other hosts may not see a lock on this file, as with NFS's option nolock. */
bool fs_locks_are_local(int fd);
/* The same by the options of a mount, as /proc/self/mountinfo lists them. */
bool fs_options_keep_locks_local(const char *options);
/* Whether POSIX locks work beside the file PATH, on this host. Never tried on PATH itself: to
 * close a file gives back the process's locks on it. */
bool fs_probe_locks(const char *path);
/* Whether they and shared memory do, for all hosts that see PATH: what SQLite's WAL needs. */
bool fs_probe_wal(const char *path);

/* Whether the exclusive flock that this process has on PATH keeps others out: some mounts grant
 * every lock. */
bool fs_lock_excludes(const char *path);

/* Closes a folder to others. *open_to_others (may be NULL): the file system has no modes, and shows
 * it to them; who made the folder warns. */
int fs_make_private(const char *dir, bool *open_to_others, struct err *err);

#endif
