#include "run/apply/version_start.h"

#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/failpoint.h"
#include "lib/base/rundir/leader.h"
#include "lib/base/security/audit.h"
#include "ckpt/ckpt.h"
#include "coordinator/coordinator.h"
#include "jobs/launch/launch.h"
#include "run/rundirs.h"
#include "slurm/slurm.h"
#include "lib/store/store.h"

#define GIVEN_FILE "%s/" VERSIONS_DIR "/given"
enum { PATH_BYTES = PATH_MAX + 160, COPIES_MAX = 4096 };

static int load(const char *dir, uint32_t number, struct job *job, struct err *err)
{
    char folder[PATH_MAX], path[PATH_BYTES];
    (void)snprintf(path, sizeof path, "%s/spec.yaml", version_folder(dir, number, folder));
    return job_load(job, path, NULL, 0, false, err);
}

int version_changed_keys(const struct job *was, const struct job *now, char **keys, struct err *err)
{
    size_t size = 0;
    FILE *f = open_memstream(keys, &size);
    CHECK(f != NULL);
    const int rc = job_changed_keys(was, now, f, err);
    CHECK(fclose(f) == 0);
    if (rc < 0) {
        free(*keys);
        *keys = NULL;
    }
    return rc;
}

/* ---- which version ---- */
static void identify(const struct job *job, unsigned attempt, char out[SHA256_HEX])
{
    char *text = NULL;
    size_t size = 0;
    uint8_t digest[SHA256_BYTES];
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    (void)fprintf(f, "%u\n%s", attempt, job->resolved_yaml);
    for (unsigned i = 0; i < job->secrets.count; i++)
        (void)fprintf(f, "%s=%s\n", job->secrets.item[i].key, job->secrets.item[i].value);
    CHECK(fclose(f) == 0);
    sha256_of(text, size, digest);
    hex_of(digest, sizeof digest, out);
    free(text);
}

int version_choose(struct version_start *v, const struct run_request *q, const char *dir,
                   struct job *job, struct err *err)
{
    char path[PATH_BYTES], before[SHA256_HEX + 1] = "";
    if (job->spec.mode != MODE_TORCHRUN || strlen(dir) >= PATH_MAX / 2)
        return 0;
    const struct slurm_environment slurm = slurm_environment_read();
    const struct version_facts facts = versions_read(dir);
    identify(job, q->attempt, v->given);
    (void)snprintf(path, sizeof path, GIVEN_FILE, dir);
    last_line_of(path, before, sizeof before);
    const bool is_repeated = q->managed || (slurm.inside && slurm.restart > 0);
    if (!is_repeated || !facts.now.current || strcmp(before, v->given) != 0)
        return 0;
    v->chosen = versions_next(&facts);
    job_fini(job);
    memset(job, 0, sizeof *job);
    return load(dir, v->chosen.current, job, err);
}

int version_follow(struct version_start *v, const char *dir, struct job *job, struct err *err)
{
    const struct version_facts facts = versions_read(dir);
    *v = (struct version_start){
        .chosen = versions_next(&facts), .follows_pause = true, .proposed = facts.proposal.number};
    failpoint_init_below(dir);
    failpoint(FAIL_VERSION_FOLLOW);
    /* From here on, an error of this start leads back to the version before. */
    TRY(versions_write(dir, v->chosen, err));
    failpoint(FAIL_VERSION_BEGIN);
    TRY(versions_set_mark(dir, MARK_PAUSE, "", false, err));
    if (versions_must_return(&facts)) {
        char text[100];
        (void)snprintf(text, sizeof text, "version %u has failed; returned to version %u",
                       facts.now.current, v->chosen.current);
        audit_note(dir, NULL, &(struct audit_entry){.action = AUDIT_CHANGED, .text = text});
    }
    (void)fprintf(stderr, "viaduct run: all ranks start again, with version %u\n",
                  v->chosen.current);
    return load(dir, v->chosen.current, job, err);
}

bool version_pauses(const char *dir, const char *error)
{
    char who[200];
    const struct version_facts f = versions_read(dir);
    if (!*error || !versions_is_on_trial(&f))
        return !*error && versions_pause(dir);
    return !rundir_stop_asked(dir, who) &&
           (f.of_current == VERSION_FAILED ||
            version_settle(dir, f.now.current, VERSION_FAILED, error, &(struct err)ERR_INIT) == 0);
}

