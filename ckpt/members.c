/* What others may know of a checkpoint's folder: its files, its age, and whether it is kept. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "ckpt/files.h"

struct ckpt_file ckpt_member(const struct ckpt_manifest *m, uint32_t index, bool hashed_name)
{
    if (index >= m->part_count)
        return m->file[index - m->part_count];
    const struct ckpt_part *part = &m->part[index];
    struct ckpt_file f = {.size_bytes = part->size_bytes};
    part_name(m->meta.generation, m->meta.step, part->index, hashed_name ? part->sha256 : NULL,
              f.name);
    memcpy(f.sha256, part->sha256, sizeof f.sha256);
    return f;
}

uint64_t ckpt_written_ns(const char *dir)
{
    char path[PATH_MAX];
    struct err none = ERR_INIT;
    struct stat st;
    if (ckpt_path(dir, CKPT_MANIFEST_NAME, path, &none) < 0 || stat(path, &st) < 0)
        return 0;
    return (uint64_t)st.st_mtim.tv_sec * 1000000000 + (uint64_t)st.st_mtim.tv_nsec;
}

bool ckpt_is_kept(const char *dir)
{
    char path[PATH_MAX];
    struct err none = ERR_INIT;
    return ckpt_path(dir, CKPT_KEPT_NAME, path, &none) == 0 && access(path, F_OK) == 0;
}

#define FOR_APPLY "apply"

int ckpt_keep_for_apply(const char *dir, struct err *err)
{
    char path[PATH_MAX];
    TRY(ckpt_path(dir, CKPT_KEPT_NAME, path, err));
    return fs_publish_file(&fs_real, path, FOR_APPLY, strlen(FOR_APPLY), err);
}

bool ckpt_is_kept_for_apply(const char *dir)
{
    char path[PATH_MAX];
    void *mark = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    const bool is = ckpt_path(dir, CKPT_KEPT_NAME, path, &none) == 0 &&
                    fs_read_file(&fs_real, path, sizeof FOR_APPLY, &mark, &size, &none) == 0 &&
                    strcmp(mark, FOR_APPLY) == 0;
    free(mark);
    return is;
}

int ckpt_set_kept(const char *dir, bool kept, struct err *err)
{
    char path[PATH_MAX];
    TRY(ckpt_path(dir, CKPT_KEPT_NAME, path, err));
    if (kept)
        return fs_publish_file(&fs_real, path, "", 0, err);
    return unlink(path) == 0 || errno == ENOENT ? 0
                                                : err_errno(err, errno, "cannot remove %s", path);
}
