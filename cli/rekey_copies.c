#include "cli/rekey_copies.h"

#include <dirent.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "ckpt/backup/backup.h"
#include "lib/base/base.h"
#include "lib/base/rundir/home.h"
#include "cli/json_fields.h"
#include "export/export.h"
#include "lib/report/report.h"
#include "run/run.h"

struct search {
    struct rekey_copies *r;
    struct rundir run;
    struct job job;
    const char *registry;
    bool is_home; /* else a joined site */
};

static void unchecked(struct rekey_copies *r, const char *place, const struct err *why)
{
    fprintf(stderr, "may need an old key: %s: %s\n", place, why->text);
    r->unchecked++;
}

/* ---- stores ---- */
/* The hub and the other sites may be training with the old key. */
static int replace(const struct search *s, const struct backup_catalog *c, uint32_t i,
                   struct err *err)
{
    char path[PATH_MAX + 80];
    snprintf(path, sizeof path, "%s/ckpt/%s", s->run.path, c->copy[i].site);
    if (!s->is_home && access(path, F_OK) < 0)
        return err_set(err, ERR_CONFLICT, "another site wrote it; use --stores at the hub");
    if (!s->r->changes_stores)
        return err_set(err, ERR_CONFLICT, "repeat with --stores and " CRYPT_VARIABLE "=OLD_KEY");
    return backup_rekey(c, i, &s->r->all_keys, s->run.path, err);
}

/* An interrupted replacement leaves one. No restore needs it, but a leaked key opens its files. */
static void visit_unfinished(const struct search *s, const struct backup_catalog *c, uint32_t i)
{
    struct err why = ERR_INIT;
    char address[PATH_MAX];
    backup_address(c->root, &c->copy[i], "", address);
    if (replace(s, c, i, &why) == 0)
        printf("%s: deleted, because a finished copy has the new key\n", address);
    else if (backup_opens(c->root, &c->copy[i], &s->r->new_key, &why) != 1)
        fprintf(stderr, "an old key may open this unfinished copy; delete it: %s\n", address);
}

static void visit_copy(const struct search *s, const struct backup_catalog *c, uint32_t i)
{
    struct rekey_copies *r = s->r;
    struct err why = ERR_INIT;
    char address[PATH_MAX];
    backup_address(c->root, &c->copy[i], "", address);
    if (!backup_is_encrypted(&c->copy[i]))
        fprintf(stderr, "stays plain: %s\n", address);
    int opens = backup_opens(c->root, &c->copy[i], &r->new_key, &why);
    if (opens < 0)
        unchecked(r, address, &why);
    if (opens)
        return;
    if (replace(s, c, i, &why) == 0) {
        printf("%s: replaced by a copy with the new key\n", address);
        r->replaced++;
        return;
    }
    fprintf(stderr, "needs an old key: %s: %s\n", address, why.text);
    r->old++;
}

/* Visits the finished copies, or the unfinished ones. Returns whether it has passed over any. */
static bool visit_store(const struct search *s, const char *root, bool finished)
{
    bool has_others = false;
    struct backup_catalog c;
    struct err why = ERR_INIT;
    if (backup_list(root, &c, &why) < 0 || (!c.count && store_check_exists(root, &why) < 0))
        unchecked(s->r, root, &why);
    for (uint32_t i = 0; i < c.count; i++) {
        if (strcmp(c.copy[i].job, s->run.job) != 0)
            continue;
        if (finished == (c.copy[i].state != BACKUP_UNFINISHED))
            (finished ? visit_copy : visit_unfinished)(s, &c, i);
        else
            has_others = true;
    }
    if (s->r->changes_stores && c.pools.count && backup_sweep(root, s->run.job, &why) < 0)
        unchecked(s->r, root, &why);
    backup_catalog_fini(&c);
    return has_others;
}

/* The events also have the stores of earlier specs, and those of `ckpt upload`. */
static void add_used_stores(const char *run_dir, json_t *roots)
{
    char path[PATH_MAX + 32], *line = NULL;
    size_t capacity = 0;
    snprintf(path, sizeof path, "%s/events.jsonl", run_dir);
    FILE *events = fopen(path, "re");
    if (!events)
        return;
    while (getline(&line, &capacity, events) > 0) {
        json_t *event = strstr(line, "\"stored\"") ? json_loads(line, 0, NULL) : NULL;
        const char *root = json_string_value(json_object_get(event, "who"));
        if (root && store_is_address(root))
            json_object_set_new(roots, root, json_true());
        json_decref(event);
    }
    free(line);
    fclose(events);
}

static void visit_stores(const struct search *s)
{
    const struct job_spec *spec = &s->job.spec;
    char root[STORE_ADDRESS_BYTES];
    struct err why = ERR_INIT;
    json_t *roots = json_object();
    for (uint32_t i = 0; i < spec->checkpoint_to_count; i++)
        if (backup_root(spec, spec->checkpoint_to[i], root, &why) == 0)
            json_object_set_new(roots, root, json_true());
    add_used_stores(s->run.path, roots);
    for (void *at = json_object_iter(roots); at; at = json_object_iter_next(roots, at))
        if (visit_store(s, json_object_iter_key(at), true))
            visit_store(s, json_object_iter_key(at), false);
    json_decref(roots);
}

