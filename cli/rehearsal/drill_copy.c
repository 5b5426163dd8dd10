/* The copy of a drill. Unlike a resume, a drill passes over no damaged checkpoint. */
#include <dirent.h>
#include <errno.h>
#include <libgen.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "ckpt/backup/backup.h"
#include "lib/base/base.h"
#include "lib/base/text/shell.h"
#include "lib/base/files/trees.h"
#include "cli/rehearsal/drill.h"
#include "jobs/launch/launch.h"

static bool has(const char *dir, const char *name)
{
    char path[DRILL_PATH_BYTES + 32];
    snprintf(path, sizeof path, "%s/%s", dir, name);
    return access(path, F_OK) == 0;
}

static bool is_step(const char *name)
{
    return strncmp(name, "step-", 5) == 0 && name[5] && !name[5 + strspn(name + 5, "0123456789")];
}

/* Adds a checkpoint to the trials, which keep only the newest ones. */
static void offer(struct drill *d, const char *name)
{
    struct trial t = {0};
    if (!is_step(name))
        return;
    t.step = strtoull(name + 5, NULL, 10);
    snprintf(t.source, sizeof t.source, "%s%s%s", d->copy,
             d->copy[strlen(d->copy) - 1] == '/' ? "" : "/", name);
    unsigned at = d->found;
    for (; at > 0 && d->trial[at - 1].step < t.step; at--)
        if (at < DRILL_TRIALS)
            d->trial[at] = d->trial[at - 1];
    if (at < DRILL_TRIALS)
        d->trial[at] = t;
    d->found = MIN(d->found + 1, (unsigned)DRILL_TRIALS);
}

static int find_in_folder(struct drill *d, struct err *err)
{
    if (has(d->copy, "ckpt"))
        return err_set(err, ERR_USAGE,
                       "%s is a run, and a drill proves one copy. Name a site's folder, such as "
                       "%s/ckpt/SITE, or a store; `viaduct ckpt ls %s` shows them",
                       d->copy, d->copy, SHELL_WORD(d->copy));
    DIR *dir = opendir(d->copy);
    if (!dir)
        return err_errno(err, errno, "cannot open %s", d->copy);
    for (const struct dirent *e; (e = readdir(dir));)
        offer(d, e->d_name);
    closedir(dir);
    return 0;
}

static bool same_state(const struct backup_copy *a, const struct backup_copy *b)
{
    return a->branch == b->branch && a->steps == b->steps;
}

/* Lists the store's copies of one run. A store may have several runs, and --run chooses one. */
static int list_copies_of(const char *run_dir, const char *address, struct backup_catalog *c,
                          struct err *err)
{
    struct rundir run;
    TRY(rundir_look(&run, run_dir, err));
    TRY(backup_list(address, c, err));
    uint32_t listed = c->count;
    bool finished = false;
    c->count = 0;
    for (uint32_t i = 0; i < listed; i++)
        if (strcmp(c->copy[i].job, run.job) == 0) {
            finished |= c->copy[i].state != BACKUP_UNFINISHED;
            c->copy[c->count++] = c->copy[i];
        }
    if (finished)
        return 0;
    int code = listed && !c->count ? ERR_CONFLICT : ERR_NOT_FOUND;
    backup_catalog_fini(c);
    return err_set(err, code, "%s is no backup of %s: it contains no finished copy of job %s",
                   address, run.path, run.job);
}

/* Fills the trials from a store, with one copy for each step, which several sites may upload. An
 * upload that was cut counts only if none was finished. */
static int find_in_store(struct drill *d, struct err *err)
{
    struct backup_catalog c = {0};
    const char *run = args_value(d->a, "--run");
    TRY(run ? list_copies_of(run, d->copy, &c, err) : backup_list_run(d->copy, &c, err));
    for (uint32_t i = 0; i < c.count && d->found < DRILL_TRIALS;) {
        const struct backup_copy *chosen = &c.copy[i];
        for (; i < c.count && same_state(chosen, &c.copy[i]); i++)
            if (chosen->state == BACKUP_UNFINISHED)
                chosen = &c.copy[i];
        if (!d->found)
            backup_warn_of_rollback(&c, (uint32_t)(chosen - c.copy));
        backup_address(c.root, chosen, "", d->trial[d->found++].source);
    }
    backup_catalog_fini(&c);
    return 0;
}

static int download(const char *address, const char *dir, struct err *err)
{
    struct backup_catalog c;
    TRY(backup_list(address, &c, err));
    int rc = c.count == 1 ? backup_fetch(c.root, c.copy, dir, err)
                          : err_set(err, ERR_TEMPORARY, "its run has removed it; try again");
    backup_catalog_fini(&c);
    return rc;
}

int drill_find(struct drill *d, struct err *err)
{
    if (store_is_address(d->copy))
        return find_in_store(d, err);
    TRY(find_in_folder(d, err));
    if (!d->found) /* it is one checkpoint, or nothing */
        snprintf(d->trial[d->found++].source, PATH_MAX, "%s", d->copy);
    return 0;
}

