/* A checkpoint of an own-loop run on its way from one machine to another. Only the manifest says
 * which files come, and model.h5 is written anew, so the sender chooses no path. */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/size_text.h"
#include "ckpt/files.h"

#define HIDDEN ".incoming-"
#define MARK_BYTES 8 /* of the manifest's hash, in the name of the folder */

#define LINE_BYTES (CRYPT_TAG_BYTES + 21) /* a tag or blanks, 20 digits, the end of the line */

struct ckpt_incoming {
    struct ckpt_manifest manifest;
    char *lines; /* NULL: no file is encrypted */
    char dir[PATH_MAX], final[PATH_MAX];
};

static int step_path(const char *site_dir, uint64_t step, char out[PATH_MAX], struct err *err)
{
    char name[32];
    snprintf(name, sizeof name, "step-%08llu", (unsigned long long)step);
    return ckpt_path(site_dir, name, out, err);
}

static int list_stored(const char *dir, const struct ckpt_manifest *m, char *lines, struct err *err)
{
    char path[PATH_MAX];
    for (uint32_t i = 0; i < m->part_count + m->file_count; i++) {
        TRY(ckpt_stored_path(dir, m, i, path, err));
        int64_t size = fs_real.size(fs_real.state, path);
        snprintf(lines + ((size_t)i * LINE_BYTES), LINE_BYTES + 1, "%*.*s%020llu\n",
                 CRYPT_TAG_BYTES, CRYPT_TAG_BYTES,
                 crypt_is_name(path) ? path + strlen(path) - CRYPT_TAG_BYTES : "",
                 (unsigned long long)MAX(size, (int64_t)0));
    }
    return 0;
}

/* Adds what follows the manifest, from offset_bytes after its end, to the *have bytes in out. */
static int read_lines(const char *dir, uint64_t offset_bytes, char *out, size_t *have, size_t room,
                      struct err *err)
{
    struct ckpt_manifest m;
    TRY(ckpt_open(&fs_real, dir, &m, err));
    size_t size = 1 + ((size_t)(m.part_count + m.file_count) * LINE_BYTES);
    char *all = calloc(1, size + 1);
    int rc = all ? list_stored(dir, &m, all + 1, err)
                 : err_set(err, ERR_NO_MEMORY, "no memory to list %s", dir);
    if (all && rc == 0 && offset_bytes < size) {
        size_t n = MIN(size - offset_bytes, room - *have);
        memcpy(out + *have, all + offset_bytes, n);
        *have += n;
    }
    free(all);
    ckpt_manifest_fini(&m);
    return rc;
}

int ckpt_read_piece(const char *site_dir, uint64_t step, const char *name, uint64_t offset_bytes,
                    void *out, size_t *size_bytes, struct err *err)
{
    char dir[PATH_MAX], path[PATH_MAX];
    if (strchr(name, '/') || name[0] == '.' || offset_bytes > INT64_MAX / 2)
        return err_set(err, ERR_USAGE, "a checkpoint has no such piece of '%.80s'", name);
    TRY(step_path(site_dir, step, dir, err));
    TRY(ckpt_path(dir, name, path, err));
    int fd = fs_real.open(fs_real.state, path, O_RDONLY, 0);
    ssize_t got = fd < 0 ? fd : 1;
    size_t have = 0;
    while (got > 0 && have < *size_bytes) {
        got = fs_real.pread(fs_real.state, fd, (char *)out + have, *size_bytes - have,
                            (off_t)(offset_bytes + have));
        have += got > 0 ? (size_t)got : 0;
    }
    if (fd >= 0)
        fs_real.close(fs_real.state, fd);
    if (got == 0 && strcmp(name, CKPT_MANIFEST_NAME) == 0 && crypt_folder_is_encrypted(dir))
        TRY(read_lines(dir, offset_bytes + have - (uint64_t)fs_real.size(fs_real.state, path), out,
                       &have, *size_bytes, err));
    *size_bytes = have;
    return got < 0 ? err_errno(err, (int)-got, "cannot read %s", path) : 0;
}