/* Packs the program's files as a trial. ERR_CONFLICT: git gives no answer, and a site joins. */
static int try_packing(const struct job_spec *spec, struct err *err)
{
    struct worker_files files = {0};
    const int rc = worker_pack(spec, &files, err);
    worker_files_free(&files);
    return rc;
}

bool version_continues(const char *dir, const struct job_spec *spec)
{
    if (spec->mode != MODE_TORCHRUN || !versions_read(dir).now.current)
        return false;
    const int rc = try_packing(spec, &(struct err)ERR_INIT);
    return rc == 0 || rc == ERR_CONFLICT; /* a new snapshot refuses that */
}

/* Fails early if git cannot answer. Without versions, the coordinator packs the files for each
 * machine that joins. */
static int check_git(const struct job_spec *spec, struct err *err)
{
    struct err why = ERR_INIT;
    bool has_guest = false;
    for (unsigned i = 0; i < spec->site_count; i++)
        has_guest |= spec->sites[i].via == VIA_JOIN;
    if (!has_guest || !spec->worker.program || try_packing(spec, &why) != ERR_CONFLICT)
        return 0;
    *err = why;
    return ERR_CONFLICT;
}

/* ---- going back through a hub ---- */
int version_ask_back(struct version_start *v, const char *dir, const struct job_spec *spec,
                     const char *from, struct err *err)
{
    if (!from || !job_has_hub(spec) || store_is_address(from) || !version_continues(dir, spec))
        return 0;
    for (unsigned i = 1; i < spec->site_count; i++)
        if (!version_reaches(dir, spec->sites[i].name))
            return err_set(err, ERR_USAGE,
                           "--from: site %s has joined with an earlier release. First resume "
                           "without --from, and join it with a new token",
                           spec->sites[i].name);
    v->back_to = from;
    return 0;
}

/* Writes the request to go back, which torchrun/folder/start/asked_back.py reads. The next resume
 * of a person ends it. */
static int write_back(const struct version_start *v, const char *dir, struct err *err)
{
    char *text = NULL;
    if (!v->back_to)
        return v->chosen.current ? 0 : version_write_part(dir, PART_BACK, NULL, 0, err);
    CHECK(asprintf(&text, "%u %s", coordinator_generation(dir), v->back_to) >= 0);
    const int rc = version_write_part(dir, PART_BACK, text, strlen(text), err);
    free(text);
    (void)fprintf(stderr, "viaduct run: the sites go back to %s when they have joined\n",
                  v->back_to);
    return rc;
}

/* ---- the snapshot ---- */
static bool is_same(const char *dir, uint32_t earlier, uint32_t later, const struct job *job)
{
    char folder[PATH_MAX], *keys = NULL;
    struct err none = ERR_INIT;
    struct version v[2] = {0};
    struct job *was = calloc(1, sizeof *was);
    CHECK(was != NULL);
    const bool same =
        version_read(version_folder(dir, earlier, folder), folder, &v[0], &none) == 0 &&
        version_compare_imported(folder, NULL, NULL) == 0 &&
        version_read(version_folder(dir, later, folder), folder, &v[1], &none) == 0 &&
        version_compare(&v[0], &v[1], NULL, NULL) == 0 && load(dir, earlier, was, &none) == 0 &&
        version_changed_keys(was, job, &keys, &none) == 0 && !*keys;
    free(keys);
    version_free(&v[0]);
    version_free(&v[1]);
    job_fini(was);
    free(was);
    return same;
}

static bool some_site_follows(const char *dir, const struct job_spec *spec)
{
    for (unsigned i = 0; i < spec->site_count; i++)
        if (versions_has_mark(dir, MARK_FOLLOWS, spec->sites[i].name))
            return true;
    return false;
}

/* Stores the job as a version, unless it equals `before`. A program that is too large for a
 * snapshot runs from its files, and no machine can join it. */
static int take_snapshot(const char *dir, const struct job *job, uint32_t before, uint32_t *number,
                         struct err *err)
{
    char folder[PATH_MAX];
    struct err why = ERR_INIT;
    TRY(version_create(dir, number, err));
    const int rc = version_store(job, version_folder(dir, *number, folder), &why);
    if (rc == 0 && !(before && is_same(dir, before, *number, job)))
        return 0;
    version_remove(dir, *number);
    if (rc == ERR_CONFLICT) {
        *err = why;
        return rc;
    }
    *number = rc == 0 ? before : 0;
    if (rc < 0 && some_site_follows(dir, &job->spec))
        (void)fprintf(stderr,
                      "viaduct run: warning: the joined sites run the files and the spec that they "
                      "last received, without your later changes, and `viaduct apply` will not "
                      "work. This start has no version, because %s\n",
                      why.text);
    return 0;
}

