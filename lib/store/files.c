/* Lists of files: those of a local folder, and those that rclone prints. */
#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <fts.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/store/private.h"

void store_files_fini(struct store_files *files)
{
    free(files->file);
    *files = (struct store_files){0};
}

/* Compares by the name, which is the first member. */
static int by_name(const void *a, const void *b)
{
    return strcmp(a, b);
}

struct store_file *store_files_find(const struct store_files *files, const char *name)
{
    return files->count ? bsearch(name, files->file, files->count, sizeof *files->file, by_name)
                        : NULL;
}

struct store_files store_files_beginning(const struct store_files *files, const char *start)
{
    uint32_t first = 0, end = files->count;
    while (first < end) {
        const uint32_t middle = first + (end - first) / 2;
        if (strcmp(files->file[middle].name, start) < 0)
            first = middle + 1;
        else
            end = middle;
    }
    while (end < files->count && strncmp(files->file[end].name, start, strlen(start)) == 0)
        end++;
    return (struct store_files){.file = end > first ? files->file + first : NULL,
                                .count = end - first};
}

struct store_files store_files_with_room(uint32_t capacity)
{
    struct store_files files = {calloc((size_t)capacity + 1, sizeof *files.file), 0, capacity};
    CHECK(files.file != NULL);
    return files;
}

static int add(struct store_files *files, const struct store_file *f, struct err *err)
{
    if (files->count == STORE_FILES_MAX)
        return err_set(err, ERR_USAGE, "a folder has more than %d files", STORE_FILES_MAX);
    if (files->count == files->capacity) {
        uint32_t capacity = files->capacity ? 2 * files->capacity : 16;
        struct store_file *more = realloc(files->file, capacity * sizeof *more);
        if (!more)
            return err_set(err, ERR_NO_MEMORY, "no memory for a list of files");
        files->file = more;
        files->capacity = capacity;
    }
    files->file[files->count++] = *f;
    return 0;
}

static int finish(struct store_files *files, int rc)
{
    if (rc < 0)
        store_files_fini(files);
    else if (files->count)
        qsort(files->file, files->count, sizeof *files->file, by_name);
    return rc;
}

static bool take_name(struct store_file *f, const char *name, size_t length)
{
    char framed[STORE_NAME_BYTES + 2];
    if (length >= sizeof f->name)
        return false;
    for (size_t i = 0; i < length; i++)
        if (iscntrl((unsigned char)name[i]))
            return false;
    memcpy(f->name, name, length);
    f->name[length] = '\0';
    (void)snprintf(framed, sizeof framed, "/%s/", f->name);
    return !strstr(framed, "//") && !strstr(framed, "/./") && !strstr(framed, "/../");
}

/* Reads a line's size. It and the next return where the name begins, or NULL for another form. */
static const char *take_size(const char *line, struct store_file *f)
{
    size_t digits = strspn(line, "0123456789");
    if (digits == 0 || digits > 15 || line[digits] != ';')
        return NULL;
    f->size_bytes = strtoull(line, NULL, 10);
    return line + digits + 1;
}

static const char *take_hash(const char *line, struct store_file *f)
{
    char hex[SHA256_HEX] = "";
    size_t digits = strspn(line, "0123456789abcdef");
    if (digits != sizeof hex - 1 || strncmp(line + digits, "  ", 2) != 0)
        return NULL;
    memcpy(hex, line, digits);
    f->hashed = hex_read(hex, f->sha256, sizeof f->sha256) == 0;
    return line + digits + 2;
}

static int parse(const char *text, const char *(*take)(const char *, struct store_file *),
                 struct store_files *out, struct err *err)
{
    int rc = 0;
    *out = (struct store_files){0};
    while (rc == 0 && *text) {
        struct store_file f = {0};
        const char *end = strchr(text, '\n'), *name = end ? take(text, &f) : NULL;
        if (!name)
            return finish(out, err_set(err, ERR_TEMPORARY, "rclone printed an unreadable list"));
        if (take_name(&f, name, (size_t)(end - name)))
            rc = add(out, &f, err);
        text = end + 1;
    }
    return finish(out, rc);
}

int store_files_parse(const char *text, struct store_files *out, struct err *err)
{
    return parse(text, take_size, out, err);
}

int store_hashes_parse(const char *text, struct store_files *out, struct err *err)
{
    return parse(text, take_hash, out, err);
}

static int add_entry(const FTSENT *e, size_t root_length, struct store_files *out, struct err *err)
{
    if (e->fts_info == FTS_D || e->fts_info == FTS_DP)
        return 0;
    if (e->fts_info != FTS_F)
        return err_errno(err, e->fts_errno ? e->fts_errno : EINVAL, "cannot read %s", e->fts_path);
    struct store_file f = {.size_bytes = (uint64_t)e->fts_statp->st_size};
    const char *name = e->fts_path + root_length;
    name += strspn(name, "/");
    if (!take_name(&f, name, strlen(name)))
        return err_set(err, ERR_USAGE, "a store cannot hold the name of %s", e->fts_path);
    return add(out, &f, err);
}

int store_files_of(const char *dir, struct store_files *out, struct err *err)
{
    char root[PATH_MAX];
    *out = (struct store_files){0};
    FTS *walk = realpath(dir, root)
                    ? fts_open((char *[]){root, NULL}, FTS_LOGICAL | FTS_NOCHDIR, NULL)
                    : NULL;
    if (!walk)
        return err_errno(err, errno, "cannot read %s", dir);
    int rc = 0;
    for (const FTSENT *e; rc == 0 && (e = fts_read(walk));)
        rc = add_entry(e, strlen(root), out, err);
    fts_close(walk);
    return finish(out, rc);
}

static int hash(const char *dir, struct store_file *f, struct err *err)
{
    char path[PATH_MAX + STORE_NAME_BYTES], block[1 << 16];
    (void)snprintf(path, sizeof path, "%s/%s", dir, f->name);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return err_errno(err, errno, "cannot read %s", path);
    struct sha256 *sum = sha256_new();
    ssize_t n;
    while ((n = read(fd, block, sizeof block)) > 0 || (n < 0 && errno == EINTR))
        sha256_add(sum, block, n > 0 ? (size_t)n : 0);
    int rc = n < 0 ? err_errno(err, errno, "cannot read %s", path) : 0;
    sha256_end(sum, f->sha256);
    close(fd);
    f->hashed = rc == 0;
    return rc;
}

int store_files_hash(const char *dir, struct store_files *files, struct err *err)
{
    for (uint32_t i = 0; i < files->count; i++)
        if (!files->file[i].hashed)
            TRY(hash(dir, &files->file[i], err));
    return 0;
}
