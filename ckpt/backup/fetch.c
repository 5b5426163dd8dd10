/* Brings the newest stored state into RUN/ckpt, where it is a checkpoint like any other. */
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "ckpt/backup/private.h"
#include "lib/base/base.h"

enum { PLACED = 1, TEXT_BYTES = PATH_MAX + 400 };

struct state { /* all copies of one point of the training */
    struct backup_restore *r;
    struct backup_copy *first, *end;
    uint64_t folder_step; /* with lanes and local steps, folders count rounds */
    struct ckpt_sites members;
    struct err failure; /* of a copy that may be good */
};

static void note_failure(struct state *t, struct backup_copy *c, const struct err *why)
{
    if (why->code != ERR_CORRUPT) {
        t->failure = *why;
        return;
    }
    c->state = BACKUP_UNFINISHED; /* it is not tried again */
    t->r->damage = *why;
    t->r->tell(t->r->arg, "store_damaged", c->steps, why->text);
}

static bool read_manifest(struct state *t)
{
    for (struct backup_copy *c = t->first; c < t->end; c++) {
        struct ckpt_manifest m;
        struct err why = ERR_INIT;
        if (backup_manifest(c->root, c, &m, &why) < 0) {
            note_failure(t, c, &why);
            continue;
        }
        t->folder_step = m.meta.step;
        if (!ckpt_is_folder(&m)) /* of a folder, each site's copy has the files of all */
            ckpt_sites_of(&m.meta, &t->members);
        ckpt_manifest_fini(&m);
        t->failure.code = 0;
        return true;
    }
    return false;
}

static const char *folder_of(const struct state *t, const char *site, char out[PATH_MAX])
{
    (void)snprintf(out, PATH_MAX, "%s/ckpt/%s/step-%08" PRIu64, t->r->run_dir, site,
                   t->folder_step);
    return out;
}

static bool is_on_disk(const struct state *t, const char *site)
{
    char dir[PATH_MAX];
    struct ckpt_manifest m;
    struct err none = ERR_INIT;
    if (ckpt_open(&fs_real, folder_of(t, site, dir), &m, &none) < 0)
        return false;
    bool is = m.meta.generation == t->first->generation && m.meta.sequence == t->first->sequence &&
              ckpt_verify(&fs_real, dir, &m, &none) == 0;
    ckpt_manifest_fini(&m);
    return is;
}

/* Checks a download's key, and encrypts its plain files if the run does. A copy may be older than
 * the run's key. */
static int fit_keys(const char *dir, const struct crypt_keys *keys, struct err *err)
{
    char path[PATH_MAX];
    struct ckpt_manifest m;
    TRY(ckpt_open(&fs_real, dir, &m, err));
    int rc = ckpt_check_key(dir, &m, keys, err);
    for (uint32_t i = 0; rc == 0 && keys->encrypts && i < m.part_count + m.file_count; i++) {
        rc = ckpt_stored_path(dir, &m, i, path, err);
        if (rc == 0 && !crypt_is_name(path))
            rc = ckpt_file_encrypt(keys, path, err);
    }
    ckpt_manifest_fini(&m);
    return rc;
}

/* Moves a download into place. What is there is damaged, or a step that the run has made again. */
static int publish(const char *made, const char *site_dir, const char *final, struct err *err)
{
    char old[PATH_MAX + 8];
    (void)snprintf(old, sizeof old, "%s.old", made);
    TRY(fs_mkdirs(&fs_real, site_dir, err));
    if (ckpt_is_kept(final))
        TRY(ckpt_set_kept(made, true, err));
    if ((rename(final, old) < 0 && errno != ENOENT) || rename(made, final) < 0)
        return err_errno(err, errno, "cannot create %s", final);
    return fs_fsync_dir(&fs_real, site_dir, err);
}

static int needs_key(const struct backup_copy *copy, struct err *err)
{
    char address[PATH_MAX];
    return err_set(err, ERR_DENIED,
                   "%s needs another key; name it in encryption.key or encryption.old_keys",
                   backup_address(copy->root, copy, "", address));
}

int backup_check_key(const struct backup_copy *copy, const struct crypt_keys *keys, struct err *err)
{
    int opens = backup_opens(copy->root, copy, keys, err);
    return opens ? MIN(opens, 0) : needs_key(copy, err);
}

