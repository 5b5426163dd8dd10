/* How a spec on disk refers to a private value: "${private:KEY:TAG:FOLDER}". With the folder, a
 * copy of the spec finds the value too. The tag is a salted hash of it, so that the copy never gets
 * a value that has replaced it. The resolved text has only "${private:KEY}", because its hash must
 * not depend on the run directory. */
#include <ctype.h>
#include <errno.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"

#define OPENING "${private:"
#define SALT "salt"         /* a key of the private file */
#define OVERRIDE "override" /* another: a whole value of key.path=value */
#define SALT_BYTES 16
#define TAG_DIGITS 12

bool private_key_in(const char *text, char *key, size_t size)
{
    size_t n = strlen(text), opening = strlen(OPENING);
    if (strncmp(text, OPENING, opening) != 0 || strchr(text, '}') != text + n - 1)
        return false;
    snprintf(key, size, "%.*s", (int)strcspn(text + opening, ":}"), text + opening);
    return true;
}

static void tag_of(const char *salt, const char *value, char tag[SHA256_HEX])
{
    uint8_t digest[SHA256_BYTES];
    char *text = NULL;
    CHECK(asprintf(&text, "%s:%s", salt, value) >= 0);
    sha256_of(text, strlen(text), digest);
    free(text);
    hex_of(digest, sizeof digest, tag);
    tag[TAG_DIGITS] = '\0';
}

/* ---- reading ---- */
/* Up to the closing brace, with %XX for a byte. */
static void decode_folder(const char *at, char out[PATH_MAX])
{
    size_t n = 0;
    for (; *at != '}' && n + 1 < PATH_MAX; at++) {
        bool coded = *at == '%' && isxdigit((unsigned char)at[1]) && isxdigit((unsigned char)at[2]);
        out[n++] = (char)(coded ? strtol((char[]){at[1], at[2], '\0'}, NULL, 16) : *at);
        at += coded ? 2 : 0;
    }
    out[n] = '\0';
}

/* Other users may read the spec of a run without its values; only the script needs them. */
static const char *value_in(const char *folder, const char *key, const char *tag,
                            struct secrets *stored)
{
    char is[SHA256_HEX];
    secrets_free(stored);
    if (!*folder || secrets_read(stored, folder, NULL) < 0)
        return NULL;
    const char *value = secrets_get(stored, key), *salt = secrets_get(stored, SALT);
    if (!value || !tag)
        return value;
    tag_of(salt ? salt : "", value, is);
    return strncmp(is, tag, TAG_DIGITS) == 0 ? value : NULL;
}

const char *private_find(const char *reference, const char *beside, struct secrets *stored)
{
    char key[PRIVATE_KEY_BYTES], folder[PATH_MAX];
    if (!private_key_in(reference, key, sizeof key))
        return NULL;
    const char *tag = strchr(reference + strlen(OPENING), ':'),
               *place = tag ? strchr(tag + 1, ':') : NULL,
               *value = value_in(beside, key, tag ? tag + 1 : NULL, stored);
    if (value || !place)
        return value;
    decode_folder(place + 1, folder);
    return value_in(folder, key, tag + 1, stored);
}

const char *private_from_environment(const char *name)
{
    const char *value = secret_name(name, strlen(name)) ? getenv(name) : NULL;
    return value && *value ? value : NULL;
}

const char *private_override(struct job *job, const char *path, const char *text)
{
    char key[PRIVATE_KEY_BYTES];
    struct secrets stored = {0};
    if (!private_key_in(text, key, sizeof key) || strcmp(key, OVERRIDE) != 0)
        return text;
    const char *value = private_find(text, "", &stored);
    value = value && strlen(value) <= ARGUMENT_BYTES_MAX ? arena_strdup(&job->arena, value) : NULL;
    secrets_free(&stored);
    if (!value && strncmp(path, "worker.env.", 11) == 0 && private_from_environment(path + 11))
        return job_text(job, "\"${%s}\"", path + 11);
    return value;
}

