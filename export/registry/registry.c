#include "export/registry/registry.h"

#include <errno.h>
#include <math.h>
#include <pwd.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/security/audit.h"
#include "lib/base/base.h"
#include "lib/report/report.h"
#include "lib/base/files/fsprobe.h"
#include "export/export.h"
#include "export/registry/registry_db.h"
#include "export/registry/registry_files.h"

static int check_name(const char *what, const char *name, struct err *err)
{
    return registry_name_ok(name)
               ? 0
               : err_set(err, ERR_USAGE,
                         "'%.70s' is not a valid name of %s: lowercase letters, digits and "
                         "dashes, starting with a letter or digit, at most %d",
                         name, what, REGISTRY_NAME_MAX - 1);
}

/* ---- rendering: what the database says and the files do not ---- */
static int render_one(struct registry *r, const struct standing *s, struct err *err)
{
    struct registry_version *v = malloc(sizeof *v);
    CHECK(v != NULL);
    int rc = registry_db_version(r->db, s->alias.model, s->alias.version, v, err);
    if (rc == 0 && registry_is_onnx(v) && !registry_is_encrypted(r->root, v))
        rc = registry_render(r->root, &s->alias, v, err);
    free(v);
    return rc < 0 ? rc : registry_db_rendered(r->db, s, err);
}

/* One that cannot be rendered keeps no other from it; the first error is told. */
static int render_behind(struct registry *r, struct err *err)
{
    struct standing at = {0};
    struct err first = ERR_INIT;
    bool found;
    int rc;
    while ((rc = registry_db_behind(r->db, &at, &found, err)) == 0 && found) {
        struct err why = ERR_INIT;
        if (render_one(r, &at, &why) < 0 && first.code == 0)
            first = why;
    }
    if (rc == 0)
        rc = registry_db_commit(r->db, err);
    if (rc == 0 && first.code)
        *err = first;
    return rc < 0 ? rc : first.code;
}

int registry_complete(struct registry *r, struct err *err)
{
    struct standing at = {0};
    bool found;
    TRY(registry_db_behind(r->db, &at, &found, err));
    if (!found || registry_db_read_only(r->db))
        return 0;
    TRY(registry_db_begin(r->db, err));
    int rc = render_behind(r, err);
    registry_db_abandon(r->db);
    return rc;
}

/* Also "s3:/bucket", and an address that was taken for a relative path. */
static int check_root(const char *root, struct err *err)
{
    return strstr(root, ":/") && access(root, F_OK) < 0
               ? err_set(err, ERR_USAGE,
                         "the registry's path is a URL, but must be a folder. To use a store, see "
                         "`viaduct models replicate` and `clone`")
               : 0;
}

int registry_open(const char *root, bool create, struct registry **out, struct err *err)
{
    char path[PATH_MAX + 16];
    TRY(check_root(root, err));
    struct registry *r = calloc(1, sizeof *r);
    CHECK(r != NULL);
    snprintf(path, sizeof path, "%s/registry.db", root);
    int rc = snprintf(r->root, sizeof r->root, "%s", root) < (int)sizeof r->root - 300
                 ? 0
                 : err_set(err, ERR_USAGE, "the path %s is too long", root);
    if (rc == 0 && !create && access(path, F_OK) < 0)
        rc = err_set(err, ERR_NOT_FOUND,
                     "%s is not a registry; create one with `viaduct models register RUN "
                     "--registry %s`, or with export.registry in a spec",
                     root, SHELL_WORD(root));
    if (rc == 0 && create)
        rc = fs_mkdirs(&fs_real, root, err);
    if (rc == 0 && create)
        rc = fs_fsync_parent(&fs_real, root, err);
    bool is_new = create && access(path, F_OK) < 0;
    if (rc == 0)
        rc = registry_db_open(path, create, &r->db, err);
    if (rc == 0 && is_new)
        registry_inherit(root, path);
    if (rc < 0) {
        registry_close(r);
        return rc;
    }
    *out = r;
    return 0;
}

int registry_probe(const char *root, struct err *err)
{
    char dir[PATH_MAX];
    struct stat st;
    TRY(check_root(root, err));
    snprintf(dir, sizeof dir, "%s", root);
    while (stat(dir, &st) < 0 && errno == ENOENT) { /* the nearest folder that is there */
        char *slash = strrchr(dir, '/');
        if (!slash)
            snprintf(dir, sizeof dir, ".");
        else
            slash[slash == dir] = '\0';
    }
    return fs_probe(dir, err);
}