/* What has come of other checkpoints is of no use any more. */
static void remove_others(const char *site_dir, const char *own)
{
    char path[PATH_MAX];
    struct err ignored = ERR_INIT;
    DIR *d = opendir(site_dir);
    for (struct dirent *e; d && (e = readdir(d));)
        if (strncmp(e->d_name, HIDDEN, strlen(HIDDEN)) == 0 && strcmp(e->d_name, own) != 0 &&
            ckpt_path(site_dir, e->d_name, path, &ignored) == 0)
            (void)ckpt_remove_folder(&fs_real, path, &ignored);
    if (d)
        closedir(d);
}

static int make_folder(struct ckpt_incoming *in, const char *site_dir, const void *manifest,
                       size_t size, struct err *err)
{
    char name[sizeof HIDDEN + (2 * (size_t)MARK_BYTES)] = HIDDEN;
    uint8_t digest[SHA256_BYTES];
    sha256_of(manifest, size, digest);
    hex_of(digest, MARK_BYTES, name + strlen(HIDDEN));
    TRY(ckpt_path(site_dir, name, in->dir, err));
    TRY(step_path(site_dir, in->manifest.meta.step, in->final, err));
    remove_others(site_dir, name);
    return fs_mkdirs(&fs_real, in->dir, err);
}

/* An earlier checkpoint of the same step, such as one that a user has copied there, may have the
 * weights of one site in the middle of a round. */
static bool is_wanted(const struct ckpt_meta *m, const struct ckpt_wanted *wanted)
{
    bool last = m->script_json && m->sequence % 2 == 1;
    return last && m->step == wanted->step && m->generation == wanted->generation &&
           strcmp(m->job_id, wanted->job_id) == 0;
}

static int check_room(const struct ckpt_incoming *in, uint64_t spare_bytes, struct err *err)
{
    struct statvfs disk;
    struct ckpt_file file;
    uint64_t have_bytes = 0, need_bytes = spare_bytes;
    if (statvfs(in->dir, &disk) < 0 || disk.f_blocks == 0) /* some file systems do not say */
        return 0;
    for (uint32_t i = 0; ckpt_incoming_file(in, i, &file, &have_bytes); i++)
        need_bytes += MIN(file.size_bytes - have_bytes, UINT64_MAX - need_bytes);
    uint64_t free_bytes = (uint64_t)disk.f_bavail * disk.f_frsize;
    if (need_bytes <= free_bytes)
        return 0;
    return err_set(err, ERR_IO, "%.300s needs %s of its disk, and %s are free", in->final,
                   SIZE_TEXT(need_bytes), SIZE_TEXT(free_bytes));
}

/* rest: what follows the manifest. A sender chooses only hex digits of a name. */
static int take_lines(struct ckpt_incoming *in, const char *site_dir, const char *rest, size_t size,
                      struct err *err)
{
    struct crypt_keys keys;
    struct ckpt_file file;
    uint64_t have_bytes;
    size_t count = (size_t)in->manifest.part_count + in->manifest.file_count;
    in->lines = size ? strndup(rest + 1, size - 1) : NULL;
    if (size && (!in->lines || strlen(in->lines) != count * LINE_BYTES))
        return err_set(err, ERR_CORRUPT, "its list of encrypted files does not fit its manifest");
    TRY(crypt_keys_find(site_dir, &keys, err));
    for (uint32_t i = 0; keys.encrypts && ckpt_incoming_file(in, i, &file, &have_bytes); i++)
        if (!crypt_has_tag(file.name, NULL, NULL))
            return err_set(err, ERR_CORRUPT, "%s is missing, or is not encrypted", file.name);
    return 0;
}

int ckpt_incoming_open(const char *site_dir, const struct ckpt_wanted *wanted, const void *manifest,
                       size_t size, struct ckpt_incoming **out, struct err *err)
{
    struct ckpt_incoming *in = calloc(1, sizeof *in);
    if (!in)
        return err_set(err, ERR_NO_MEMORY, "no memory for a checkpoint");
    size_t text_bytes = size ? strnlen(manifest, size) : 0;
    if (ckpt_manifest_decode(manifest, text_bytes, &in->manifest, err) < 0) {
        free(in);
        return err->code = ERR_CORRUPT;
    }
    int rc = is_wanted(&in->manifest.meta, wanted)
                 ? make_folder(in, site_dir, manifest, size, err)
                 : err_set(err, ERR_CORRUPT, "its manifest is of another checkpoint than the last");
    if (rc == 0)
        rc = take_lines(in, site_dir, (const char *)manifest + text_bytes, size - text_bytes, err);
    if (rc == 0)
        rc = check_room(in, wanted->spare_bytes, err);
    if (rc < 0)
        ckpt_incoming_close(in);
    else
        *out = in;
    return rc;
}

