/* Brings a store up to date. Each pass lists both sides anew, so nothing must survive a kill. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "ckpt/backup/pool.h"
#include "lib/base/base.h"
#include "lib/base/rundir/leader.h"

enum { AGAIN = 1 };

struct pass {
    struct sync *s;
    struct shelf shelf;
    struct backup_catalog catalog;
    struct holdings holdings;
    struct survey survey;
    struct backup_copy sent;     /* by the pass before; state: whether there is one */
    struct landmarks *landmarks; /* from the first upload on */
};

static uint64_t key_of(const struct shelf *shelf, uint32_t i)
{
    return xxh64_of(shelf->dir[i], strlen(shelf->dir[i]), ckpt_written_ns(shelf->dir[i]));
}

/* Whether a run that trains lacks ckpt/. That is no fault of the store, and the next checkpoint
 * creates it again. */
static bool awaits_folder(const struct sync *s)
{
    char path[PATH_MAX + 8];
    struct stat st;
    (void)snprintf(path, sizeof path, "%s/ckpt", s->run_dir);
    return s->stage == SYNC_TRAINING && lstat(path, &st) < 0;
}

static int branch_address(const struct sync *s, char out[STORE_ADDRESS_BYTES], struct err *err)
{
    char branch[64];
    catalog_branch_name(&s->run, branch);
    return store_join(s->root, branch, out, err);
}

static int look(struct pass *p, struct err *err)
{
    const struct sync *s = p->s;
    char address[STORE_ADDRESS_BYTES];
    TRY(branch_address(s, address, err));
    TRY(backup_list(address, &p->catalog, err));
    own_find_foreign(s, &p->catalog);
    int rc = shelf_read(s->run_dir, &s->run, &p->shelf, err);
    if (rc < 0 && !(rc == ERR_NOT_FOUND && awaits_folder(s)))
        return err_wrap(err, "on this machine's disk");
    for (uint32_t i = 0; i < p->shelf.count; i++)
        for (unsigned k = 0; k < MIN(s->damaged_count, SYNC_DAMAGED_MAX); k++)
            if (s->damaged[k] == key_of(&p->shelf, i))
                p->shelf.copy[i].state = BACKUP_DAMAGED;
    p->holdings = (struct holdings){
        p->shelf.copy, p->catalog.copy, p->shelf.count, p->catalog.count, s->keep, s->site, NULL};
    return 0;
}

static int unmark(const struct sync *s, struct backup_copy *copy, struct err *err)
{
    char address[PATH_MAX];
    bool marked = copy->state != BACKUP_UNFINISHED;
    copy->state = BACKUP_UNFINISHED;
    return marked ? store_delete(backup_address(s->root, copy, MARK_VERIFIED, address), err) : 0;
}

static int reread_copy(struct sync *s, struct backup_copy *copy, struct err *err)
{
    int rc = backup_verify(s->root, copy, err);
    if (rc == ERR_CORRUPT) /* a fault of the read must not cost a good copy */
        rc = backup_verify(s->root, copy, err);
    if (rc != ERR_CORRUPT)
        return rc;
    s->newest.have = false;
    s->tell(s, "store damaged", copy->steps, err->text);
    copy->state = BACKUP_DAMAGED;
    return send_mark(s->root, copy, MARK_DAMAGED, err);
}

/* Verifies all pooled copies again if one is damaged. Any other copy may have the damaged object
 * too, and would lend it to the next. */
static int reread_lenders(struct pass *p, struct err *err)
{
    struct backup_copy *const all = p->catalog.copy;
    bool has_damage = false;
    for (uint32_t i = 0; i < p->catalog.count; i++)
        has_damage |= all[i].is_pooled && all[i].state == BACKUP_DAMAGED;
    for (uint32_t i = 0; has_damage && i < p->catalog.count; i++)
        if (all[i].is_pooled && all[i].state == BACKUP_VERIFIED)
            TRY(reread_copy(p->s, &all[i], err));
    return 0;
}

