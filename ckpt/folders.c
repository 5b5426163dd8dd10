/* Checkpoint folders: ROOT/<site>/step-NNNNNNNN/. */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "ckpt/files.h"
#include "ckpt/stream.h"

#define FOUND_MAX 4096

static bool step_of(const char *name, uint64_t *step)
{
    char *end;
    if (strncmp(name, "step-", 5) != 0 || strlen(name) < 6)
        return false;
    *step = strtoull(name + 5, &end, 10);
    return *end == '\0';
}

struct list {
    struct ckpt_found *out;
    uint32_t max, *count;
    const uint64_t *only; /* of one step; NULL: all */
    /* the first folder that cannot be looked into; code 0: none */
    struct err unreadable;
};

/* When there is no more room, the oldest makes some. NULL: this one is older. */
static struct ckpt_found *room_for(struct list *l, uint64_t step)
{
    struct ckpt_found *oldest = l->out;
    if (*l->count < l->max)
        return &l->out[(*l->count)++];
    for (uint32_t i = 1; i < l->max; i++)
        if (l->out[i].step < oldest->step)
            oldest = &l->out[i];
    return oldest->step < step ? oldest : NULL;
}

static void list_site(const char *dir, const char *site, struct list *l)
{
    DIR *d = opendir(dir);
    if (!d && errno != ENOTDIR && l->unreadable.code == 0)
        err_errno(&l->unreadable, errno, "cannot look for checkpoints in %s", dir);
    if (!d)
        return;
    for (struct dirent *e; (e = readdir(d));) {
        struct ckpt_found f = {0}, *at;
        struct err none = ERR_INIT;
        if (!step_of(e->d_name, &f.step) || (l->only && f.step != *l->only) ||
            snprintf(f.dir, sizeof f.dir, "%s/%s", dir, e->d_name) >= (int)sizeof f.dir)
            continue;
        at = room_for(l, f.step);
        if (!at)
            continue;
        snprintf(f.site, sizeof f.site, "%.63s", site);
        struct ckpt_manifest m;
        char path[1100];
        snprintf(path, sizeof path, "%s/manifest.json", f.dir);
        int64_t size = fs_real.size(fs_real.state, path);
        /* a damaged manifest is still there: opening it names the damage */
        f.published = size != -ENOENT && size != -ENOTDIR;
        if (f.published && ckpt_open(&fs_real, f.dir, &m, &none) == 0) {
            f.generation = m.meta.generation;
            f.sequence = m.meta.sequence;
            f.site_index = m.meta.site_index;
            ckpt_manifest_fini(&m);
        } else {
            f.damaged = f.published;
        }
        *at = f;
    }
    closedir(d);
}

static int list_all(const char *root, struct list *l, struct err *err)
{
    DIR *d = opendir(root);
    if (!d)
        return err_errno(err, errno, "cannot list checkpoints in %s", root);
    *l->count = 0;
    for (struct dirent *e; (e = readdir(d));) {
        char dir[1024];
        if (e->d_name[0] != '.' &&
            snprintf(dir, sizeof dir, "%s/%s", root, e->d_name) < (int)sizeof dir)
            list_site(dir, e->d_name, l);
    }
    closedir(d);
    ckpt_sort(l->out, *l->count);
    return 0;
}

int ckpt_list(const char *root, struct ckpt_found *out, uint32_t max, uint32_t *count,
              struct err *err)
{
    struct list l = {.out = out, .max = max, .count = count};
    TRY(list_all(root, &l, err));
    return l.unreadable.code ? *err = l.unreadable, err->code : 0;
}

int ckpt_list_step(const char *root, uint64_t step, struct ckpt_found *out, uint32_t max,
                   uint32_t *count, struct err *err)
{
    struct list l = {.out = out, .max = max, .count = count, .only = &step};
    TRY(list_all(root, &l, err));
    return l.unreadable.code ? *err = l.unreadable, err->code : 0;
}

/* which checkpoint is looked for, and who is told what is passed over */
struct wanted {
    int (*check)(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                 struct err *err);
    bool (*is_void)(void *arg, const struct ckpt_found *found);
    void (*damaged)(void *arg, const char *text);
    void *arg;
};