static int mark_added(const char *dir, uint32_t before, const struct job_spec *now, struct err *err)
{
    struct job *was = calloc(1, sizeof *was);
    CHECK(was != NULL);
    int rc = load(dir, before, was, err);
    const bool only_adds = rc == 0 && version_only_adds(&was->spec, now);
    for (const struct job_site *s = now->sites; rc == 0 && s < now->sites + now->site_count; s++)
        if (!version_has_site(&was->spec, s->name))
            rc = versions_set_mark(dir, MARK_ADDED, s->name, only_adds, err);
    job_fini(was);
    free(was);
    return rc;
}

int version_begin(const struct version_start *v, const char *dir, const struct job *job,
                  struct err *err)
{
    char path[PATH_BYTES];
    struct takeover took;
    struct versions now = v->chosen;
    const struct job_spec *spec = &job->spec;
    if (spec->mode != MODE_TORCHRUN)
        return check_git(spec, err);
    /* The spec of such a hub has the overrides of the site that has made it. */
    TRY(takeover_read(dir, &took, err));
    if (took.leader)
        return 0;
    const struct version_facts before = versions_read(dir);
    if (!now.current)
        TRY(take_snapshot(dir, job, before.now.current, &now.current, err));
    if (now.fallback && version_outcome(dir, now.current, NULL) == VERSION_AGREED) {
        TRY(mark_added(dir, now.fallback, spec, err));
        for (unsigned i = 0; i < spec->site_count; i++)
            version_keep_copy(dir, spec->sites[i].name);
        TRY(version_settle(dir, now.current, VERSION_OPEN, "", err));
    }
    TRY(write_back(v, dir, err));
    for (unsigned i = 0; i < spec->site_count && !v->follows_pause; i++)
        TRY(versions_set_mark(dir, MARK_AWAY, spec->sites[i].name, false, err));
    /* A coordinator that is killed before it writes this would leave its successor the pause's stop
     * as the end of the run (coordinator/main.c). */
    (void)snprintf(path, sizeof path, "%s/state/fresh", dir);
    if (v->follows_pause)
        TRY(fs_publish_file(&fs_real, path, "", 0, err));
    TRY(versions_write(dir, now, err));
    versions_withdraw(dir, v->follows_pause ? v->proposed : before.proposal.number);
    TRY(versions_set_mark(dir, MARK_PAUSE, "", false, err));
    /* A refused resume returns to the version before it. */
    versions_prune(dir, MIN(now.current, before.now.current), now.fallback);
    (void)snprintf(path, sizeof path, GIVEN_FILE, dir);
    return v->follows_pause ? 0
                            : fs_publish_secret(&fs_real, path, v->given, strlen(v->given), err);
}

/* ---- the copy from before ---- */
/* Skips superseded copies: a joined site still has those that the run has gone back from. */
void version_keep_copy(const char *dir, const char *site)
{
    char root[PATH_BYTES];
    struct err err = ERR_INIT;
    uint32_t listed = 0, count = 0;
    struct ckpt_found *all = calloc(COPIES_MAX, sizeof *all);
    CHECK(all != NULL);
    (void)snprintf(root, sizeof root, "%s/ckpt", dir);
    (void)ckpt_list(root, all, COPIES_MAX, &listed, &(struct err)ERR_INIT);
    for (uint32_t i = 0; i < listed; i++)
        if (all[i].published && strcmp(all[i].site, site) == 0)
            all[count++] = all[i];
    const struct ckpt_found *newest = all;
    while (newest < all + count && ckpt_superseded(newest, all, count))
        newest++;
    if (newest < all + count && !ckpt_is_kept(newest->dir) &&
        ckpt_keep_for_apply(newest->dir, &err) < 0)
        (void)fprintf(stderr, "warning: pruning may remove %s: %s\n", newest->dir, err.text);
    for (const struct ckpt_found *f = all; f < all + count; f++)
        if (f != newest && ckpt_is_kept_for_apply(f->dir))
            (void)ckpt_set_kept(f->dir, false, &err);
    free(all);
}
