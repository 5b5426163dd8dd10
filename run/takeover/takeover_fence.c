/* What an old coordinator can learn of a takeover before it starts: from its host, from the
 * registry, and from the new hub. A registry that is out of reach must not prevent a start. */
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/rundir/leader.h"
#include "lib/base/rundir/service.h"
#include "lib/base/rundir/shm.h"
#include "coordinator/coordinator.h"
#include "export/export.h"
#include "run/takeover/successor.h"
#include "run/takeover/takeover.h"

uint32_t takeover_registered_leader(const struct job_spec *spec, const char *job)
{
    struct registry *r = NULL;
    struct err none = ERR_INIT;
    if (!spec->registry || registry_open(spec->registry, false, &r, &none) < 0)
        return 0;
    uint32_t leader = registry_leader(r, spec->registry_model, job);
    registry_close(r);
    return leader;
}

static int claim_registry(const char *dir, const struct job_spec *spec, struct err *err)
{
    struct takeover took;
    struct registry *r = NULL;
    struct err why = ERR_INIT;
    TRY(takeover_read(dir, &took, err));
    int rc = registry_open(spec->registry, took.leader > 0, &r, &why);
    bool is_behind = false;
    if (rc == 0) {
        rc = registry_claim(r, dir, spec->registry_model, &why);
        is_behind = rc == ERR_CONFLICT;
        registry_close(r);
    }
    if (is_behind)
        return err_set(err, rc, "export.registry: %s", why.text);
    if (rc < 0 && took.leader)
        fprintf(stderr,
                "viaduct run: warning: export.registry has not learned of the takeover, so it "
                "accepts the result of an old coordinator: %s\n",
                why.text);
    return 0;
}

/* Refuses a resume on a host where a site follows a new hub. Its own sites may have joined the new
 * hub, and their seals have the same names. */
int takeover_fence_host(const char *job, const struct job_spec *spec, struct err *err)
{
    if (job_has_hub(spec) || !shm_is_taken_over(job))
        return 0;
    return err_set(err, ERR_CONFLICT,
                   "a site on this host follows a hub that has taken this run over; use the folder "
                   "of that hub. To abandon that hub, end its sites, and run: rm "
                   "/dev/shm/viaduct-%s-*",
                   job);
}

int takeover_fence(const char *dir, const struct job_spec *spec, struct err *err)
{
    struct rundir run;
    struct err none = ERR_INIT;
    if (spec->mode == MODE_LANES)
        return 0;
    shm_sweep(); /* a mark that nobody needs any more */
    if (rundir_look(&run, dir, &none) < 0)
        return 0;
    TRY(takeover_fence_host(run.job, spec, err));
    return spec->registry ? claim_registry(dir, spec, err) : 0;
}

static bool finds(const char *token, const char *address, const char *dir, bool is_patient)
{
    struct successor *s = successor_open(token, address, dir);
    const bool is_found = successor_find(s, is_patient);
    successor_close(s);
    return is_found;
}

static bool has_token(const char *file, struct enrol_token *out)
{
    return enrol_look_at_token(file, out, &(struct err)ERR_INIT) == 0 && out->address[0];
}

/* Whether a later hub answers for that site. It may be at the addresses of a kept token, and its
 * site may never have joined here. */
static bool finds_for_site(const char *dir, const char *site, bool is_patient)
{
    char own_file[PATH_MAX], kept_file[PATH_MAX];
    struct enrol_token own, kept;
    snprintf(own_file, sizeof own_file, "%s/state/tokens/%s.token", dir, site);
    snprintf(kept_file, sizeof kept_file, KEPT_TOKEN_FILE, dir, site);
    if (!has_token(own_file, &own)) /* also at the first start of a new hub */
        return false;
    if (finds(own_file, NULL, dir, is_patient))
        return true;
    if (!has_token(kept_file, &kept))
        return false;
    if (strcmp(own.address, kept.address) != 0 && finds(own_file, kept.address, dir, is_patient))
        return true;
    return finds(kept_file, NULL, dir, is_patient);
}

int takeover_fence_successor(const char *dir, const struct job_spec *spec, bool is_patient,
                             struct err *err)
{
    char answer[PATH_MAX];
    struct enrol_token later;
    if (spec->mode == MODE_LANES || rundirs_has_joined(dir))
        return 0;
    snprintf(answer, sizeof answer, SUCCESSOR_TOKEN_FILE, dir);
    bool is_taken = has_token(answer, &later);
    for (unsigned i = 0; i < spec->site_count && !is_taken; i++)
        is_taken =
            finds_for_site(dir, spec->sites[i].name, is_patient) && has_token(answer, &later);
    if (!is_taken)
        return 0;
    return err_set(err, ERR_CONFLICT,
                   "another hub has taken this run over, at %.*s; use that hub, and remove any "
                   "service of this one. To abandon that hub instead, end it, and remove %s",
                   (int)strcspn(later.address, "/"), later.address, answer);
}
