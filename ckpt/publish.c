/* Publication: a checkpoint exists from the moment at which manifest.json has its name. That name
 * is given once: a writer that was paused for hours must not replace what others have published
 * since.
 *
 * link(2) does that. Where a file system has no hard links, renameat2(RENAME_NOREPLACE) does. Where
 * it has neither (FUSE, some network file systems), a folder is the arbiter, because rename(2)
 * never replaces a folder that has files in it:
 *
 *     manifest.json.tmp-ID/{manifest.json, taken}   written and synced
 *       -> rename to manifest.taken/                one writer succeeds, once and for all
 * manifest.taken/manifest.json -> manifest.json
 *
 * The last rename moves the winner's bytes whoever does it, so every writer may complete it.
 * `taken` stays and keeps the folder full. */
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "ckpt/files.h"
#include "ckpt/h5.h"

#define TAKEN "manifest.taken"

static void path_of(char out[PATH_MAX], const char *dir, const char *folder, const char *name)
{
    if (snprintf(out, PATH_MAX, "%s/%s%s", dir, folder, name) >= PATH_MAX)
        out[0] = '\0'; /* ckpt_path has checked a longer one */
}

int ckpt_withdraw(const struct fs *fs, const char *dir)
{
    static const char *const names[] = {"/manifest.json", "/taken"};
    char path[PATH_MAX];
    path_of(path, dir, "", "manifest.json");
    int rc = fs->unlink(fs->state, path);
    for (unsigned i = 0; i < ARRAY_LEN(names); i++) {
        path_of(path, dir, TAKEN, names[i]);
        fs->unlink(fs->state, path);
    }
    path_of(path, dir, TAKEN, "");
    fs->rmdir(fs->state, path);
    return rc;
}

static bool exists(const struct fs *fs, const char *path)
{
    return fs->size(fs->state, path) >= 0;
}

/* Fills the folder that competes for the name: `made` has the manifest's text. 0 or -errno. */
static int fill_folder(const struct fs *fs, const char *folder, const char *made)
{
    char path[PATH_MAX];
    struct err none = ERR_INIT;
    int rc = fs->mkdir(fs->state, folder, 0755);
    if (rc < 0)
        return rc;
    path_of(path, folder, "", "manifest.json");
    rc = fs->rename(fs->state, made, path);
    if (rc < 0)
        return rc;
    path_of(path, folder, "", "taken");
    int fd = fs->open(fs->state, path, O_WRONLY | O_CREAT, 0644);
    if (fd < 0)
        return fd;
    fs->close(fs->state, fd);
    return fs_fsync_dir(fs, folder, &none) < 0 ? -EIO : 0;
}

static void remove_folder(const struct fs *fs, const char *folder)
{
    static const char *const names[] = {"manifest.json", "taken"};
    char path[PATH_MAX];
    for (unsigned i = 0; i < ARRAY_LEN(names); i++) {
        path_of(path, folder, "", names[i]);
        fs->unlink(fs->state, path);
    }
    fs->rmdir(fs->state, folder);
}

/* 0 when the name is this writer's, -EEXIST when it is another's, or another -errno. */
static int take_by_folder(const struct fs *fs, const char *dir, const char *made, const char *path)
{
    char folder[PATH_MAX], taken[PATH_MAX], winner[PATH_MAX];
    if (exists(fs, path))
        return -EEXIST;
    snprintf(folder, sizeof folder, "%.*s.d", PATH_MAX - 4, made);
    path_of(taken, dir, TAKEN, "");
    path_of(winner, dir, TAKEN, "/manifest.json");
    int rc = fill_folder(fs, folder, made);
    if (rc == 0)
        rc = fs->rename(fs->state, folder, taken);
    if (rc < 0)
        remove_folder(fs, folder);
    if (rc < 0 && !exists(fs, taken))
        return rc;
    int moved = fs->rename(fs->state, winner, path); /* this writer's, or of one that died here */
    if (moved < 0 && moved != -ENOENT)
        return moved;
    return rc == 0 ? 0 : exists(fs, path) ? -EEXIST : -ESTALE;
}

