/* A hub whose directory is lost takes its own run over. A stored manifest replaces the folder of
 * the site that would take over, and the sites fetch their checkpoints when they have joined. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"
#include "lib/base/rundir/leader.h"
#include "run/resume/restore.h"
#include "run/takeover/takeover.h"

/* Checks that the keys open a stored copy, because a hub has no checkpoint to show a wrong one. */
static int check_key(const struct job_spec *spec, const struct backup_stores *s, struct err *err)
{
    struct crypt_keys keys;
    TRY(job_keys(spec, &keys, err));
    for (uint32_t i = 0; i < s->count; i++)
        if (backup_check_key(&s->copy[i], &keys, err) == 0)
            return 0;
    return err->code;
}

/* Returns the checkpoint's sites as bits. Without one, the next step would have another batch. */
static uint8_t members_of(const struct ckpt_manifest *m, const struct job_spec *spec)
{
    struct ckpt_sites members;
    unsigned sites = 0;
    ckpt_sites_of(&m->meta, &members);
    for (unsigned k = 0; k < members.count; k++)
        for (unsigned i = 1; i < spec->site_count; i++)
            sites |= (unsigned)(strcmp(members.name[k], spec->sites[i].name) == 0) << i;
    return (uint8_t)sites;
}

static int write_files(const char *dir, const struct job *job, const char *id,
                       const struct takeover *terms, struct err *err)
{
    char path[PATH_MAX], text[64];
    (void)snprintf(path, sizeof path, "%s/state", dir);
    TRY(fs_mkdirs(&fs_real, path, err));
    TRY(fs_make_private(path, NULL, err));
    TRY(job_store(job, dir, "spec.yaml", err));
    TRY(takeover_write(dir, terms, err));
    (void)snprintf(path, sizeof path, "%s/state/job", dir);
    (void)snprintf(text, sizeof text, "%s\n", id);
    return fs_publish_file(&fs_real, path, text, strlen(text), err);
}

int restore_hub(const char *dir, const struct job *job, const struct backup_stores *s,
                struct err *err)
{
    char address[PATH_MAX];
    struct ckpt_manifest m;
    const int at = backup_stores_manifest(s, s->copy, &m, err);
    TRY(at);
    const uint32_t stored = (uint32_t)(s->copy->generation / LEADER_SPAN),
                   registered = takeover_registered_leader(&job->spec, s->copy->job);
    const struct takeover terms = {.leader = leader_next(MAX(stored, registered), 0),
                                   .needed = members_of(&m, &job->spec),
                                   .step = s->copy[at].steps};
    ckpt_manifest_fini(&m);
    TRY(check_key(&job->spec, s, err));
    if (terms.leader > LEADER_MAX)
        return err_set(err, ERR_USAGE,
                       "this run has had too many takeovers; start a new run from its checkpoint");
    TRY(write_files(dir, job, s->copy->job, &terms, err));
    (void)fprintf(stderr,
                  "viaduct run: the run continues after step %" PRIu64 ", from %s. Join each site "
                  "with its new token; it downloads its checkpoint itself\n"
                  "viaduct run: a store has no roles and no revocations, so repeat them\n",
                  terms.step, backup_run_address(&s->copy[at], address));
    return 0;
}
