/* The copies of a program's folder share their contents, as objects in a pool beside them.
 * docs/design/storage.md says why its writers need no lock.
 *
 * Rejected:
 * - The hash alone as an object's name. A late deletion could hit a new upload of that content.
 * - A pool for each site. Each site would upload each save.
 * - A copy inside the store. Not all stores can do it, and each copy would need the room of all
 *   saves.
 * - One pool for all branches. Nobody could delete an abandoned branch by its folder. */
#ifndef VIADUCT_BACKUP_POOL_H
#define VIADUCT_BACKUP_POOL_H

#include "ckpt/backup/private.h"

#define POOL_NAME "_contents"
#define POOL_LIST_PREFIX "contents-"
#define POOL_LIST POOL_LIST_PREFIX "1" /* with the version of the layout */

/* ---- pool_names.c ---- */
/* Writes an object's name: SHA256-UPLOAD, and for an encrypted local file also -KEY and its tag.
 * `upload` is random, so a name never returns after its deletion. key_id 0: unknown. */
void pool_name(const uint8_t *sha256, uint64_t upload, uint64_t key_id, const char *local,
               char out[STORE_NAME_BYTES]);
bool pool_begins_as_object(const char *name);
uint64_t pool_key_id(const char *name);
/* Writes the address of an object, or with name "" that of the pool. Returns out. */
const char *pool_address(const char *root, const struct backup_copy *copy, const char *name,
                         char out[PATH_MAX]);
/* Returns the part of `objects` whose plain bytes have that hash. */
struct store_files pool_with_content(const struct store_files *objects, const uint8_t *sha256);
/* Finds the copy's object with a local file's bytes, or its content under that key; or NULL. */
const struct store_file *pool_substitute(const struct backup_copy *copy, const uint8_t *sha256,
                                         const char *local, uint64_t key_id);
/* Returns the object's entry in copy->pools, or NULL. */
struct store_file *pool_listed(const struct backup_copy *copy, const struct store_file *object);
/* Whether a path of c->pools is of that run, and no list names it or is unreadable. */
bool pool_is_garbage(const struct backup_catalog *c, const char *job, const char *path);
char *pool_list_encode(const struct backup_copy *copy); /* malloc */
/* Finds the copy's list among others, and fills `objects` unless the list is damaged. A marked
 * copy counts as damaged until this has found it whole. */
void pool_list_decode(struct backup_copy *copy, const char *text, size_t size_bytes);
bool pool_lines_decode(const char *lines, struct store_files *out);

/* ---- pool.c ---- */
/* Completes a catalog after catalog_decode. */
int pool_read_lists(struct backup_catalog *c, const char *address, struct err *err);
/* Verifies a copy's objects. It reads those that no other copy of its catalog has verified. */
int pool_verify(const char *root, const struct backup_copy *copy, struct err *err);
/* Adds the objects to a downloaded folder, under the names in its manifest. */
int pool_fetch(const char *root, const struct backup_copy *copy, const char *dir, struct err *err);
bool pool_has_garbage(const struct backup_catalog *c, const char *job);

/* ---- pool_send.c ---- */
struct pool_upload {
    const char *dir, *root;
    const struct backup_copy *copy;
    bool is_pinned; /* `dir` is a private folder of hard links */
    /* If other machines upload the same contents: the run's directory. Else NULL. */
    const char *turns_of;
};
/* Writes the copy's list, and uploads and verifies the objects that no verified copy has.
 * *rest: the files for the copy's own folder; the caller frees them, also after an error. */
int pool_send(const struct pool_upload *u, struct store_files *rest, struct err *err);

#endif