static int download(const struct state *t, const struct backup_copy *c, const char *site,
                    struct err *err)
{
    const struct backup_restore *r = t->r;
    char site_dir[PATH_MAX], made[PATH_MAX], final[PATH_MAX];
    struct backup_temporary temporary;
    (void)snprintf(site_dir, sizeof site_dir, "%s/ckpt/%s", r->run_dir, site);
    /* A site's folder may be a mount. A new run directory must stay empty until it has a copy. */
    TRY(backup_temporary_open(&temporary, access(site_dir, F_OK) == 0 ? site_dir : r->run_dir,
                              err));
    (void)snprintf(made, sizeof made, "%s/copy", temporary.path);
    (void)fprintf(stderr, "viaduct: downloading step %" PRIu64 " of site %s from %s\n", c->steps,
                  c->site, c->root);
    int rc = backup_fetch(c->root, c, made, err);
    if (rc == 0 && (rc = fit_keys(made, &r->keys, err)) == ERR_DENIED)
        rc = needs_key(c, err);
    rc = rc < 0 ? rc : publish(made, site_dir, folder_of(t, site, final), err);
    backup_temporary_close(&temporary);
    return rc;
}

/* Whether it is that site's copy. A hub may have stored a site's last one under its own name. */
static bool is_of_site(const struct job_spec *spec, const struct backup_copy *c, unsigned site)
{
    return strcmp(c->site, spec->sites[site].name) == 0 ||
           (job_has_hub(spec) && c->site_index == site &&
            strcmp(c->site, spec->sites[0].name) == 0);
}

static bool place(struct state *t, unsigned site, bool only_own)
{
    char address[PATH_MAX], text[TEXT_BYTES];
    const char *name = t->r->spec->sites[site].name;
    const struct err before = t->failure;
    for (struct backup_copy *c = t->first; c < t->end; c++) {
        struct err why = ERR_INIT;
        if (c->state == BACKUP_UNFINISHED || (only_own && !is_of_site(t->r->spec, c, site)))
            continue;
        if (download(t, c, name, &why) < 0) {
            note_failure(t, c, &why);
            continue;
        }
        (void)snprintf(text, sizeof text, "site %s has restored step %" PRIu64 " from %s", name,
                       c->steps, backup_address(c->root, c, "", address));
        t->r->tell(t->r->arg, "checkpoint_restored", c->steps, text);
        t->failure = before;
        return true;
    }
    return false;
}

static void tell_of_missing_site(const struct state *t, const char *name)
{
    char text[TEXT_BYTES];
    (void)snprintf(text, sizeof text,
                   "no store has step %" PRIu64 " of site %s, with its random numbers, buffers and "
                   "local steps. If the run continues at this step, another site's state replaces "
                   "it, and the result may differ from an undisturbed run's",
                   t->first->steps, name);
    for (unsigned i = 0; i < t->members.count; i++)
        if (strcmp(t->members.name[i], name) == 0)
            t->r->tell(t->r->arg, "store_lacks_site", t->first->steps, text);
}

/* Puts a state at the sites, and returns whether the run has it. Each site of an own loop needs its
 * own copy. With lanes, all copies are equal. */
static bool place_all(struct state *t, bool is_held)
{
    const struct backup_restore *r = t->r;
    unsigned having = 0;
    for (unsigned i = 0; i < r->spec->site_count; i++)
        if (r->sites >> i & 1 && (is_on_disk(t, r->spec->sites[i].name) ||
                                  (r->spec->mode != MODE_LANES && place(t, i, true))))
            having |= 1U << i;
    if (t->failure.code ||
        !(having || is_held || place(t, (unsigned)__builtin_ctz(r->sites), false)))
        return false;
    for (unsigned i = 0; i < r->spec->site_count; i++)
        if ((r->sites & ~having) >> i & 1)
            tell_of_missing_site(t, r->spec->sites[i].name);
    return true;
}

/* Restores one state. Returns PLACED, 0 if that state is damaged or abandoned, or an error. */
static int restore_state(struct state *t, bool is_held, struct err *err)
{
    const struct backup_restore *r = t->r;
    if (read_manifest(t)) {
        const struct ckpt_found found = {.step = t->folder_step,
                                         .generation = (uint32_t)t->first->generation};
        if (r->annuls && r->annuls(r->run_dir, &found))
            return 0;
        if (place_all(t, is_held))
            return PLACED;
    }
    if (t->failure.code)
        *err = t->failure;
    return t->failure.code;
}

int backup_restore(struct backup_stores *s, struct backup_restore *r, struct err *err)
{
    struct backup_copy *const last = s->copy + s->count;
    bool needs_trained = false; /* the export compares a pruned model with it */
    for (struct backup_copy *c = s->copy, *end = c; c < last; c = end) {
        while (end < last && copy_same_state(c, end))
            end++;
        const struct backup_point at = backup_point_of(c);
        if (needs_trained ? c->pruned : backup_is_before(at, r->oldest))
            continue;
        struct state t = {.r = r, .first = c, .end = end};
        int rc = restore_state(&t, !needs_trained && !backup_is_before(r->held, at), err);
        if (rc && !needs_trained)
            r->newest = at;
        if (rc < 0 || needs_trained || (rc == PLACED && !c->pruned))
            return MIN(rc, 0);
        needs_trained = rc == PLACED;
    }
    return 0;
}
