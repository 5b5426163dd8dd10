/* The operations on a store, as calls of rclone. */
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/store/private.h"

#define LIST_MAX_BYTES ((size_t)32 << 20)
/* rclone takes an ETag for an MD5, which it is not in a bucket with KMS. We read back instead. */
#define NO_MD5 "--ignore-checksum"

int store_list(const char *address, struct store_files *out, struct err *err)
{
    char remote[REMOTE_BYTES];
    *out = (struct store_files){0};
    TRY(store_remote(address, remote, err));
    struct rclone_call call = {address, "list",
                               .argv = {"lsf", "-R", "--files-only", "--format=sp", remote},
                               .output_max_bytes = LIST_MAX_BYTES};
    int rc = rclone_run(&call, err);
    if (rc == 0)
        rc = store_files_parse(call.output, out, err);
    free(call.output);
    return rc == ERR_NOT_FOUND ? 0 : rc;
}

int store_check_exists(const char *address, struct err *err)
{
    char remote[REMOTE_BYTES];
    TRY(store_remote(address, remote, err));
    return rclone_run(&(struct rclone_call){address, "list", .argv = {"lsf", remote}}, err);
}

static int cat(const char *address, const char *option, size_t max_bytes, void **out,
               size_t *size_bytes, struct err *err)
{
    char remote[REMOTE_BYTES];
    TRY(store_remote(address, remote, err));
    struct rclone_call call = {address, "read", .argv = {"cat", remote, option},
                               .output_max_bytes = max_bytes};
    TRY(rclone_run(&call, err));
    if (!call.output_bytes) { /* to rclone, a missing object is an empty folder */
        free(call.output);
        return err_set(err, ERR_NOT_FOUND, "%s does not exist", address);
    }
    *out = call.output;
    *size_bytes = call.output_bytes;
    return 0;
}

int store_read(const char *address, size_t max_bytes, void **out, size_t *size_bytes,
               struct err *err)
{
    return cat(address, NULL, max_bytes, out, size_bytes, err);
}

int store_read_head(const char *address, size_t max_bytes, void **out, size_t *size_bytes,
                    struct err *err)
{
    char option[40];
    (void)snprintf(option, sizeof option, "--head=%zu", max_bytes);
    return cat(address, option, max_bytes, out, size_bytes, err);
}

int store_write(const char *address, const void *data, size_t size_bytes, struct err *err)
{
    char remote[REMOTE_BYTES];
    void *back = NULL;
    size_t back_bytes = 0;
    TRY(store_remote(address, remote, err));
    struct rclone_call call = {address,
                               "write",
                               .argv = {"rcat", remote, NO_MD5},
                               .input = data,
                               .input_bytes = size_bytes,
                               .moved_bytes = size_bytes};
    TRY(rclone_run(&call, err));
    TRY(store_read(address, size_bytes, &back, &back_bytes, err));
    bool same = back && back_bytes == size_bytes && memcmp(back, data, size_bytes) == 0;
    free(back);
    return same ? 0 : err_set(err, ERR_CORRUPT, "%s differs from what was written", address);
}

int store_touch(const char *address, struct err *err)
{
    char remote[REMOTE_BYTES];
    TRY(store_remote(address, remote, err));
    struct rclone_call call = {address, "write", .argv = {"rcat", remote, NO_MD5}};
    return rclone_run(&call, err);
}

/* Runs a call that has --files-from-raw=- on these files. */
static int run_on(struct rclone_call *call, const struct store_files *files, struct err *err)
{
    char *names = malloc((size_t)files->count * STORE_NAME_BYTES + 1);
    if (!names)
        return err_set(err, ERR_NO_MEMORY, "no memory for a list of files");
    for (uint32_t i = 0; i < files->count; i++) {
        call->input_bytes += (size_t)snprintf(names + call->input_bytes, STORE_NAME_BYTES + 1,
                                              "%s\n", files->file[i].name);
        call->moved_bytes += files->file[i].size_bytes;
    }
    call->input = names;
    call->moved_files = files->count;
    int rc = rclone_run(call, err);
    free(names);
    return rc;
}

