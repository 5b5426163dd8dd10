/* Reading copies: verification in the store, and downloads. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "ckpt/backup/pool.h"
#include "lib/base/base.h"
#include "lib/base/files/trees.h"

static int check_state(const char *address, const struct backup_copy *copy, struct err *err)
{
    if (copy->state == BACKUP_VERIFIED)
        return 0;
    return err_set(err, ERR_CORRUPT, "%s %s", address,
                   copy->state == BACKUP_DAMAGED
                       ? "is damaged: its files have changed since the upload"
                       : "is an unfinished upload");
}

int backup_manifest(const char *root, const struct backup_copy *copy, struct ckpt_manifest *out,
                    struct err *err)
{
    char address[PATH_MAX];
    uint8_t digest[SHA256_BYTES];
    void *text;
    size_t size;
    TRY(check_state(backup_address(root, copy, "", address), copy, err));
    TRY(store_read(backup_address(root, copy, CKPT_MANIFEST_NAME, address), CKPT_MANIFEST_BYTES_MAX,
                   &text, &size, err));
    sha256_of(text, size, digest);
    int rc = memcmp(digest, copy->id.manifest, BACKUP_HASH_BYTES) == 0
                 ? ckpt_manifest_decode(text, size, out, err)
                 : err_set(err, ERR_CORRUPT, "%s is damaged", address);
    free(text);
    return rc;
}

int backup_verify(const char *root, const struct backup_copy *copy, struct err *err)
{
    char address[PATH_MAX];
    struct ckpt_manifest m;
    struct backup_copy expected = *copy;
    TRY(backup_manifest(root, copy, &m, err));
    int rc = contents_expect(&m, &expected, err);
    ckpt_manifest_fini(&m);
    backup_address(root, copy, "", address);
    if (rc < 0)
        return err_wrap(err, "%s", address);
    TRY(store_verify(address, &expected.files, err));
    return pool_verify(root, copy, err);
}

static int check_one_run(const char *address, const struct backup_catalog *c, struct err *err)
{
    char branch[64];
    bool finished = false;
    for (uint32_t i = 0; i < c->count; i++)
        finished |= c->copy[i].state != BACKUP_UNFINISHED;
    if (!finished)
        return err_set(err, ERR_NOT_FOUND, "%s contains no finished copy of a checkpoint", address);
    if (strcmp(c->copy[0].job, c->copy[c->count - 1].job) == 0)
        return 0;
    catalog_branch_name(c->copy, branch);
    return err_set(err, ERR_CONFLICT,
                   "%s has checkpoints of several runs. Name one, such as %s/%s; `viaduct ckpt ls` "
                   "shows all",
                   address, c->root, branch);
}

int backup_list_run(const char *address, struct backup_catalog *out, struct err *err)
{
    TRY(backup_list(address, out, err));
    int rc = check_one_run(address, out, err);
    if (rc < 0)
        backup_catalog_fini(out);
    return rc;
}

static int complete_download(const char *root, const struct backup_copy *copy, const char *dir,
                             struct err *err)
{
    struct ckpt_manifest m;
    struct store_file small[] = {{.name = CKPT_MANIFEST_NAME}, {.name = MODEL_NAME}};
    const uint8_t *const wanted[] = {copy->id.manifest, copy->id.model};
    TRY(store_files_hash(dir, &(struct store_files){small, 2, 2}, err));
    for (unsigned i = 0; i < ARRAY_LEN(small); i++)
        if (memcmp(small[i].sha256, wanted[i], BACKUP_HASH_BYTES) != 0)
            return err_set(err, ERR_CORRUPT, "%s is damaged", small[i].name);
    if (copy->is_pooled)
        TRY(pool_fetch(root, copy, dir, err));
    TRY(ckpt_open(&fs_real, dir, &m, err));
    int rc = ckpt_verify(&fs_real, dir, &m, err);
    ckpt_manifest_fini(&m);
    return rc;
}

int backup_fetch(const char *root, const struct backup_copy *copy, const char *dir, struct err *err)
{
    char address[PATH_MAX];
    TRY(check_state(backup_address(root, copy, "", address), copy, err));
    int rc = ERR_CORRUPT;
    /* A fault of one read must not send the run back to an older copy. */
    for (unsigned tries = 0; tries < 2 && rc == ERR_CORRUPT; tries++) {
        rc = store_get(address, dir, &copy->files, err);
        if (rc == 0 && complete_download(root, copy, dir, err) < 0)
            rc = err_wrap(err, "%s", address);
        if (rc < 0)
            tree_remove(dir);
    }
    return rc;
}

int backup_fetch_newest(const struct backup_catalog *c, const char *dir, struct err *err)
{
    for (uint32_t i = 0; i < c->count; i++) {
        if (c->copy[i].state == BACKUP_UNFINISHED)
            continue;
        int rc = backup_fetch(c->root, &c->copy[i], dir, err);
        if (rc == 0)
            backup_warn_of_rollback(c, i);
        if (rc == 0 && !c->is_part)
            backup_warn_of_missing_sites(c, i, dir);
        if (rc != ERR_CORRUPT || c->count == 1)
            return rc < 0 ? rc : (int)i;
        (void)fprintf(stderr, "viaduct: warning: skipped: %s\n", err->text);
    }
    return err_set(err, ERR_CORRUPT, "all these copies in %s are damaged", c->root);
}

int backup_keep(const char *root, const struct backup_copy *copy, bool keep, struct err *err)
{
    char address[PATH_MAX];
    if (!keep)
        return store_delete(backup_address(root, copy, CKPT_KEPT_NAME, address), err);
    TRY(check_state(backup_address(root, copy, "", address), copy, err));
    TRY(send_mark(root, copy, CKPT_KEPT_NAME, err));
    return backup_verify(root, copy, err); /* after the mark, because a run may be pruning */
}