static int newest(const struct fs *fs, const char *root, const struct wanted *w,
                  struct ckpt_found *out, struct ckpt_manifest *manifest, struct err *err)
{
    uint32_t count;
    struct ckpt_found *all = calloc(FOUND_MAX, sizeof *all);
    if (!all)
        return err_set(err, ERR_NO_MEMORY, "no memory to list checkpoints");
    struct list l = {.out = all, .max = FOUND_MAX, .count = &count};
    int rc = list_all(root, &l, err);
    bool found = false;
    if (rc == 0 && l.unreadable.code && w->damaged)
        w->damaged(w->arg, l.unreadable.text);
    for (uint32_t i = 0; rc == 0 && i < count && !found; i++) {
        struct err why = ERR_INIT;
        struct ckpt_manifest m;
        if (!all[i].published)
            continue;
        int opened = ckpt_open(fs, all[i].dir, &m, &why);
        /* a damaged manifest does not tell its generation, so it cannot be void */
        if (opened == 0 &&
            (w->is_void ? w->is_void(w->arg, &all[i]) : ckpt_superseded(&all[i], all, count))) {
            ckpt_manifest_fini(&m);
            continue;
        }
        if (opened == 0 && w->check(fs, all[i].dir, &m, &why) == 0) {
            *out = all[i];
            *manifest = m;
            found = true;
        } else {
            if (opened == 0)
                ckpt_manifest_fini(&m);
            if (w->damaged)
                w->damaged(w->arg, why.text);
        }
    }
    free(all);
    if (rc < 0)
        return rc;
    return found ? 0 : err_set(err, ERR_NOT_FOUND, "%s contains no valid checkpoint", root);
}

int ckpt_newest(const struct fs *fs, const char *root, struct ckpt_found *out,
                struct ckpt_manifest *manifest,
                bool (*is_void)(void *arg, const struct ckpt_found *found),
                void (*damaged)(void *arg, const char *text), void *arg, struct err *err)
{
    return newest(fs, root, &(struct wanted){ckpt_verify, is_void, damaged, arg}, out, manifest,
                  err);
}

int ckpt_newest_present(const struct fs *fs, const char *root, struct ckpt_found *out,
                        struct ckpt_manifest *manifest,
                        bool (*is_void)(void *arg, const struct ckpt_found *found),
                        void (*damaged)(void *arg, const char *text), void *arg, struct err *err)
{
    return newest(fs, root, &(struct wanted){ckpt_present, is_void, damaged, arg}, out, manifest,
                  err);
}

