/* Gives a new copy its objects. It borrows those of verified copies, and uploads the others. */
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "ckpt/backup/pool.h"
#include "lib/base/base.h"

enum { PLANS_MAX = 4, PAUSE_MAX_S = 4 };

struct content {
    const uint8_t *sha256; /* of its plain bytes */
    const struct store_file *local;
    bool is_borrowed;
};

struct sending {
    const struct pool_upload *u;
    struct ckpt_manifest manifest;
    struct crypt_keys key;     /* only the one that encrypts */
    struct backup_copy stored; /* as the store will have it */
    struct content *content;   /* by object of `stored` */
    struct backup_catalog catalog;
};

static int by_hash(const void *a, const void *b)
{
    return memcmp(((const struct content *)a)->sha256, ((const struct content *)b)->sha256,
                  SHA256_BYTES);
}

/* Divides a copy: the manifest's `files` become contents, and all else stays in its own folder. */
static int divide(struct sending *s, struct err *err)
{
    const struct store_files *all = &s->u->copy->files;
    struct store_files *rest = &s->stored.files;
    memcpy(rest->file, all->file, all->count * sizeof *all->file);
    for (uint32_t i = 0; i < s->manifest.file_count; i++) {
        const struct ckpt_file *f = &s->manifest.file[i];
        s->content[i] = (struct content){f->sha256, contents_find(all, f), false};
        if (!s->content[i].local)
            return err_set(err, ERR_CORRUPT, "%s is missing", f->name);
        *rest->file[s->content[i].local - all->file].name = '\0';
    }
    for (uint32_t i = 0; i < all->count; i++)
        if (*rest->file[i].name)
            rest->file[rest->count++] = rest->file[i];
    qsort(s->content, s->manifest.file_count, sizeof *s->content, by_hash);
    for (uint32_t i = 0; i < s->manifest.file_count; i++)
        if (i == 0 || by_hash(&s->content[i - 1], &s->content[i]) != 0)
            s->content[s->stored.objects.count++] = s->content[i];
    return 0;
}

static int look(struct sending *s, struct err *err)
{
    char address[PATH_MAX];
    backup_catalog_fini(&s->catalog);
    return backup_list(backup_run_address(&s->stored, address), &s->catalog, err);
}

/* Returns an object for that content that a copy in that state names, or NULL. The site's own
 * uploads have ended. */
static const struct store_file *offer(const struct sending *s, const struct content *c,
                                      enum backup_state state)
{
    const struct store_file *found = NULL;
    for (uint32_t i = 0; !found && i < s->catalog.count; i++) {
        const struct backup_copy *copy = &s->catalog.copy[i];
        if (copy->state == state &&
            (state == BACKUP_VERIFIED || strcmp(copy->site, s->stored.site) != 0))
            found = pool_substitute(copy, c->sha256, c->local->name, s->key.id);
    }
    return found;
}

/* ---- whose turn it is ---- */
static struct turn_view view_of(const struct sending *s)
{
    struct turn_view v = {0};
    struct ckpt_sites sites;
    ckpt_sites_of(&s->manifest.meta, &sites);
    while (v.sites_before < sites.count && strcmp(sites.name[v.sites_before], s->stored.site) != 0)
        v.sites_before++;
    for (uint32_t i = 0; i < s->catalog.count; i++)
        if (copy_same_state(&s->catalog.copy[i], &s->stored))
            v.sites_before = 0;
    for (const struct content *c = s->content; c < s->content + s->stored.objects.count; c++) {
        if (offer(s, c, BACKUP_VERIFIED))
            continue;
        const struct store_file *begun = offer(s, c, BACKUP_UNFINISHED);
        v.lacking_bytes += c->local->size_bytes;
        v.begun_bytes += begun ? c->local->size_bytes : 0;
        v.absent_bytes += begun && pool_listed(s->catalog.copy, begun) ? 0 : c->local->size_bytes;
        v.largest_bytes = MAX(v.largest_bytes, c->local->size_bytes);
    }
    return v;
}

/* Whether the upload may wait for its turn. A site whose machine is taken away has only seconds for
 * its last upload. */
static bool may_wait(const struct pool_upload *u)
{
    char end_file[PATH_MAX + 32];
    if (!u->turns_of)
        return false;
    (void)snprintf(end_file, sizeof end_file, "%s/" BACKUP_END_FILE, u->turns_of);
    return fs_real.size(fs_real.state, end_file) <= 0;
}

static int await_turn(struct sending *s, struct err *err)
{
    struct turn turn = {0};
    TRY(look(s, err));
    for (unsigned pause_s = 1; may_wait(s->u) && turn_waits(&turn, view_of(s), clock_now_ms());
         pause_s++) {
        sleep(MIN(pause_s, (unsigned)PAUSE_MAX_S));
        TRY(look(s, err));
    }
    return 0;
}

/* ---- the list ---- */
static const char *path_of(const struct sending *s, const struct content *c, char out[PATH_MAX])
{
    (void)snprintf(out, PATH_MAX, "%s/%s", s->u->dir, c->local->name);
    return out;
}

