/* The copies in a store. Their names have all that a choice needs, so one listing is enough. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "ckpt/backup/pool.h"
#include "lib/base/base.h"

void catalog_branch_name(const struct backup_copy *copy, char out[64])
{
    (void)snprintf(out, 64, copy->branch ? "%s-%" PRIu64 : "%s", copy->job, copy->branch);
}

const char *backup_address(const char *root, const struct backup_copy *copy, const char *name,
                           char out[PATH_MAX])
{
    char branch[64], id[2 * sizeof copy->id + 1];
    catalog_branch_name(copy, branch);
    hex_of((const uint8_t *)&copy->id, sizeof copy->id, id);
    (void)snprintf(out, PATH_MAX,
                   "%s/%s/%s/step-%08" PRIu64 "-%s-%" PRIu64 "-%" PRIu64 "-%" PRIu64 "-%s%s%s",
                   root, branch, copy->site, copy->steps, copy->pruned ? "prune" : "train",
                   copy->generation, copy->sequence, copy->site_index, id, *name ? "/" : "", name);
    return out;
}

/* Parses a copy's path, "/JOB/SITE/step-...". It counts only if backup_address gives it back. */
static bool parse(const char *path, struct backup_copy *c)
{
    char job[64], phase[8], number[4][20], id[32], again[PATH_MAX];
    if (sscanf(
            path,
            "/%63[0-9a-f-]/%63[0-9a-zA-Z_.-]/step-%19[0-9]-%7[a-z]-%19[0-9]-%19[0-9]-%19[0-9]-%31s",
            job, c->site, number[0], phase, number[1], number[2], number[3], id) != 8)
        return false;
    int n = (int)strcspn(job, "-");
    (void)snprintf(c->job, sizeof c->job, "%.*s", n, job);
    c->branch = job[n] ? strtoull(job + n + 1, NULL, 10) : 0;
    c->steps = strtoull(number[0], NULL, 10);
    c->generation = strtoull(number[1], NULL, 10);
    c->sequence = strtoull(number[2], NULL, 10);
    c->site_index = strtoull(number[3], NULL, 10);
    c->pruned = strcmp(phase, "prune") == 0;
    return hex_read(id, (uint8_t *)&c->id, sizeof c->id) == 0 &&
           strcmp(backup_address("", c, "", again), path) == 0;
}

void catalog_hash_files(const struct store_files *files, uint8_t out[BACKUP_HASH_BYTES])
{
    char line[STORE_NAME_BYTES + 32];
    uint8_t digest[SHA256_BYTES];
    struct sha256 *sum = sha256_new();
    for (uint32_t i = 0; i < files->count; i++)
        sha256_add(sum, line,
                   (size_t)snprintf(line, sizeof line, "%" PRIu64 ";%s\n",
                                    files->file[i].size_bytes, files->file[i].name));
    sha256_end(sum, digest);
    memcpy(out, digest, BACKUP_HASH_BYTES);
}

/* Returns the length without the last three names, which are those of a copy or of an object. */
static size_t root_length(const char *path)
{
    size_t n = strlen(path);
    for (unsigned slashes = 0; n > 0 && slashes < 3;)
        slashes += path[--n] == '/';
    return n;
}

void catalog_take_pools(struct backup_catalog *c, const char *address,
                        const struct store_files *listing)
{
    static const char middle[] = "/" POOL_NAME "/";
    char path[PATH_MAX];
    store_files_fini(&c->pools);
    c->pools = store_files_with_room(listing->count);
    for (uint32_t i = 0; i < listing->count; i++) {
        (void)snprintf(path, sizeof path, "%s/%s", address, listing->file[i].name);
        const size_t n = root_length(path);
        const char *pool = strstr(path + n + 1, middle);
        if (n > strlen(address) || !pool || !pool_begins_as_object(pool + strlen(middle)))
            continue;
        struct store_file *f = &c->pools.file[c->pools.count];
        f->size_bytes = listing->file[i].size_bytes;
        c->pools.count +=
            snprintf(f->name, sizeof f->name, "%s", path + n + 1) < (int)sizeof f->name;
        (void)snprintf(c->root, sizeof c->root, "%.*s", (int)n, path);
    }
}

