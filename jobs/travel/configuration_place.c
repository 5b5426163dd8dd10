/* Writes the configuration files that a joining site has received, except over its own files.
 * Each folder lists what Viaduct wrote there, in the format of sha256sum. So a later run may
 * replace a file that nobody has edited since. */
#include <errno.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "jobs/travel/travel.h"

#define RECEIVED_FILE ".viaduct-received" /* also in python/viaduct/torchrun/version/pinned.py */
#define MODULES_FILE "state/modules"
#define RECEIVED_BYTES (16U << 20)
#define HEX_BYTES ((size_t)2 * SHA256_BYTES)
#define PATH_BYTES (PATH_MAX + PACK_NAME_BYTES + 16)

struct target {
    const char *folder;
    char list[PATH_BYTES];
    char *received; /* the text of its list; malloc */
    bool has_changed;
    bool pins_modules; /* the site has not chosen a checkout of its own */
};

bool configuration_is_sound(const void *image, size_t size)
{
    struct packed_file f;
    struct reader r = reader_over(image, size);
    get_str(&r, f.name, sizeof f.name);
    if (r.bad || strcmp(f.name, CONFIGURATION_MARK) != 0)
        return false;
    for (unsigned count = 0; !reader_done(&r); count++)
        if (count == PACK_FILES_MAX || !pack_get(&r, &f) ||
            ((f.flags & ABOVE_SCRIPT) && !configuration_is_folder(f.name)))
            return false;
    return true;
}

static void hash_text(const void *bytes, size_t size, char out[HEX_BYTES + 1])
{
    uint8_t digest[SHA256_BYTES];
    sha256_of(bytes, size, digest);
    hex_of(digest, sizeof digest, out);
}

/* Returns the hash in the line of that file, or NULL. */
static char *find_received(const struct target *t, const char *name)
{
    char end[PACK_NAME_BYTES + 4];
    if (snprintf(end, sizeof end, "  %s\n", name) >= (int)sizeof end)
        return NULL;
    char *found = strstr(t->received, end);
    return found && (size_t)(found - t->received) >= HEX_BYTES ? found - HEX_BYTES : NULL;
}

static void note_received(struct target *t, const char *name, const char *hash)
{
    char *line = find_received(t, name), *before = t->received;
    t->has_changed |= !line || memcmp(line, hash, HEX_BYTES) != 0;
    if (line) {
        memcpy(line, hash, HEX_BYTES);
        return;
    }
    CHECK(asprintf(&t->received, "%s%s  %s\n", before, hash, name) >= 0);
    free(before);
}

/* Lists a subfolder that the site lacks, so it never counts as its own. False: it is the site's. */
static bool claim_subfolder(struct target *t, const char *name)
{
    char path[PATH_BYTES], subfolder[PACK_NAME_BYTES], hash[HEX_BYTES + 1];
    struct stat st;
    const int n = (int)strcspn(name, "/");
    snprintf(subfolder, sizeof subfolder, "%.*s", n + 1, name);
    if (!name[n] || find_received(t, subfolder))
        return true;
    snprintf(path, sizeof path, "%s/%.*s", t->folder, n, name);
    if (lstat(path, &st) == 0)
        return false;
    hash_text("", 0, hash);
    note_received(t, subfolder, hash);
    return true;
}

static bool holds(const char *path, const char *hash)
{
    char found[HEX_BYTES + 1];
    void *bytes = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    if (!hash || fs_read_file(&fs_real, path, WORKER_PACK_BYTES, &bytes, &size, &none) < 0)
        return false;
    hash_text(bytes, size, found);
    free(bytes);
    return memcmp(found, hash, HEX_BYTES) == 0;
}

static int place_file(struct target *t, const struct packed_file *f, FILE *tell, struct err *err)
{
    char path[PATH_BYTES], hash[HEX_BYTES + 1];
    struct stat st;
    snprintf(path, sizeof path, "%s/%s", t->folder, f->name);
    hash_text(f->bytes, f->size, hash);
    if (holds(path, hash))
        return 0;
    const bool exists = lstat(path, &st) == 0;
    if (exists && !(S_ISREG(st.st_mode) && holds(path, find_received(t, f->name)))) {
        fprintf(tell, "this machine keeps its own %s, which is not the run's version%s\n", path,
                t->pins_modules && f->flags & IS_MODULE ? "; an unchanged program imports the run's"
                                                        : "");
        return 0;
    }
    TRY(pack_write_file(path, f, f->flags & IS_EXECUTABLE, err));
    note_received(t, f->name, hash);
    if (exists) /* another run may still read it */
        fprintf(tell, "this run's version replaces %s, which an earlier join received\n", path);
    return 0;
}

