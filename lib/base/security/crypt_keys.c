/* Which keys count for a path. The record of a run has a line "viaduct-encryption-1 ID", and one
 * for each key file. ID 0: the run only reads with them. */
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/crypt.h"
#include "lib/base/security/crypt_age.h"

#define HEAD "viaduct-encryption-1 "
#define RECORD_BYTES_MAX (((size_t)CRYPT_KEYS_MAX + 1) * CRYPT_PATH_BYTES)
#define SPEC_BYTES_MAX ((size_t)16 << 20)

static char expected[PATH_MAX]; /* the run of this process, if it encrypts */

static bool make_absolute(const char *path, char *out, size_t size)
{
    char here[PATH_MAX] = "";
    return (*path == '/' || getcwd(here, sizeof here)) &&
           snprintf(out, size, "%s%s%s", here, *here ? "/" : "", path) < (int)size;
}

int crypt_keys_add(struct crypt_keys *k, const char *path, struct err *err)
{
    char whole[CRYPT_PATH_BYTES];
    if (strstr(path, "AGE-SECRET-KEY-"))
        return err_set(err, ERR_USAGE, "give the path of a key's file, not the key itself");
    if (strchr(path, '\n') || !make_absolute(path, whole, sizeof whole))
        return err_set(err, ERR_USAGE, "the path of a key is too long, or has a line break");
    for (unsigned i = 0; i < k->count; i++)
        if (strcmp(k->path[i], whole) == 0)
            return 0;
    if (k->count == CRYPT_KEYS_MAX)
        return err_set(err, ERR_USAGE, "more than %d files of keys; put old keys into one file",
                       CRYPT_KEYS_MAX);
    snprintf(k->path[k->count++], CRYPT_PATH_BYTES, "%s", whole);
    return 0;
}

static int add_list(struct crypt_keys *k, const char *list, const char *between, struct err *err)
{
    char path[CRYPT_PATH_BYTES + 1];
    for (list += strspn(list, between); *list; list += strspn(list, between)) {
        size_t n = strcspn(list, between);
        snprintf(path, sizeof path, "%.*s", (int)n, list);
        TRY(crypt_keys_add(k, path, err));
        list += n;
    }
    return 0;
}

int crypt_keys_add_environment(struct crypt_keys *k, struct err *err)
{
    const char *list = getenv(CRYPT_VARIABLE);
    return list && add_list(k, list, ":", err) < 0 ? err_wrap(err, CRYPT_VARIABLE) : 0;
}

bool crypt_keys_decode(const char *text, struct crypt_keys *out)
{
    struct err ignored = ERR_INIT;
    char *end;
    if (strncmp(text, HEAD, strlen(HEAD)) != 0)
        return false;
    out->count = 0;
    out->id = strtoull(text + strlen(HEAD), &end, 16);
    out->encrypts = out->id != 0;
    return end == text + strlen(HEAD) + 16 && *end == '\n' &&
           add_list(out, end, "\n", &ignored) == 0 && out->count > 0;
}

int crypt_keys_record(const struct crypt_keys *k, const char *run_dir, struct err *err)
{
    char path[PATH_MAX + 32], text[RECORD_BYTES_MAX];
    uint64_t id = 0;
    snprintf(path, sizeof path, "%s/" CRYPT_RECORD, run_dir);
    if (k->count == 0)
        return unlink(path) == 0 || errno == ENOENT
                   ? 0
                   : err_errno(err, errno, "cannot remove %s", path);
    if (k->encrypts)
        TRY(crypt_key_id(k->path[0], &id, err));
    size_t n = (size_t)snprintf(text, sizeof text, HEAD "%016llx\n", (unsigned long long)id);
    for (unsigned i = 0; i < k->count; i++)
        n += (size_t)snprintf(text + n, sizeof text - n, "%s\n", k->path[i]);
    return fs_publish_secret(&fs_real, path, text, n, err);
}

