/* Between the files that replicate a registry. A copy is a store's address or a folder:
 *
 *   versions/MODEL/N-HASH/    the folder of a version, byte for byte
 *   history/SHA256.json       registry_history.h; written after the versions that it names
 *
 * A name never has two contents, so several registries write to one copy without a lock. */
#ifndef VIADUCT_EXPORT_REGISTRY_COPIES_H
#define VIADUCT_EXPORT_REGISTRY_COPIES_H

#include "export/registry/registry_history.h"
#include "lib/store/store.h"

/* ---- registry_place.c: as the functions of store.h, but `copy` may be a folder too ---- */
int copy_list(const char *copy, struct store_files *out, struct err *err);
int copy_read(const char *copy, const char *name, void **out, size_t *size_bytes, struct err *err);
int copy_write(const char *copy, const char *name, const struct page *text, struct err *err);
int copy_delete(const char *copy, const char *name, struct err *err);
/* Sends the files from `dir` to COPY/folder. */
int copy_send(const char *copy, const char *folder, const char *dir,
              const struct store_files *files, struct err *err);
int copy_get(const char *copy, const char *folder, const char *dir, const struct store_files *files,
             struct err *err);
int copy_verify(const char *copy, const char *folder, const struct store_files *files,
                struct err *err);

/* ---- registry_transfer.c. ERR_CORRUPT concerns only this version. ---- */
struct transfer {
    struct registry *r;
    const struct registry_copy *copy;
    struct store_files listed; /* all files of the copy */
    bool thorough;             /* reads what seems to be there, on both sides */
    unsigned sent, fetched;
};
/* These two fetch and send a version's files, unless the other side has them. is_new: the registry
 * has no such version yet; the copy's history has none. */
int transfer_fetch(struct transfer *t, const struct registry_version *v, bool is_new,
                   struct err *err);
int transfer_send(struct transfer *t, const struct registry_version *v, bool is_new,
                  struct err *err);

/* ---- registry_receive.c ---- */
/* Adds what it lacks of `theirs` to the registry's log, and moves the aliases. *out: its history
 * then; call history_fini in every case. *lines: of its log. */
int registry_receive(struct registry *r, const struct history *theirs, struct history *out,
                     int64_t *lines, struct err *err);

/* ---- registry_copies.c ---- */
/* Records the outcome of a sync. failure: NULL if the copy has these lines now. */
int registry_copy_record(struct registry *r, const struct registry_copy *c, int64_t lines,
                         const char *failure, struct err *err);

#endif