/* ---- files that the run no longer sends ---- */
static bool is_sent(struct reader image, const char *name)
{
    struct packed_file f;
    get_str(&image, f.name, sizeof f.name);
    while (pack_get(&image, &f))
        if (strcmp(f.name, name) == 0)
            return true;
    return false;
}

/* Names a file that the run no longer sends, but never removes it. A run also leaves out files that
 * still exist, and runs may share a folder. */
static void name_if_stale(const char *folder, struct reader image, const char *name, FILE *tell)
{
    char path[PATH_BYTES];
    struct stat st;
    snprintf(path, sizeof path, "%s/%s", folder, name);
    if (!is_sent(image, name) && lstat(path, &st) == 0)
        fprintf(tell, "this machine keeps %s from an earlier join; the run does not send it\n",
                path);
}

/* ---- one folder ---- */
static void open_target(struct target *t, const char *folder, const char *list)
{
    void *text = NULL;
    size_t size = 0;
    *t = (struct target){.folder = folder};
    snprintf(t->list, sizeof t->list, "%s/%s", folder, list);
    if (fs_read_file(&fs_real, t->list, RECEIVED_BYTES, &text, &size, &(struct err)ERR_INIT) < 0)
        text = strdup("");
    CHECK(text != NULL);
    t->received = text;
}

bool pack_is_received(const char *folder, const char *name, bool is_code)
{
    char path[PATH_BYTES];
    struct target t;
    open_target(&t, folder, is_code ? CODE_FILE : RECEIVED_FILE);
    snprintf(path, sizeof path, "%s/%s", folder, name);
    const bool is_received = holds(path, find_received(&t, name));
    free(t.received);
    return is_received;
}

bool pack_has_received_in(const char *folder, const char *subfolder, bool is_code)
{
    char start[PACK_NAME_BYTES + 4];
    struct target t;
    open_target(&t, folder, is_code ? CODE_FILE : RECEIVED_FILE);
    const bool fits = snprintf(start, sizeof start, "  %s/", subfolder) < (int)sizeof start;
    const bool has = fits && strstr(t.received, start);
    free(t.received);
    return has;
}

void pack_each_received(const char *folder, void (*visit)(void *arg, const char *name), void *arg)
{
    static const char *const lists[] = {CODE_FILE, RECEIVED_FILE};
    for (unsigned i = 0; i < ARRAY_LEN(lists); i++) {
        struct target t;
        open_target(&t, folder, lists[i]);
        char *rest = t.received;
        for (const char *line; (line = strsep(&rest, "\n"));)
            if (strlen(line) > HEX_BYTES + 2)
                visit(arg, line + HEX_BYTES + 2);
        free(t.received);
    }
}

static void close_target(struct target *t, struct reader image, FILE *tell, struct err *err)
{
    char *lines = strdup(t->received), *rest = lines;
    CHECK(lines != NULL);
    for (const char *line; (line = strsep(&rest, "\n"));)
        if (strlen(line) > HEX_BYTES + 2 && pack_is_safe(line + HEX_BYTES + 2))
            name_if_stale(t->folder, image, line + HEX_BYTES + 2, tell);
    if (t->has_changed)
        fs_publish_secret(&fs_real, t->list, t->received, strlen(t->received), err);
    free(lines);
    free(t->received);
}

/* Writes the files of those places into the folder. A failure is only a warning, because the
 * program may need none of them. */
static void place_all(struct reader image, unsigned places, const char *folder, bool pins_modules,
                      FILE *tell)
{
    struct target t;
    struct packed_file f;
    struct reader r = image;
    struct err err = ERR_INIT;
    open_target(&t, folder, RECEIVED_FILE);
    t.pins_modules = pins_modules;
    get_str(&r, f.name, sizeof f.name);
    while (pack_get(&r, &f)) {
        const unsigned here = f.flags & places;
        if (here && (claim_subfolder(&t, f.name) || here != IN_NEW_SUBFOLDER))
            place_file(&t, &f, tell, &err);
    }
    close_target(&t, image, tell, &err);
    if (err.code)
        fprintf(tell, "warning: this machine lacks configuration files of the run: %s\n", err.text);
}

