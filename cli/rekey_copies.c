#include "cli/rekey_copies.h"

#include <dirent.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "backup/backup.h"
#include "base/base.h"
#include "cli/json_fields.h"
#include "export/export.h"
#include "report/report.h"
#include "run/run.h"

struct search {
    struct rekey_copies *r;
    struct rundir run;
    struct job job;
    const char *registry;
};

static void unchecked(struct rekey_copies *r, const char *place, const struct err *why)
{
    fprintf(stderr, "may need an old key: %s: %s\n", place, why->text);
    r->unchecked++;
}

/* ---- stores ---- */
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
    if (r->changes_stores && backup_rekey(c, i, &r->all_keys, s->run.path, &why) == 0) {
        printf("%s: replaced by a copy with the new key\n", address);
        return;
    }
    fprintf(stderr, "needs an old key: %s: %s\n", address,
            r->changes_stores ? why.text : "repeat with --stores and " CRYPT_VARIABLE "=OLD_KEY");
    r->old++;
}

static void visit_store(const struct search *s, const char *root)
{
    struct backup_catalog c;
    struct err why = ERR_INIT;
    if (backup_list(root, &c, &why) < 0 || (!c.count && store_check_exists(root, &why) < 0))
        unchecked(s->r, root, &why);
    for (uint32_t i = 0; i < c.count; i++)
        if (c.copy[i].state != BACKUP_UNFINISHED && strcmp(c.copy[i].job, s->run.job) == 0)
            visit_copy(s, &c, i);
    backup_catalog_fini(&c);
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
        visit_store(s, json_object_iter_key(at));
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
    bool is_home = access(path, F_OK) == 0;
    if (is_home || job_has_hub(spec)) /* other joined sites upload nothing */
        visit_stores(s);
    rundirs_let_go(lock);
    snprintf(path, sizeof path, "%s/export/result.json", dir);
    if (is_home && spec->registry && !(named && strcmp(named, spec->registry) == 0))
        visit_registry(s, spec->registry, access(path, F_OK) == 0);
    if (named)
        visit_registry(s, named, true);
    for (unsigned i = 0; is_home && i < spec->site_count; i++)
        if (spec->sites[i].via == VIA_JOIN)
            fprintf(stderr, "not checked: the folder of site %s; run `viaduct rekey` there too\n",
                    spec->sites[i].name);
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
