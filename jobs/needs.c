#include "jobs/needs.h"

#include <dirent.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "jobs/travel/travel.h"

#define NEEDS_FILE "%s/state/needs" /* "NUMBER NAME" and a NUL for each notice */
enum { FILE_BYTES = (NEEDS_INPUTS_MAX + 1) * (PACK_NAME_BYTES + 24), PATH_BYTES = 2 * PATH_MAX };

static_assert(NEEDS_NAME_BYTES == PACK_NAME_BYTES, "each entry of worker.inputs fits");

void needs_take(struct needs *n, const char *kind, uint64_t number, const char *text)
{
    if (strcmp(kind, NEEDS_SAVES) == 0)
        n->copy_bytes = number, n->count = 0;
    if (strcmp(kind, NEEDS_INPUT) != 0 || n->count == NEEDS_INPUTS_MAX ||
        !(pack_is_safe(text) || strcmp(text, ".") == 0))
        return;
    n->input[n->count].files = (uint32_t)MIN(number, (uint64_t)UINT32_MAX);
    (void)snprintf(n->input[n->count++].name, PACK_NAME_BYTES, "%s", text);
}

int needs_write(const struct needs *n, const char *dir, struct err *err)
{
    char path[PATH_BYTES], *text = NULL;
    size_t size = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    (void)fprintf(f, "%llu %c", (unsigned long long)n->copy_bytes, '\0');
    for (uint32_t i = 0; i < n->count; i++)
        (void)fprintf(f, "%u %s%c", n->input[i].files, n->input[i].name, '\0');
    CHECK(fclose(f) == 0);
    (void)snprintf(path, sizeof path, NEEDS_FILE, dir);
    const int rc = fs_publish_secret(&fs_real, path, text, size, err);
    free(text);
    return rc;
}

void needs_read(const char *dir, struct needs *out)
{
    char path[PATH_BYTES], *name = NULL;
    void *text = NULL;
    size_t size = 0;
    out->copy_bytes = out->count = 0;
    (void)snprintf(path, sizeof path, NEEDS_FILE, dir);
    if (fs_read_file(&fs_real, path, FILE_BYTES, &text, &size, &(struct err)ERR_INIT) < 0)
        return;
    for (const char *at = text; at < (char *)text + size; at += strlen(at) + 1) {
        const uint64_t number = strtoull(at, &name, 10);
        if (*name == ' ')
            needs_take(out, at == text ? NEEDS_SAVES : NEEDS_INPUT, number, name + 1);
    }
    free(text);
}

bool needs_hold(const struct needs *n, const char *name)
{
    for (uint32_t i = 0; i < n->count; i++)
        if (travel_below(name, n->input[i].name) || strcmp(n->input[i].name, ".") == 0)
            return true;
    return false;
}

/* ---- one input ---- */
struct survey {
    const char *folder;
    bool seeks_own, has_own; /* a file that the site has not received; the first ends the survey */
    uint32_t files, entries;
};

static bool goes_on(const struct survey *s)
{
    return !s->has_own && s->files <= PACK_FILES_MAX && s->entries <= PACK_ENTRIES_MAX;
}

static void survey(struct survey *s, const char *name)
{
    char path[PATH_BYTES], below[PACK_NAME_BYTES];
    struct stat st;
    (void)snprintf(path, sizeof path, "%s/%s", s->folder, name);
    if (stat(path, &st) < 0)
        return;
    if (!S_ISDIR(st.st_mode)) {
        s->files++;
        s->has_own = s->seeks_own && !pack_is_received(s->folder, name, false);
        return;
    }
    DIR *d = opendir(path);
    if (!d)
        return;
    for (const struct dirent *e; goes_on(s) && (e = readdir(d)); s->entries++)
        if (*e->d_name != '.' && travel_join(below, name, e->d_name) == 0)
            survey(s, below);
    closedir(d);
}

uint32_t input_count_files(const char *folder, const char *name)
{
    struct survey s = {.folder = folder};
    survey(&s, name);
    return s.files;
}

static bool has_path(const char *const *paths, uint32_t count, const char *name, bool or_above)
{
    char given[PACK_NAME_BYTES];
    for (uint32_t i = 0; i < count; i++)
        if (*paths[i] != '/' && travel_join(given, "", paths[i]) == 0 &&
            (strcmp(*given ? given : ".", name) == 0 || (or_above && travel_below(name, given))))
            return true;
    return false;
}

static bool are_equal(const char *const *a, uint32_t count, const char *const *b, uint32_t b_count)
{
    for (uint32_t i = 0; i < count && count == b_count; i++)
        if (strcmp(a[i], b[i]) != 0)
            return false;
    return count == b_count;
}

/* As in `data`, `./data/train` or `--root=data`. */
static bool name_path(const char *const *words, uint32_t count, const char *name)
{
    char path[PACK_NAME_BYTES];
    for (uint32_t i = 0; i < count; i++) {
        const char *equals = strchr(words[i], '='), *value = equals ? equals + 1 : words[i];
        if (*value != '/' && travel_join(path, "", value) == 0 && travel_below(path, name))
            return true;
    }
    return false;
}

/* A site with arguments or variables of its own may have the input at another path. */
static bool is_needed(const char *name, const struct job_worker *own, const struct job_worker *run)
{
    if (!has_path(own->inputs, own->input_count, name, false) ||
        has_path(own->local, own->local_count, name, true))
        return false;
    const bool has_same_env = are_equal(own->env, own->env_count, run->env, run->env_count);
    if (has_same_env && are_equal(own->args, own->arg_count, run->args, run->arg_count))
        return true;
    return name_path(own->args, own->arg_count, name) || name_path(own->env, own->env_count, name);
}

bool input_is_lacking(const struct large_input *input, const struct job_worker *own,
                      const struct job_worker *of_run)
{
    struct survey s = {.folder = own->folder, .seeks_own = true};
    if (!is_needed(input->name, own, of_run))
        return false;
    survey(&s, input->name);
    return goes_on(&s) && s.files < input->files;
}
