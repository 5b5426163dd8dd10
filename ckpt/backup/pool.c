/* Reads the lists and the objects of a pool, and deletes the objects that no list names. */
#include "ckpt/backup/pool.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"

#define LIST_BYTES_MAX ((size_t)16 << 20)
#define LISTS_BYTES_MAX ((size_t)1 << 30)

/* ---- lists ---- */
static bool lacks_list(const struct backup_copy *copy)
{
    return copy->is_pooled && !copy->objects.count && copy->list_bytes <= LIST_BYTES_MAX;
}

static int read_lacking(struct backup_catalog *c, struct err *err)
{
    char path[PATH_MAX], *text = NULL;
    size_t size_bytes = 0;
    struct store_files lists = store_files_with_room(c->count);
    for (uint32_t i = 0; i < c->count; i++)
        if (lacks_list(&c->copy[i])) {
            lists.file[lists.count].size_bytes = c->copy[i].list_bytes;
            (void)snprintf(lists.file[lists.count++].name, STORE_NAME_BYTES, "%.255s",
                           backup_address("", &c->copy[i], POOL_LIST, path) + 1);
        }
    int rc = store_read_all(c->root, &lists, LISTS_BYTES_MAX, &text, &size_bytes, err);
    for (uint32_t i = 0; text && i < c->count; i++) {
        c->copy[i].pools = c->pools;
        if (lacks_list(&c->copy[i]))
            pool_list_decode(&c->copy[i], text, size_bytes);
    }
    store_files_fini(&lists);
    free(text);
    return rc;
}

/* Adds the pool to the listing of one site or copy, which does not reach it. */
static int list_pool_beside(struct backup_catalog *c, const char *address, struct err *err)
{
    char pool[PATH_MAX];
    struct store_files listing;
    bool is_pooled = false;
    for (uint32_t i = 0; i < c->count; i++)
        is_pooled |= c->copy[i].is_pooled;
    if (!is_pooled || !c->is_part || !strchr(address + strlen(c->root) + 1, '/'))
        return 0;
    TRY(store_list(pool_address(c->root, c->copy, "", pool), &listing, err));
    catalog_take_pools(c, pool, &listing);
    store_files_fini(&listing);
    return 0;
}

int pool_read_lists(struct backup_catalog *c, const char *address, struct err *err)
{
    TRY(list_pool_beside(c, address, err));
    /* Twice, because a fault of one read must not cost a copy, and a site may be deleting one. */
    (void)read_lacking(c, &(struct err)ERR_INIT);
    return read_lacking(c, err);
}

/* ---- objects ---- */
int pool_verify(const char *root, const struct backup_copy *copy, struct err *err)
{
    char address[PATH_MAX];
    struct store_files unread = store_files_with_room(copy->objects.count);
    for (uint32_t i = 0; i < copy->objects.count; i++)
        if (!pool_listed(copy, &copy->objects.file[i])->hashed)
            unread.file[unread.count++] = copy->objects.file[i];
    int rc = store_verify(pool_address(root, copy, "", address), &unread, err);
    for (uint32_t i = 0; rc == 0 && i < unread.count; i++)
        pool_listed(copy, &unread.file[i])->hashed = true;
    store_files_fini(&unread);
    return rc;
}

/* Gives a downloaded object the name of its file. given: by object, its new name. Two files of a
 * manifest may have one content. */
static int give_name(const struct backup_copy *copy, const char *dir, const struct ckpt_file *f,
                     struct store_file *given, struct err *err)
{
    char from[PATH_MAX + STORE_NAME_BYTES], to[PATH_MAX + STORE_NAME_BYTES];
    const struct store_files found = pool_with_content(&copy->objects, f->sha256);
    if (!found.count)
        return err_set(err, ERR_CORRUPT, "%s is missing", f->name);
    char *name = given[found.file - copy->objects.file].name;
    const bool is_first = !*name;
    (void)snprintf(from, sizeof from, "%s/%s", dir, is_first ? found.file->name : name);
    (void)snprintf(name, STORE_NAME_BYTES, "%s%s", f->name, contents_tag(from));
    (void)snprintf(to, sizeof to, "%s/%s", dir, name);
    return (is_first ? rename : link)(from, to) < 0 ? err_errno(err, errno, "cannot create %s", to)
                                                    : 0;
}

int pool_fetch(const char *root, const struct backup_copy *copy, const char *dir, struct err *err)
{
    char address[PATH_MAX];
    struct ckpt_manifest m;
    TRY(store_get(pool_address(root, copy, "", address), dir, &copy->objects, err));
    TRY(ckpt_open(&fs_real, dir, &m, err));
    struct store_files given = store_files_with_room(copy->objects.count);
    int rc = 0;
    for (uint32_t i = 0; rc == 0 && i < m.file_count; i++)
        rc = give_name(copy, dir, &m.file[i], given.file, err);
    store_files_fini(&given);
    ckpt_manifest_fini(&m);
    return rc;
}

/* ---- garbage ---- */
bool pool_has_garbage(const struct backup_catalog *c, const char *job)
{
    for (uint32_t i = 0; i < c->pools.count; i++)
        if (pool_is_garbage(c, job, c->pools.file[i].name))
            return true;
    return false;
}

/* Deletes what a second listing shows as garbage too. A listing takes time, and may miss a list
 * that was written meanwhile. The next one has it. */
static int delete_confirmed(const struct backup_catalog *first, const char *address,
                            const char *job, struct err *err)
{
    struct backup_catalog second;
    TRY(backup_list(address, &second, err));
    struct store_files garbage = store_files_with_room(first->pools.count);
    for (uint32_t i = 0; i < first->pools.count; i++) {
        const struct store_file *f = &first->pools.file[i];
        if (pool_is_garbage(first, job, f->name) && pool_is_garbage(&second, job, f->name))
            garbage.file[garbage.count++] = *f;
    }
    int rc = store_delete_files(first->root, &garbage, &(struct err)ERR_INIT);
    if (rc < 0) /* some stores give an error if another site deletes a file first */
        rc = store_delete_files(first->root, &garbage, err);
    store_files_fini(&garbage);
    backup_catalog_fini(&second);
    return rc;
}

int backup_sweep(const char *address, const char *job, struct err *err)
{
    struct backup_catalog c;
    TRY(backup_list(address, &c, err));
    int rc = pool_has_garbage(&c, job) ? delete_confirmed(&c, address, job, err) : 0;
    backup_catalog_fini(&c);
    return rc;
}
