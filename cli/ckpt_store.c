#include "cli/ckpt_store.h"

#include <errno.h>
#include <inttypes.h>
#include <libgen.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/security/audit.h"
#include "lib/base/base.h"
#include "cli/ckpt_merge.h"
#include "lib/report/report.h"

static bool wants_json(const struct args *a)
{
    return args_value(a, "--json") != NULL;
}

static void print_row(const struct backup_catalog *c, uint32_t i, bool json)
{
    static const char *const states[] = {"unfinished", "published", "damaged"};
    const struct backup_copy *copy = &c->copy[i];
    bool verified = copy->state == BACKUP_VERIFIED;
    char address[PATH_MAX];
    backup_address(c->root, copy, "", address); /* it has nothing that JSON must escape */
    if (json)
        printf("%s{\"site\":\"%s\",\"step\":%" PRIu64 ",\"generation\":%" PRIu64
               ",\"published\":%s,\"kept\":%s,\"path\":\"%s\"}",
               i ? "," : "", copy->site, copy->steps, copy->generation, verified ? "true" : "false",
               copy->kept ? "true" : "false", address);
    else
        printf("%-16s %10" PRIu64 "  %-10s %s\n", copy->site, copy->steps,
               verified && copy->kept ? "kept" : states[copy->state], address);
}

static int ls(const struct args *a, struct err *err)
{
    struct backup_catalog c;
    bool json = wants_json(a);
    TRY(backup_list(a->positional[1], &c, err));
    if (!c.listing.count && store_check_exists(a->positional[1], err) < 0) {
        backup_catalog_fini(&c);
        return err->code;
    }
    if (json)
        printf("[");
    else if (c.count)
        printf("%-16s %10s  %-10s %s\n", "SITE", "STEP", "STATE", "PATH");
    else
        (void)fprintf(stderr, "viaduct ckpt: %s has no checkpoint\n", a->positional[1]);
    for (uint32_t i = 0; i < c.count; i++)
        print_row(&c, i, json);
    if (json)
        printf("]\n");
    backup_catalog_fini(&c);
    return 0;
}

static int verify_one(const char *root, const struct backup_copy *copy, bool json, struct err *err)
{
    char address[PATH_MAX], error[2000];
    int rc = backup_verify(root, copy, err);
    if (rc != ERR_CORRUPT)
        TRY(rc);
    backup_address(root, copy, "", address);
    json_quote(error, sizeof error, err->text);
    if (json)
        printf("{\"dir\":\"%s\",\"step\":%" PRIu64 ",\"verified\":%s,\"error\":%s}\n", address,
               copy->steps, rc < 0 ? "false" : "true", rc < 0 ? error : "null");
    else if (rc == 0)
        printf("%s: step %" PRIu64 ", %u files are valid\n", address, copy->steps,
               copy->files.count + copy->objects.count);
    if (rc < 0)
        (void)fprintf(stderr, "viaduct ckpt verify: %s\n", err->text);
    return rc;
}

static int verify(const struct args *a, struct err *err)
{
    const char *address = a->positional[1];
    struct backup_catalog c;
    unsigned finished = 0, damaged = 0;
    int rc = backup_list(address, &c, err);
    for (uint32_t i = 0; rc == 0 && i < c.count; i++) {
        if (c.copy[i].state == BACKUP_UNFINISHED)
            continue;
        finished++;
        rc = verify_one(c.root, &c.copy[i], wants_json(a), err);
        damaged += rc == ERR_CORRUPT;
        rc = rc == ERR_CORRUPT ? 0 : rc;
    }
    if (rc == 0 && !damaged)
        backup_warn_of_partial_step(&c);
    backup_catalog_fini(&c);
    TRY(rc);
    if (damaged)
        return err_set(
            err, ERR_CORRUPT,
            "%u of %u copies in %s are damaged; `viaduct ckpt upload RUN` replaces those "
            "that the run still has",
            damaged, finished, address);
    return finished ? 0
                    : err_set(err, ERR_NOT_FOUND, "%s contains no published checkpoint", address);
}