static int take_name(const struct fs *fs, const char *dir, const char *made, const char *path)
{
    int rc = fs->link(fs->state, made, path);
    if (rc == 0 || rc == -EEXIST)
        return rc;
    int moved = fs->rename_new(fs->state, made, path);
    return moved < 0 && fs_is_lacking(-moved) ? take_by_folder(fs, dir, made, path) : moved;
}

/* The folder's own name is durable, too, and before the manifest makes a checkpoint of it. */
static int sync_folder(const struct fs *fs, const char *dir, struct err *err)
{
    TRY(fs_fsync_dir(fs, dir, err));
    return fs_fsync_parent(fs, dir, err);
}

/* Another manifest has the name: the same bytes are no conflict. */
static int compare(const struct fs *fs, const char *dir, const char *path, const char *text,
                   size_t size, struct err *err)
{
    void *there;
    size_t there_size;
    TRY(fs_read_file(fs, path, MANIFEST_FILE_MAX, &there, &there_size, err));
    bool same = there_size == size && memcmp(there, text, size) == 0;
    free(there);
    return same ? fs_fsync_dir(fs, dir, err)
                : err_set(err, ERR_CONFLICT,
                          "%s already has a different checkpoint of this step; keeping that one",
                          dir);
}

static int publish_manifest(const struct fs *fs, const char *dir, const char *text, size_t size,
                            struct err *err)
{
    char path[PATH_MAX], temporary[PATH_MAX], name[48];
    uint32_t id;
    random_bytes(&id, sizeof id);
    snprintf(name, sizeof name, "manifest.json.tmp-%08x", id);
    TRY(ckpt_path(dir, "manifest.json", path, err));
    TRY(ckpt_path(dir, name, temporary, err));
    TRY(fs_write_file(fs, temporary, text, size, err));
    /* the parts' names are durable before the manifest names them */
    int rc = sync_folder(fs, dir, err);
    int taken = rc == 0 ? take_name(fs, dir, temporary, path) : 0;
    if (taken == -ESTALE) { /* the folder of a manifest that was withdrawn */
        ckpt_withdraw(fs, dir);
        rc = fs_write_file(fs, temporary, text, size, err);
        taken = rc == 0 ? take_name(fs, dir, temporary, path) : 0;
    }
    fs->unlink(fs->state, temporary);
    if (rc < 0)
        return rc;
    if (taken == -EEXIST)
        return compare(fs, dir, path, text, size, err);
    if (taken < 0)
        return err_errno(err, -taken, "cannot publish %s", path);
    return fs_fsync_dir(fs, dir, err);
}

/* model.h5 as a manifest wants it, which names the parts as DIR has them. */
static int write_model(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                       struct err *err)
{
    char path[PATH_MAX];
    bool plain[CKPT_PARTS_MAX] = {false};
    void *image;
    size_t size;
    for (uint32_t p = 0; p < m->part_count; p++)
        TRY(ckpt_part_path(fs, dir, m, p, path, &plain[p], err));
    TRY(ckpt_path(dir, "model.h5", path, err));
    TRY(h5_model_image(m, plain, &image, &size, err));
    int rc = fs_publish_file(fs, path, image, size, err);
    free(image);
    return rc;
}

/* Another history has the manifest, and this writer has replaced its model.h5. */
static void give_model_back(const struct fs *fs, const char *dir)
{
    struct ckpt_manifest there;
    struct err none = ERR_INIT;
    if (ckpt_open(fs, dir, &there, &none) < 0)
        return;
    write_model(fs, dir, &there, &none); /* if this fails, `ckpt verify` names model.h5 */
    ckpt_manifest_fini(&there);
}

static int publish(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                   struct err *err)
{
    char *text;
    size_t size;
    TRY(write_model(fs, dir, m, err));
    TRY(ckpt_manifest_encode(m, &text, &size, err));
    int rc = publish_manifest(fs, dir, text, size, err);
    free(text);
    if (rc == ERR_CONFLICT)
        give_model_back(fs, dir);
    return rc;
}

int ckpt_publish(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                 struct err *err)
{
    TRY(ckpt_verify(fs, dir, m, err));
    return publish(fs, dir, m, err);
}

int ckpt_publish_verified(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                          struct err *err)
{
    TRY(ckpt_present(fs, dir, m, err));
    return publish(fs, dir, m, err);
}
