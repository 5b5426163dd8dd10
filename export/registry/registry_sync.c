/* One exchange with one copy: its versions, its history, our versions, our history. It can be
 * killed at any time, and holds the registry's lock during no transfer. */
#include <stdlib.h>

#include "lib/base/base.h"
#include "export/registry/registry_copies.h"

#define HISTORY "history/"
#define NAME_BYTES (sizeof HISTORY + SHA256_HEX + sizeof ".json" - 2)
#define ATTEMPTS 4

struct exchange {
    struct transfer t;
    struct history theirs, ours;
    size_t *events; /* of each listed file that is a history; 0: it is damaged */
    int64_t lines;
    struct err damage; /* the first; the exchange goes on, so that a rollback still travels */
};

static bool is_history(const char *name)
{
    return strncmp(name, HISTORY, strlen(HISTORY)) == 0 && strlen(name) == NAME_BYTES - 1;
}

static void name_of(const void *text, size_t size, char out[NAME_BYTES])
{
    uint8_t sha256[SHA256_BYTES];
    char hex[SHA256_HEX];
    sha256_of(text, size, sha256);
    hex_of(sha256, sizeof sha256, hex);
    snprintf(out, NAME_BYTES, HISTORY "%s.json", hex);
}

static int read_history(struct exchange *x, uint32_t i, struct err *err)
{
    const struct store_file *f = &x->t.listed.file[i];
    struct history one = {0};
    char name[NAME_BYTES];
    void *text;
    size_t size;
    if (!is_history(f->name) || !f->size_bytes)
        return 0;
    TRY(copy_read(x->t.copy->address, f->name, &text, &size, err));
    name_of(text, size, name);
    int rc = strcmp(name, f->name) == 0 ? history_decode(text, size, &one, err) : ERR_CORRUPT;
    if (rc == 0 && (rc = history_merge(&x->theirs, &one, err)) == 0)
        x->events[i] = one.event_count;
    history_fini(&one);
    free(text);
    return rc == ERR_CORRUPT ? 0 : rc;
}

static int tolerate_damage(struct exchange *x, const struct registry_version *v, int rc,
                           struct err *err)
{
    if (rc < 0)
        err_wrap(err, "version %lld of '%s'", (long long)v->version, v->model);
    if (rc == ERR_CORRUPT && !x->damage.code)
        x->damage = *err;
    return rc == ERR_CORRUPT ? 0 : rc;
}

static int pull(struct exchange *x, struct err *err)
{
    TRY(registry_receive(x->t.r, &(struct history){0}, &x->ours, &x->lines, err));
    size_t known = x->ours.version_count;
    TRY(history_merge(&x->ours, &x->theirs, err)); /* refuses before any file changes */
    for (size_t i = 0; i < x->ours.version_count; i++) {
        const struct registry_version *v = &x->ours.version[i];
        TRY(tolerate_damage(x, v, transfer_fetch(&x->t, v, i >= known, err), err));
    }
    history_fini(&x->ours);
    return registry_receive(x->t.r, &x->theirs, &x->ours, &x->lines, err);
}

static int write_history(struct exchange *x, char name[NAME_BYTES], struct err *err)
{
    struct page text = {0};
    history_encode(&x->ours, &text);
    name_of(text.at, text.used, name);
    int rc = text.used <= HISTORY_BYTES_MAX
                 ? copy_write(x->t.copy->address, name, &text, err)
                 : err_set(err, ERR_FAILED, "the history has more than %zu MiB",
                           HISTORY_BYTES_MAX >> 20);
    page_free(&text);
    return rc;
}

/* Writes our history to the copy, if it has more. A file goes only when a larger one has all its
 * events. A damaged one may have been the only one with another site's rollback, so it is reported
 * until a person asks for the repair. */
