/* Tells whether a person has edited the spec.yaml of a joined site, and keeps such a file. The
 * folder has the hash of the last text that came from Viaduct alone. */
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/secrets.h"
#include "jobs/jobs.h"

#define SPEC_FILE "spec.yaml"
#define HASH_FILE "state/given-spec.sha256"
enum { PATH_BYTES = PATH_MAX + 80, FILE_BYTES_MAX = 16 << 20 };

static const char *path_of(const char *dir, const char *name, char out[PATH_BYTES])
{
    (void)snprintf(out, PATH_BYTES, "%.*s/%s", PATH_MAX, dir, name);
    return out;
}

static int hash_spec(const char *dir, char out[SHA256_HEX], struct err *err)
{
    char path[PATH_BYTES];
    uint8_t digest[SHA256_BYTES];
    void *text = NULL;
    size_t size = 0;
    TRY(fs_read_file(&fs_real, path_of(dir, SPEC_FILE, path), FILE_BYTES_MAX, &text, &size, err));
    sha256_of(text, size, digest);
    free(text);
    hex_of(digest, sizeof digest, out);
    return 0;
}

int site_spec_note(const char *dir, struct err *err)
{
    char path[PATH_BYTES], hash[SHA256_HEX];
    TRY(hash_spec(dir, hash, err));
    return fs_publish_secret(&fs_real, path_of(dir, HASH_FILE, path), hash, strlen(hash), err);
}

bool site_spec_is_unedited(const char *dir)
{
    char path[PATH_BYTES], hash[SHA256_HEX];
    struct err none = ERR_INIT;
    void *noted = NULL;
    size_t size = 0;
    if (fs_read_file(&fs_real, path_of(dir, HASH_FILE, path), SHA256_HEX, &noted, &size, &none) < 0)
        return false;
    const bool is_same = hash_spec(dir, hash, &none) == 0 && strcmp(noted, hash) == 0;
    free(noted);
    return is_same;
}

static int copy_if_there(const char *dir, const char *name, const char *aside, struct err *err)
{
    char path[PATH_BYTES];
    void *bytes = NULL;
    size_t size = 0;
    if (access(path_of(dir, name, path), F_OK) < 0)
        return 0;
    TRY(fs_read_file(&fs_real, path, FILE_BYTES_MAX, &bytes, &size, err));
    const char *slash = strrchr(name, '/');
    const int rc = fs_publish_secret(&fs_real, path_of(aside, slash ? slash + 1 : name, path),
                                     bytes, size, err);
    free(bytes);
    return rc;
}

int site_spec_set_aside(const char *dir, FILE *tell, struct err *err)
{
    char path[PATH_BYTES], aside[PATH_BYTES];
    if (access(path_of(dir, SPEC_FILE, path), F_OK) < 0 || site_spec_is_unedited(dir))
        return 0;
    unsigned number = 0;
    do
        (void)snprintf(aside, sizeof aside, "%s/state/set-aside/spec-%u", dir, ++number);
    while (access(aside, F_OK) == 0);
    TRY(fs_mkdirs(&fs_real, aside, err));
    TRY(copy_if_there(dir, SPEC_FILE, aside, err));
    TRY(copy_if_there(dir, SECRETS_FILE, aside, err)); /* an edited secret has moved there */
    (void)fprintf(tell,
                  "the token replaces %s, which may have your edits; the earlier file is in %s\n",
                  path, aside);
    return 0;
}