/* Returns the ID of the run's key if it opens the file, or 0. A file may be older than the key. */
static uint64_t key_id_of(const struct sending *s, const struct content *c)
{
    char path[PATH_MAX];
    const bool has_key = s->key.id && crypt_is_name(c->local->name) &&
                         crypt_file_opens(&s->key, path_of(s, c, path), &(struct err)ERR_INIT) == 0;
    return has_key ? s->key.id : 0;
}

static int write_list(struct sending *s, struct err *err)
{
    char address[PATH_MAX];
    uint64_t upload;
    random_bytes(&upload, sizeof upload);
    for (uint32_t i = 0; i < s->stored.objects.count; i++) {
        struct content *c = &s->content[i];
        const struct store_file *lent = offer(s, c, BACKUP_VERIFIED);
        c->is_borrowed = lent != NULL;
        s->stored.objects.file[i] = lent ? *lent : *c->local;
        if (!lent)
            pool_name(c->sha256, upload, key_id_of(s, c), c->local->name,
                      s->stored.objects.file[i].name);
    }
    char *text = pool_list_encode(&s->stored);
    int rc = store_write(backup_address(s->u->root, &s->stored, POOL_LIST, address), text,
                         strlen(text), err);
    free(text);
    return rc;
}

static bool has_lenders(const struct sending *s)
{
    for (uint32_t i = 0; i < s->stored.objects.count; i++) {
        bool has = !s->content[i].is_borrowed;
        for (uint32_t k = 0; !has && k < s->catalog.count; k++)
            has = s->catalog.copy[k].state == BACKUP_VERIFIED &&
                  store_files_find(&s->catalog.copy[k].objects, s->stored.objects.file[i].name);
        if (!has)
            return false;
    }
    return true;
}

/* Writes the list until its lenders hold. If a lender still counts after the list is written,
 * whoever prunes it will see the list. */
static int claim(struct sending *s, struct err *err)
{
    for (unsigned plans = 0; plans < PLANS_MAX; plans++) {
        TRY(write_list(s, err));
        TRY(look(s, err));
        if (has_lenders(s))
            return 0;
    }
    return err_set(err, ERR_TEMPORARY, "the other copies in %s keep changing", s->u->root);
}

/* ---- the new objects ---- */
/* Links each new file under the name of its object, because rclone keeps the names of files. */
static int link_new(const struct sending *s, const char *links, struct store_files *out,
                    struct err *err)
{
    char path[PATH_MAX], from[PATH_MAX], to[PATH_MAX + STORE_NAME_BYTES];
    for (uint32_t i = 0; i < s->stored.objects.count; i++) {
        if (s->content[i].is_borrowed)
            continue;
        out->file[out->count++] = s->stored.objects.file[i];
        (void)snprintf(to, sizeof to, "%s/%s", links, s->stored.objects.file[i].name);
        if (!realpath(path_of(s, &s->content[i], path), from))
            return err_set(err, ERR_CORRUPT, "%s is missing", path);
        if ((s->u->is_pinned ? link : symlink)(from, to) < 0)
            return err_errno(err, errno, "cannot create %s", to);
    }
    return 0;
}

static int send_new(const struct sending *s, struct err *err)
{
    char address[PATH_MAX];
    struct backup_temporary links;
    const char *parent = s->u->is_pinned ? s->u->dir : getenv("TMPDIR");
    TRY(backup_temporary_open(&links, parent && *parent ? parent : "/tmp", err));
    struct store_files files = store_files_with_room(s->stored.objects.count);
    int rc = link_new(s, links.path, &files, err);
    if (rc == 0)
        rc = send_files(links.path, pool_address(s->u->root, &s->stored, "", address), &files, err);
    store_files_fini(&files);
    backup_temporary_close(&links);
    return rc;
}

static int send_contents(struct sending *s, struct err *err)
{
    TRY(crypt_keys_find(s->u->dir, &s->key, err));
    s->key.count = s->key.encrypts;
    s->key.id = s->key.encrypts ? s->key.id : 0;
    TRY(divide(s, err));
    TRY(await_turn(s, err));
    TRY(claim(s, err));
    return send_new(s, err);
}

int pool_send(const struct pool_upload *u, struct store_files *rest, struct err *err)
{
    struct sending s = {.u = u, .stored = *u->copy};
    if (ckpt_open(&fs_real, u->dir, &s.manifest, err) < 0)
        return err->code = ERR_CORRUPT; /* the site may have pruned it */
    s.stored.root = u->root;
    s.stored.files = store_files_with_room(u->copy->files.count);
    s.stored.objects = store_files_with_room(s.manifest.file_count);
    s.content = calloc(s.manifest.file_count + 1, sizeof *s.content);
    CHECK(s.content != NULL);
    int rc = send_contents(&s, err);
    *rest = s.stored.files;
    free(s.content);
    store_files_fini(&s.stored.objects);
    backup_catalog_fini(&s.catalog);
    ckpt_manifest_fini(&s.manifest);
    return rc;
}
