/* One version on its way to a copy, or from it. Neither side ever takes files that do not verify.
 */
#include <stdlib.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "export/registry/registry_copies.h"

#define FOLDER_BYTES 128

static void folder_of(const struct registry_version *v, char out[FOLDER_BYTES])
{
    snprintf(out, FOLDER_BYTES, "versions/%s/%lld-%.12s", v->model, (long long)v->version,
             *v->files_sha256 ? v->files_sha256 : v->sha256);
}

static bool is_sample(const struct store_file *f)
{
    return strncmp(f->name, VERSION_EVALUATION "/", sizeof VERSION_EVALUATION) == 0;
}

/* Removes the samples from the list. Returns whether there were any. */
static bool drop_samples(struct store_files *files)
{
    uint32_t kept = 0, before = files->count;
    for (uint32_t i = 0; i < before; i++)
        if (!is_sample(&files->file[i]))
            files->file[kept++] = files->file[i];
    files->count = kept;
    return kept < before;
}

/* Returns the files below the folder, without what a cut upload of rclone leaves. */
static struct store_files files_below(const struct store_files *all, const char *folder)
{
    struct store_files found = {.file = calloc(all->count + 1, sizeof *found.file)};
    CHECK(found.file != NULL);
    size_t n = strlen(folder);
    for (const struct store_file *f = all->file; all->count && f < all->file + all->count; f++) {
        const char *end = strrchr(f->name, '.');
        if (strncmp(f->name, folder, n) != 0 || f->name[n] != '/' || strstr(f->name, "/../") ||
            (end && strcmp(end, ".partial") == 0))
            continue;
        found.file[found.count].size_bytes = f->size_bytes;
        snprintf(found.file[found.count++].name, STORE_NAME_BYTES, "%s", f->name + n + 1);
    }
    return found;
}

/* ---- from the copy ---- */
/* Places a fetched version, under the lock. Another command may have taken its number meanwhile. */
static int publish(struct registry *r, struct incoming *in, const struct registry_version *v,
                   bool with_samples, struct err *err)
{
    struct registry_version ours;
    int rc = registry_db_version(r->db, v->model, v->version, &ours, err);
    if (rc < 0 && rc != ERR_NOT_FOUND)
        return rc;
    if (rc == 0 && strcmp(ours.files_sha256, v->files_sha256) != 0)
        return err_set(err, ERR_CONFLICT, "another version has got this number meanwhile");
    if (!with_samples && *v->evaluation_sha256)
        TRY(samples_mark_absent(r->root, v, err));
    return incoming_place(r->root, in, v, err);
}

static int fetch(struct transfer *t, const struct registry_version *v, const char *folder,
                 struct store_files *files, struct incoming *in, struct err *err)
{
    struct registry *r = t->r;
    char dir[PATH_MAX], ours[PATH_MAX];
    if (!files->count)
        return err_set(err, ERR_CORRUPT, "the copy lacks its files");
    TRY(registry_db_begin(r->db, err));
    TRY(incoming_open(r->root, in, err));
    registry_db_abandon(r->db);
    TRY(path_in(in->dir, INCOMING_COPY, dir, err));
    TRY(registry_mkdirs(r->root, dir, err));
    TRY(copy_get(t->copy->address, folder, dir, files, err));
    bool with_samples = drop_samples(files);
    TRY(version_dir(r->root, v, ours, err));
    if (!with_samples) /* a repair must not cost the samples that only this registry has */
        TRY(samples_keep(r->root, ours, dir, &with_samples, err));
    TRY(version_verify_folder(dir, v, with_samples, err));
    TRY(registry_db_begin(r->db, err));
    TRY(publish(r, in, v, with_samples, err));
    t->fetched++;
    return 0;
}

int transfer_fetch(struct transfer *t, const struct registry_version *v, bool is_new,
                   struct err *err)
{
    char dir[PATH_MAX], folder[FOLDER_BYTES];
    struct err damaged = ERR_INIT;
    struct incoming in = {0};
    TRY(version_dir(t->r->root, v, dir, err));
    if (is_new || t->thorough ? version_verify(t->r->root, v, &damaged) == 0
                              : access(dir, F_OK) == 0)
        return 0;
    folder_of(v, folder);
    struct store_files files = files_below(&t->listed, folder);
    if (!t->copy->samples)
        drop_samples(&files);
    int rc = fetch(t, v, folder, &files, &in, err);
    registry_db_abandon(t->r->db);
    incoming_close(&in);
    store_files_fini(&files);
    return rc;
}

/* ---- to the copy ---- */
static bool lists_all(const struct transfer *t, const char *folder, const struct store_files *files)
{
    char name[FOLDER_BYTES + STORE_NAME_BYTES];
    for (uint32_t i = 0; i < files->count; i++) {
        snprintf(name, sizeof name, "%s/%s", folder, files->file[i].name);
        const struct store_file *there = store_files_find(&t->listed, name);
        if (!there || there->size_bytes != files->file[i].size_bytes)
            return false;
    }
    return true;
}

static int send_files(struct transfer *t, const struct registry_version *v, bool is_new,
                      struct store_files *files, struct err *err)
{
    const char *copy = t->copy->address;
    char dir[PATH_MAX], folder[FOLDER_BYTES];
    folder_of(v, folder);
    TRY(version_dir(t->r->root, v, dir, err));
    if (access(dir, F_OK) < 0)
        return err_set(err, ERR_CORRUPT, "%s is missing", dir);
    TRY(store_files_of(dir, files, err));
    if (!t->copy->samples)
        drop_samples(files);
    bool listed = lists_all(t, folder, files);
    if (listed && !is_new && !t->thorough)
        return 0;
    TRY(version_verify(t->r->root, v, err));
    TRY(store_files_hash(dir, files, err));
    int rc = listed ? copy_verify(copy, folder, files, err) : ERR_CORRUPT;
    if (rc != ERR_CORRUPT)
        return rc;
    TRY(copy_send(copy, folder, dir, files, err));
    rc = copy_verify(copy, folder, files, err);
    t->sent += rc == 0;
    if (rc != ERR_CORRUPT)
        return rc;
    struct err ignored = ERR_INIT; /* by their sizes, the next time would take them for good */
    (void)copy_delete(copy, folder, &ignored);
    return err->code = ERR_TEMPORARY;
}

int transfer_send(struct transfer *t, const struct registry_version *v, bool is_new,
                  struct err *err)
{
    struct store_files files = {0};
    int rc = send_files(t, v, is_new, &files, err);
    store_files_fini(&files);
    return rc;
}