/* ---- writing ---- */
static void print_reference(FILE *out, const struct secrets *s, const char *key, const char *folder)
{
    char tag[SHA256_HEX];
    const char *value = secrets_get(s, key);
    tag_of(secrets_get(s, SALT), value ? value : "", tag);
    fprintf(out, OPENING "%s:%s:", key, tag);
    for (const unsigned char *p = (const unsigned char *)folder; *p; p++)
        fprintf(out, (*p < 128 && isalnum(*p)) || strchr("/._-", *p) ? "%c" : "%%%02X", *p);
    fputc('}', out);
}

/* A folder keeps its salt, so that older copies still find the values that are unchanged. */
static int write_salted(struct secrets *s, const char *dir, char real[PATH_MAX], struct err *err)
{
    struct secrets before = {0};
    uint8_t bytes[SALT_BYTES];
    char fresh[2 * SALT_BYTES + 1];
    random_bytes(bytes, sizeof bytes);
    hex_of(bytes, sizeof bytes, fresh);
    (void)secrets_read(&before, dir, NULL);
    const char *salt = secrets_get(&before, SALT) ? secrets_get(&before, SALT) : fresh;
    if (s->count)
        secrets_add(s, SALT, salt, strlen(salt));
    secrets_free(&before);
    if (s->count && !secrets_get(s, SALT))
        return err_set(err, ERR_USAGE, "worker.env and worker.args have too many private values");
    TRY(secrets_write(s, dir, err));
    return realpath(dir, real) ? 0 : err_errno(err, errno, "cannot resolve %s", dir);
}

/* In the resolved text, any other dollar sign is doubled. */
static int write_spec(const char *text, const struct secrets *s, const char *folder,
                      const char *name, struct err *err)
{
    char path[PATH_MAX + 64], key[PRIVATE_KEY_BYTES], *bytes = NULL;
    size_t size = 0;
    FILE *f = open_memstream(&bytes, &size);
    CHECK(f != NULL);
    for (const char *at; s->count && (at = strstr(text, "\"" OPENING));) {
        const char *from = at + strlen("\"" OPENING), *end = strchr(from, '}');
        CHECK(end != NULL);
        snprintf(key, sizeof key, "%.*s", (int)(end - from), from);
        fprintf(f, "%.*s", (int)(at + 1 - text), text);
        print_reference(f, s, key, folder);
        text = end + 1;
    }
    fputs(text, f);
    CHECK(fclose(f) == 0);
    snprintf(path, sizeof path, "%s/%s", folder, name);
    int rc = size > TREE_BYTES_MAX ? err_set(err, ERR_USAGE, "%s would be above 1 MiB", path)
                                   : fs_publish_file(&fs_real, path, bytes, size, err);
    free(bytes);
    return rc;
}

int job_store(const struct job *job, const char *dir, const char *name, struct err *err)
{
    char real[PATH_MAX] = "";
    struct secrets s = {0};
    TRY(job_worker_is_whole(&job->spec.worker, err));
    for (unsigned i = 0; i < job->secrets.count; i++) {
        const struct secret *pair = &job->secrets.item[i];
        secrets_add(&s, pair->key, pair->value, strlen(pair->value));
    }
    const bool was_unedited = strcmp(name, "spec.yaml") == 0 && site_spec_is_unedited(dir);
    int rc = write_salted(&s, dir, real, err);
    if (rc == 0)
        rc = write_spec(job->resolved_yaml, &s, real, name, err);
    secrets_free(&s);
    return rc == 0 && was_unedited ? site_spec_note(dir, err) : rc;
}

int job_store_override(const char *override, const char *dir, char **out, struct err *err)
{
    char real[PATH_MAX] = "";
    struct secrets s = {0};
    size_t size = 0;
    const char *value = strchr(override, '=') + 1;
    secrets_add(&s, OVERRIDE, value, strlen(value));
    int rc = write_salted(&s, dir, real, err);
    if (rc == 0) {
        FILE *f = open_memstream(out, &size);
        CHECK(f != NULL);
        fprintf(f, "%.*s", (int)(value - override), override);
        print_reference(f, &s, OVERRIDE, real);
        CHECK(fclose(f) == 0);
    }
    secrets_free(&s);
    return rc;
}
