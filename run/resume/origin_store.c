/* `--from ADDRESS`: the checkpoint comes into a temporary folder of the new run directory. */
#include <stdio.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "run/resume/origin.h"

static int open_folder(struct origin *o, const char *run_dir, struct err *err)
{
    o->made_dir = access(run_dir, F_OK) < 0 ? run_dir : NULL;
    TRY(rundir_make(run_dir, err));
    return backup_temporary_open(&o->downloads, run_dir, err);
}

static const char *folder_of(const struct origin *o, uint32_t i, char out[PATH_MAX])
{
    (void)snprintf(out, PATH_MAX, "%s/%u", o->downloads.path, i);
    return out;
}

/* Fetches the other sites' copies. A store's failure is an error, or the resume would differ. */
static int fetch_others(struct origin *o, const struct backup_catalog *c, uint32_t base,
                        uint64_t fetched_site, struct err *err)
{
    char dir[PATH_MAX];
    for (uint32_t i = 0; i < c->count; i++) {
        bool is_fetched =
            c->copy[i].site_index == fetched_site && c->copy[i].pruned == c->copy[base].pruned;
        if (is_fetched || (i != base && !backup_goes_with(c, base, i)))
            continue;
        int rc = backup_fetch(c->root, &c->copy[i], folder_of(o, o->other_count + 1, dir), err);
        o->other_count += rc == 0;
        if (rc != ERR_CORRUPT)
            TRY(rc);
        else
            (void)fprintf(stderr, "viaduct run: warning: skipped: %s\n", err->text);
    }
    return 0;
}

/* Fetches the rest of that step: the address names one site or copy, but a resume needs all. */
static int fetch_beside(struct origin *o, const char *root, const struct backup_copy *fetched,
                        const char *dir, struct err *err)
{
    struct backup_catalog all;
    TRY(backup_list(root, &all, err));
    uint32_t base = backup_find_state(&all, fetched);
    if (base < all.count)
        backup_warn_of_missing_sites(&all, base, dir);
    int rc = base < all.count ? fetch_others(o, &all, base, fetched->site_index, err)
                              : err_set(err, ERR_TEMPORARY, "%s no longer lists that step", root);
    backup_catalog_fini(&all);
    return rc;
}

static int fetch(struct origin *o, const struct backup_catalog *c, const char *run_dir, bool resume,
                 struct err *err)
{
    char dir[PATH_MAX];
    TRY(open_folder(o, run_dir, err));
    (void)fprintf(stderr, "viaduct run: downloading a checkpoint from %s\n", o->given);
    int base = backup_fetch_newest(c, folder_of(o, 0, dir), err);
    TRY(base);
    backup_address(c->root, &c->copy[base], "", o->address);
    if (resume && c->is_part)
        TRY(fetch_beside(o, c->root, &c->copy[base], dir, err));
    else if (resume)
        TRY(fetch_others(o, c, (uint32_t)base, c->copy[base].site_index, err));
    return origin_take(o, dir, err);
}

int origin_download(struct origin *o, const char *run_dir, bool resume, struct err *err)
{
    struct backup_catalog c;
    TRY(backup_list_run(o->given, &c, err));
    int rc = run_dir ? fetch(o, &c, run_dir, resume, err) : 0;
    backup_catalog_fini(&c);
    return rc;
}

int origin_give_others(const struct origin *o, const struct job_spec *spec, const char *run_dir,
                       struct err *err)
{
    char dir[PATH_MAX];
    for (uint32_t i = 1; i <= o->other_count; i++) {
        struct origin other = {0};
        TRY(origin_take(&other, folder_of(o, i, dir), err));
        const struct ckpt_meta *m = &other.manifest.meta;
        unsigned site = origin_site(&other, spec);
        bool has_place = m->step != o->manifest.meta.step ||
                         (site == origin_writer(&other, spec) && site != origin_site(o, spec));
        if (!has_place && spec->mode != MODE_LANES)
            (void)fputs("viaduct run: warning: one site's stored state is left out, because the "
                        "spec lacks a site of that step, or lets it join. Another site's state "
                        "replaces it, so the result may differ from the run's\n",
                        stderr);
        int rc = has_place ? origin_give_checkpoint(&other, spec, run_dir, err) : 0;
        origin_close(&other);
        TRY(rc);
    }
    return 0;
}
