/* From a command line to a join_request. The token, or a folder that has joined, has the rest. */
#include <errno.h>
#include <glob.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/rundir/routes.h"
#include "run/join/joining.h"

void join_default_dir(const char *site, const char *dir, char *out, size_t size)
{
    snprintf(out, size, "%s%s", dir ? "" : "runs/join-", dir ? dir : site);
}

int join_find_site(const struct job_spec *spec, const char *site, unsigned *index, struct err *err)
{
    const char *names[SITES_MAX];
    for (*index = 0; *index < spec->site_count; (*index)++) {
        names[*index] = spec->sites[*index].name;
        if (strcmp(names[*index], site) == 0)
            return 0;
    }
    const char *near = nearest_name(site, names, spec->site_count);
    return err_set(err, ERR_NOT_FOUND, "the run has no site named '%s'%s%s%s", site,
                   near ? "; did you mean '" : "", near ? near : "", near ? "'?" : "");
}

static bool find_folder(const struct join_request *q, struct join_known *known)
{
    glob_t found = {0};
    join_default_dir(q->site ? q->site : "*", q->dir, known->dir, sizeof known->dir);
    if (!q->site && !q->dir && glob(known->dir, 0, NULL, &found) == 0 && found.gl_pathc == 1)
        snprintf(known->dir, sizeof known->dir, "%s", found.gl_pathv[0]);
    globfree(&found);
    return joined_site(known->dir, known->site);
}

static int take_folder(struct join_request *q, struct join_known *known, struct err *err)
{
    char address[ADDRESS_BYTES];
    struct rundir run;
    if (q->managed || !find_folder(q, known))
        return err_set(err, ERR_USAGE, "add --token FILE, from `viaduct run` or `viaduct token`%s",
                       q->managed ? "" : "; to join again, name the site's folder with --dir");
    q->dir = known->dir;
    q->token = "";
    if (q->address)
        return 0;
    TRY(rundir_look(&run, known->dir, err));
    if (rundir_coordinator(&run, "tls", address, err) < 0)
        return err_set(err, ERR_TEMPORARY,
                       "%s does not have the run's address yet, because a `viaduct join` is "
                       "starting there or was interrupted. Repeat that command with its --token",
                       known->dir);
    routes_stored(&run, known->address, &(unsigned){0});
    if (!known->address[0])
        snprintf(known->address, sizeof known->address, "%s", address + strlen("tls:"));
    return 0;
}

static int take_token(const struct join_request *q, struct join_known *known, struct err *err)
{
    struct enrol_token token;
    TRY(enrol_look_at_token(q->token, &token, err));
    snprintf(known->site, sizeof known->site, "%s", token.site);
    snprintf(known->address, sizeof known->address, "%s", token.address);
    if (q->address || token.address[0])
        return 0;
    return err_set(err, ERR_USAGE,
                   "%s does not contain the address of the run; add it: viaduct join HOST:PORT "
                   "--token FILE",
                   q->token);
}

int join_complete(struct join_request *q, struct join_known *known, struct err *err)
{
    if (q->token && q->address && q->site)
        return 0;
    /* People delete a used token, and repeat their command. */
    if (q->token && q->dir && !q->managed && access(q->token, F_OK) < 0 && errno == ENOENT &&
        find_folder(q, known)) {
        fprintf(stderr, "%s does not exist; site %s joins as before\n", q->token, known->site);
        q->token = NULL;
    }
    TRY(q->token ? take_token(q, known, err) : take_folder(q, known, err));
    q->address = q->address ? q->address : known->address;
    q->site = q->site ? q->site : known->site;
    return 0;
}

int join_check_run(const struct run_request *q, struct err *err)
{
    if (!q->coordinator && !q->token)
        return 0;
    struct join_known known;
    const struct join_request again = {.site = q->site, .dir = q->dir};
    if (!q->coordinator || !q->site || !(q->token || find_folder(&again, &known)))
        return err_set(err, ERR_USAGE,
                       "to join a run on another machine, give all of --site NAME --coordinator "
                       "HOST:PORT --token FILE");
    if (q->resume || q->worker || q->from)
        return err_set(
            err, ERR_USAGE,
            "%s only works for a run on this machine; to rejoin, repeat the first command",
            q->resume ? "--resume"
            : q->from ? "--from"
                      : "--worker");
    return 0;
}

int join_run(const struct run_request *run)
{
    struct job job;
    memset(&job, 0, sizeof job);
    struct join_request q = {.verb = "run",
                             .address = run->coordinator,
                             .site = run->site,
                             .token = run->token ? run->token : "",
                             .dir = run->dir,
                             .logs = run->logs,
                             .overrides = run->overrides,
                             .override_count = run->override_count,
                             .job = &job,
                             .ranks = run->ranks ? (unsigned)strtoul(run->ranks, NULL, 10) : 0,
                             .argc = run->argc,
                             .argv = run->argv};
    int rc = job_load_or_print(&job, "run", run->spec, run->overrides, run->override_count, true);
    int code = rc < 0 ? err_exit_code(rc) : join_site(&q);
    job_fini(&job);
    return code;
}