bool ckpt_incoming_file(const struct ckpt_incoming *in, uint32_t index, struct ckpt_file *out,
                        uint64_t *have_bytes)
{
    const struct ckpt_manifest *m = &in->manifest;
    char path[PATH_MAX];
    struct err ignored = ERR_INIT;
    if (index >= m->part_count + m->file_count)
        return false;
    if (index < m->part_count) {
        const struct ckpt_part *part = &m->part[index];
        *out = (struct ckpt_file){.size_bytes = part->size_bytes};
        part_name(m->meta.generation, m->meta.step, part->index, part->sha256, out->name);
    } else {
        *out = m->file[index - m->part_count];
    }
    const char *line = in->lines ? in->lines + ((size_t)index * LINE_BYTES) : "";
    struct ckpt_file tagged = {0};
    if (*line &&
        snprintf(tagged.name, sizeof tagged.name, "%s%.*s", out->name, CRYPT_TAG_BYTES, line) <
            (int)sizeof tagged.name &&
        crypt_has_tag(tagged.name, NULL, NULL)) {
        tagged.size_bytes = strtoull(line + CRYPT_TAG_BYTES, NULL, 10);
        *out = tagged;
    }
    int64_t there =
        ckpt_path(in->dir, out->name, path, &ignored) == 0 ? fs_real.size(fs_real.state, path) : 0;
    *have_bytes = MIN((uint64_t)MAX(there, (int64_t)0), out->size_bytes);
    return true;
}

/* sync: the file is made if it is missing, which an empty one is. */
static int write_file(const struct ckpt_incoming *in, const char *name, uint64_t offset_bytes,
                      const char *data, size_t size, bool sync, struct err *err)
{
    char path[PATH_MAX];
    TRY(ckpt_path(in->dir, name, path, err));
    int fd = fs_real.open(fs_real.state, path, O_WRONLY | O_CREAT, 0644), rc = MIN(fd, 0);
    for (size_t at = 0; rc == 0 && at < size;) {
        ssize_t put =
            fs_real.pwrite(fs_real.state, fd, data + at, size - at, (off_t)(offset_bytes + at));
        rc = put > 0 ? 0 : put < 0 ? (int)put : -ENOSPC;
        at += put > 0 ? (size_t)put : 0;
    }
    if (rc == 0 && sync)
        rc = fs_real.fsync(fs_real.state, fd);
    int closed = fd >= 0 ? fs_real.close(fs_real.state, fd) : 0;
    rc = rc < 0 ? rc : closed;
    return rc < 0 ? err_errno(err, -rc, "cannot write %s", path) : 0;
}

int ckpt_incoming_write(struct ckpt_incoming *in, const char *name, uint64_t offset_bytes,
                        const void *data, size_t size, struct err *err)
{
    return write_file(in, name, offset_bytes, data, size, false, err);
}

int ckpt_incoming_publish(struct ckpt_incoming *in, struct err *err)
{
    struct ckpt_file file;
    struct err ignored = ERR_INIT;
    uint64_t have_bytes = 0;
    for (uint32_t i = 0; ckpt_incoming_file(in, i, &file, &have_bytes); i++)
        TRY(write_file(in, file.name, 0, NULL, 0, true, err));
    int rc = ckpt_publish(&fs_real, in->dir, &in->manifest, err);
    if (rc == ERR_CORRUPT)
        (void)ckpt_remove_folder(&fs_real, in->dir, &ignored);
    TRY(rc);
    if (access(in->final, F_OK) == 0)
        TRY(ckpt_remove_folder(&fs_real, in->final, err));
    rc = fs_real.rename(fs_real.state, in->dir, in->final);
    if (rc < 0)
        return err_errno(err, -rc, "cannot move the checkpoint to %s", in->final);
    return fs_fsync_parent(&fs_real, in->final, err);
}

void ckpt_incoming_close(struct ckpt_incoming *in)
{
    if (!in)
        return;
    ckpt_manifest_fini(&in->manifest);
    free(in->lines);
    free(in);
}