void registry_close(struct registry *r)
{
    if (r)
        registry_db_close(r->db);
    free(r);
}

const char *registry_root(const struct registry *r)
{
    return r->root;
}

const char *registry_option(const char *root, char out[PATH_MAX])
{
    snprintf(out, PATH_MAX, " --registry %s", SHELL_WORD(root));
    return strcmp(root, "models") == 0 ? "" : out;
}

/* ---- the log ---- */
struct registry_audit registry_line(const char *action, const char *model, const char *alias,
                                    int64_t from, int64_t to, const char *reason)
{
    struct registry_audit a = {.from = from, .to = to, .uid = (int64_t)geteuid()};
    const struct passwd *user = getpwuid(geteuid());
    snprintf(a.action, sizeof a.action, "%s", action);
    snprintf(a.model, sizeof a.model, "%s", model);
    snprintf(a.alias, sizeof a.alias, "%s", alias);
    snprintf(a.user, sizeof a.user, "%s", user ? user->pw_name : "");
    snprintf(a.reason, sizeof a.reason, "%s", reason ? reason : "");
    gethostname(a.host, sizeof a.host - 1);
    for (char *c = a.reason; (c = strpbrk(c, "\n\t"));) /* a line is a line */
        *c = ' ';
    text_plain(a.reason);
    return a;
}

static int add_line(struct registry *r, const char *action, const char *model, const char *alias,
                    int64_t from, int64_t to, const char *reason, struct err *err)
{
    struct registry_audit a = registry_line(action, model, alias, from, to, reason);
    return registry_db_audit_add(r->db, &a, err);
}

int registry_note(struct registry *r, const char *action, const char *model, int64_t from,
                  int64_t to, const char *text, struct err *err)
{
    char line[REGISTRY_REASON_MAX];
    text_shorten(line, sizeof line, text);
    TRY(registry_db_begin(r->db, err));
    int rc = add_line(r, action, model, "", from, to, line, err);
    if (rc == 0)
        rc = registry_db_commit(r->db, err);
    registry_db_abandon(r->db);
    return rc;
}

/* ---- register ---- */
static bool names_serve(const char *spec)
{
    struct err ignored = ERR_INIT;
    void *text = NULL;
    size_t size;
    bool found = fs_read_file(&fs_real, spec, CARD_MAX, &text, &size, &ignored) == 0 &&
                 strstr(text, "\nserve:");
    free(text);
    return found;
}

/* A run whose spec is gone has no settings. But limits must not get lost without a word. */
static int read_settings(const char *run, struct registry_version *out, struct version_source *from,
                         struct err *err)
{
    static_assert(REGISTRY_SERVE_MAX == JOB_SERVE_MAX, "a version holds the whole section");
    char path[PATH_MAX];
    struct err why = ERR_INIT;
    TRY(path_in(run, "spec.yaml", path, err));
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    int rc = job_load(job, path, NULL, 0, false, &why);
    if (rc == 0 && job->spec.serve) {
        const char *labels = job->spec.serve_labels;
        if (!*out->serve) /* else the card has them */
            snprintf(out->serve, sizeof out->serve, "%s", job->spec.serve);
        snprintf(from->labels, sizeof from->labels, "%s", labels ? labels : "");
    }
    job_fini(job);
    free(job);
    return rc < 0 && names_serve(path)
               ? err_set(err, why.code, "cannot read the settings for servers: %s", why.text)
               : 0;
}

static int read_run(const char *run, const char *model, struct registry_version *out,
                    struct version_source *from, struct err *err)
{
    char path[PATH_MAX];
    void *text;
    size_t size;
    if (snprintf(path, sizeof path, "%s/export/card/model-card.json", run) >= (int)sizeof path)
        return err_set(err, ERR_USAGE, "the path %s is too long", run);
    if (fs_read_file(&fs_real, path, CARD_MAX, &text, &size, err) < 0)
        return err_wrap(err, "%s has no exported model; create one with `viaduct export %s`", run,
                        SHELL_WORD(run));
    int rc = registry_card_decode(text, size, out, from, err);
    free(text);
    if (rc < 0)
        return err_wrap(err, "%s", path);
    if (from->pruned_by_release)
        TRY(version_check_pruned(run, out, err));
    if (model)
        snprintf(out->model, sizeof out->model, "%s", model);
    TRY(check_name("a model", model ? model : out->model, err));
    if (!realpath(run, out->run))
        snprintf(out->run, sizeof out->run, "%s", run);
    time_text(out->created);
    TRY(path_in(run, "export", path, err));
    TRY(path_in(path, from->folder, from->model, err));
    if (*out->evaluation_sha256)
        TRY(path_in(path, "evaluation", from->evaluation, err));
    TRY(path_in(run, REPORT_LINEAGE_FILE, from->lineage, err));
    if (fs_real.size(fs_real.state, from->lineage) < 0)
        from->lineage[0] = '\0';
    return read_settings(run, out, from, err);
}

