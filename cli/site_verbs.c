/* What the run's side says of sites that come and go: `token` makes another token, `drain` sends a
 * site away. */
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/text/console.h"
#include "lib/base/security/audit.h"
#include "lib/base/base.h"
#include "cli/cli.h"
#include "cli/watch/top.h"
#include "run/run.h"
#include "coordinator/coordinator.h"

#define ANSWER_MS 10000

static int find_site(const char *run_dir, const char *site, struct job *job, unsigned *index,
                     struct err *err)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/spec.yaml", run_dir);
    TRY(job_load(job, path, NULL, 0, false, err));
    TRY(join_find_site(&job->spec, site, index, err));
    return job->spec.sites[*index].via == VIA_JOIN
               ? 0
               : err_set(err, ERR_USAGE,
                         "site '%s' is not `via: join`; this command is only for sites that join",
                         site);
}

static int with_site(const char *verb, int argc, char **argv,
                     int (*act)(const struct args *a, const struct rundir *run,
                                const struct job *job, unsigned site, struct err *err))
{
    struct args a;
    struct err err = ERR_INIT;
    struct rundir run;
    char second[PATH_MAX];
    unsigned site = 0;
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    int rc = args_parse(&a, argc, argv, &err);
    if (rc == 0 && (a.positional_count != 1 || !args_value(&a, "--site")))
        rc = args_usage(&a, &err);
    if (rc == 0)
        rc = cli_check_authority(a.positional[0], &err);
    if (rc == 0)
        rc = rundir_look(&run, recovery_follow(a.positional[0], second), &err);
    if (rc == 0)
        rc = find_site(run.path, args_value(&a, "--site"), job, &site, &err);
    if (rc == 0)
        rc = act(&a, &run, job, site, &err);
    job_fini(job);
    free(job);
    return rc < 0 ? err_print(verb, &err) : 0;
}

/* Its earlier keys stay revoked. */
static int admit_again(const struct rundir *run, const char *site, struct err *err)
{
    char by[AUDIT_WHO_BYTES];
    audit_user(geteuid(), by);
    TRY(access_store(run->path, access_entry_of(site, "", ACCESS_SITE, by), err));
    audit_note(
        run->path, NULL,
        &(struct audit_entry){.action = AUDIT_GRANTED, .site = site, .text = AUDIT_READMITTED});
    cli_announce_access(run);
    fprintf(stderr, "site %s was revoked, and may now join with a new token\n", site);
    return 0;
}

static int make_token(const struct args *a, const struct rundir *run, const struct job *job,
                      unsigned site, struct err *err)
{
    char path[700];
    const char *name = job->spec.sites[site].name;
    struct access_entry holder;
    (void)a;
    TRY(access_holder(run->path, name, &holder, err));
    if (holder.revoked)
        TRY(admit_again(run, name, err));
    if (holder.revoked && job->spec.sites[site].kubernetes.on) {
        fprintf(stderr, "the next start of the run submits its pods\n");
        return 0;
    }
    if (holder.revoked && job->spec.sites[site].ssh.on) {
        fprintf(stderr, "the next start of the run prepares its machine\n");
        return 0;
    }
    if (job->spec.sites[site].ssh.on)
        return err_set(err, ERR_USAGE,
                       "site '%s' is `via: ssh`, so Viaduct gives it its token. To let it join "
                       "again: viaduct relay %s",
                       name, SHELL_WORD(run->path));
    if (job->spec.sites[site].kubernetes.on)
        return err_set(err, ERR_USAGE,
                       "site '%s' is `via: kubernetes`, so each start of the run gives it a new "
                       "token; to start its pods again, stop and resume the run",
                       job->spec.sites[site].name);
    TRY(enrol_make_token(run->path, run->job, &job->spec, site, true, path, err));
    audit_note(run->path, NULL,
               &(struct audit_entry){.action = AUDIT_GRANTED, .site = name, .text = "a token"});
    console_path(path);
    invitation_print(run, &job->spec, site, path);
    return 0;
}