static void print_done(const struct args *a, const char *path, uint64_t steps, const char *what)
{
    char quoted[2 * PATH_MAX];
    json_quote(quoted, sizeof quoted, path);
    if (wants_json(a))
        printf("{\"path\":%s,\"step\":%" PRIu64 "}\n", quoted, steps);
    else
        printf("%s: step %" PRIu64 " is %s\n", path, steps, what);
}

/* backup_list_run has seen one. */
static uint32_t newest_finished(const struct backup_catalog *c)
{
    uint32_t i = 0;
    while (c->copy[i].state == BACKUP_UNFINISHED)
        i++;
    return i;
}

static int not_kept(const char *path, struct err *err)
{
    return err_set(err, ERR_NOT_FOUND, "%s is not kept; name a path that `viaduct ckpt ls` shows",
                   path);
}

static int keep_stored(const struct args *a, bool kept, struct err *err)
{
    char address[PATH_MAX];
    struct backup_catalog c;
    TRY(backup_list_run(a->positional[1], &c, err));
    uint32_t base = newest_finished(&c);
    bool has_work = kept;
    for (uint32_t i = base; i < c.count; i++)
        has_work |= c.copy[i].kept && (i == base || backup_goes_with(&c, base, i));
    int rc = has_work ? 0 : not_kept(backup_address(c.root, &c.copy[base], "", address), err);
    for (uint32_t i = base; rc == 0 && i < c.count; i++) {
        if (i != base && !backup_goes_with(&c, base, i))
            continue;
        rc = backup_keep(c.root, &c.copy[i], kept, err);
        if (rc == 0)
            print_done(a, backup_address(c.root, &c.copy[i], "", address), c.copy[i].steps,
                       kept ? "kept" : "no longer kept");
    }
    backup_catalog_fini(&c);
    return rc;
}

static int keep(const struct args *a, struct err *err)
{
    char dir[PATH_MAX];
    struct ckpt_manifest m;
    bool kept = !args_value(a, "--undo");
    if (store_is_address(a->positional[1]))
        return keep_stored(a, kept, err);
    TRY(cli_open_verified(a->positional[1], dir, &m, err));
    uint64_t steps = m.meta.trained_steps;
    ckpt_manifest_fini(&m);
    if (!kept && !ckpt_is_kept(dir))
        return not_kept(dir, err);
    TRY(ckpt_set_kept(dir, kept, err));
    if (kept && !ckpt_written_ns(dir))
        return err_set(err, ERR_NOT_FOUND, "the run has just deleted %s", dir);
    print_done(a, dir, steps, kept ? "kept" : "no longer kept");
    return 0;
}

/* A store that fails does not keep the others from their copies. */
static int upload_all(const struct args *a, const struct job_spec *spec, struct err *err)
{
    bool named = a->positional_count == 3;
    const char *run = a->positional[1], *const *to =
                                            named ? a->positional + 2 : spec->checkpoint_to;
    int rc = 0;
    if (!named && !spec->checkpoint_to_count)
        return err_set(err, ERR_USAGE, "%s has no checkpoint.to; add the address of a store", run);
    for (uint32_t i = 0; i < (named ? 1 : spec->checkpoint_to_count); i++) {
        struct err why = ERR_INIT;
        uint64_t steps = 0;
        if (backup_upload(run, spec, to[i], &steps, &why) == 0) {
            audit_note_export(run, to[i], false);
            print_done(a, to[i], steps, "stored and verified");
            continue;
        }
        if (rc < 0)
            err_print("ckpt", err);
        *err = why;
        rc = why.code;
    }
    report_refresh(run);
    return rc;
}

static int upload(const struct args *a, struct err *err)
{
    char path[PATH_MAX];
    struct job job = {0};
    struct rundir run;
    int lock = -1;
    TRY(rundir_look(&run, a->positional[1], err));
    int rc = rundirs_hold(run.path, &lock, err); /* a run's copies have one writer */
    if (rc == ERR_CONFLICT)
        return err_set(err, rc, "%s is running, and uploads to its checkpoint.to itself", run.path);
    TRY(rc);
    (void)snprintf(path, sizeof path, "%s/spec.yaml", run.path);
    rc = job_load(&job, path, NULL, 0, false, err);
    if (rc == 0)
        rc = upload_all(a, &job.spec, err);
    job_fini(&job);
    rundirs_let_go(lock);
    return rc;
}

