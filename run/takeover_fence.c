/* What an old coordinator can learn of a takeover before it starts: from its host, from the
 * registry, and from the new hub. A registry that is out of reach must not prevent a start. */
#include "base/base.h"
#include "base/leader.h"
#include "base/service.h"
#include "base/shm.h"
#include "export/export.h"
#include "run/successor.h"
#include "run/takeover.h"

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

/* Its own sites may have joined the new hub, and their seals have the same names. */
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
    if (!spec->own_loop)
        return 0;
    shm_sweep(); /* a mark that nobody needs any more */
    if (rundir_look(&run, dir, &none) < 0)
        return 0;
    TRY(takeover_fence_host(run.job, spec, err));
    return spec->registry ? claim_registry(dir, spec, err) : 0;
}

int takeover_fence_service(const char *dir, const struct job_spec *spec, struct err *err)
{
    char token[PATH_MAX];
    bool is_taken = false;
    for (unsigned i = 0; spec->own_loop && i < spec->site_count && !is_taken; i++) {
        snprintf(token, sizeof token, "%s/state/tokens/%s.token", dir, spec->sites[i].name);
        struct successor *s = successor_open(token, NULL, NULL);
        is_taken = successor_find(s, true);
        successor_close(s);
    }
    if (!is_taken)
        return 0;
    TRY(service_set_held(dir, true, err));
    return err_set(err, ERR_CONFLICT,
                   "another hub has taken this run over; remove this service, and use that hub");
}