static int push_history(struct exchange *x, struct err *err)
{
    char written[NAME_BYTES] = "";
    struct err ignored = ERR_INIT; /* a store may forbid deletions */
    if (x->ours.event_count > x->theirs.event_count)
        TRY(write_history(x, written, err));
    for (uint32_t i = 0; i < x->t.listed.count; i++) {
        const char *name = x->t.listed.file[i].name;
        if (!is_history(name) || strcmp(name, written) == 0)
            continue;
        if (x->events[i] && *written)
            (void)copy_delete(x->t.copy->address, name, &ignored);
        else if (!x->events[i] && x->t.thorough && x->ours.event_count)
            TRY(copy_delete(x->t.copy->address, name, err));
        else if (!x->events[i])
            err_set(&x->damage, ERR_CORRUPT, "%s is damaged", name);
    }
    return 0;
}

static int exchange(struct exchange *x, struct err *err)
{
    TRY(copy_list(x->t.copy->address, &x->t.listed, err));
    x->events = calloc(x->t.listed.count + 1, sizeof *x->events);
    CHECK(x->events != NULL);
    for (uint32_t i = 0; i < x->t.listed.count; i++)
        TRY(read_history(x, i, err));
    TRY(pull(x, err));
    for (size_t i = 0; i < x->ours.version_count; i++) {
        const struct registry_version *v = &x->ours.version[i];
        bool is_new = !history_version(&x->theirs, v->model, v->version);
        TRY(tolerate_damage(x, v, transfer_send(&x->t, v, is_new, err), err));
    }
    TRY(push_history(x, err));
    if (x->damage.code)
        return err_set(err, ERR_CORRUPT,
                       "%s; `viaduct models sync --repair` in a registry that has the files "
                       "replaces them",
                       x->damage.text);
    return x->ours.event_count ? 0 : err_set(err, ERR_USAGE, "it holds no copy of a registry");
}

int registry_copy_probe(const struct registry_copy *c, struct err *err)
{
    struct store_files listed = {0};
    bool found = false;
    int rc = copy_list(c->address, &listed, err);
    for (uint32_t i = 0; rc == 0 && i < listed.count; i++)
        found = found || is_history(listed.file[i].name);
    store_files_fini(&listed);
    if (rc < 0)
        return err_wrap(err, "the copy %s", c->address);
    return found ? 0 : err_set(err, ERR_USAGE, "%s holds no copy of a registry", c->address);
}

int registry_sync(struct registry *r, struct registry_copy *c, bool thorough, struct err *err)
{
    struct err unrecorded = ERR_INIT; /* then the copy only seems to be behind */
    int64_t lines = 0;
    int rc = ERR_NOT_FOUND; /* another registry has replaced a listed file */
    for (unsigned i = 0; i < ATTEMPTS && rc == ERR_NOT_FOUND; i++) {
        struct exchange x = {.t = {.r = r, .copy = c, .thorough = thorough}};
        rc = exchange(&x, err);
        c->sent += x.t.sent, c->fetched += x.t.fetched, lines = x.lines;
        store_files_fini(&x.t.listed);
        history_fini(&x.theirs);
        history_fini(&x.ours);
        free(x.events);
    }
    (void)registry_copy_record(r, c, lines, rc < 0 ? err->text : NULL, &unrecorded);
    snprintf(c->failure, sizeof c->failure, "%s", rc < 0 ? err->text : "");
    return rc < 0 ? err_wrap(err, "the copy %s", c->address) : 0;
}

int registry_sync_all(struct registry *r, bool thorough, struct registry_copies *out,
                      struct err *err)
{
    struct registry_copies after;
    int worst = 0;
    TRY(registry_copies(r, out, err));
    for (unsigned round = 0; round < 2; round++) { /* a later copy may have had news */
        TRY(registry_copies(r, &after, err));
        for (unsigned i = 0; i < MIN(out->count, after.count); i++) {
            struct err why = ERR_INIT;
            if ((round && (*out->copy[i].failure || !after.copy[i].lines_behind)) ||
                registry_sync(r, &out->copy[i], thorough && !round, &why) == 0)
                continue;
            fprintf(stderr, "viaduct models: warning: %s\n", why.text);
            worst = worst && worst != ERR_TEMPORARY ? worst : why.code;
        }
    }
    int rendered = registry_complete(r, err);
    return worst ? err_set(err, worst,
                           "not all copies are up to date (see above); the next change or `viaduct "
                           "models sync` tries again")
                 : rendered;
}