/* Parses a copy's folder, and sets c->root. Copies that lie deeper than `address` allows are those
 * of another address. */
static bool parse_folder(const char *folder, const char *address, struct backup_catalog *c,
                         struct backup_copy *out)
{
    size_t n = root_length(folder);
    *out = (struct backup_copy){0};
    if (n > strlen(address) || !parse(folder + n, out))
        return false;
    (void)snprintf(c->root, sizeof c->root, "%.*s", (int)n, folder);
    return true;
}

static void add_file(struct backup_copy *copy, const char *name, uint64_t size_bytes)
{
    struct store_file f = {.size_bytes = size_bytes};
    (void)snprintf(f.name, sizeof f.name, "%.255s", name);
    if (strstr(name, ".partial")) /* rclone was killed, on a remote that renames */
        return;
    /* A list of a later version is unreadable, and so protects all objects. */
    copy->is_pooled |= strncmp(name, POOL_LIST_PREFIX, strlen(POOL_LIST_PREFIX)) == 0;
    if (strcmp(name, MARK_VERIFIED) == 0)
        copy->state = BACKUP_VERIFIED;
    else if (strcmp(name, CKPT_KEPT_NAME) == 0)
        copy->kept = true;
    else if (strcmp(name, POOL_LIST) == 0)
        copy->list_bytes = size_bytes;
    else
        copy->files.file[copy->files.count++] = f;
}

int catalog_decode(struct backup_catalog *c, const char *address, struct err *err)
{
    char folder[PATH_MAX], last[PATH_MAX] = "";
    c->count = 0;
    c->copy = calloc(c->listing.count + 1, sizeof *c->copy);
    if (!c->copy)
        return err_set(err, ERR_NO_MEMORY, "no memory to list %s", address);
    catalog_take_pools(c, address, &c->listing);
    for (uint32_t i = 0; i < c->listing.count; i++) {
        struct store_file *f = &c->listing.file[i];
        (void)snprintf(folder, sizeof folder, "%s/%s", address, f->name);
        char *name = strrchr(folder, '/');
        *name++ = '\0';
        if (!c->count || strcmp(folder, last) != 0) {
            if (!parse_folder(folder, address, c, &c->copy[c->count]))
                continue;
            c->copy[c->count++].files.file = f;
            memcpy(last, folder, strlen(folder) + 1);
        }
        add_file(&c->copy[c->count - 1], name, f->size_bytes);
    }
    for (struct backup_copy *copy = c->copy; copy < c->copy + c->count; copy++) {
        uint8_t hash[BACKUP_HASH_BYTES];
        catalog_hash_files(&copy->files, hash);
        if (copy->state == BACKUP_VERIFIED &&
            (copy->is_pooled || memcmp(hash, copy->id.files, sizeof hash) != 0))
            copy->state = BACKUP_DAMAGED;
    }
    c->is_part = c->count && strcmp(c->root, address) != 0;
    qsort(c->copy, c->count, sizeof *c->copy, copy_order);
    return 0;
}

int backup_list(const char *address, struct backup_catalog *out, struct err *err)
{
    char folder[STORE_ADDRESS_BYTES];
    *out = (struct backup_catalog){0};
    TRY(store_join(address, "", folder, err));
    TRY(store_list(folder, &out->listing, err));
    int rc = catalog_decode(out, folder, err);
    if (rc == 0)
        rc = pool_read_lists(out, folder, err);
    if (rc < 0)
        backup_catalog_fini(out);
    return rc;
}

void backup_catalog_fini(struct backup_catalog *c)
{
    for (uint32_t i = 0; i < c->count; i++)
        store_files_fini(&c->copy[i].objects);
    store_files_fini(&c->pools);
    store_files_fini(&c->listing);
    free(c->copy);
    *c = (struct backup_catalog){0};
}