/* Reads the record of keys. Returns 1 if dir is a run directory, with or without a record. */
static int read_record(const char *dir, struct crypt_keys *out, struct err *err)
{
    char path[PATH_MAX + 32];
    struct stat st;
    void *text;
    size_t size;
    snprintf(path, sizeof path, "%s/" CRYPT_RECORD, dir);
    if (stat(path, &st) < 0) {
        if (errno != ENOENT && errno != ENOTDIR && errno != EACCES)
            return err_errno(err, errno, "cannot read %s", path);
        snprintf(path, sizeof path, "%s/state/tls", dir);
        return access(path, F_OK) == 0;
    }
    /* Any user can make /tmp look like a run. */
    if (st.st_uid != geteuid() && stat(dir, &st) == 0 && st.st_mode & S_ISVTX)
        return 0;
    if (fs_read_file(&fs_real, path, RECORD_BYTES_MAX, &text, &size, err) < 0)
        return err->code = ERR_DENIED;
    bool valid = crypt_keys_decode(text, out);
    free(text);
    return valid ? 1 : err_set(err, ERR_DENIED, "%s is damaged; a resume writes it anew", path);
}

static int find_run(const char *path, struct crypt_keys *out, struct err *err)
{
    char dir[PATH_MAX], real[PATH_MAX];
    int rc = 0;
    if (!make_absolute(path, dir, sizeof dir))
        return err_set(err, ERR_USAGE, "cannot resolve %s", path);
    size_t n = strlen(expected);
    bool must = n && strncmp(dir, expected, n) == 0 && dir[n] == '/';
    /* By name, because a site's folder may be a link to another disk. */
    for (char *slash; rc == 0 && (slash = strrchr(dir, '/'));) {
        if (strcmp(slash, "/..") == 0 && realpath(dir, real)) {
            memcpy(dir, real, sizeof dir);
            continue;
        }
        rc = read_record(dir, out, err);
        *slash = '\0';
    }
    if (rc >= 0 && must && !out->encrypts)
        return err_set(err, ERR_DENIED, "%s/" CRYPT_RECORD " is gone; resume the run", expected);
    return MIN(rc, 0);
}

int crypt_keys_find(const char *path, struct crypt_keys *out, struct err *err)
{
    struct crypt_keys own = {0};
    const char *run = getenv("VIADUCT_RUN"); /* a script also reads outside of its run */
    *out = own;
    TRY(find_run(path, out, err));
    if (run && *run)
        TRY(read_record(run, &own, err));
    for (unsigned i = 0; i < own.count; i++)
        TRY(crypt_keys_add(out, own.path[i], err));
    return crypt_keys_add_environment(out, err);
}

/* Whether the stored spec has `encryption`, for a process that starts after the record has
 * vanished. jobs/resolve.c writes that line. */
static bool spec_has_keys(const char *run_dir)
{
    char path[PATH_MAX + 32];
    void *text;
    size_t size;
    snprintf(path, sizeof path, "%s/spec.yaml", run_dir);
    if (fs_read_file(&fs_real, path, SPEC_BYTES_MAX, &text, &size, &(struct err)ERR_INIT) < 0)
        return false;
    bool found = strstr(text, "\nencryption: {") != NULL;
    free(text);
    return found;
}

void crypt_keys_expect(const char *run_dir)
{
    struct crypt_keys k = {0};
    struct err ignored = ERR_INIT;
    if (*expected)
        return;
    bool recorded = read_record(run_dir, &k, &ignored) == 1 && k.count;
    if (recorded ? k.encrypts : spec_has_keys(run_dir))
        make_absolute(run_dir, expected, sizeof expected);
}

int crypt_key_id(const char *path, uint64_t *id, struct err *err)
{
    uint8_t digest[SHA256_BYTES];
    void *text;
    size_t size;
    TRY(age_read_key(path, &text, &size, err));
    struct sha256 *sum = sha256_begin(err);
    for (const char *line = text; sum && *line; line += strspn(line, "\r\n")) {
        size_t n = strcspn(line, "\r\n");
        sha256_add(sum, line, *line == '#' ? 0 : n);
        line += n;
    }
    explicit_bzero(text, size);
    free(text);
    if (!sum)
        return err->code;
    sha256_end(sum, digest);
    memcpy(id, digest, sizeof *id);
    *id |= 1ULL << 63;
    return 0;
}