/* Files, and folders that a publication left, with the files in them. Links are not followed. */
static void remove_entry(const struct fs *fs, const char *path)
{
    char below[PATH_MAX];
    int fd = fs->unlink(fs->state, path) == 0
                 ? -1
                 : open(path, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
    DIR *d = fd >= 0 ? fdopendir(fd) : NULL;
    if (!d)
        return;
    for (struct dirent *e; (e = readdir(d));)
        if (snprintf(below, sizeof below, "%s/%s", path, e->d_name) < (int)sizeof below)
            fs->unlink(fs->state, below);
    closedir(d);
    fs->rmdir(fs->state, path);
}

int ckpt_remove_folder(const struct fs *fs, const char *dir, struct err *err)
{
    char path[PATH_MAX];
    /* first: without its manifest the folder is no checkpoint any more */
    ckpt_withdraw(fs, dir);
    DIR *d = opendir(dir);
    if (!d)
        return err_errno(err, errno, "cannot open %s", dir);
    for (struct dirent *e; (e = readdir(d));)
        if (strcmp(e->d_name, ".") != 0 && strcmp(e->d_name, "..") != 0 &&
            snprintf(path, sizeof path, "%s/%s", dir, e->d_name) < (int)sizeof path)
            remove_entry(fs, path);
    closedir(d);
    int rc = fs->rmdir(fs->state, dir);
    return rc < 0 && rc != -ENOENT ? err_errno(err, -rc, "cannot remove %s", dir) : 0;
}

/* Also of a part that is still being written. 0: the folder has none. */
static uint32_t newest_part_generation(const char *dir)
{
    uint32_t newest = 0;
    DIR *d = opendir(dir);
    if (!d)
        return 0;
    for (struct dirent *e; (e = readdir(d));) {
        uint32_t generation = part_generation(e->d_name);
        newest = generation > newest ? generation : newest;
    }
    closedir(d);
    return newest;
}

int ckpt_prune(const struct fs *fs, const char *site_dir, struct ckpt_keep keep, struct err *err)
{
    uint32_t count = 0;
    struct ckpt_found *all = calloc(FOUND_MAX, sizeof *all);
    if (!all)
        return err_set(err, ERR_NO_MEMORY, "no memory to list checkpoints");
    struct list l = {.out = all, .max = FOUND_MAX, .count = &count};
    list_site(site_dir, "", &l);
    for (uint32_t i = 0; i < count; i++)
        all[i].part_generation = newest_part_generation(all[i].dir);
    ckpt_sort(all, count);
    uint32_t doomed = ckpt_to_prune(all, count, keep);
    int rc = 0;
    for (uint32_t i = 0; i < doomed && rc == 0; i++)
        rc = ckpt_is_kept(all[i].dir) ? 0 : ckpt_remove_folder(fs, all[i].dir, err);
    free(all);
    return rc;
}

/* `from` becomes the file that `want` describes. kind: "part" or "file". */
static int copy_checked(const struct fs *fs, const char *from, const char *to_dir,
                        const struct ckpt_file *want, const char *kind, struct err *err)
{
    char to[PATH_MAX];
    uint64_t size;
    uint8_t digest[SHA256_BYTES];
    struct stream *copy;
    struct crypt_keys keys;
    TRY(crypt_keys_find(to_dir, &keys, err));
    /* A folder with a key gets all files under that key. Elsewhere ciphertext stays as it is. */
    bool opens = crypt_is_name(from) && keys.encrypts, keeps = crypt_is_name(from) && !opens;
    TRY(ckpt_path(to_dir, keeps ? strrchr(from, '/') + 1 : want->name, to, err));
    TRY(stream_create(fs, &keys, to_dir, want->name, &copy, err));
    int rc = opens ? crypt_file_pour(&keys, from, stream_put, copy, err)
                   : stream_read(fs, from, copy, &size, digest, err);
    if (rc == 0)
        rc = stream_finish(copy, &size, digest, err);
    if (rc == 0 &&
        (keeps ? !crypt_has_tag(from, NULL, digest)
               : size != want->size_bytes || memcmp(digest, want->sha256, sizeof digest) != 0))
        rc = err_set(err, ERR_CORRUPT, "%s %s of the checkpoint is damaged", kind, from);
    if (rc == 0)
        return stream_publish(copy, to, err);
    stream_drop(copy);
    return rc;
}

static int copy_part(const struct fs *fs, const char *from_dir, const char *to_dir,
                     const struct ckpt_manifest *m, uint32_t p, struct err *err)
{
    const struct ckpt_part *part = &m->part[p];
    struct ckpt_file want = {.size_bytes = part->size_bytes};
    char path[PATH_MAX];
    struct err none = ERR_INIT;
    bool plain;
    /* what is there already and verifies is not fetched again */
    if (ckpt_part_check(fs, to_dir, m, p, path, &none) == 0)
        return 0;
    TRY(ckpt_part_path(fs, from_dir, m, p, path, &plain, err));
    part_name(m->meta.generation, m->meta.step, part->index, part->sha256, want.name);
    memcpy(want.sha256, part->sha256, sizeof want.sha256);
    return copy_checked(fs, path, to_dir, &want, "part", err);
}

/* A file's name has no hash in it, so it must not replace that of another published checkpoint. */
static int copy_file(const struct fs *fs, const char *from_dir, const char *to_dir,
                     const struct ckpt_file *f, struct err *err)
{
    char from[PATH_MAX];
    struct err none = ERR_INIT;
    struct ckpt_manifest there;
    if (ckpt_file_check(fs, to_dir, f, true, &none) == 0)
        return 0;
    bool taken = false;
    if (ckpt_open(fs, to_dir, &there, &none) == 0) {
        for (uint32_t i = 0; i < there.file_count; i++)
            taken = taken || (strcmp(there.file[i].name, f->name) == 0 &&
                              memcmp(there.file[i].sha256, f->sha256, sizeof f->sha256) != 0);
        ckpt_manifest_fini(&there);
    }
    if (taken)
        return err_set(err, ERR_CONFLICT,
                       "%s already has a different checkpoint of this step; keeping that one",
                       to_dir);
    TRY(ckpt_path(from_dir, f->name, from, err));
    stored_find(fs, from, f->sha256);
    return copy_checked(fs, from, to_dir, f, "file", err);
}

int ckpt_copy(const struct fs *fs, const char *from_dir, const char *to_dir, struct err *err)
{
    struct ckpt_manifest m;
    TRY(ckpt_open(fs, from_dir, &m, err));
    int rc = fs_mkdirs(fs, to_dir, err);
    for (uint32_t p = 0; p < m.part_count && rc == 0; p++)
        rc = copy_part(fs, from_dir, to_dir, &m, p, err);
    for (uint32_t f = 0; f < m.file_count && rc == 0; f++)
        rc = copy_file(fs, from_dir, to_dir, &m.file[f], err);
    if (rc == 0)
        rc = ckpt_publish(fs, to_dir, &m, err);
    ckpt_manifest_fini(&m);
    return rc;
}
