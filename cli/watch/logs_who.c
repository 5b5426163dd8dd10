#include "cli/watch/logs_who.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/output.h"
#include "lib/net/msg.h"
#include "run/run.h"

static const char *const run_roles[] = {"run", "coordinator", "export", "uploader"};
static const char *const site_roles[] = {"worker", "agent", "ps"};

bool logs_is_of(const char *service, const char *who)
{
    const size_t n = strlen(who);
    const char *place = strchr(service, ' ');
    const bool role = strncmp(service, who, n) == 0 && (service[n] == ' ' || service[n] == '\0');
    const bool site =
        place && strncmp(place + 1, who, n) == 0 && (place[1 + n] == '/' || place[1 + n] == '\0');
    return role || site;
}

static bool names_one_of(const char *who, const char *role, const struct job_site *site,
                         unsigned count)
{
    char service[120];
    for (unsigned i = 0; i < count; i++) {
        (void)snprintf(service, sizeof service, "%s %s/%u", role, site->name, i);
        if (logs_is_of(service, who))
            return true;
    }
    return false;
}

static bool names_rank_of(const char *who, const struct job_site *site)
{
    return !who || names_one_of(who, "worker", site, site->ranks);
}

/* Whether `who` may be a process of the site. Servers are numbered over the whole run, so "ps
 * SITE/I" may be any of them. */
static bool names_process_of(const char *who, const struct job_site *site)
{
    char agent[120];
    (void)snprintf(agent, sizeof agent, "agent %s", site->name);
    return names_rank_of(who, site) || logs_is_of(agent, who) ||
           (strncmp(who, "agent ", 6) == 0 && names_one_of(who, "agent", site, site->nodes)) ||
           (strncmp(who, "export ", 7) == 0 && names_one_of(who, "export", site, 1)) ||
           (strncmp(who, "ps", 2) == 0 && names_one_of(who, "ps", site, SLOTS_LIMIT));
}

static bool names_process(const char *who, const struct job_spec *spec)
{
    for (unsigned i = 0; i < ARRAY_LEN(run_roles); i++)
        if (strcmp(who, run_roles[i]) == 0)
            return true;
    for (unsigned i = 0; i < spec->site_count; i++)
        if (names_process_of(who, &spec->sites[i]))
            return true;
    return false;
}

static int refuse(const char *who, const struct job_spec *spec, struct err *err)
{
    const char *names[SITES_MAX + ARRAY_LEN(run_roles) + ARRAY_LEN(site_roles)];
    char ranks[SITES_MAX * 80] = "";
    unsigned count = 0;
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++) {
        const size_t n = strlen(ranks);
        names[count++] = s->name;
        (void)snprintf(ranks + n, sizeof ranks - n,
                       s->ranks > 1 ? "%s%s/0 to %u"
                       : s->ranks   ? "%s%s/0"
                                    : "%s%s",
                       n ? ", " : "", s->name, s->ranks - 1);
    }
    for (unsigned i = 0; i < ARRAY_LEN(run_roles); i++)
        names[count++] = run_roles[i];
    for (unsigned i = 0; i < ARRAY_LEN(site_roles); i++)
        names[count++] = site_roles[i];
    const char *near = strpbrk(who, "/ ") ? NULL : nearest_name(who, names, count);
    if (near)
        return err_set(err, ERR_NOT_FOUND,
                       "the run has no site or role named '%s'; did you mean '%s'?", who, near);
    return err_set(err, ERR_NOT_FOUND,
                   "the run has no site, role or process named '%s'; its sites and ranks are %s",
                   who, ranks);
}

/* Prints why output of a joined site is not here. Returns whether it has printed a cause. */
static bool explain_joined(const char *run_dir, const struct job_spec *spec,
                           const struct job_site *site, const struct logs_found *found)
{
    static const char there[] = "run `viaduct logs` there, with the site's --dir";
    char log_dir[PATH_MAX];
    (void)snprintf(log_dir, sizeof log_dir, "%s/log", run_dir);
    const enum output_policy policy = output_policy_read(log_dir, site->name);
    const bool wants_ranks = names_rank_of(found->who, site);
    if (spec->mode != MODE_TORCHRUN || !wants_ranks) {
        if (spec->mode == MODE_TORCHRUN && found->has_lines)
            return false;
        (void)fprintf(
            stderr, "viaduct logs: site %s keeps %s on its own machine; %s\n", site->name,
            spec->mode == MODE_TORCHRUN ? "the logs of Viaduct's own processes" : "its logs",
            there);
    } else if (policy == OUTPUT_POLICIES) {
        (void)fprintf(stderr,
                      "viaduct logs: site %s has sent no output so far; if it has joined, %s\n",
                      site->name, there);
    } else if (policy != OUTPUT_SENT) {
        const bool may_agree = policy != OUTPUT_WITH_MPIRUN && policy != OUTPUT_OLD_RELEASE;
        (void)fprintf(
            stderr, "viaduct logs: site %s keeps its output on its own machine, because %s; %s%s\n",
            site->name, output_policy_cause(policy), there,
            may_agree ? ", or let it join with --logs send" : "");
    }
    return spec->mode != MODE_TORCHRUN || !wants_ranks || policy != OUTPUT_SENT;
}

static int explain(const char *run_dir, const struct job_spec *spec, const struct logs_found *found,
                   struct err *err)
{
    char own_site[JOINED_SITE_BYTES];
    const char *who = found->who;
    const bool is_site = joined_site(run_dir, own_site);
    bool has_cause = false;
    if (who && !found->has_lines && !names_process(who, spec))
        return refuse(who, spec, err);
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (is_site && strcmp(s->name, own_site) == 0)
            has_cause = who && !found->has_lines && !names_process_of(who, s);
        else if (!is_site && s->via == VIA_JOIN && names_process_of(who, s))
            has_cause |= explain_joined(run_dir, spec, s, found);
    if (is_site && has_cause)
        (void)fprintf(stderr,
                      "viaduct logs: this folder has only the logs of site %s; for '%s', run the "
                      "command at the coordinator\n",
                      own_site, who);
    if (who && !has_cause && !found->has_shown && !found->follows)
        (void)fprintf(stderr, "viaduct logs: '%s' has no lines%s\n", who,
                      found->has_lines ? " that this command may show at this --level" : " so far");
    return 0;
}

int logs_explain(const char *run_dir, const struct logs_found *found, struct err *err)
{
    char path[PATH_MAX];
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    (void)snprintf(path, sizeof path, "%s/spec.yaml", run_dir);
    int rc = 0;
    if (job_load(job, path, NULL, 0, false, &(struct err)ERR_INIT) == 0)
        rc = explain(run_dir, &job->spec, found, err);
    else if (found->who && !found->has_lines)
        rc = err_set(err, ERR_NOT_FOUND, "no log has a site, role or process named '%s'",
                     found->who);
    job_fini(job);
    free(job);
    return rc;
}
