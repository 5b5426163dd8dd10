/* A folder as a lock of a database, in addition to SQLite's own locks, for mounts where those fail
 * or may hold on one host only. It has the name that SQLite's unix-dotfile uses, PATH.lock. The
 * holder touches it, so a folder that stays unchanged belongs to a dead process, and is removed. */
#ifndef VIADUCT_EXPORT_REGISTRY_LOCK_H
#define VIADUCT_EXPORT_REGISTRY_LOCK_H

#include <stdint.h>

struct registry_lock;
struct sqlite3;

/* Call it before the first statement. abandoned_ms: how long a folder may stay unchanged. */
struct registry_lock *registry_lock_add(struct sqlite3 *db, const char *path,
                                        uint64_t abandoned_ms);
/* Call it after sqlite3_close. Takes NULL. */
void registry_lock_free(struct registry_lock *l);

#endif
