/* RUN/state/access. Commands and the coordinator change it under a lock, and replace it whole. */
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/security/access.h"
#include "lib/base/security/audit.h"
#include "lib/base/base.h"
#include "lib/base/files/folder_lock.h"

/* Without a list, each key that the authority has signed would work. So a copy lies beside it. */
#define COPY "tls/access"
#define LOCK_MS 5000
#define PATH_BYTES (PATH_MAX + 32)

static void path_of(const char *run_dir, const char *name, char out[PATH_BYTES])
{
    char home[PATH_MAX];
    audit_folder(run_dir, home);
    snprintf(out, PATH_BYTES, "%s/state/%s", home, name);
}

int access_read(const char *run_dir, struct access *out, struct err *err)
{
    char path[PATH_BYTES];
    struct err why = ERR_INIT;
    void *text = NULL;
    size_t size = 0;
    path_of(run_dir, "access", path);
    if (access(path, F_OK) < 0 && errno == ENOENT)
        path_of(run_dir, COPY, path);
    *out = (struct access){0};
    if (fs_read_file(&fs_real, path, ACCESS_TEXT_MAX, &text, &size, &why) < 0)
        return why.code == ERR_NOT_FOUND ? 0 : err_set(err, why.code, "%s", why.text);
    int rc = access_decode(text, size, out, &why);
    free(text);
    if (rc < 0)
        return err_set(err, rc,
                       "%s: %s. Restore it, or remove it together with state/tls, state/tokens and "
                       "state/next; then everybody needs a new token",
                       path, why.text);
    return 0;
}

int access_write(const char *run_dir, const struct access *a, struct err *err)
{
    char path[PATH_BYTES], *text = NULL;
    size_t size = 0;
    path_of(run_dir, "tls/ca.key", path);
    bool has_authority = access(path, F_OK) == 0;
    TRY(access_encode(a, false, &text, &size, err));
    path_of(run_dir, COPY, path);
    int rc = has_authority ? fs_publish_secret(&fs_real, path, text, size, err) : 0;
    path_of(run_dir, "access", path);
    if (rc == 0)
        rc = fs_publish_secret(&fs_real, path, text, size, err);
    free(text);
    return rc;
}

static int change(const char *run_dir, const struct access_entry *e, bool alone,
                  struct folder_lock *lock, struct err *err)
{
    struct access a = {0};
    int rc = access_read(run_dir, &a, err);
    bool is_known = !alone && e->key[0] && !e->revoked && access_find(&a, e->name, e->key);
    if (rc == 0)
        rc = (alone ? access_put_alone : access_put)(&a, e, err);
    if (rc == 0 && !is_known && (rc = folder_lock_check(lock, err)) == 0)
        rc = access_write(run_dir, &a, err);
    access_free(&a);
    return rc;
}

static int store(const char *run_dir, struct access_entry e, bool alone, struct err *err)
{
    char path[PATH_BYTES], taken[PATH_BYTES];
    path_of(run_dir, "access.lock", path);
    path_of(run_dir, "access-taken", taken);
    int fd = open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    if (fd < 0)
        return err_errno(err, errno, "cannot write %s", path);
    e.changed_s = (uint64_t)time(NULL);
    struct folder_lock lock = {
        .fd = fd, .file = path, .folder = taken, .written = path, .wait_ms = LOCK_MS};
    int rc;
    while ((rc = folder_lock_take(&lock, err)) == 0) {
        rc = change(run_dir, &e, alone, &lock, err);
        if (folder_lock_release(&lock))
            break;
    }
    close(fd);
    return rc;
}

int access_store(const char *run_dir, struct access_entry e, struct err *err)
{
    return store(run_dir, e, false, err);
}

int access_store_alone(const char *run_dir, struct access_entry e, struct err *err)
{
    return store(run_dir, e, true, err);
}

int access_holder(const char *run_dir, const char *name, struct access_entry *out, struct err *err)
{
    struct access a;
    TRY(access_read(run_dir, &a, err));
    const struct access_entry *e = access_find(&a, name, "");
    *out = e ? *e : (struct access_entry){0};
    access_free(&a);
    return 0;
}
