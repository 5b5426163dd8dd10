/* Reading a registry: its versions, aliases and log, and whether all files verify. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "export/registry/registry_db.h"
#include "export/registry/registry_files.h"

/* ---- looking ---- */
int registry_versions(struct registry *r, const char *model,
                      int (*visit)(void *arg, const struct registry_version *v, const char *aliases,
                                   struct err *err),
                      void *arg, struct err *err)
{
    return registry_db_versions(r->db, model, visit, arg, err);
}

struct alias_visit {
    int (*visit)(void *arg, const struct registry_alias *a, struct err *err);
    void *arg;
};
static int visit_alias(void *arg, const struct standing *s, struct err *err)
{
    const struct alias_visit *to = arg;
    return to->visit(to->arg, &s->alias, err);
}

int registry_aliases(struct registry *r, const char *model,
                     int (*visit)(void *arg, const struct registry_alias *a, struct err *err),
                     void *arg, struct err *err)
{
    struct alias_visit to = {visit, arg};
    return registry_db_standings(r->db, model, visit_alias, &to, err);
}

struct audit_visit {
    const char *model;
    int (*visit)(void *arg, const struct registry_audit *a, struct err *err);
    void *arg;
};
static int visit_line(void *arg, const struct registry_audit *a, struct err *err)
{
    const struct audit_visit *to = arg;
    return to->visit && (!to->model || !*a->model || strcmp(to->model, a->model) == 0)
               ? to->visit(to->arg, a, err)
               : 0;
}

int registry_audit(struct registry *r, const char *model,
                   int (*visit)(void *arg, const struct registry_audit *a, struct err *err),
                   void *arg, char head[SHA256_HEX], struct err *err)
{
    struct audit_visit to = {model, visit, arg};
    return registry_db_audit(r->db, visit_line, &to, head, err);
}

/* ---- verify ---- */
struct verify {
    struct registry *r;
    void (*wrong)(void *arg, const char *text);
    void *arg;
    unsigned *files, bad;
};

static void note(struct verify *v, int rc, const struct err *why)
{
    ++*v->files;
    if (rc < 0) {
        v->bad++;
        v->wrong(v->arg, why->text);
    }
}

static int verify_version(void *arg, const struct registry_version *v, const char *aliases,
                          struct err *err)
{
    struct verify *to = arg;
    struct err why = ERR_INIT;
    (void)aliases, (void)err;
    note(to, version_verify(to->r->root, v, &why), &why);
    return 0;
}

/* Verifies what is rendered for an alias, and again if it is moved or rendered meanwhile. */
static int verify_alias(void *arg, const struct standing *s, struct err *err)
{
    struct verify *to = arg;
    /* what cannot be rendered is told as what is wrong */
    struct err why = ERR_INIT, late = ERR_INIT;
    struct standing now = *s, before;
    struct registry_version *v = malloc(sizeof *v);
    CHECK(v != NULL);
    int rc, looked;
    do {
        before = now;
        rc = registry_db_version(to->r->db, before.alias.model, before.alias.version, v, err);
        looked = rc < 0 || !registry_is_onnx(v) ? 0
                 : registry_is_encrypted(to->r->root, v)
                     ? registry_check_stale(to->r->root, &before.alias, v, &why)
                     : registry_render_verify(to->r->root, &before.alias, v, &why);
        if (looked < 0)
            registry_complete(to->r, &late); /* and waits for who is just rendering */
        if (looked < 0)
            rc = registry_db_standing(to->r->db, before.alias.model, before.alias.name, &now, err);
    } while (rc == 0 && looked < 0 &&
             (now.moves != before.moves || now.rendered != before.rendered));
    if (rc == 0)
        note(to, looked, &why);
    free(v);
    return rc;
}

int registry_verify(struct registry *r, void (*wrong)(void *arg, const char *text), void *arg,
                    unsigned *files, struct err *err)
{
    struct verify to = {r, wrong, arg, files, 0};
    struct err why = ERR_INIT;
    char head[SHA256_HEX];
    struct registry_copies copies;
    *files = 0;
    TRY(registry_versions(r, NULL, verify_version, &to, err));
    TRY(registry_db_standings(r->db, NULL, verify_alias, &to, err));
    if (registry_audit(r, NULL, NULL, NULL, head, &why) < 0) {
        to.bad++;
        wrong(arg, why.text);
    } else if (!*head && registry_copies(r, &copies, &why) == 0 && copies.is_clone) {
        to.bad++;
        wrong(arg, "the registry is empty, because `clone` or `restore` did not finish; repeat it");
    }
    return to.bad ? err_set(err, ERR_CORRUPT,
                            "%u files or entries of the registry %s are damaged (see above)",
                            to.bad, r->root)
                  : 0;
}