int registry_check_run(const char *run, const char *model, struct err *err)
{
    struct version_source from;
    struct registry_version *v = calloc(1, sizeof *v);
    CHECK(v != NULL);
    int rc = read_run(run, model, v, &from, err);
    free(v);
    return rc < 0 ? err_wrap(err, "registering %s", run) : 0;
}

/* That our own engine can open it is part of being registered. any_cpu: whether a server's CPU
 * changes its answers. */
static int check_file(const char *dir, const struct registry_version *v, bool *any_cpu,
                      struct err *err)
{
    struct exported_model m;
    char file[PATH_MAX];
    *any_cpu = true;
    /* of a script, or encrypted and so not of an earlier release: its export has run it */
    if (*v->signature || !registry_is_onnx(v) || model_is_encrypted(dir))
        return 0;
    TRY(path_in(dir, "model.onnx", file, err));
    TRY(exported_model_open(file, &m, err));
    const struct model_config *c = &m.config;
    bool same = c->channels == v->channels && c->height == v->height && c->width == v->width &&
                c->classes == v->classes;
    *any_cpu = !m.quantized || quantized_weights_fit(m.quantized);
    exported_model_close(&m);
    return same ? 0
                : err_set(err, ERR_CORRUPT,
                          "the dimensions of %s differ from those in its model card", file);
}

static int check_signature(struct registry *r, const struct registry_version *v,
                           struct registry_version *scratch, struct err *err)
{
    bool found;
    TRY(registry_db_first(r->db, v->model, scratch, &found, err));
    if (!found || (scratch->channels == v->channels && scratch->height == v->height &&
                   scratch->width == v->width && scratch->classes == v->classes &&
                   strcmp(scratch->signature, v->signature) == 0))
        return 0;
    if (!scratch->classes || !v->classes)
        return err_set(err, ERR_CONFLICT,
                       "model '%s' has different inputs or outputs, so clients would fail when an "
                       "alias moves; register this model under another name",
                       v->model);
    return err_set(err, ERR_CONFLICT,
                   "model '%s' has inputs of %lld x %lld x %lld and %lld classes, this one has "
                   "%lld x %lld x %lld and %lld, so clients would fail when an alias moves; "
                   "register this model under another name",
                   v->model, (long long)scratch->channels, (long long)scratch->height,
                   (long long)scratch->width, (long long)scratch->classes, (long long)v->channels,
                   (long long)v->height, (long long)v->width, (long long)v->classes);
}

int registry_would_take(struct registry *r, const char *model, const char *signature,
                        struct err *err)
{
    TRY(registry_permit(r, REGISTRY_OPERATOR, "register", err));
    TRY(registry_check_home(r, "register", err));
    if (!signature)
        return 0;
    struct registry_version *v = calloc(2, sizeof *v);
    CHECK(v != NULL);
    snprintf(v->model, sizeof v->model, "%s", model);
    snprintf(v->signature, sizeof v->signature, "%s", signature);
    int rc = check_signature(r, v, v + 1, err);
    free(v);
    return rc;
}

struct registration {
    struct registry_version v, scratch;
    struct version_source from;
    struct incoming copy;
    bool known; /* then v is the registered version */
};

static int look_up(struct registry *r, struct registration *g, struct err *err)
{
    TRY(registry_db_same(r->db, &g->v, &g->scratch, &g->known, err));
    if (!g->known)
        return check_signature(r, &g->v, &g->scratch, err);
    g->v = g->scratch;
    return 0;
}

/* In a transaction: files first, then the row. A process that dies between leaves a folder under a
 * number that was never given. */
