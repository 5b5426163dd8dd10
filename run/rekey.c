/* Brings the files of a run under one key, one file at a time. After a kill, each file has the old
 * key or the new one, and the run's record names both. */
#include <dirent.h>
#include <errno.h>
#include <search.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/security/audit.h"
#include "lib/base/base.h"
#include "export/export.h"
#include "lib/report/report.h"
#include "run/encryption.h"

#define FOUND_MAX 4096

static bool has(const char *dir, const char *name)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/%s", dir, name);
    return access(path, F_OK) == 0;
}

static bool starts_with(const char *text, const char *start)
{
    return strncmp(text, start, strlen(start)) == 0;
}

/* ---- do the keys open all checkpoints? Others report damage. ---- */
static int check_one(const char *dir, const struct crypt_keys *keys, struct err *err)
{
    struct ckpt_manifest m;
    struct err damage = ERR_INIT;
    if (!crypt_folder_is_encrypted(dir) || ckpt_open(&fs_real, dir, &m, &damage) < 0)
        return 0;
    int rc = ckpt_check_key(dir, &m, keys, err);
    ckpt_manifest_fini(&m);
    return rc;
}

int rekey_check(const char *dir, const struct crypt_keys *keys, struct err *err)
{
    char path[PATH_MAX + 16];
    struct err ignored = ERR_INIT;
    uint32_t count = 0;
    struct ckpt_found *all = calloc(FOUND_MAX, sizeof *all);
    CHECK(all != NULL);
    snprintf(path, sizeof path, "%s/ckpt", dir);
    (void)ckpt_list(path, all, FOUND_MAX, &count, &ignored);
    snprintf(path, sizeof path, "%s/" CKPT_FROM_DIR, dir);
    int rc = check_one(path, keys, err);
    for (uint32_t i = 0; i < count && rc == 0; i++)
        rc = check_one(all[i].dir, keys, err);
    free(all);
    return rc;
}

/* ---- files ---- */
struct rekeying {
    const struct crypt_keys *keys;
    bool all;         /* false: only plain files */
    size_t top_bytes; /* of the folder that is walked, with its slash */
    unsigned done, failed;
    void *linked; /* during a walk: a tree of struct linked */
};

static int remove_file(const char *path, struct err *err)
{
    return unlink(path) == 0 || errno == ENOENT ? 0
                                                : err_errno(err, errno, "cannot remove %s", path);
}

/* Counts a file's result. One that cannot be opened must not keep the others under a leaked key. */
static int count_file(struct rekeying *r, const char *path, int rc, const struct err *err)
{
    r->done += rc == 0;
    if (!crypt_is_name(path) || (rc != ERR_CORRUPT && rc != ERR_DENIED))
        return rc;
    fprintf(stderr, "viaduct: %s\n", err->text);
    r->failed++;
    return 0;
}

/* A file that was replaced, and that other checkpoints have as a hard link. */
struct linked {
    uint64_t inode[2]; /* with its device */
    char path[];
};

/* Orders by inode and by name, because a new file may get the inode of a removed one. */
static int linked_order(const void *a, const void *b)
{
    const struct linked *x = a, *y = b;
    int order = memcmp(x->inode, y->inode, sizeof x->inode);
    return order ? order : strcmp(strrchr(x->path, '/'), strrchr(y->path, '/'));
}

static int encrypt_once(struct rekeying *r, const char *path, struct err *err)
{
    struct stat st;
    if (stat(path, &st) < 0)
        return err_errno(err, errno, "cannot read %s", path);
    struct linked *file = malloc(sizeof *file + strlen(path) + 1);
    CHECK(file != NULL);
    *file = (struct linked){{st.st_dev, st.st_ino}};
    memcpy(file->path, path, strlen(path) + 1);
    struct linked **done = (struct linked **)tfind(file, &r->linked, linked_order);
    int rc =
        done && ckpt_file_relink((*done)->path, path) ? 0 : ckpt_file_encrypt(r->keys, path, err);
    if (done || rc < 0 || st.st_nlink == 1 || !tsearch(file, &r->linked, linked_order))
        free(file);
    return rc;
}

