/* The names of a pool's objects, and the list by which a copy names its own. No I/O. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "ckpt/backup/pool.h"
#include "lib/base/base.h"

enum { SHA_DIGITS = SHA256_HEX - 1, NUMBER_DIGITS = 16, LIST_HASH_BYTES = 8 };
enum { UNIQUE_BYTES = SHA_DIGITS + 1 + NUMBER_DIGITS, TAG_AT = UNIQUE_BYTES + 1 + NUMBER_DIGITS };
enum { HEAD_BYTES = PATH_MAX + 32 };

/* ---- objects ---- */
static bool has_digits(const char *text, size_t count)
{
    return strspn(text, "0123456789abcdef") == count;
}

bool pool_begins_as_object(const char *name)
{
    return has_digits(name, SHA_DIGITS) && name[SHA_DIGITS] == '-' &&
           has_digits(name + SHA_DIGITS + 1, NUMBER_DIGITS);
}

void pool_name(const uint8_t *sha256, uint64_t upload, uint64_t key_id, const char *local,
               char out[STORE_NAME_BYTES])
{
    char hex[SHA256_HEX];
    hex_of(sha256, SHA256_BYTES, hex);
    (void)snprintf(out, STORE_NAME_BYTES, "%s-%016" PRIx64, hex, upload);
    if (*contents_tag(local))
        (void)snprintf(out + UNIQUE_BYTES, STORE_NAME_BYTES - UNIQUE_BYTES, "-%016" PRIx64 "%s",
                       key_id, contents_tag(local));
}

uint64_t pool_key_id(const char *name)
{
    return name[UNIQUE_BYTES] ? strtoull(name + UNIQUE_BYTES + 1, NULL, 16) : 0;
}

/* Takes the hash of the stored bytes from the name. False: it is no object. */
static bool read_name(struct store_file *f)
{
    char hex[SHA256_HEX] = "";
    memcpy(hex, f->name, SHA_DIGITS);
    if (!pool_begins_as_object(f->name) || hex_read(hex, f->sha256, SHA256_BYTES) < 0)
        return false;
    f->hashed = true;
    return !f->name[UNIQUE_BYTES] ||
           (strlen(f->name) == TAG_AT + CRYPT_TAG_BYTES && f->name[UNIQUE_BYTES] == '-' &&
            has_digits(f->name + UNIQUE_BYTES + 1, NUMBER_DIGITS) &&
            crypt_has_tag(f->name, f->sha256, NULL) && contents_expect_tag(f));
}

struct store_files pool_with_content(const struct store_files *objects, const uint8_t *sha256)
{
    char hex[SHA256_HEX];
    hex_of(sha256, SHA256_BYTES, hex);
    return store_files_beginning(objects, hex);
}

const struct store_file *pool_substitute(const struct backup_copy *copy, const uint8_t *sha256,
                                         const char *local, uint64_t key_id)
{
    const struct store_files found = pool_with_content(&copy->objects, sha256);
    for (uint32_t i = 0; i < found.count; i++) {
        const char *name = found.file[i].name;
        if (strcmp(contents_tag(name), contents_tag(local)) == 0 ||
            (*contents_tag(local) && key_id && pool_key_id(name) == key_id))
            return &found.file[i];
    }
    return NULL;
}

const char *pool_address(const char *root, const struct backup_copy *copy, const char *name,
                         char out[PATH_MAX])
{
    char branch[64];
    catalog_branch_name(copy, branch);
    (void)snprintf(out, PATH_MAX, "%s/%s/" POOL_NAME "%s%s", root, branch, *name ? "/" : "", name);
    return out;
}

struct store_file *pool_listed(const struct backup_copy *copy, const struct store_file *object)
{
    char path[PATH_MAX];
    struct store_file *f =
        store_files_find(&copy->pools, pool_address("", copy, object->name, path) + 1);
    return f && f->size_bytes == object->size_bytes ? f : NULL;
}