/* ---- registries. Their logs and clones have the hashes of a version's stored files. ---- */
static int visit_version(void *arg, const struct registry_version *v, const char *aliases,
                         struct err *err)
{
    const struct search *s = arg;
    int rc = strcmp(v->job, s->run.job) ? 0 : registry_opens(s->registry, v, &s->r->new_key, err);
    if (rc == ERR_DENIED) {
        fprintf(stderr,
                "needs an old key: version %lld of '%s'%s%s%s in %s and its copies: versions never "
                "change, so give `viaduct models` that key in " CRYPT_VARIABLE "\n",
                (long long)v->version, v->model, *aliases ? " (" : "", aliases, *aliases ? ")" : "",
                s->registry);
        s->r->old++;
    } else if (rc < 0) {
        unchecked(s->r, s->registry, err);
    }
    return 0;
}

static void visit_registry(struct search *s, const char *root, bool must_exist)
{
    struct registry *registry;
    struct err why = ERR_INIT;
    s->registry = root;
    int rc = registry_open(root, false, &registry, &why);
    if (rc == 0) {
        rc = registry_versions(registry, NULL, visit_version, s, &why);
        registry_close(registry);
    }
    if (rc < 0 && (must_exist || rc != ERR_NOT_FOUND))
        unchecked(s->r, root, &why);
}

/* ---- runs ---- */
static int file_opens(void *keys, const char *path, struct err *err)
{
    return crypt_is_name(path) ? crypt_file_opens(keys, path, err) : 0;
}

/* A takeover puts the new hub's run directory into the site's folder. */
static void visit_inner_hub(struct rekey_copies *r, const char *site_dir)
{
    char hub[PATH_MAX + 8];
    struct err why = ERR_INIT;
    snprintf(hub, sizeof hub, "%s/hub", site_dir);
    if (access(hub, F_OK) < 0 || crypt_folder_walk(hub, file_opens, &r->new_key, &why) == 0)
        return;
    fprintf(stderr, "needs an old key: %s: run `viaduct rekey` on that folder too\n", hub);
    r->old++;
}

static void name_joined_sites(struct rekey_copies *r, const struct job_spec *spec)
{
    for (unsigned i = 0; i < spec->site_count; i++) {
        if (spec->sites[i].via != VIA_JOIN)
            continue;
        fprintf(stderr, "%s: the folder of site %s: run `viaduct rekey` there too%s\n",
                r->skips_sites ? "not checked" : "may need an old key", spec->sites[i].name,
                r->skips_sites ? "" : ", and add --skip-sites here");
        r->unchecked += !r->skips_sites;
    }
}

static int visit_run(struct search *s, const char *dir, struct err *err)
{
    const struct job_spec *spec = &s->job.spec;
    const char *named = s->r->registry;
    char path[PATH_MAX + 32];
    int lock;
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    TRY(job_load(&s->job, path, NULL, 0, false, err));
    TRY(rundir_look(&s->run, dir, err));
    TRY(rundirs_hold(dir, &lock, err)); /* a run's copies have one writer */
    snprintf(path, sizeof path, "%s/state/tls/ca.key", dir);
    s->is_home = access(path, F_OK) == 0;
    if (home_is_copy(dir))
        fprintf(stderr, "not checked: the stores, because %s is a copy of their run\n", dir);
    else if (s->is_home || job_has_hub(spec)) /* other joined sites upload nothing */
        visit_stores(s);
    rundirs_let_go(lock);
    snprintf(path, sizeof path, "%s/export/result.json", dir);
    if (s->is_home && spec->registry && !(named && strcmp(named, spec->registry) == 0))
        visit_registry(s, spec->registry, access(path, F_OK) == 0);
    if (named)
        visit_registry(s, named, true);
    if (s->is_home) {
        name_joined_sites(s->r, spec);
    } else {
        visit_inner_hub(s->r, dir);
        fprintf(stderr, "not checked: the coordinator's run directory, and other sites\n");
    }
    return 0;
}

void rekey_copies(struct rekey_copies *r, const char *run_dir)
{
    char path[PATH_MAX + NAME_MAX];
    struct err why = ERR_INIT;
    snprintf(path, sizeof path, "%s/state/job", run_dir);
    if (access(path, F_OK) < 0) /* a checkpoint, or a run that never began */
        return;
    struct search *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    s->r = r;
    if (visit_run(s, run_dir, &why) < 0)
        unchecked(r, run_dir, &why);
    job_fini(&s->job);
    free(s);
    DIR *d = opendir(run_dir);
    for (const struct dirent *e; d && (e = readdir(d));) {
        snprintf(path, sizeof path, "%s/%s", run_dir, e->d_name);
        if (strncmp(e->d_name, REPORT_RECOVERY_DIR, strlen(REPORT_RECOVERY_DIR)) == 0)
            rekey_copies(r, path);
    }
    if (d)
        closedir(d);
}
