#include "export/registry/file_list.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "lib/base/base.h"
#include "export/parts.h"

#define DEPTH_MAX 5
#define CHUNK_BYTES ((size_t)1 << 20)

struct file_list *file_list_new(void)
{
    struct file_list *list = calloc(1, sizeof *list);
    CHECK(list != NULL);
    return list;
}

static bool is_below(const char *name, const char *skip)
{
    size_t n = skip ? strlen(skip) : 0;
    return skip && strncmp(name, skip, n) == 0 && (!name[n] || name[n] == '/');
}

static int by_name(const void *a, const void *b)
{
    return strcmp(((const struct listed_file *)a)->name, ((const struct listed_file *)b)->name);
}

void file_list_sort(struct file_list *list)
{
    qsort(list->file, list->count, sizeof *list->file, by_name);
}

static int append(struct file_list *list, const char *dir, const char *name, struct err *err)
{
    if (list->count == FILE_LIST_MAX)
        return err_set(err, ERR_CORRUPT, "%s has more than %d files", dir, FILE_LIST_MAX);
    struct listed_file *f = &list->file[list->count++];
    *f = (struct listed_file){0};
    snprintf(f->name, sizeof f->name, "%s", name);
    return 0;
}

/* NOLINTNEXTLINE(misc-no-recursion): DEPTH_MAX ends it */
static int read_below(struct file_list *list, const char *top, const char *below, const char *skip,
                      unsigned depth, struct err *err)
{
    char path[PATH_MAX], name[FILE_NAME_BYTES];
    struct stat st;
    int rc = 0;
    TRY(path_in(top, below, path, err));
    DIR *d = opendir(path);
    if (!d)
        return err_errno(err, errno, "cannot open %s", path);
    for (const struct dirent *e; rc == 0 && (e = readdir(d));) {
        bool fits = snprintf(name, sizeof name, "%s%s%s", below, *below ? "/" : "", e->d_name) <
                    (int)sizeof name;
        /* NFS keeps a deleted file under such a name while a server has it open. */
        if (strcmp(e->d_name, ".") == 0 || strcmp(e->d_name, "..") == 0 || is_below(name, skip) ||
            strncmp(e->d_name, ".nfs", 4) == 0)
            continue;
        if (fstatat(dirfd(d), e->d_name, &st, AT_SYMLINK_NOFOLLOW) < 0)
            rc = err_errno(err, errno, "cannot read %s/%s", top, name);
        else if (!fits || strpbrk(name, "\\\n\r") || (S_ISDIR(st.st_mode) && depth == DEPTH_MAX))
            rc = err_set(err, ERR_CORRUPT,
                         "the name %s/%s is too long, too deep, or has a backslash or a line end",
                         top, text_plain(name));
        else if (S_ISDIR(st.st_mode))
            rc = read_below(list, top, name, skip, depth + 1, err);
        else if (S_ISREG(st.st_mode))
            rc = append(list, top, name, err);
        else
            rc = err_set(err, ERR_CORRUPT, "%s/%s is a link or a special file", top, name);
    }
    closedir(d);
    return rc;
}

int file_list_read(struct file_list *list, const char *dir, const char *skip, struct err *err)
{
    list->count = 0;
    TRY(read_below(list, dir, "", skip, 1, err));
    file_list_sort(list);
    return 0;
}

static int hash_one(struct listed_file *f, const char *dir, struct err *err)
{
    char path[PATH_MAX];
    TRY(path_in(dir, f->name, path, err));
    return file_sha256(path, f->sha256, &f->bytes, err);
}

int file_list_hash(struct file_list *list, const char *dir, struct err *err)
{
    for (unsigned i = 0; i < list->count; i++)
        TRY(hash_one(&list->file[i], dir, err));
    return 0;
}

int file_list_add(struct file_list *list, const char *dir, const char *name, struct err *err)
{
    TRY(append(list, dir, name, err));
    TRY(hash_one(&list->file[list->count - 1], dir, err));
    file_list_sort(list);
    return 0;
}

void file_list_print(const struct file_list *list, const char *skip, struct page *p)
{
    page_add(p, "%s", "");
    for (unsigned i = 0; i < list->count; i++)
        if (!is_below(list->file[i].name, skip))
            page_add(p, "%s  %s\n", list->file[i].sha256, list->file[i].name);
    CHECK(!p->failed);
}

void file_list_sha256(const struct file_list *list, const char *skip, char out[SHA256_HEX])
{
    uint8_t sha256[SHA256_BYTES];
    struct page p = {0};
    file_list_print(list, skip, &p);
    if (p.used && strchr(p.at, '\n') == p.at + p.used - 1) {
        snprintf(out, SHA256_HEX, "%.*s", SHA256_HEX - 1, p.at);
    } else {
        sha256_of(p.at, p.used, sha256);
        hex_of(sha256, sizeof sha256, out);
    }
    page_free(&p);
}

/* Copies and syncs all bytes. Returns 0 or -errno; *reading: which side failed. */
static int copy_bytes(int from, int to, bool *reading)
{
    const struct fs *fs = &fs_real;
    char *chunk = malloc(CHUNK_BYTES);
    CHECK(chunk != NULL);
    ssize_t n;
    /* After a short write, the rest is read again. */
    for (off_t at = 0;; at += n) {
        n = fs->pread(fs->state, from, chunk, CHUNK_BYTES, at);
        *reading = n < 0;
        if (n > 0)
            n = fs->pwrite(fs->state, to, chunk, (size_t)n, at);
        if (n <= 0)
            break;
    }
    free(chunk);
    return n < 0 ? (int)n : fs->fsync(fs->state, to);
}

int file_copy(const char *from, const char *to, struct err *err)
{
    const struct fs *fs = &fs_real;
    bool reading = false;
    int in = fs->open(fs->state, from, O_RDONLY, 0);
    if (in < 0)
        return err_errno(err, -in, "cannot open %s", from);
    int out = fs->open(fs->state, to, O_WRONLY | O_CREAT | O_EXCL, 0644);
    int rc = out < 0 ? out : copy_bytes(in, out, &reading);
    int closed = out < 0 ? 0 : fs->close(fs->state, out);
    fs->close(fs->state, in);
    rc = rc < 0 ? rc : closed;
    return rc < 0 ? err_errno(err, -rc, "cannot %s %s", reading ? "read" : "write",
                              reading ? from : to)
                  : 0;
}