static int visit_checkpoint(void *arg, const char *path, struct err *err)
{
    struct rekeying *r = arg;
    const char *name = strrchr(path, '/') + 1, *below = path + r->top_bytes;
    /* The pool of a program's folder outlasts a start. Its rows have only hashes and offsets. */
    if ((crypt_is_name(name) || strstr(below, "/.new-pool/rows-")) && !r->all)
        return 0;
    bool secret = starts_with(name, "part-") || starts_with(name, "state-");
    bool unfinished = strstr(below, "/.new-") || strstr(below, "/.incoming-") ||
                      (secret && strstr(name, ".tmp-"));
    if (unfinished)
        return remove_file(path, err);
    return secret ? count_file(r, path, encrypt_once(r, path, err), err) : 0;
}

static bool is_key(const struct crypt_keys *keys, const char *path)
{
    struct stat file, key;
    for (unsigned i = 0; i < keys->count; i++)
        if (stat(path, &file) == 0 && stat(keys->path[i], &key) == 0 && file.st_dev == key.st_dev &&
            file.st_ino == key.st_ino)
            return true;
    return false;
}

/* Whether a folder between the top and the file is a link. The export stage makes none. */
static bool is_behind_link(const char *path, size_t top_bytes)
{
    char dir[PATH_MAX];
    struct stat st;
    snprintf(dir, sizeof dir, "%s", path);
    for (char *slash; (slash = strrchr(dir + top_bytes, '/'));) {
        *slash = '\0';
        if (lstat(dir, &st) == 0 && S_ISLNK(st.st_mode))
            return true;
    }
    return false;
}

static int visit_export(void *arg, const char *path, struct err *err)
{
    struct rekeying *r = arg;
    char to[PATH_MAX + 8];
    const char *below = path + r->top_bytes;
    bool plain = !crypt_is_name(path);
    if (plain && (is_key(r->keys, path) || is_behind_link(path, r->top_bytes))) {
        fprintf(stderr, "viaduct: warning: %s stays plain: it is a key, or in a linked folder\n",
                path);
        return 0;
    }
    if (starts_with(below, "attempt-") || strstr(below, "~trash/") ||
        strstr(below, CRYPT_SUFFIX ".tmp-"))
        return remove_file(path, err);
    if (!export_is_secret(below) || (!plain && !r->all))
        return 0;
    snprintf(to, sizeof to, "%s%s", path, plain ? CRYPT_SUFFIX : "");
    TRY(count_file(r, path, crypt_file_copy(r->keys, path, to, err), err));
    return plain ? remove_file(path, err) : 0;
}

static int walk(struct rekeying *r, const char *dir, crypt_visit *visit, struct err *err)
{
    r->top_bytes = strlen(dir) + 1;
    int rc = crypt_folder_walk(dir, visit, r, err);
    tdestroy(r->linked, free);
    r->linked = NULL;
    return rc;
}

/* ---- runs ---- */
static int rekey_run(struct rekeying *r, const char *dir, struct err *err);

static int rekey_files(struct rekeying *r, const char *dir, struct err *err)
{
    char path[PATH_MAX];
    int rc = 0;
    DIR *d = opendir(dir);
    if (!d)
        return errno == ENOTDIR ? 0 : err_errno(err, errno, "cannot list %s", dir);
    for (struct dirent *e; rc == 0 && (e = readdir(d));) {
        if (snprintf(path, sizeof path, "%s/%s", dir, e->d_name) >= (int)sizeof path)
            rc = err_set(err, ERR_USAGE, "the path %s is too long", dir);
        else if (strcmp(e->d_name, "ckpt") == 0 || strcmp(e->d_name, CKPT_FROM_DIR) == 0)
            rc = walk(r, path, visit_checkpoint, err);
        else if (strcmp(e->d_name, "export") == 0)
            rc = walk(r, path, visit_export, err);
        else if (starts_with(e->d_name, "set-aside-"))
            rc = rekey_files(r, path, err);
        else if (starts_with(e->d_name, REPORT_RECOVERY_DIR) && has(path, "spec.yaml"))
            rc = r->all || !has(path, CRYPT_RECORD) ? rekey_run(r, path, err)
                                                    : rekey_files(r, path, err);
    }
    closedir(d);
    return rc;
}

