#include "lib/base/security/secrets.h"

#include <ctype.h>
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"

#define CAPITALS "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
#define LETTERS CAPITALS "abcdefghijklmnopqrstuvwxyz"
#define DIGITS "0123456789"
#define WORD_CHARACTERS LETTERS DIGITS "+/_.~-"
/* Shorter texts occur in ordinary output, and masking them would destroy it. */
#define NAMED_BYTES_MIN 6
#define RANDOM_BYTES_MIN 12
#define BASE64_BYTES_MIN 32
#define TRIVIAL_DIGITS_MAX 10

/* ---- the list ---- */
void secrets_add(struct secrets *s, const char *key, const char *value, size_t value_bytes)
{
    unsigned at = 0;
    for (; at < s->count && strlen(s->item[at].value) >= value_bytes; at++)
        if (strcmp(s->item[at].key, key) == 0 && strlen(s->item[at].value) == value_bytes &&
            memcmp(s->item[at].value, value, value_bytes) == 0)
            return;
    if (s->count == SECRETS_MAX)
        return;
    struct secret *grown = realloc(s->item, (s->count + 1) * sizeof *grown);
    CHECK(grown != NULL);
    memmove(grown + at + 1, grown + at, (s->count - at) * sizeof *grown);
    grown[at] = (struct secret){strdup(key), strndup(value, value_bytes)};
    CHECK(grown[at].key != NULL && grown[at].value != NULL);
    s->item = grown;
    s->count++;
}

const char *secrets_get(const struct secrets *s, const char *key)
{
    for (unsigned i = 0; i < s->count; i++)
        if (strcmp(s->item[i].key, key) == 0)
            return s->item[i].value;
    return NULL;
}

void secrets_free(struct secrets *s)
{
    for (unsigned i = 0; i < s->count; i++) {
        free(s->item[i].key);
        free(s->item[i].value);
    }
    free(s->item);
    *s = (struct secrets){0};
}

/* ---- the file ---- */
bool secrets_decode(struct secrets *s, const char *bytes, size_t size)
{
    if (size && bytes[size - 1] != '\0')
        return false;
    for (const char *at = bytes; at < bytes + size; at += strlen(at) + 1) {
        const char *equals = strchr(at, '=');
        if (!equals || equals == at)
            return false;
        char *key = strndup(at, (size_t)(equals - at));
        CHECK(key != NULL);
        secrets_add(s, key, equals + 1, strlen(equals + 1));
        free(key);
    }
    return true;
}

int secrets_read(struct secrets *s, const char *dir, struct err *err)
{
    char path[PATH_MAX + 32];
    void *bytes = NULL;
    size_t size = 0;
    struct err why = ERR_INIT;
    snprintf(path, sizeof path, "%s/" SECRETS_FILE, dir);
    if (fs_read_file(&fs_real, path, SECRETS_BYTES_MAX, &bytes, &size, &why) < 0)
        return why.code == ERR_NOT_FOUND ? 0 : err_set(err, why.code, "%s", why.text);
    bool sound = secrets_decode(s, bytes, size);
    free(bytes);
    return sound ? 0 : err_set(err, ERR_CORRUPT, "%s is damaged", path);
}

int secrets_write(const struct secrets *s, const char *dir, struct err *err)
{
    char state[PATH_MAX + 32], path[PATH_MAX + 32], *bytes = NULL;
    size_t size = 0;
    snprintf(state, sizeof state, "%s/state", dir);
    snprintf(path, sizeof path, "%s/" SECRETS_FILE, dir);
    if (!s->count)
        return unlink(path) == 0 || errno == ENOENT
                   ? 0
                   : err_errno(err, errno, "cannot remove %s", path);
    TRY(fs_mkdirs(&fs_real, state, err));
    TRY(fs_make_private(state, NULL, err));
    FILE *f = open_memstream(&bytes, &size);
    CHECK(f != NULL);
    for (unsigned i = 0; i < s->count; i++)
        fprintf(f, "%s=%s%c", s->item[i].key, s->item[i].value, '\0');
    CHECK(fclose(f) == 0);
    int rc = size > SECRETS_BYTES_MAX
                 ? err_set(err, ERR_USAGE, "worker.env and worker.args have more than %u MiB",
                           SECRETS_BYTES_MAX >> 20)
                 : fs_publish_secret(&fs_real, path, bytes, size, err);
    free(bytes);
    return rc;
}

/* ---- what may be a secret ---- */
static bool is_secret_word(const char *word, size_t bytes)
{
    static const char *const whole[] = {"key", "pass", "auth", "authorization", "pat",
                                        "jwt", "dsn",  "pw",   "cookie",        "webhook"};
    /* PGPASSWORD, accessToken */
    static const char *const ends[] = {"token",      "secret",      "password", "passwd",
                                       "passphrase", "credentials", "apikey",   "accesskey"};
    for (unsigned i = 0; i < ARRAY_LEN(whole); i++)
        if (strlen(whole[i]) == bytes && strncasecmp(word, whole[i], bytes) == 0)
            return true;
    for (unsigned i = 0; i < ARRAY_LEN(ends); i++) {
        size_t n = strlen(ends[i]);
        if (n <= bytes && strncasecmp(word + bytes - n, ends[i], n) == 0)
            return true;
    }
    return false;
}

