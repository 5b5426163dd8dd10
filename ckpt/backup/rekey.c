/* Which key a stored copy has, and its replacement by a copy with another key. */
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "ckpt/backup/pool.h"
#include "lib/base/base.h"
#include "lib/base/rundir/leader.h"

#define HEAD_BYTES (CRYPT_HEADER_BYTES_MAX + (96 << 10)) /* includes the first chunk of age */

static int file_opens(const char *address, const struct crypt_keys *keys, struct err *err)
{
    char path[40];
    void *head;
    size_t size;
    TRY(store_read_head(address, HEAD_BYTES, &head, &size, err));
    int fd = memfd_create("head", MFD_CLOEXEC);
    int rc = fd < 0 ? err_errno(err, errno, "memfd_create") : crypt_sink_fd(&fd, head, size, err);
    free(head);
    (void)snprintf(path, sizeof path, "/proc/self/fd/%d", fd);
    if (rc == 0)
        rc = crypt_file_opens(keys, path, err);
    if (fd >= 0)
        close(fd);
    return rc == 0 || rc == ERR_DENIED ? rc == 0 : rc;
}

/* Tries each file, because a checkpoint has two keys after an interrupted `rekey`. */
int backup_opens(const char *root, const struct backup_copy *copy, const struct crypt_keys *keys,
                 struct err *err)
{
    char address[PATH_MAX];
    int rc = 1;
    for (uint32_t i = 0; rc == 1 && i < copy->files.count; i++)
        if (crypt_is_name(copy->files.file[i].name))
            rc = file_opens(backup_address(root, copy, copy->files.file[i].name, address), keys,
                            err);
    uint64_t opened = 0; /* one object speaks for the others that name its key */
    for (uint32_t i = 0; rc == 1 && i < copy->objects.count; i++) {
        const char *name = copy->objects.file[i].name;
        if (crypt_is_name(name) && (!opened || pool_key_id(name) != opened))
            rc = file_opens(pool_address(root, copy, name, address), keys, err);
        opened = pool_key_id(name) ? pool_key_id(name) : opened;
    }
    return rc;
}

/* Returns this site's twin from an interrupted attempt, or NULL. Another would prune its own. */
static const struct backup_copy *finished_twin(const struct backup_catalog *c,
                                               const struct backup_copy *old,
                                               const struct crypt_keys *keys)
{
    struct err ignored = ERR_INIT;
    struct crypt_keys first = *keys;
    first.count = 1;
    for (const struct backup_copy *t = c->copy; t < c->copy + c->count; t++)
        if (t != old && copy_is_twin(t, old) && strcmp(t->site, old->site) == 0 &&
            backup_is_encrypted(t) && backup_opens(c->root, t, &first, &ignored) == 1 &&
            backup_verify(c->root, t, &ignored) == 0)
            return t;
    return NULL;
}

static int encrypt_anew(void *keys, const char *path, struct err *err)
{
    return crypt_is_name(path) ? ckpt_file_encrypt(keys, path, err) : 0;
}

static int send_twin(const char *root, const struct backup_copy *old, const struct crypt_keys *keys,
                     const char *dir, struct backup_copy *twin, struct err *err)
{
    TRY(backup_fetch(root, old, dir, err));
    TRY(crypt_folder_walk(dir, encrypt_anew, (void *)keys, err));
    twin->files = twin->objects = (struct store_files){0};
    TRY(shelf_describe(dir, twin, err));
    int rc = copy_is_equal(twin, old)
                 ? err_set(err, ERR_TEMPORARY, "both copies would have one name; try again")
                 : send_copy(dir, root, twin, NULL, err);
    store_files_fini(&twin->files);
    return rc;
}

/* Checks that the store lists the twin as verified. A joined site that still uploads may have
 * pruned the twin before it had its mark. */
static int check_listed(const char *root, const struct backup_copy *twin, struct err *err)
{
    char address[PATH_MAX];
    struct backup_catalog c;
    TRY(backup_list(backup_address(root, twin, "", address), &c, err));
    bool listed = c.count == 1 && c.copy->state == BACKUP_VERIFIED;
    backup_catalog_fini(&c);
    return listed ? 0 : err_set(err, ERR_TEMPORARY, "the store does not list the new copy");
}

/* Refuses the copy of a later restore or takeover, whose run must keep the key of its backups. */
static int check_writer(const char *run_dir, const struct backup_copy *copy, struct err *err)
{
    struct takeover hub;
    struct promise site;
    TRY(takeover_read(run_dir, &hub, err));
    TRY(promise_read(run_dir, &site, err));
    uint64_t branch = backup_branch(run_dir);
    if (copy->branch > branch ||
        (!branch && copy->generation / LEADER_SPAN > MAX(hub.leader, site.leader)))
        return err_set(err, ERR_CONFLICT, "a later run directory wrote it; rekey that one");
    return 0;
}

int backup_rekey(const struct backup_catalog *c, uint32_t i, const struct crypt_keys *keys,
                 const char *run_dir, struct err *err)
{
    char path[PATH_MAX];
    const struct backup_copy *old = &c->copy[i];
    TRY(check_writer(run_dir, old, err));
    const struct backup_copy *finished = finished_twin(c, old, keys);
    struct backup_copy twin = finished ? *finished : *old;
    if (!finished) {
        struct backup_temporary folder;
        TRY(backup_temporary_open(&folder, run_dir, err));
        (void)snprintf(path, sizeof path, "%s/copy", folder.path);
        int rc = send_twin(c->root, old, keys, path, &twin, err);
        backup_temporary_close(&folder);
        TRY(rc);
    }
    if (old->kept)
        TRY(send_mark(c->root, &twin, CKPT_KEPT_NAME, err));
    TRY(check_listed(c->root, &twin, err));
    TRY(store_delete(backup_address(c->root, old, MARK_VERIFIED, path), err));
    return store_delete(backup_address(c->root, old, "", path), err);
}