int store_read_all(const char *address, const struct store_files *files, size_t max_bytes,
                   char **out, size_t *size_bytes, struct err *err)
{
    char remote[REMOTE_BYTES];
    *out = NULL;
    if (!files->count)
        return 0;
    TRY(store_remote(address, remote, err));
    struct rclone_call call = {address, "read",
                               .argv = {"cat", "--files-from-raw=-", "--no-traverse", remote},
                               .output_max_bytes = max_bytes};
    TRY(run_on(&call, files, err));
    *out = call.output;
    *size_bytes = call.output_bytes;
    return 0;
}

/* Copies files up or down, without rclone's pass for MD5: a comparison of SHA-256 follows. */
static int copy(const char *dir, const char *address, bool up, const struct store_files *files,
                struct err *err)
{
    char remote[REMOTE_BYTES], local[PATH_MAX];
    TRY(store_remote(address, remote, err));
    if (!realpath(dir, local)) /* rclone takes a relative path with a colon for a remote */
        return err_errno(err, errno, "cannot open %s", dir);
    struct rclone_call call = {address, up ? "upload to" : "download",
                               .argv = {"copy", "--files-from-raw=-", "--no-check-dest", NO_MD5,
                                        "--copy-links", up ? local : remote, up ? remote : local}};
    return files->count ? run_on(&call, files, err) : 0;
}

int store_send(const char *dir, const char *address, const struct store_files *files,
               struct err *err)
{
    return copy(dir, address, true, files, err);
}

int store_verify(const char *address, const struct store_files *files, struct err *err)
{
    char remote[REMOTE_BYTES];
    struct store_files read = {0};
    TRY(store_remote(address, remote, err));
    if (!files->count)
        return 0;
    struct rclone_call call = {
        address, "verify",
        .argv = {"hashsum", "sha256", "--download", "--files-from-raw=-", remote},
        .output_max_bytes = LIST_MAX_BYTES};
    int rc = run_on(&call, files, err);
    if (rc == 0)
        rc = store_hashes_parse(call.output, &read, err);
    free(call.output);
    for (uint32_t i = 0; rc == 0 && i < files->count; i++) {
        const struct store_file *want = &files->file[i], *is = store_files_find(&read, want->name);
        if (!is || memcmp(is->sha256, want->sha256, SHA256_BYTES - want->unknown_bytes) != 0)
            rc = err_set(err, ERR_CORRUPT, "%s/%s is %s", address, want->name,
                         is ? "damaged" : "missing");
    }
    store_files_fini(&read);
    return rc;
}

static int get(const char *address, const char *dir, const struct store_files *files,
               struct err *err)
{
    char path[PATH_MAX + STORE_NAME_BYTES];
    if (!files->count)
        return err_set(err, ERR_NOT_FOUND, "%s does not exist", address);
    TRY(fs_mkdirs(&fs_real, dir, err));
    TRY(copy(dir, address, false, files, err));
    for (uint32_t i = 0; i < files->count; i++) {
        const struct store_file *f = &files->file[i];
        (void)snprintf(path, sizeof path, "%s/%s", dir, f->name);
        if (fs_real.size(fs_real.state, path) != (int64_t)f->size_bytes)
            return err_set(err, ERR_CORRUPT, "%s/%s is missing or has another size", address,
                           f->name);
    }
    return 0;
}

int store_get(const char *address, const char *dir, const struct store_files *files,
              struct err *err)
{
    struct store_files all = {0};
    if (!files)
        TRY(store_list(address, &all, err));
    int rc = get(address, dir, files ? files : &all, err);
    store_files_fini(&all);
    return rc;
}

int store_delete(const char *address, struct err *err)
{
    char remote[REMOTE_BYTES];
    TRY(store_remote(address, remote, err));
    struct rclone_call call = {address, "delete", .argv = {"delete", remote}};
    int rc = rclone_run(&call, err);
    return rc == ERR_NOT_FOUND ? 0 : rc;
}

int store_delete_files(const char *address, const struct store_files *files, struct err *err)
{
    char remote[REMOTE_BYTES];
    TRY(store_remote(address, remote, err));
    struct rclone_call call = {address, "delete in",
                               .argv = {"delete", "--files-from-raw=-", remote}};
    int rc = files->count ? run_on(&call, files, err) : 0;
    return rc == ERR_NOT_FOUND ? 0 : rc;
}