int rekey_plain_files(const char *dir, const struct crypt_keys *keys, unsigned *count,
                      struct err *err)
{
    struct rekeying r = {.keys = keys};
    TRY(rekey_files(&r, dir, err));
    *count = r.done;
    return 0;
}

static int verdict(const struct rekeying *r, struct err *err)
{
    return r->failed ? err_set(err, ERR_CORRUPT,
                               "%u files keep their old key (see above); remove them or give their "
                               "key, and repeat the command",
                               r->failed)
                     : 0;
}

static int rekey_held(struct rekeying *r, const char *dir, struct job *job, struct err *err)
{
    char path[PATH_MAX + 32], record[PATH_MAX + 32];
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    TRY(job_load(job, path, NULL, 0, false, err));
    TRY(rekey_check(dir, r->keys, err));
    TRY(crypt_keys_record(r->keys, dir, err));
    TRY(rekey_files(r, dir, err));
    TRY(verdict(r, err));
    snprintf(path, sizeof path, "%s/" ENCRYPTION_PROBE, dir);
    snprintf(record, sizeof record, "%s/" CRYPT_RECORD, dir);
    TRY(crypt_file_copy(r->keys, record, path, err));
    job->spec.encryption.key = r->keys->path[0];
    job->spec.encryption.old_count = 0;
    job_resolve_again(job);
    TRY(job_store(job, dir, "spec.yaml", err));
    return encryption_record(dir, &job->spec, err);
}

static int add_keys_of(const char *dir, struct crypt_keys *keys, struct err *err)
{
    struct crypt_keys old;
    TRY(crypt_keys_find(dir, &old, err));
    for (unsigned i = 0; i < old.count; i++)
        TRY(crypt_keys_add(keys, old.path[i], err));
    return 0;
}

static int rekey_run(struct rekeying *r, const char *dir, struct err *err)
{
    struct crypt_keys keys = *r->keys;
    struct rekeying own = {.keys = &keys, .all = r->all};
    int lock;
    TRY(add_keys_of(dir, &keys, err));
    int rc = rundirs_lives(dir) ? ERR_CONFLICT : rundirs_hold(dir, &lock, err);
    if (rc == ERR_CONFLICT)
        return err_set(err, rc, "%s is running; stop it first: viaduct stop %s", dir,
                       SHELL_WORD(dir));
    TRY(rc);
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    rc = rekey_held(&own, dir, job, err);
    r->done += own.done;
    job_fini(job);
    free(job);
    rundirs_let_go(lock);
    return rc;
}

static int rekey_checkpoint(struct rekeying *r, const char *dir, struct err *err)
{
    if (!has(dir, CKPT_MANIFEST_NAME))
        return err_set(err, ERR_NOT_FOUND, "%s is neither a run directory nor a checkpoint", dir);
    if (has(dir, "../../../state/job"))
        return err_set(err, ERR_USAGE,
                       "the run of %s could not open it with another key; name the run directory",
                       dir);
    TRY(check_one(dir, r->keys, err));
    TRY(walk(r, dir, visit_checkpoint, err));
    return verdict(r, err);
}

int run_rekey(const char *dir, const char *key, struct crypt_keys *used, unsigned *count,
              struct err *err)
{
    struct crypt_keys keys = {.encrypts = true};
    struct rekeying r = {.keys = &keys, .all = true};
    TRY(crypt_keys_add(&keys, key, err));
    TRY(crypt_keys_check(&keys, err));
    TRY(crypt_key_id(key, &keys.id, err));
    TRY(add_keys_of(dir, &keys, err));
    TRY(has(dir, "spec.yaml") ? rekey_run(&r, dir, err) : rekey_checkpoint(&r, dir, err));
    if (has(dir, "state/tls/ca.key"))
        audit_note(
            dir, NULL,
            &(struct audit_entry){.action = AUDIT_CHANGED,
                                  .text = "encryption.key, with the checkpoints and exports of the "
                                          "run directory; copies at joined sites, in stores and in "
                                          "registries keep the old key, or stay plain; only "
                                          "--stores changes those in stores"});
    *used = keys;
    *count = r.done;
    return 0;
}
