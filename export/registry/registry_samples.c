/* Who may read a version's evaluation samples. They are the user's data, so they are not open to
 * all as the model is. Their readers are those of the source, and all who may promote. */
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "export/registry/file_list.h"
#include "export/parts.h"
#include "export/registry/registry_folder.h"

#define ABSENT ".no-samples"

/* Returns those of S_IRGRP for `group` and S_IROTH with which one can reach and read the file. */
static mode_t readers_of(const char *file, gid_t group)
{
    char path[PATH_MAX];
    struct stat st;
    mode_t readers = S_IRGRP | S_IROTH;
    if (!realpath(file, path))
        return 0;
    for (char *slash; (slash = strrchr(path, '/')); *slash = '\0') {
        if (stat(path, &st) < 0)
            return 0;
        mode_t may = S_ISDIR(st.st_mode) ? (st.st_mode & (S_IXGRP | S_IXOTH)) << 2 : st.st_mode;
        if (st.st_gid != group)
            may = may & S_IROTH ? S_IRGRP | S_IROTH : 0;
        readers &= may;
    }
    return readers;
}

/* Calls chmod, and accepts a refusal: on a file system such as exFAT, the mount decides. */
static int set_mode(const char *path, mode_t mode, struct err *err)
{
    return chmod(path, mode) == 0 || errno == EPERM || errno == ENOTSUP || errno == ENOSYS
               ? 0
               : err_errno(err, errno, "cannot set the permissions of %s", path);
}

int samples_copy(const char *root, const struct file_list *list, const char *from, const char *to,
                 struct err *err)
{
    char source[PATH_MAX], target[PATH_MAX];
    struct stat top, st;
    TRY(registry_mkdirs(root, to, err));
    if (stat(root, &top) < 0 || stat(to, &st) < 0)
        return err_errno(err, errno, "cannot read %s", to);
    TRY(set_mode(to, S_IRWXU | (st.st_mode & S_ISGID), err)); /* before it has any data */
    mode_t readers = S_IRGRP | S_IROTH;
    for (unsigned i = 0; i < list->count; i++) {
        TRY(path_in(from, list->file[i].name, source, err));
        readers &= readers_of(source, st.st_gid);
    }
    /* They compare each new version on these samples, and repair a damaged one. */
    mode_t writers = top.st_mode & (st.st_gid == top.st_gid ? S_IWGRP | S_IWOTH : S_IWOTH);
    readers |= writers << 1;
    for (unsigned i = 0; i < list->count; i++) {
        TRY(path_in(from, list->file[i].name, source, err));
        TRY(path_in(to, list->file[i].name, target, err));
        TRY(file_copy(source, target, err));
        registry_inherit(root, target);
        TRY(set_mode(target, S_IRUSR | S_IWUSR | readers, err));
    }
    TRY(set_mode(
        to, S_IRWXU | (st.st_mode & S_ISGID) | readers | readers >> 2 | (writers & S_IWGRP), err));
    TRY(fs_fsync_dir(&fs_real, to, err));
    return fs_fsync_parent(&fs_real, to, err);
}

int samples_keep(const char *root, const char *from, const char *to, bool *kept, struct err *err)
{
    char source[PATH_MAX], target[PATH_MAX];
    TRY(path_in(from, VERSION_EVALUATION, source, err));
    TRY(path_in(to, VERSION_EVALUATION, target, err));
    *kept = access(source, F_OK) == 0;
    if (!*kept)
        return 0;
    struct file_list *list = file_list_new();
    int rc = file_list_read(list, source, NULL, err);
    if (rc == 0)
        rc = samples_copy(root, list, source, target, err);
    free(list);
    return rc;
}

int samples_mark_absent(const char *root, const struct registry_version *v, struct err *err)
{
    char dir[PATH_MAX], mark[PATH_MAX + sizeof ABSENT];
    TRY(version_dir(root, v, dir, err));
    snprintf(mark, sizeof mark, "%s" ABSENT, dir);
    *strrchr(dir, '/') = '\0';
    TRY(registry_mkdirs(root, dir, err));
    return fs_publish_file(&fs_real, mark, "", 0, err);
}

bool samples_are_absent(const char *root, const struct registry_version *v)
{
    char dir[PATH_MAX], mark[PATH_MAX + sizeof ABSENT], samples[PATH_MAX];
    struct err ignored = ERR_INIT;
    if (version_dir(root, v, dir, &ignored) < 0 ||
        path_in(dir, VERSION_EVALUATION, samples, &ignored) < 0)
        return false;
    snprintf(mark, sizeof mark, "%s" ABSENT, dir);
    return access(mark, F_OK) == 0 && access(samples, F_OK) < 0;
}

bool registry_hides_samples(const char *root, const struct registry_version *v)
{
    char dir[PATH_MAX], samples[PATH_MAX];
    struct err ignored = ERR_INIT;
    return version_dir(root, v, dir, &ignored) == 0 &&
           path_in(dir, VERSION_EVALUATION, samples, &ignored) == 0 &&
           faccessat(AT_FDCWD, samples, R_OK | X_OK, AT_EACCESS) < 0 && errno == EACCES;
}
