#include "run/own_spec.h"

#include <jansson.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "base/base.h"

#define SPEC_BYTES_MAX (16U << 20)
#define COPY_NAME "spec.yaml"
#define RECORD "state/own-spec.json"

static bool hash_file(const char *path, char hex[SHA256_HEX])
{
    struct stat st;
    uint8_t digest[SHA256_BYTES];
    void *text;
    size_t size;
    if (stat(path, &st) < 0 || !S_ISREG(st.st_mode) ||
        fs_read_file(&fs_real, path, SPEC_BYTES_MAX, &text, &size, &(struct err)ERR_INIT) < 0)
        return false;
    sha256_of(text, size, digest);
    free(text);
    hex_of(digest, sizeof digest, hex);
    return true;
}

static json_t *read_record(const char *dir)
{
    char path[PATH_MAX + 64];
    (void)snprintf(path, sizeof path, "%s/" RECORD, dir);
    return json_load_file(path, 0, NULL);
}

static const char *text_at(const json_t *record, const char *key)
{
    const char *text = json_string_value(json_object_get(record, key));
    return text ? text : "";
}

/* NULL: an override has a secret, which no printed line may repeat, or the line is too long. */
static json_t *words_of(const struct run_request *q)
{
    char text[RESUME_COMMAND_BYTES / 2];
    size_t n = shell_quote(text, sizeof text, q->spec);
    for (unsigned i = 0; i < q->override_count; i++) {
        if (job_override_has_secret(q->overrides[i]) || n + 2 >= sizeof text)
            return NULL;
        text[n++] = ' ';
        n += shell_quote(text + n, sizeof text - n, q->overrides[i]);
    }
    return n + 1 < sizeof text ? json_string(text) : NULL;
}

static bool is_copy(const char *dir, const char *real)
{
    char path[PATH_MAX + 64];
    char copy[PATH_MAX];
    (void)snprintf(path, sizeof path, "%s/" COPY_NAME, dir);
    return realpath(path, copy) && strcmp(copy, real) == 0;
}

int own_spec_keep(const char *dir, const struct run_request *q, struct err *err)
{
    char path[PATH_MAX + 64];
    char real[PATH_MAX];
    char hex[SHA256_HEX];
    const bool has_file = q && q->spec && strcmp(q->spec, "-") != 0 && realpath(q->spec, real);
    json_t *record = NULL;
    if (!q || (has_file && is_copy(dir, real))) {
        record = read_record(dir);
        json_object_del(record, "words");
    } else if (has_file && hash_file(real, hex)) {
        record = json_pack("{s:s, s:s, s:o*}", "path", real, "sha256", hex, "words", words_of(q));
    }
    char *text = json_dumps(record, 0);
    json_decref(record);
    (void)snprintf(path, sizeof path, "%s/" RECORD, dir);
    const int rc = fs_publish_file(&fs_real, path, text ? text : "", text ? strlen(text) : 0, err);
    free(text);
    return rc;
}

bool own_spec_words(const char *dir, char *out, size_t size)
{
    char hex[SHA256_HEX];
    json_t *record = read_record(dir);
    /* A sweep may have rewritten the file for its next run. */
    const bool is_same =
        hash_file(text_at(record, "path"), hex) && strcmp(hex, text_at(record, "sha256")) == 0;
    (void)snprintf(out, size, "%s", is_same ? text_at(record, "words") : "");
    json_decref(record);
    return *out != '\0';
}

static bool is_later(const char *one, const char *other)
{
    struct stat a;
    struct stat b;
    return stat(one, &a) == 0 && stat(other, &b) == 0 &&
           (a.st_mtim.tv_sec != b.st_mtim.tv_sec ? a.st_mtim.tv_sec > b.st_mtim.tv_sec
                                                 : a.st_mtim.tv_nsec > b.st_mtim.tv_nsec);
}

void own_spec_warn(const char *verb, const char *file)
{
    char dir[PATH_MAX];
    char hex[SHA256_HEX];
    char *slash = realpath(file, dir) ? strrchr(dir, '/') : NULL;
    if (!slash || strcmp(slash + 1, COPY_NAME) != 0)
        return;
    *slash = '\0';
    json_t *record = read_record(dir);
    const char *own = text_at(record, "path");
    /* An edit that `viaduct apply` has brought is older than the copy. */
    if (is_later(own, file) && hash_file(own, hex) && strcmp(hex, text_at(record, "sha256")) != 0)
        (void)fprintf(stderr,
                      "viaduct %s: warning: %s is the run's copy of the spec, and lacks your later "
                      "edit of %s. To use that edit, name your file instead\n",
                      verb, SHELL_WORD(file), SHELL_WORD(own));
    json_decref(record);
}
