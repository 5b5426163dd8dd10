/* The upload of one checkpoint: its files, its manifest, and the mark that all were read back. */
#include <libgen.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "ckpt/backup/pool.h"
#include "lib/base/base.h"

#define BATCH_MIN_BYTES ((uint64_t)128 << 20) /* each batch costs two starts of rclone */

int send_mark(const char *root, const struct backup_copy *copy, const char *mark, struct err *err)
{
    char address[PATH_MAX];
    return store_touch(backup_address(root, copy, mark, address), err);
}

/* Makes hard links that keep the files while the site prunes their folder. False: it has none. */
static bool pin(const char *dir, const struct store_files *files, struct backup_temporary *t)
{
    char from[2 * PATH_MAX], to[2 * PATH_MAX];
    struct err none = ERR_INIT;
    (void)snprintf(from, sizeof from, "%s", dir);
    bool pinned = backup_temporary_open(t, dirname(from), &none) == 0;
    for (uint32_t i = 0; pinned && i < files->count; i++) {
        (void)snprintf(from, sizeof from, "%s/%s", dir, files->file[i].name);
        (void)snprintf(to, sizeof to, "%s/%s", t->path, files->file[i].name);
        pinned = link(from, to) == 0;
    }
    return pinned;
}

struct reading {
    const char *address;
    struct store_files files;
    struct err err;
};

static void *read_back(void *arg)
{
    struct reading *r = arg;
    r->err.code = store_verify(r->address, &r->files, &r->err);
    return NULL;
}

/* Sends a batch while it reads the one before back: a link carries both directions at once. */
static int send_while_reading(const char *dir, const struct store_files *batch, struct reading *r,
                              struct err *err)
{
    pthread_t thread;
    bool threaded = pthread_create(&thread, NULL, read_back, r) == 0;
    int rc = store_send(dir, r->address, batch, err);
    if (threaded)
        pthread_join(thread, NULL);
    else
        read_back(r);
    if (rc == 0 && r->err.code)
        *err = r->err;
    return rc < 0 ? rc : r->err.code;
}

/* Orders files for an upload: the manifest last, and before it the largest. */
static int sending_order(const void *a, const void *b)
{
    const struct store_file *x = a, *y = b;
    int last = !strcmp(x->name, CKPT_MANIFEST_NAME) - !strcmp(y->name, CKPT_MANIFEST_NAME);
    return last ? last : (x->size_bytes > y->size_bytes) - (x->size_bytes < y->size_bytes);
}

static int send_sorted(const char *dir, const char *address, struct store_file *file,
                       uint32_t count, struct err *err)
{
    struct reading r = {.address = address};
    const uint32_t last = count && strcmp(file[count - 1].name, CKPT_MANIFEST_NAME) == 0;
    uint64_t total_bytes = 0;
    for (uint32_t i = 0; i < count; i++)
        total_bytes += file[i].size_bytes;
    uint64_t batch_bytes = MAX(BATCH_MIN_BYTES, total_bytes / SEND_BATCHES_MAX);
    for (uint32_t next = 0; next + last < count;) {
        struct store_files batch = {.file = file + next};
        for (uint64_t bytes = 0; next + last < count && bytes < batch_bytes; batch.count++)
            bytes += file[next++].size_bytes;
        TRY(send_while_reading(dir, &batch, &r, err));
        r.files = batch;
    }
    TRY(store_send(dir, address, &(struct store_files){file + count - last, last, last}, err));
    r.files.count += last;
    return store_verify(address, &r.files, err);
}

int send_files(const char *dir, const char *address, const struct store_files *files,
               struct err *err)
{
    struct store_file *file = calloc(files->count + 1, sizeof *file);
    CHECK(file != NULL);
    memcpy(file, files->file, files->count * sizeof *file);
    qsort(file, files->count, sizeof *file, sending_order);
    int rc = send_sorted(dir, address, file, files->count, err);
    free(file);
    return rc;
}

int send_copy(const char *dir, const char *root, const struct backup_copy *copy,
              const char *turns_of, struct err *err)
{
    char address[PATH_MAX];
    struct backup_temporary links;
    struct store_files rest = {0};
    const bool is_pinned = pin(dir, &copy->files, &links);
    const struct pool_upload u = {is_pinned ? links.path : dir, root, copy, is_pinned, turns_of};
    int rc = copy->is_pooled ? pool_send(&u, &rest, err) : 0;
    if (rc == 0)
        rc = send_files(u.dir, backup_address(root, copy, "", address),
                        rest.file ? &rest : &copy->files, err);
    backup_temporary_close(&links);
    store_files_fini(&rest);
    return rc < 0 ? rc : send_mark(root, copy, MARK_VERIFIED, err);
}
