/* A folder as a lock of a database, in addition to SQLite's own locks, for mounts where those fail
 * or may hold on one host only. It has the name that SQLite's unix-dotfile uses, PATH.lock. The
 * holder renews it, so a folder that stays unchanged belongs to a dead process, and is removed. */
#ifndef VIADUCT_EXPORT_REGISTRY_LOCK_H
#define VIADUCT_EXPORT_REGISTRY_LOCK_H

#include <stdint.h>

struct registry_lock;
struct sqlite3;

/* Does what sqlite3_open_v2 does, with its result. abandoned_ms: how long a folder may stay
 * unchanged. The caller frees both *db and *out, also after a failure. */
int registry_lock_open(const char *path, struct sqlite3 **db, int flags, const char *vfs,
                       uint64_t abandoned_ms, struct registry_lock **out);
/* Releases and frees the lock. Call it after sqlite3_close. Takes NULL. */
void registry_lock_free(struct registry_lock *l);

#endif