/* Verifies again what an earlier process has verified, because it may have changed since. */
static int reread(struct pass *p, struct err *err)
{
    struct sync *s = p->s;
    const struct backup_copy *good = NULL;
    if (s->reread == REREAD_NONE)
        return 0;
    for (uint32_t i = 0; i < p->catalog.count; i++) {
        struct backup_copy *copy = &p->catalog.copy[i];
        if (copy->state != BACKUP_VERIFIED || (s->site && strcmp(s->site, copy->site) != 0))
            continue;
        if (good && s->reread == REREAD_NEWEST && !copy_same_state(good, copy))
            break;
        TRY(reread_copy(s, copy, err));
        good = copy->state == BACKUP_VERIFIED ? copy : good;
    }
    TRY(reread_lenders(p, err));
    s->reread = REREAD_NONE;
    return 0;
}

static void survey(struct pass *p)
{
    if (p->s->site || (p->s->lockstep && p->s->behind))
        sites_survey(&p->s->site_counts, &p->catalog, &p->survey);
    p->holdings.whole = p->survey.whole;
}

static void find_newest(const struct pass *p)
{
    struct sync *s = p->s;
    s->newest.have = false;
    for (uint32_t i = 0; i < p->catalog.count && !s->newest.have; i++) {
        const struct backup_copy *copy = &p->catalog.copy[i];
        s->newest.have =
            s->is_hub ? copy == p->survey.whole
                      : copy->state == BACKUP_VERIFIED && holdings_are_whole(&p->holdings, copy);
        s->newest.steps = copy->steps;
        s->newest.written_ns = 0;
        for (uint32_t k = 0; k < p->shelf.count; k++) {
            uint64_t ns =
                copy_same_state(&p->shelf.copy[k], copy) ? ckpt_written_ns(p->shelf.dir[k]) : 0;
            s->newest.written_ns = MAX(s->newest.written_ns, ns);
        }
    }
    s->tell(s, NULL, 0, NULL);
}

/* Deletes a copy. It loses its mark first, so that it never counts with files missing. */
static int discard(const struct sync *s, struct backup_copy *copy, struct err *err)
{
    char address[PATH_MAX];
    TRY(unmark(s, copy, err));
    return store_delete(backup_address(s->root, copy, "", address), err);
}

static void tell_foreign(const struct pass *p)
{
    struct sync *s = p->s;
    for (uint32_t i = 0; i < p->catalog.count && !s->has_met_foreign; i++) {
        const struct backup_copy *copy = &p->catalog.copy[i];
        s->has_met_foreign = copy->is_foreign && (!s->site || strcmp(s->site, copy->site) == 0);
        if (s->has_met_foreign)
            s->tell(s, "store shared", copy->steps,
                    "another directory has uploaded checkpoints of this run, and this one deletes "
                    "none of them. If one of the two is a copy, give it another checkpoint.to");
    }
}

static int prune(struct pass *p, struct err *err)
{
    char address[STORE_ADDRESS_BYTES];
    const struct backup_copy *awaited = holdings_awaited(&p->holdings);
    bool sweeps = pool_has_garbage(&p->catalog, p->s->run.job);
    if (p->s->deletes_nothing)
        return 0;
    for (uint32_t i = p->catalog.count; !p->survey.unsure && i-- > 0;)
        if (&p->catalog.copy[i] != awaited &&
            holdings_may_delete(&p->holdings, &p->catalog.copy[i])) {
            TRY(discard(p->s, &p->catalog.copy[i], err));
            if (!holdings_copy_of(&p->holdings, &p->catalog.copy[i])) /* a twin has that note */
                own_forget(p->s, &p->catalog.copy[i]);
            sweeps |= p->catalog.copy[i].is_pooled;
        }
    TRY(branch_address(p->s, address, err));
    return sweeps ? backup_sweep(address, p->s->run.job, err) : 0;
}

/* Checks a local checkpoint. whole: every byte; else only model.h5, whose hash no manifest has. */
static int check_local(const char *dir, bool whole, struct err *err)
{
    struct ckpt_manifest m;
    TRY(ckpt_open(&fs_real, dir, &m, err));
    int rc = (whole ? ckpt_verify : ckpt_verify_model)(&fs_real, dir, &m, err);
    ckpt_manifest_fini(&m);
    return rc;
}

