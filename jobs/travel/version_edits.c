/* What a person has edited in the spec of a joined site, as overrides for the next version. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"

enum { GIVEN, OWN, NEXT, SPECS, KEY_BYTES = 200 };

struct editing {
    const struct job *job[SPECS];
    FILE *out;
};

/* Prints a scalar for an override. A resolved text has each dollar sign twice already, and a
 * private value does not. */
static void print_scalar(const struct job *job, const struct tree *t, FILE *out)
{
    char key[PRIVATE_KEY_BYTES];
    const char *hidden =
        private_key_in(t->text, key, sizeof key) ? secrets_get(&job->secrets, key) : NULL;
    if (t->plain && !hidden) {
        (void)fputs(t->text, out);
        return;
    }
    (void)fputc('"', out);
    for (const unsigned char *p = (const unsigned char *)(hidden ? hidden : t->text); *p; p++)
        if (*p < ' ' || *p == 0x7f || *p == '"' || *p == '\\')
            (void)fprintf(out, "\\x%02x", *p);
        else
            (void)fprintf(out, "%c%s", *p, hidden && *p == '$' ? "$" : "");
    (void)fputc('"', out);
}

static void print_value(const struct job *job, const struct tree *t, FILE *out)
{
    if (t->kind == TREE_SCALAR) {
        print_scalar(job, t, out);
        return;
    }
    (void)fputc(t->kind == TREE_MAP ? '{' : '[', out);
    for (uint32_t i = 0; i < t->count; i++) {
        (void)fputs(i ? ", " : "", out);
        if (t->kind == TREE_MAP)
            (void)fprintf(out, "\"%s\": ", t->key[i]->text);
        print_value(job, t->item[i], out);
    }
    (void)fputc(t->kind == TREE_MAP ? '}' : ']', out);
}

static void print_if_edited(const struct editing *e, const char *path,
                            const struct tree *const t[SPECS])
{
    char *text[SPECS];
    for (unsigned i = 0; i < SPECS; i++) {
        size_t size = 0;
        FILE *f = open_memstream(&text[i], &size);
        CHECK(f != NULL);
        if (t[i])
            print_value(e->job[i], t[i], f);
        CHECK(fclose(f) == 0);
    }
    if (strcmp(text[OWN], text[GIVEN]) != 0 && strcmp(text[OWN], text[NEXT]) != 0)
        (void)fprintf(e->out, "%s=%s%c", path, t[OWN] ? text[OWN] : "null", '\0');
    for (unsigned i = 0; i < SPECS; i++)
        free(text[i]);
}

static bool is_map(const struct tree *t)
{
    return t && t->kind == TREE_MAP;
}

static bool lacks_key(const struct tree *own, const struct tree *given)
{
    for (uint32_t i = 0; is_map(given) && i < given->count; i++)
        if (!tree_get(own, given->key[i]->text))
            return true;
    return false;
}

/* Prints the edits below that key. The removal of a variable keeps all of worker.env, because no
 * override can remove one. */
static void walk(const struct editing *e, const char *path, const struct tree *const t[SPECS])
{
    if (!is_map(t[OWN]) || (strcmp(path, "worker.env") == 0 && lacks_key(t[OWN], t[GIVEN]))) {
        print_if_edited(e, path, t);
        return;
    }
    for (unsigned side = GIVEN; side <= OWN; side++)
        /* NOLINTNEXTLINE(*NullDereference): NULL is no map */
        for (uint32_t i = 0; is_map(t[side]) && i < t[side]->count; i++) {
            char below[KEY_BYTES];
            const char *key = t[side]->key[i]->text;
            const struct tree *items[SPECS];
            for (unsigned k = 0; k < SPECS; k++)
                items[k] = is_map(t[k]) ? tree_get(t[k], key) : NULL;
            (void)snprintf(below, sizeof below, "%.100s%s%.90s", path, *path ? "." : "", key);
            if ((side == GIVEN || !items[GIVEN]) && strcmp(below, "sites") != 0)
                walk(e, below, items);
        }
}

static const struct tree *site_in(const struct job *job, const struct tree *root, const char *name)
{
    const struct tree *list = tree_get(root, "sites");
    for (uint32_t i = 0; list && i < MIN(list->count, job->spec.site_count); i++)
        if (strcmp(job->spec.sites[i].name, name) == 0)
            return list->item[i];
    return NULL;
}

/* Prints the edits of each site, matched by name, because a version may renumber the sites. */
static void walk_sites(const struct editing *e, const struct tree *const root[SPECS])
{
    const struct job_spec *next = &e->job[NEXT]->spec;
    for (uint32_t i = 0; i < next->site_count; i++) {
        char path[KEY_BYTES];
        const struct tree *site[SPECS];
        for (unsigned k = 0; k < SPECS; k++)
            site[k] = site_in(e->job[k], root[k], next->sites[i].name);
        (void)snprintf(path, sizeof path, "sites.%u", i);
        if (site[GIVEN] && site[OWN])
            walk(e, path, site);
    }
}

int version_print_edits(const struct job *given, const struct job *own, const struct job *next,
                        FILE *out, struct err *err)
{
    const struct editing e = {{given, own, next}, out};
    const struct tree *root[SPECS] = {0};
    struct job *trees = calloc(1, sizeof *trees);
    CHECK(trees != NULL);
    int rc = arena_init(&trees->arena, SPECS * SPEC_ARENA_BYTES, err);
    for (unsigned i = 0; i < SPECS && rc == 0; i++) {
        const char *text = e.job[i]->resolved_yaml;
        root[i] = tree_parse(trees, "a spec", text, strlen(text), true);
        rc = root[i] ? 0 : err_set(err, ERR_CORRUPT, "a resolved spec does not read again");
    }
    if (rc == 0) {
        walk(&e, "", root);
        walk_sites(&e, root);
    }
    job_fini(trees);
    free(trees);
    return rc;
}