bool pool_is_garbage(const struct backup_catalog *c, const char *job, const char *path)
{
    char unique[UNIQUE_BYTES + 1]; /* rclone's temporary file has the start of the name too */
    if (strcspn(path, "-/") != strlen(job) || strncmp(path, job, strlen(job)) != 0)
        return false;
    (void)snprintf(unique, sizeof unique, "%s", strrchr(path, '/') + 1);
    for (const struct backup_copy *copy = c->copy; copy < c->copy + c->count; copy++)
        if (strcmp(copy->job, job) == 0 && copy->is_pooled &&
            (!copy->objects.count || store_files_beginning(&copy->objects, unique).count))
            return false;
    return true;
}

/* ---- lists ---- */
/* Writes a list's head, and returns its length: "/PATH-OF-THE-LIST FILES LINES\n", with the hashes
 * of the folder's other names and sizes, and of the lines that follow. */
static size_t head_of(const struct backup_copy *copy, const char *lines, size_t lines_bytes,
                      char out[HEAD_BYTES])
{
    char path[PATH_MAX], files[2 * BACKUP_HASH_BYTES + 1], hex[2 * LIST_HASH_BYTES + 1];
    uint8_t digest[SHA256_BYTES];
    catalog_hash_files(&copy->files, digest);
    hex_of(digest, BACKUP_HASH_BYTES, files);
    sha256_of(lines, lines_bytes, digest);
    hex_of(digest, LIST_HASH_BYTES, hex);
    return (size_t)snprintf(out, HEAD_BYTES, "%s %s %s\n",
                            backup_address("", copy, POOL_LIST, path), files, hex);
}

char *pool_list_encode(const struct backup_copy *copy)
{
    enum { LINE_BYTES = STORE_NAME_BYTES + 24 };
    char head[HEAD_BYTES];
    char *text = calloc(1, HEAD_BYTES + (size_t)copy->objects.count * LINE_BYTES);
    CHECK(text != NULL);
    char *const lines = text + head_of(copy, "", 0, head), *end = lines;
    for (uint32_t i = 0; i < copy->objects.count; i++)
        end += snprintf(end, LINE_BYTES, "%" PRIu64 ";%s\n", copy->objects.file[i].size_bytes,
                        copy->objects.file[i].name);
    memcpy(text, head, head_of(copy, lines, (size_t)(end - lines), head));
    return text;
}

bool pool_lines_decode(const char *lines, struct store_files *out)
{
    bool is_sound = store_files_parse(lines, out, &(struct err)ERR_INIT) == 0 && out->count &&
                    out->count <= CKPT_FILES_MAX;
    for (uint32_t i = 0; is_sound && i < out->count; i++)
        is_sound = read_name(&out->file[i]);
    if (!is_sound)
        store_files_fini(out);
    return is_sound;
}

void pool_list_decode(struct backup_copy *copy, const char *text, size_t size_bytes)
{
    char head[HEAD_BYTES];
    const size_t head_bytes = head_of(copy, "", 0, head);
    const char *list = memmem(text, size_bytes, head, strcspn(head, " ") + 1);
    if (!list || copy->list_bytes < head_bytes ||
        copy->list_bytes > size_bytes - (size_t)(list - text))
        return;
    const size_t lines_bytes = copy->list_bytes - head_bytes;
    (void)head_of(copy, list + head_bytes, lines_bytes, head);
    const char *hash = strrchr(head, ' ');
    if (memcmp(list + (hash - head), hash, strlen(hash)) != 0)
        return;
    char *lines = strndup(list + head_bytes, lines_bytes);
    CHECK(lines != NULL);
    bool is_whole = pool_lines_decode(lines, &copy->objects) && !memcmp(list, head, head_bytes);
    free(lines);
    for (uint32_t i = 0; is_whole && i < copy->objects.count; i++)
        is_whole = pool_listed(copy, &copy->objects.file[i]) != NULL;
    if (is_whole && copy->state == BACKUP_DAMAGED)
        copy->state = BACKUP_VERIFIED;
}