static bool has_its_spec(const struct ckpt_meta *meta)
{
    const char *text = meta->spec_yaml ? meta->spec_yaml : "";
    uint8_t sha256[SHA256_BYTES];
    char hex[SHA256_HEX];
    sha256_of(text, strlen(text), sha256);
    hex_of(sha256, sizeof sha256, hex);
    return strcmp(hex, meta->spec_sha256) == 0;
}

static int open_whole(const char *dir, struct ckpt_manifest *m, struct err *err)
{
    if (!has(dir, CKPT_MANIFEST_NAME))
        return err_set(err, ERR_CORRUPT,
                       "it has no " CKPT_MANIFEST_NAME ", so it is incomplete or no checkpoint. If "
                       "a run is still writing it, try again, or name an earlier checkpoint");
    TRY(ckpt_open(&fs_real, dir, m, err));
    int rc = ckpt_verify(&fs_real, dir, m, err);
    if (rc == 0)
        rc = ckpt_verify_model(&fs_real, dir, m, err);
    if (rc == 0 && !has_its_spec(&m->meta))
        rc = err_set(err, ERR_CORRUPT, "the spec in its manifest is damaged");
    if (rc < 0)
        ckpt_manifest_fini(m);
    return rc;
}

int drill_restore(struct trial *t, struct ckpt_manifest *m, struct err *err)
{
    char restored[DRILL_PATH_BYTES];
    snprintf(restored, sizeof restored, "%s/restored", t->folder);
    bool remote = store_is_address(t->source);
    if (remote)
        TRY(download(t->source, restored, err));
    TRY(open_whole(remote ? restored : t->source, m, err));
    if (!remote && ckpt_copy(&fs_real, t->source, restored, err) < 0) {
        ckpt_manifest_fini(m);
        return err->code;
    }
    t->step = t->last_step = m->meta.trained_steps;
    t->files = m->part_count + m->file_count;
    for (uint32_t i = 0; i < m->part_count; i++)
        t->bytes += m->part[i].size_bytes;
    for (uint32_t i = 0; i < m->file_count; i++)
        t->bytes += m->file[i].size_bytes;
    return 0;
}

/* ---- the other sites of an own loop ---- */
static int restore_if_same_state(struct trial *other, const struct ckpt_meta *of,
                                 struct ckpt_manifest *m, struct err *err)
{
    char restored[DRILL_PATH_BYTES];
    fprintf(stderr, "restoring %s\n", other->source);
    int rc = drill_restore(other, m, err);
    if (rc == 0 && (strcmp(m->meta.job_id, of->job_id) != 0 || m->meta.step != of->step ||
                    m->meta.generation != of->generation || m->meta.sequence != of->sequence ||
                    m->meta.site_index == of->site_index)) {
        ckpt_manifest_fini(m);
        rc = err_set(err, ERR_NOT_FOUND, "it is not that site's part of the same state");
    }
    if (rc == 0)
        return 0;
    snprintf(restored, sizeof restored, "%s/restored", other->folder);
    tree_remove(restored);
    return err_wrap(err, "%s cannot be restored", other->source);
}

/* Replaces `address`, the BRANCH/SITE/STEP of one copy, with that of the other site's copy, which a
 * hub may have stored under its own name. */
static int find_site_in_store(char address[PATH_MAX], const struct ckpt_meta *of, const char *site,
                              unsigned site_index, struct err *err)
{
    struct backup_catalog c;
    const struct backup_copy *best = NULL;
    TRY(backup_list(dirname(dirname(address)), &c, err));
    for (const struct backup_copy *k = c.copy; k < c.copy + c.count; k++)
        if ((strcmp(k->site, site) == 0 || k->site_index == site_index) &&
            k->state != BACKUP_UNFINISHED && k->generation == of->generation &&
            k->sequence == of->sequence && k->steps == of->trained_steps &&
            (!best || best->state != BACKUP_VERIFIED))
            best = k;
    int rc = best ? 0 : err_set(err, ERR_NOT_FOUND, "the store lacks site %s", site);
    if (best)
        backup_address(c.root, best, "", address);
    backup_catalog_fini(&c);
    return rc;
}

int drill_restore_site(const struct drill *d, const struct trial *t, const struct ckpt_meta *of,
                       const char *site, unsigned site_index, struct ckpt_manifest *m,
                       struct err *err)
{
    char path[DRILL_PATH_BYTES];
    struct trial other = *t;
    if (store_is_address(t->source)) {
        TRY(find_site_in_store(other.source, of, site, site_index, err));
        return restore_if_same_state(&other, of, m, err);
    }
    for (unsigned in_run = 0; in_run < (*d->run ? 2U : 1U); in_run++) {
        snprintf(path, sizeof path, "%s/%s/%.64s/step-%08llu", in_run ? d->run : t->source,
                 in_run ? "ckpt" : "../..", site, (unsigned long long)of->step);
        if (!realpath(path, other.source))
            continue;
        if (restore_if_same_state(&other, of, m, err) == 0)
            return 0;
        fprintf(stderr, "warning: %s\n", err->text); /* no fault of the copy that was named */
    }
    return err_set(err, ERR_NOT_FOUND, "site %s has no such checkpoint here", site);
}