static bool has_ranks(const char *status, unsigned site)
{
    struct top_state *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    top_take_status(status, s);
    bool has = site < s->site_count && s->site[site].up > 0;
    free(s);
    return has;
}

static int explain_silence(const char *dir, struct err *err)
{
    char status[32];
    struct holder owner;
    rundirs_end_status(dir, status, sizeof status);
    if (!unanswered_lives(dir, &(uint64_t){0}))
        return err_set(err, ERR_CONFLICT, "%s is not running (%s)", dir, status);
    if (unanswered_elsewhere(dir, &owner))
        return err_set(err, ERR_TEMPORARY,
                       "%s runs on host %s; run `viaduct drain` there, or use `viaduct login`", dir,
                       owner.host);
    if (err->code == ERR_DENIED)
        return err->code;
    return err_set(
        err, ERR_TEMPORARY,
        "the coordinator of %s does not answer, so the drain is not confirmed. The run may be "
        "starting or ending; try again when `viaduct status` shows that it trains",
        dir);
}

static int drain_site(const struct args *a, const struct rundir *run, const struct job *job,
                      unsigned site, struct err *err)
{
    char *status = NULL;
    bool gives_up = args_value(a, "--give-up") != NULL, hub = job_has_hub(&job->spec);
    if (gives_up && !hub)
        return err_set(err, ERR_USAGE,
                       "--give-up is for runs with a hub; this run never waits for the checkpoints "
                       "of a joined site, so leave it out");
    if (cli_reach(run, ANSWER_MS, &status, err) < 0)
        return explain_silence(run->path, err);
    const bool is_away = !has_ranks(status, site);
    free(status);
    if (live_drain(run, (uint8_t)site, gives_up, ANSWER_MS, err) < 0)
        return explain_silence(run->path, err);
    if (is_away) {
        drain_print_away(run->path, job->spec.sites[site].name, gives_up, stderr);
        return 0;
    }
    fprintf(stderr, "site %s leaves the run; %s\n", job->spec.sites[site].name,
            gives_up                          ? "the run no longer waits for its checkpoints"
            : job->spec.mode == MODE_TORCHRUN ? "the program is first asked to save"
            : hub ? "if no other site has the state, it saves a checkpoint first"
            : job->spec.mode != MODE_LANES
                ? "the other sites continue with a smaller global batch"
                : "the other sites have taken over its lanes and replicas");
    return 0;
}

int verb_token(int argc, char **argv)
{
    return with_site("token", argc, argv, make_token);
}
int verb_drain(int argc, char **argv)
{
    struct args a;
    if (args_parse(&a, argc, argv, &(struct err)ERR_INIT) == 0 && cli_is_remote(&a) &&
        args_value(&a, "--site")) {
        struct msg_command m = {.action =
                                    args_value(&a, "--give-up") ? ACTION_GIVE_UP : ACTION_DRAIN};
        snprintf(m.name, sizeof m.name, "%s", args_value(&a, "--site"));
        return cli_remote(&a, &m);
    }
    return with_site("drain", argc, argv, drain_site);
}

int verb_takeover(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    if (args_parse(&a, argc, argv, &err) < 0 ||
        (a.positional_count != 1 && args_usage(&a, &err) < 0))
        return err_print("takeover", &err);
    if (mpi_world_check("takeover", &err) < 0)
        return err_exit_code(err.code);
    return run_takeover(&(struct takeover_request){.site_dir = a.positional[0],
                                                   .dir = args_value(&a, "--dir"),
                                                   .door = args_value(&a, "--door"),
                                                   .door_address = args_value(&a, "--door-address"),
                                                   .tokens = args_value(&a, "--token"),
                                                   .alone = args_value(&a, "--alone") != NULL,
                                                   .overrides = a.override,
                                                   .override_count = a.override_count});
}
