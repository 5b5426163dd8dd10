/* The files of a copy, in a store or in a folder. */
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "export/registry/file_list.h"
#include "export/registry/registry_copies.h"

int copy_list(const char *copy, struct store_files *out, struct err *err)
{
    if (store_is_address(copy))
        return store_list(copy, out, err);
    if (access(copy, F_OK) < 0) /* a disk that is not mounted must not be made again */
        return err_set(err, ERR_TEMPORARY, "cannot open the folder: %s", errno_text(errno));
    return store_files_of(copy, out, err);
}

int copy_read(const char *copy, const char *name, void **out, size_t *size_bytes, struct err *err)
{
    char path[PATH_MAX];
    TRY(path_in(copy, name, path, err));
    return store_is_address(copy)
               ? store_read(path, HISTORY_BYTES_MAX, out, size_bytes, err)
               : fs_read_file(&fs_real, path, HISTORY_BYTES_MAX, out, size_bytes, err);
}

static int make_parent(const char *top, const char *file, struct err *err)
{
    char dir[PATH_MAX];
    snprintf(dir, sizeof dir, "%.*s", (int)(strrchr(file, '/') - file), file);
    TRY(registry_mkdirs(top, dir, err));
    for (; strlen(dir) > strlen(top); *strrchr(dir, '/') = '\0')
        TRY(fs_fsync_parent(&fs_real, dir, err));
    return 0;
}

int copy_write(const char *copy, const char *name, const struct page *text, struct err *err)
{
    char path[PATH_MAX];
    TRY(path_in(copy, name, path, err));
    if (store_is_address(copy))
        return store_write(path, text->at, text->used, err);
    TRY(make_parent(copy, path, err));
    TRY(fs_publish_file(&fs_real, path, text->at, text->used, err));
    registry_inherit(copy, path);
    return 0;
}

int copy_delete(const char *copy, const char *name, struct err *err)
{
    char path[PATH_MAX];
    TRY(path_in(copy, name, path, err));
    if (store_is_address(copy))
        return store_delete(path, err);
    return unlink(path) == 0 || errno == ENOENT ? 0
                                                : err_errno(err, errno, "cannot remove %s", path);
}

/* Creates the folders of the files. Samples are only for those who may write `top`. */
static int make_folders(const char *top, const char *dir, const struct store_files *files,
                        struct err *err)
{
    char path[PATH_MAX];
    for (uint32_t i = 0; i < files->count; i++) {
        TRY(path_in(dir, files->file[i].name, path, err));
        TRY(make_parent(top, path, err));
    }
    TRY(path_in(dir, VERSION_EVALUATION, path, err));
    if (chmod(path, S_IRWXU) == 0)
        registry_inherit(top, path);
    return 0;
}

static int copy_files(const char *top, const char *from, const char *to,
                      const struct store_files *files, struct err *err)
{
    char source[PATH_MAX], target[PATH_MAX], temporary[PATH_MAX + 32];
    uint32_t own;
    random_bytes(&own, sizeof own);
    snprintf(temporary, sizeof temporary, "%s/incoming-%08x", top, own);
    if (mkdir(temporary, S_IRWXU) < 0)
        return err_errno(err, errno, "cannot write into %s", top);
    size_t folder_end = strlen(temporary);
    snprintf(temporary + folder_end, sizeof temporary - folder_end, "/file");
    int rc = 0;
    for (uint32_t i = 0; i < files->count && rc == 0; i++) {
        if (path_in(from, files->file[i].name, source, err) < 0 ||
            path_in(to, files->file[i].name, target, err) < 0 ||
            file_copy(source, temporary, err) < 0)
            rc = err->code;
        else if (rename(temporary, target) < 0)
            rc = err_errno(err, errno, "cannot create %s", target);
        else if ((rc = fs_fsync_parent(&fs_real, target, err)) == 0)
            registry_inherit(top, target);
    }
    unlink(temporary);
    temporary[folder_end] = '\0';
    rmdir(temporary);
    return rc;
}

int copy_send(const char *copy, const char *folder, const char *dir,
              const struct store_files *files, struct err *err)
{
    char there[PATH_MAX];
    TRY(path_in(copy, folder, there, err));
    if (store_is_address(copy))
        return store_send(dir, there, files, err);
    TRY(make_folders(copy, there, files, err));
    return copy_files(copy, dir, there, files, err);
}

int copy_get(const char *copy, const char *folder, const char *dir, const struct store_files *files,
             struct err *err)
{
    char there[PATH_MAX], path[PATH_MAX];
    TRY(path_in(copy, folder, there, err));
    TRY(make_folders(dir, dir, files, err));
    if (!store_is_address(copy))
        return copy_files(dir, there, dir, files, err);
    TRY(store_get(there, dir, files, err));
    for (uint32_t i = 0; i < files->count; i++) { /* rclone does not sync */
        TRY(path_in(dir, files->file[i].name, path, err));
        registry_inherit(dir, path);
        int fd = open(path, O_RDONLY | O_CLOEXEC), failure = fd < 0 || fsync(fd) < 0 ? errno : 0;
        if (fd >= 0)
            close(fd);
        TRY(failure ? err_errno(err, failure, "cannot write %s", path)
                    : fs_fsync_parent(&fs_real, path, err));
    }
    return 0;
}

int copy_verify(const char *copy, const char *folder, const struct store_files *files,
                struct err *err)
{
    char there[PATH_MAX], path[PATH_MAX], have[SHA256_HEX], want[SHA256_HEX];
    int64_t bytes;
    TRY(path_in(copy, folder, there, err));
    if (store_is_address(copy))
        return store_verify(there, files, err);
    for (uint32_t i = 0; i < files->count; i++) {
        TRY(path_in(there, files->file[i].name, path, err));
        TRY(file_sha256(path, have, &bytes, err));
        hex_of(files->file[i].sha256, SHA256_BYTES, want);
        if (strcmp(have, want) != 0)
            return err_set(err, ERR_CORRUPT, "%s is damaged", path);
    }
    return 0;
}
