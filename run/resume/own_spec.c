#include "run/resume/own_spec.h"

#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "lib/base/base.h"

#define SPEC_BYTES_MAX (16U << 20)
#define COPY_NAME "spec.yaml"
#define RECORD "state/own-spec"

/* Three lines. All are empty if no file is known. */
struct record {
    char sha256[SHA256_HEX];
    char words[RESUME_COMMAND_BYTES / 2];
    char path[PATH_MAX];
};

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

static void take_line(char **rest, char *out, size_t size)
{
    const char *line = strsep(rest, "\n");
    (void)snprintf(out, size, "%s", line ? line : "");
}

static void read_record(const char *dir, struct record *r)
{
    char path[PATH_MAX + 64];
    void *text;
    size_t size;
    *r = (struct record){0};
    (void)snprintf(path, sizeof path, "%s/" RECORD, dir);
    if (fs_read_file(&fs_real, path, sizeof *r, &text, &size, &(struct err)ERR_INIT) < 0)
        return;
    char *rest = text;
    take_line(&rest, r->sha256, sizeof r->sha256);
    take_line(&rest, r->words, sizeof r->words);
    take_line(&rest, r->path, sizeof r->path);
    free(text);
}

/* Quotes the spec's file and the overrides for a shell. False: an override has a secret, which no
 * printed line may repeat, or they fit into no line. */
static bool quote_words(const struct run_request *q, char *out, size_t size)
{
    size_t n = shell_quote(out, size, q->spec);
    for (unsigned i = 0; i < q->override_count; i++) {
        if (job_override_has_secret(q->overrides[i]) || n + 2 >= size)
            return false;
        out[n++] = ' ';
        n += shell_quote(out + n, size - n, q->overrides[i]);
    }
    return n + 1 < size && !strchr(out, '\n');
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
    struct record r = {0};
    char path[PATH_MAX + 64];
    char text[sizeof r + 1];
    const bool has_file = q && q->spec && strcmp(q->spec, "-") != 0 && realpath(q->spec, r.path);
    bool has_words = false;
    if (!q || (has_file && is_copy(dir, r.path)))
        read_record(dir, &r);
    else if (has_file && !strchr(r.path, '\n') && hash_file(r.path, r.sha256))
        has_words = quote_words(q, r.words, sizeof r.words);
    else
        r.path[0] = '\0';
    (void)snprintf(text, sizeof text, "%s\n%s\n%s\n", r.sha256, has_words ? r.words : "", r.path);
    (void)snprintf(path, sizeof path, "%s/" RECORD, dir);
    return fs_publish_file(&fs_real, path, text, strlen(text), err);
}

bool own_spec_words(const char *dir, char *out, size_t size)
{
    char hex[SHA256_HEX];
    struct record r;
    read_record(dir, &r);
    /* A sweep may have rewritten the file for its next run. */
    const bool is_same = hash_file(r.path, hex) && strcmp(hex, r.sha256) == 0;
    (void)snprintf(out, size, "%s", is_same ? r.words : "");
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
    struct record r;
    read_record(dir, &r);
    /* An edit that `viaduct apply` has brought is older than the copy. */
    if (is_later(r.path, file) && hash_file(r.path, hex) && strcmp(hex, r.sha256) != 0)
        (void)fprintf(stderr,
                      "viaduct %s: warning: %s is the run's copy of the spec, and lacks your later "
                      "edit of %s. To use that edit, name your file instead\n",
                      verb, SHELL_WORD(file), SHELL_WORD(r.path));
}