static int clear_place(struct pass *p, const struct backup_copy *local, struct err *err)
{
    for (uint32_t i = 0; i < p->catalog.count; i++) {
        struct backup_copy *old = &p->catalog.copy[i];
        if (old->state != BACKUP_DAMAGED || !copy_is_equal(old, local))
            continue;
        p->s->tell(p->s, "store damaged", old->steps, "a damaged copy is uploaded again");
        TRY(discard(p->s, old, err));
        if (old->kept)
            TRY(send_mark(p->s->root, local, CKPT_KEPT_NAME, err));
    }
    return 0;
}

static int send_checkpoint(struct pass *p, const char *dir, const struct backup_copy *local,
                           struct err *err)
{
    char address[PATH_MAX];
    struct sync *s = p->s;
    TRY(clear_place(p, local, err));
    (void)own_note(s, local);
    TRY(send_copy(dir, s->root, local, s->site ? s->run_dir : NULL, err));
    p->sent = *local;
    s->tell(s, "stored", local->steps, backup_address(s->root, local, "", address));
    return AGAIN;
}

/* Uploads one landmark. 0: it is of no use. The usual upload names any damage. */
static int upload_landmark(struct pass *p, const char *dir, const char *site, struct err *err)
{
    struct err why = ERR_INIT;
    struct backup_copy local = p->s->run;
    struct holdings h = p->holdings;
    (void)snprintf(local.site, sizeof local.site, "%s", site);
    if (shelf_describe(dir, &local, &why) < 0)
        return 0;
    bool is_void = h.local_count && copy_order(h.local, &local) < 0 && h.local->steps < local.steps;
    h.local = &local;
    h.local_count = 1;
    int rc = 0;
    if (!is_void && holdings_lack(&h, &local) && check_local(dir, false, &why) == 0)
        rc = send_checkpoint(p, dir, &local, err);
    store_files_fini(&local.files);
    return rc == ERR_CORRUPT ? 0 : rc;
}

/* Uploads the held landmarks until the run has ended. Then all sites have the same newest
 * checkpoint, and that comes first. */
static int upload_landmarks(struct pass *p, struct err *err)
{
    char dir[SITES_MAX][PATH_MAX], end_file[PATH_MAX + 32];
    (void)snprintf(end_file, sizeof end_file, "%s/" BACKUP_END_FILE, p->s->run_dir);
    const unsigned sites = p->landmarks ? landmarks_take(p->landmarks, dir) : 0;
    int result = 0;
    for (unsigned i = 0; i < SITES_MAX; i++)
        if (sites >> i & 1 && access(end_file, F_OK) < 0) {
            int rc = upload_landmark(p, dir[i], p->s->lockstep->sites[i].name, err);
            TRY(rc);
            result |= rc;
        }
    return result;
}

static int upload(struct pass *p, uint32_t i, struct err *err)
{
    struct sync *s = p->s;
    const struct backup_copy *local = &p->shelf.copy[i];
    const char *dir = p->shelf.dir[i];
    struct err why = ERR_INIT;
    uint64_t key = key_of(&p->shelf, i);
    if (!p->landmarks && s->lockstep && s->stage == SYNC_TRAINING)
        p->landmarks = landmarks_start(s->run_dir, s->lockstep);
    if (check_local(dir, false, &why) == 0) {
        int rc = send_checkpoint(p, dir, local, err);
        if (rc != ERR_CORRUPT || check_local(dir, true, &why) == 0)
            return rc;
    }
    if (key != key_of(&p->shelf, i)) /* the site has pruned or replaced it */
        return AGAIN;
    s->damaged[s->damaged_count++ % SYNC_DAMAGED_MAX] = key;
    s->tell(s, "store skipped", local->steps, why.text);
    return AGAIN;
}

static int check_sent(struct pass *p, struct err *err)
{
    bool listed = false, local = false;
    if (p->sent.state != BACKUP_VERIFIED)
        return 0;
    p->sent.state = BACKUP_UNFINISHED;
    for (uint32_t i = 0; i < p->catalog.count; i++)
        listed |= p->catalog.copy[i].state == BACKUP_VERIFIED &&
                  copy_is_equal(&p->catalog.copy[i], &p->sent);
    for (uint32_t i = 0; i < p->shelf.count; i++)
        local |= copy_same_state(&p->shelf.copy[i], &p->sent);
    if (!local && !p->s->behind)
        p->s->tell(p->s, "store slow", p->sent.steps,
                   "checkpoints come faster than their uploads, so the store gets only some");
    p->s->behind |= !local;
    return listed ? 0 : err_set(err, ERR_TEMPORARY, "%s does not list the new copy", p->s->root);
}

