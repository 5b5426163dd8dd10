/* What would be lost with a run directory. In doubt, this warns. */
#include <dirent.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "lib/base/base.h"
#include "lib/base/security/crypt.h"
#include "ckpt/ckpt.h"
#include "cli/clean/clean.h"
#include "cli/json_fields.h"
#include "lib/report/report.h"

/* docs/manual/file-formats.md */
#define INDEX_NAME "state-index.json"
#define PART_PREFIX "state-file-"
enum { INDEX_ENTRIES = 0, INDEX_PARTS = 4 };

enum { COPIES_MAX = 4096, INDEX_MAX_BYTES = 1 << 29, NS_PER_S = 1000000000 };

static int collect(void *stream, const void *bytes, size_t size, struct err *err)
{
    return ftell(stream) < INDEX_MAX_BYTES && fwrite(bytes, 1, size, stream) == size
               ? 0
               : err_set(err, ERR_CORRUPT, "the index is too large");
}

/* Loads the copy's JSON file whose name begins with `name`, encrypted or not. NULL: unreadable. */
static json_t *read_index(const char *copy, const char *name)
{
    char path[PATH_MAX + NAME_MAX] = "", *text = NULL;
    size_t size = 0;
    struct crypt_keys keys;
    struct err err = ERR_INIT;
    DIR *d = opendir(copy);
    for (const struct dirent *e; d && (e = readdir(d));)
        if (strncmp(e->d_name, name, strlen(name)) == 0)
            (void)snprintf(path, sizeof path, "%s/%s", copy, e->d_name);
    if (d)
        closedir(d);
    if (!crypt_is_name(path))
        return json_load_file(path, 0, NULL);
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    const bool is_read = crypt_keys_find(copy, &keys, &err) == 0 &&
                         crypt_file_pour(&keys, path, collect, f, &err) == 0;
    CHECK(fclose(f) == 0);
    json_t *index = is_read ? json_loadb(text, size, 0, NULL) : NULL;
    free(text);
    return index;
}

/* Returns the rows of all files of a copy by their paths. NULL: it cannot be read. */
static json_t *read_entries(const char *copy)
{
    json_t *index = read_index(copy, INDEX_NAME);
    json_t *entries = json_incref(json_array_get(index, INDEX_ENTRIES));
    const json_t *parts = json_array_get(index, INDEX_PARTS);
    for (size_t i = json_array_size(parts); entries && i-- > 0;) { /* a later row counts */
        char name[NAME_MAX];
        const char *sha256 = json_string_value(json_array_get(parts, i));
        (void)snprintf(name, sizeof name, PART_PREFIX "%s", sha256 ? sha256 : "?");
        json_t *part = read_index(copy, name);
        if (json_object_update_missing(entries, json_array_get(part, INDEX_ENTRIES)) < 0) {
            json_decref(entries);
            entries = NULL;
        }
        json_decref(part);
    }
    json_decref(index);
    return entries;
}

/* Whether the folder has the file as in `row`: its kind, size and time. Other kinds pass. */
static bool folder_has(const char *folder, const char *name, const json_t *row)
{
    char path[2 * PATH_MAX];
    struct stat st;
    const char *kind = json_string_value(json_array_get(row, 0));
    if (kind && strcmp(kind, "file") != 0)
        return true;
    (void)snprintf(path, sizeof path, "%s/%s", folder, name);
    return *folder && lstat(path, &st) == 0 && S_ISREG(st.st_mode) &&
           st.st_size == json_integer_value(json_array_get(row, 1)) &&
           (json_int_t)st.st_mtim.tv_sec * NS_PER_S + st.st_mtim.tv_nsec ==
               json_integer_value(json_array_get(row, 2));
}

static void warn_of_copy(const struct clean_subject *s, const char *copy,
                         struct clean_texts *warnings)
{
    char largest[PATH_MAX] = "";
    json_int_t largest_bytes = -1;
    json_t *entries = read_entries(copy);
    for (void *at = json_object_iter(entries); at; at = json_object_iter_next(entries, at)) {
        const json_t *row = json_object_iter_value(at);
        const json_int_t bytes = json_integer_value(json_array_get(row, 1));
        if (bytes > largest_bytes &&
            !folder_has(s->is_folder_foreign ? "" : s->folder, json_object_iter_key(at), row)) {
            (void)snprintf(largest, sizeof largest, "%s", json_object_iter_key(at));
            largest_bytes = bytes;
        }
    }
    if (!json_is_object(entries))
        clean_texts_add(warnings, "%s cannot be opened, and may be the model's only copy", copy);
    else if (largest_bytes >= 0)
        clean_texts_add(warnings,
                        "%s is the model's only copy on this machine, because checkpoint.folder "
                        "lacks its %s; `viaduct ckpt unpack` gets the files out",
                        copy, text_plain(largest));
    json_decref(entries);
}

static void warn_of_copies(const struct clean_subject *s, struct clean_texts *warnings)
{
    char root[PATH_MAX];
    uint32_t count = 0;
    bool has_newest = false;
    struct ckpt_found *all = calloc(COPIES_MAX, sizeof *all);
    struct err err = ERR_INIT;
    CHECK(all != NULL);
    (void)snprintf(root, sizeof root, "%s/ckpt", s->dir);
    if (ckpt_list(root, all, COPIES_MAX, &count, &err) < 0 && err.code != ERR_NOT_FOUND)
        clean_texts_add(warnings, "%s", err.text);
    for (const struct ckpt_found *f = all; f < all + count; f++) {
        if (!clean_has_site(s, f->site))
            continue;
        if (f->published && !has_newest && !ckpt_superseded(f, all, count)) {
            has_newest = true;
            warn_of_copy(s, f->dir, warnings);
        }
        if (clean_is_kept(f->dir))
            clean_texts_add(warnings, "%s is a kept copy", f->dir);
    }
    free(all);
}

/* Whether the plan removes a model from that folder. */
static bool takes_model(const struct clean_plan *p, const char *export_dir)
{
    bool has = false, takes = false;
    const size_t n = strlen(export_dir);
    for (unsigned i = 0; i < p->paths.count; i++) {
        const char *path = p->paths.text[i];
        takes =
            takes || (strncmp(path, export_dir, n) == 0 && strcmp(path + n, "/result.json") != 0);
    }
    DIR *d = opendir(export_dir);
    for (const struct dirent *e; d && (e = readdir(d));)
        has = has || (e->d_name[0] != '.' && strcmp(e->d_name, "result.json") != 0);
    if (d)
        closedir(d);
    return has && takes;
}

void clean_warn_of_losses(const struct clean_subject *s, struct clean_plan *p)
{
    struct clean_texts *warnings = &p->warnings;
    char path[PATH_MAX];
    const bool is_completed = strcmp(s->state, "completed") == 0;
    if (!is_completed && s->site[0])
        clean_texts_add(warnings,
                        "site %s has not seen the run complete, so the run may still "
                        "need its copies and its key",
                        s->site);
    else if (!is_completed)
        clean_texts_add(warnings, "the run has not completed, and cannot be resumed afterwards");
    warn_of_copies(s, warnings);
    (void)snprintf(path, sizeof path, "%s/export", s->dir);
    if (!s->site[0] && takes_model(p, path))
        clean_texts_add(warnings, "%s may be the only copy of the exported model", path);
}