static int enter(struct registry *r, struct registration *g, struct err *err)
{
    struct registry_version *v = &g->v;
    struct standing champion;
    if (g->known)
        return incoming_publish(r->root, &g->copy, v, true, err);
    TRY(look_up(r, g, err));
    if (g->known) /* by another process, while this one copied */
        return 0;
    TRY(registry_db_next(r->db, v->model, &v->version, err));
    TRY(registry_db_standing(r->db, v->model, REGISTRY_CHAMPION, &champion, err));
    v->parent = champion.alias.version;
    TRY(registry_store_check(r->root, v, err));
    TRY(incoming_publish(r->root, &g->copy, v, false, err));
    failpoint(FAIL_REGISTRY_STORED);
    TRY(registry_db_insert(r->db, v, err));
    char what[REGISTRY_REASON_MAX]; /* so that the log's chain covers every file */
    snprintf(what, sizeof what, "sha256 %s files %s", v->sha256, v->files_sha256);
    TRY(add_line(r, "register", v->model, "", 0, v->version, what, err));
    if (*g->from.total)
        TRY(add_line(r, "total", v->model, "", 0, v->version, g->from.total, err));
    if (*g->from.warning)
        TRY(add_line(r, "warning", v->model, "", 0, v->version, g->from.warning, err));
    const char *measured = g->from.measured;
    return *measured ? add_line(r, "gate", v->model, "", 0, v->version, measured, err) : 0;
}

static int store(struct registry *r, struct registration *g, struct err *err)
{
    struct err damaged = ERR_INIT; /* then it is replaced */
    TRY(look_up(r, g, err));
    if (g->known && !samples_are_absent(r->root, &g->v) &&
        version_verify(r->root, &g->v, &damaged) == 0)
        return model_is_encrypted(g->from.model) && !registry_is_encrypted(r->root, &g->v)
                   ? err_set(err, ERR_CONFLICT,
                             "this model is encrypted now, but the registry has it in plain as "
                             "version %lld, and versions never change; use a new registry",
                             (long long)g->v.version)
                   : 0;
    if (!g->known)
        TRY(registry_claim(r, g->v.run, g->v.model, err));
    if (g->known && !*g->v.files_sha256)
        *g->from.evaluation = *g->from.labels = '\0';
    TRY(registry_db_begin(r->db, err));
    TRY(incoming_open(r->root, &g->copy, err));
    registry_db_abandon(r->db);
    TRY(incoming_fill(r->root, &g->copy, &g->from, &g->v, err));
    TRY(registry_db_begin(r->db, err));
    TRY(enter(r, g, err));
    return registry_db_commit(r->db, err);
}

int registry_register(struct registry *r, const char *run, const char *model,
                      struct registry_version *out, struct err *err)
{
    bool any_cpu = true;
    struct registration *g = calloc(1, sizeof *g);
    CHECK(g != NULL);
    int rc = registry_permit(r, REGISTRY_OPERATOR, "register", err);
    if (rc == 0)
        rc = registry_check_home(r, "register", err);
    if (rc == 0)
        rc = read_run(run, model, &g->v, &g->from, err);
    if (rc == 0)
        rc = check_file(g->from.model, &g->v, &any_cpu, err);
    if (rc == 0)
        rc = version_identify(&g->from, &g->v, err);
    if (rc == 0)
        rc = store(r, g, err);
    registry_db_abandon(r->db);
    incoming_close(&g->copy);
    g->v.needs_vnni = !any_cpu;
    if (rc == 0) {
        char text[AUDIT_TEXT_BYTES];
        *out = g->v;
        snprintf(text, sizeof text, "version %lld of the model %s", (long long)out->version,
                 out->model);
        audit_note_above(run, &(struct audit_entry){.action = AUDIT_REGISTERED, .text = text});
    }
    free(g);
    return rc < 0 ? err_wrap(err, "registering %s", run) : 0;
}