/* Checks that a key opens the newest checkpoint's copy, made before or after a `rekey`. */
static int check_key(const struct pass *p, struct err *err)
{
    char address[PATH_MAX];
    struct crypt_keys keys;
    const struct backup_copy *copy =
        p->shelf.count ? holdings_copy_of(&p->holdings, p->shelf.copy) : NULL;
    for (uint32_t i = 0; copy && i < p->shelf.count; i++)
        if (copy_is_equal(&p->shelf.copy[i], copy))
            return 0;
    if (!copy)
        return 0;
    TRY(crypt_keys_find(p->shelf.dir[0], &keys, err));
    int opens = backup_opens(p->s->root, copy, &keys, err);
    return opens ? MIN(opens, 0)
                 : err_set(err, ERR_DENIED,
                           "no key of this folder opens the stored copy; give both the new key "
                           "with `viaduct rekey --stores`. If its key is lost, delete %s",
                           backup_address(p->s->root, copy, "", address));
}

static int check_sites(const struct pass *p, struct err *err)
{
    struct sync *s = p->s;
    const struct survey *found = &p->survey;
    /* After a takeover, no upload of the old hub's sites becomes the newest copy. */
    bool is_replaced =
        found->whole && p->shelf.count &&
        found->whole->generation / LEADER_SPAN > p->shelf.copy->generation / LEADER_SPAN;
    const uint64_t whole_steps = found->whole ? found->whole->steps : 0;
    s->awaits_sites = !is_replaced && (found->partial_count || whole_steps < s->due_steps);
    /* While the run trains, the sites may still be uploading one step, and a slow one several. */
    bool is_overdue =
        lag_is_overdue(&s->lag, whole_steps, found->partial_count > 0, clock_now_ms());
    if (!s->awaits_sites || s->stage == SYNC_ENDING ||
        (s->stage == SYNC_TRAINING && (found->partial_count <= 1 || !is_overdue)))
        return 0;
    if (!found->partial_count)
        return err_set(err, ERR_TEMPORARY,
                       "no site has stored step %" PRIu64
                       " yet; unless they are still uploading, run `viaduct ckpt upload DIR` there",
                       s->due_steps);
    *err = found->why;
    return err->code;
}

static int one_pass(struct pass *p, struct err *err)
{
    struct err undeleted = ERR_INIT;
    TRY(look(p, err));
    TRY(reread(p, err));
    survey(p);
    find_newest(p);
    TRY(check_sent(p, err));
    tell_foreign(p);
    int pruned = prune(p, &undeleted); /* a store that forbids it still gets new copies */
    int rc = upload_landmarks(p, err);
    if (rc)
        return rc;
    uint32_t next = holdings_next(&p->holdings);
    if (next < p->shelf.count)
        return upload(p, next, err);
    if (p->shelf.damage.code || (p->shelf.count && !holdings_copy_of(&p->holdings, p->shelf.copy)))
        return err_set(err, ERR_CORRUPT, "the newest checkpoint is damaged on the run's disk: %s",
                       p->shelf.damage.code ? p->shelf.damage.text : p->shelf.dir[0]);
    TRY(check_key(p, err));
    if (p->s->is_hub)
        TRY(check_sites(p, err));
    *err = undeleted;
    return pruned;
}

int sync_store(struct sync *s, struct err *err)
{
    struct pass p = {.s = s};
    unsigned damaged_before = s->damaged_count;
    int rc = AGAIN;
    while (rc == AGAIN && s->damaged_count - damaged_before <= SYNC_DAMAGED_MAX) {
        rc = one_pass(&p, err);
        shelf_fini(&p.shelf);
        backup_catalog_fini(&p.catalog);
    }
    landmarks_stop(p.landmarks);
    return rc == AGAIN ? err_set(err, ERR_CORRUPT, "too many local checkpoints are damaged") : rc;
}