bool secret_name(const char *name, size_t bytes)
{
    for (size_t at = 0, n; at < bytes; at += n + 1) {
        for (n = 0; at + n < bytes && isalpha((unsigned char)name[at + n]);)
            n++;
        /* MYSQL_PWD, but not the shell's PWD */
        if (is_secret_word(name + at, n) || (at && n == 3 && strncasecmp(name + at, "pwd", 3) == 0))
            return true;
    }
    return false;
}

bool secret_is_trivial(const char *value)
{
    static const char *const words[] = {"true", "false", "yes", "no", "on", "off", "none"};
    for (unsigned i = 0; i < ARRAY_LEN(words); i++)
        if (strcasecmp(value, words[i]) == 0)
            return true;
    for (size_t n; *value; value += n + (value[n] == ',')) {
        n = strspn(value, DIGITS ".e-");
        if (n > TRIVIAL_DIGITS_MAX || (value[n] && value[n] != ','))
            return false;
    }
    return true;
}

static bool has_any(const char *word, size_t bytes, const char *characters)
{
    return strcspn(word, characters) < bytes;
}

/* Whether a word looks like a key or a token, which mix letters and digits. So do paths, which a
 * traceback needs: with a slash, only a long word in Base64 counts. */
static bool looks_random(const char *word, size_t bytes)
{
    bool base64 = bytes >= BASE64_BYTES_MIN && *word != '/' && !has_any(word, bytes, "_.~-") &&
                  has_any(word, bytes, CAPITALS);
    /* Hugging Face's tokens have only letters. */
    bool letters = bytes >= BASE64_BYTES_MIN && strspn(word + 3, LETTERS) >= bytes - 3 &&
                   has_any(word, bytes, CAPITALS);
    return bytes >= RANDOM_BYTES_MIN && (letters || has_any(word, bytes, DIGITS)) &&
           has_any(word, bytes, LETTERS) && (base64 || !has_any(word, bytes, "/"));
}

/* Adds masks for SCHEME://USER:PASSWORD@HOST; a token may stand in place of both. True: it did. */
static bool note_urls(struct secrets *s, const char *key, const char *value)
{
    bool found = false;
    for (const char *at = value; (at = strstr(at, "://"));) {
        at += 3;
        const char *end = memrchr(at, '@', strcspn(at, "/ \n")),
                   *colon = end ? memchr(at, ':', (size_t)(end - at)) : NULL;
        if (!end || (!colon && !looks_random(at, (size_t)(end - at))))
            continue;
        const char *from = colon && end - colon > NAMED_BYTES_MIN ? colon + 1 : at;
        secrets_add(s, key, from, (size_t)(end - from));
        found = true;
    }
    return found;
}

/* Whether a value is only an ordinary word. METRIC_KEY=accuracy names a column, and masking that
 * word would damage the output. */
static bool is_plain_word(const char *name, const char *value)
{
    size_t n = strspn(value, "abcdefghijklmnopqrstuvwxyz_");
    return !value[n] && n < RANDOM_BYTES_MIN && !strcasestr(name, "passw") &&
           !strcasestr(name, "secret") && !strcasestr(name, "api");
}

bool secrets_note(struct secrets *s, const char *name, const char *value)
{
    char key[200];
    size_t bytes = strlen(value);
    bool named = secret_name(name, strlen(name)) && bytes >= NAMED_BYTES_MIN &&
                 !is_plain_word(name, value) && (*value != '/' || access(value, F_OK) < 0);
    snprintf(key, sizeof key, SECRET_MASK "%.*s", (int)MIN(strcspn(name, "="), (size_t)150), name);
    bool found = note_urls(s, key, value) || named;
    if (named)
        secrets_add(s, key, value, bytes);
    /* A script may print one field or line of a value, or the value with escapes. */
    for (size_t n; *value; value += n ? n : 1) {
        value += *value == '\\' && value[1] == 'n' ? 2 : 0; /* a line end in JSON */
        n = strspn(value, WORD_CHARACTERS);
        if (!*value)
            break;
        if (looks_random(value, n) || (named && n >= 2 * (size_t)RANDOM_BYTES_MIN)) {
            secrets_add(s, key, value, n);
            found = true;
        }
    }
    return found;
}

void secrets_note_environment(struct secrets *s)
{
    for (char **v = environ; v && *v; v++) {
        char name[160];
        size_t n = strcspn(*v, "=");
        if (!(*v)[n] || !secret_name(*v, n) || strlen(*v + n + 1) < RANDOM_BYTES_MIN)
            continue;
        snprintf(name, sizeof name, "%.*s", (int)n, *v);
        secrets_note(s, name, *v + n + 1);
    }
}