/* ---- promote and rollback ---- */
static int target_of(struct registry *r, const struct registry_move *m, const struct standing *was,
                     int64_t *to, struct err *err)
{
    *to = m->version ? m->version : was->alias.previous;
    if (m->expect >= 0 && m->expect != was->alias.version)
        return was->alias.version
                   ? err_set(err, ERR_CONFLICT,
                             "alias '%s' of model '%s' points to version %lld, not to %lld",
                             m->alias, m->model, (long long)was->alias.version,
                             (long long)m->expect)
                   : err_set(err, ERR_CONFLICT,
                             "alias '%s' of model '%s' does not exist yet, so it does not point to "
                             "version %lld",
                             m->alias, m->model, (long long)m->expect);
    if (*to == 0 && was->depth == 0) {
        struct registry_version *v = malloc(sizeof *v); /* says which of the two is unknown */
        CHECK(v != NULL);
        int rc = registry_db_version(r->db, m->model, 1, v, err);
        free(v);
        return rc < 0 ? rc
                      : err_set(err, ERR_NOT_FOUND,
                                "model '%s' has no alias '%s' yet; create it with: viaduct models "
                                "promote %s VERSION --alias %s%s",
                                m->model, m->alias, m->model, m->alias, REGISTRY_OPTION(r->root));
    }
    return *to ? 0
               : err_set(err, ERR_NOT_FOUND,
                         "alias '%s' of model '%s' points to version %lld and has no previous "
                         "version, so a rollback is not possible",
                         m->alias, m->model, (long long)was->alias.version);
}

int registry_get(struct registry *r, const char *model, int64_t version,
                 struct registry_version *out, struct err *err)
{
    TRY(check_name("a model", model, err));
    return registry_db_version(r->db, model, version, out, err);
}

int registry_champion(struct registry *r, const char *model, int64_t *version, struct err *err)
{
    struct standing s;
    TRY(check_name("a model", model, err));
    TRY(registry_db_standing(r->db, model, REGISTRY_CHAMPION, &s, err));
    *version = s.alias.version;
    return 0;
}

int registry_candidate(struct registry *r, const char *model, int64_t version,
                       struct registry_version *out, struct err *err)
{
    TRY(registry_get(r, model, version, out, err));
    return version_verify(r->root, out, err) == 0
               ? 0
               : err_wrap(err,
                          "version %lld of '%s' is not promoted, because its copy is damaged; to "
                          "repair it, register its run %.200s again",
                          (long long)version, model, out->run);
}

static int verify_target(struct registry *r, const char *model, int64_t version, struct err *err)
{
    struct registry_version *v = malloc(sizeof *v);
    CHECK(v != NULL);
    int rc = registry_candidate(r, model, version, v, err);
    free(v);
    return rc;
}

static int move(struct registry *r, const struct registry_move *m, const struct standing *was,
                int64_t to, struct err *err)
{
    TRY(registry_db_begin(r->db, err));
    TRY(registry_db_move(r->db, was, to, m->version == 0, err));
    struct registry_audit line = registry_line(m->version ? "promote" : "rollback", m->model,
                                               m->alias, was->alias.version, to, m->reason);
    TRY(registry_db_audit_add(r->db, &line, err));
    TRY(registry_db_commit(r->db, err));
    registry_tell_runs(r, &line);
    return 0;
}

/* Also where it stood already: files that someone changed are made anew. */
static int render_now(struct registry *r, const struct registry_move *m, struct err *err)
{
    struct standing now;
    TRY(registry_db_begin(r->db, err));
    int rc = registry_db_standing(r->db, m->model, m->alias, &now, err);
    if (rc == 0)
        rc = render_one(r, &now, err);
    if (rc == 0)
        rc = registry_db_commit(r->db, err);
    registry_db_abandon(r->db);
    return rc;
}

int registry_move(struct registry *r, const struct registry_move *m, int64_t *from, int64_t *to,
                  struct err *err)
{
    struct standing was;
    TRY(check_name("a model", m->model, err));
    TRY(check_name("an alias", m->alias, err));
    if (m->reason && strlen(m->reason) >= REGISTRY_REASON_MAX)
        return err_set(err, ERR_USAGE, "the reason is longer than %d bytes",
                       REGISTRY_REASON_MAX - 1);
    TRY(registry_db_standing(r->db, m->model, m->alias, &was, err));
    TRY(target_of(r, m, &was, to, err));
    *from = was.alias.version;
    TRY(verify_target(r, m->model, *to, err));
    if (m->version && *from == *to)
        return render_now(r, m, err);
    failpoint(FAIL_REGISTRY_VERIFIED);
    int rc = move(r, m, &was, *to, err);
    registry_db_abandon(r->db);
    if (rc < 0)
        return rc;
    failpoint(FAIL_REGISTRY_MOVED);
    if ((rc = render_now(r, m, err)) < 0)
        err_wrap(err,
                 "'%s' of model '%s' points to version %lld, but not all files for model servers "
                 "are updated yet; the next `viaduct models` command completes them",
                 m->alias, m->model, (long long)*to);
    return rc;
}