void pack_list_code(struct reader image, const char *folder, FILE *tell)
{
    char hash[HEX_BYTES + 1];
    struct target t;
    struct packed_file f;
    struct reader r = image;
    struct err err = ERR_INIT;
    open_target(&t, folder, CODE_FILE);
    get_str(&r, f.name, sizeof f.name);
    while (pack_get(&r, &f)) {
        hash_text(f.bytes, f.size, hash);
        note_received(&t, f.name, hash);
    }
    close_target(&t, image, tell, &err);
    if (err.code)
        fprintf(tell, "warning: cannot list the code that this machine has received: %s\n",
                err.text);
}

/* Stores the modules that ranks import in place of the site's own: see
 * python/viaduct/torchrun/version/pinned.py. */
static int keep_modules(struct reader image, const char *dir, struct err *err)
{
    char path[PATH_BYTES];
    struct packed_file f;
    unsigned count = 0;
    uint8_t *kept = malloc(WORKER_PACK_BYTES);
    CHECK(kept != NULL);
    struct writer w = writer_over(kept, WORKER_PACK_BYTES);
    put_str(&w, CONFIGURATION_MARK);
    for (get_str(&image, f.name, sizeof f.name); pack_get(&image, &f);)
        if (f.flags & IS_MODULE)
            pack_put(&w, f.name, f.flags, f.bytes, f.size), count++;
    snprintf(path, sizeof path, "%s/" MODULES_FILE, dir);
    int rc = 0;
    if (count)
        rc = fs_publish_secret(&fs_real, path, kept, w.pos, err);
    else if (unlink(path) < 0 && errno != ENOENT)
        rc = err_errno(err, errno, "cannot remove %s", path);
    free(kept);
    return rc;
}

int configuration_place(const void *image, size_t size, const char *dir,
                        const struct job_worker *worker, FILE *tell, struct err *err)
{
    char script[PATH_MAX + 8];
    const struct reader r = reader_over(image, size);
    if (size && !configuration_is_sound(image, size))
        return err_set(err, ERR_CORRUPT, "the run sent configuration files that are damaged");
    const size_t n = (size_t)snprintf(script, sizeof script, "%s/script", dir);
    if (strncmp(worker->program, script, n) == 0) { /* else the site has its own checkout */
        place_all(r, BESIDE_SCRIPT, script, false, tell);
        place_all(r, ABOVE_SCRIPT, dir, false, tell);
    }
    const bool pins_modules =
        !travel_has_suffix(worker->program, ".py") || strncmp(worker->program, script, n) == 0;
    place_all(r, IN_WORKING_FOLDER | IN_NEW_SUBFOLDER, worker->folder, pins_modules, tell);
    return keep_modules(pins_modules ? r : reader_over(image, 0), dir, err);
}

int configuration_check_modules(const char *dir, const char *working_folder, struct err *err)
{
    char path[PATH_BYTES], hash[HEX_BYTES + 1];
    struct packed_file f;
    void *image = NULL;
    size_t size = 0;
    snprintf(path, sizeof path, "%s/" MODULES_FILE, dir);
    if (access(path, F_OK) < 0)
        return 0;
    TRY(fs_read_file(&fs_real, path, WORKER_PACK_BYTES, &image, &size, err));
    struct reader r = reader_over(image, size);
    int rc = 0;
    for (get_str(&r, f.name, sizeof f.name); rc == 0 && pack_get(&r, &f);) {
        snprintf(path, sizeof path, "%s/%s", working_folder, f.name);
        hash_text(f.bytes, f.size, hash);
        if (!holds(path, hash) && access(path, F_OK) == 0)
            rc = err_set(err, ERR_USAGE,
                         "%s is not the run's version, and the new hub would send it to all sites. "
                         "Update this machine's code, or remove %s/" MODULES_FILE
                         " to train with it",
                         path, dir);
    }
    free(image);
    return rc;
}