struct download {
    struct backup_temporary temporary;
    char dir[PATH_MAX], address[PATH_MAX];
    uint64_t steps;
};

static int fetch(struct download *d, const char *address, const char *parent, struct err *err)
{
    struct backup_catalog c;
    TRY(backup_list_run(address, &c, err));
    int rc = fs_mkdirs(&fs_real, parent, err);
    rc = rc < 0 ? rc : backup_temporary_open(&d->temporary, parent, err);
    (void)snprintf(d->dir, sizeof d->dir, "%s/copy", d->temporary.path);
    rc = rc < 0 ? rc : backup_fetch_newest(&c, d->dir, err);
    if (rc >= 0) {
        backup_address(c.root, &c.copy[rc], "", d->address);
        d->steps = c.copy[rc].steps;
    }
    backup_catalog_fini(&c);
    return MIN(rc, 0);
}

static int download(const struct args *a, struct err *err)
{
    const char *out = a->positional[2];
    char parent[PATH_MAX];
    struct download d = {0};
    if (access(out, F_OK) == 0)
        return err_set(err, ERR_CONFLICT, "%s exists already; name a folder to create", out);
    (void)snprintf(parent, sizeof parent, "%s", out);
    int rc = fetch(&d, a->positional[1], dirname(parent), err);
    if (rc == 0 && rename(d.dir, out) < 0)
        rc = err_errno(err, errno, "cannot create %s", out);
    backup_temporary_close(&d.temporary);
    if (rc == 0)
        print_done(a, out, d.steps, "downloaded and verified");
    return rc;
}

static struct download fetched[CKPT_SOURCES_MAX];
static unsigned fetched_count;

static void remove_fetched(void)
{
    while (fetched_count)
        backup_temporary_close(&fetched[--fetched_count].temporary);
}

int cli_store_fetch(const char *address, char dir[PATH_MAX], struct err *err)
{
    const char *parent = getenv("TMPDIR");
    CHECK(fetched_count < ARRAY_LEN(fetched));
    if (!fetched_count)
        (void)atexit(remove_fetched);
    struct download *d = &fetched[fetched_count++];
    TRY(fetch(d, address, parent && *parent ? parent : "/tmp", err));
    memcpy(dir, d->dir, PATH_MAX);
    return 0;
}

const char *cli_store_origin(const char *dir)
{
    for (unsigned i = 0; i < fetched_count; i++)
        if (strcmp(fetched[i].dir, dir) == 0)
            return fetched[i].address;
    return dir;
}

int cli_store_manifest(const char *address, struct ckpt_manifest *m, struct err *err)
{
    struct backup_catalog c;
    TRY(backup_list_run(address, &c, err));
    int rc = backup_manifest(c.root, &c.copy[newest_finished(&c)], m, err);
    backup_catalog_fini(&c);
    return rc;
}

static const struct command {
    const char *noun;
    int (*run)(const struct args *a, struct err *err);
    unsigned min_words, max_words;
    bool has_local_form; /* in ckpt_verbs.c */
} COMMANDS[] = {{"ls", ls, 2, 2, true},
                {"verify", verify, 2, 2, true},
                {"keep", keep, 2, 2, false},
                {"upload", upload, 2, 3, false},
                {"download", download, 3, 3, false}};

static const struct command *command_of(const struct args *a)
{
    for (unsigned i = 0; a->positional_count > 1 && i < ARRAY_LEN(COMMANDS); i++)
        if (strcmp(COMMANDS[i].noun, a->positional[0]) == 0 &&
            (!COMMANDS[i].has_local_form || store_is_address(a->positional[1])))
            return &COMMANDS[i];
    return NULL;
}

bool cli_ckpt_is_of_store(const struct args *a)
{
    return command_of(a) != NULL;
}

int cli_ckpt_store(const struct args *a, struct err *err)
{
    const struct command *c = command_of(a);
    return c && a->positional_count >= c->min_words && a->positional_count <= c->max_words
               ? c->run(a, err)
               : args_usage(a, err);
}
