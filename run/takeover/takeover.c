/* `viaduct takeover`: makes the run directory of a new hub from the folder of a joined site, starts
 * `viaduct run` in it, and lets the site change over. The same command continues after a kill. */
#include <dirent.h>
#include <errno.h>
#include <fnmatch.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/rundir/home.h"
#include "lib/base/security/audit.h"
#include "lib/base/files/fsprobe.h"
#include "jobs/launch/launch.h"
#include "lib/report/report.h"
#include "run/join/join_leader.h"
#include "run/join/joined.h"
#include "run/join/joining.h"
#include "run/launchers/kubernetes.h"
#include "run/resume/restore.h"
#include "run/takeover/takeover.h"

#define PATH_BYTES (PATH_MAX + 200)
#define LOOK_NS 20000000
#define LEAVE_MS 10000 /* for the site to end by itself, after a hub that has not completed */

struct taking {
    const struct takeover_request *q;
    struct rundir site_dir;
    char run[PATH_MAX + 8], token[700], address[ADDRESS_LIMIT];
    struct job before, hub; /* the spec of the site, and that of the new hub */
    unsigned site;          /* in `before` */
    struct promise followed;
    struct takeover terms;
    pid_t hub_pid, join_pid; /* 0: not a child that runs */
    int hub_code;
};

static const char *site_name(const struct taking *t)
{
    return t->before.spec.sites[t->site].name;
}

static bool has_file(const char *dir, const char *name)
{
    char path[PATH_BYTES + 100];
    snprintf(path, sizeof path, "%s/%s", dir, name);
    return access(path, F_OK) == 0;
}

static int load_spec(const char *dir, struct job *job, const struct takeover_request *overrides,
                     struct err *err)
{
    char path[PATH_BYTES];
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    job_fini(job);
    memset(job, 0, sizeof *job);
    int rc = job_load(job, path, overrides ? overrides->overrides : NULL,
                      overrides ? overrides->override_count : 0, overrides != NULL, err);
    if (rc < 0 && job->problems.count) {
        problems_print(&job->problems, stderr);
        return err_set(err, rc, "the spec in %s has errors%s", dir,
                       overrides ? "; correct --door, or add key.path=value" : "");
    }
    return rc;
}

/* ---- what the site has ---- */
static bool may_change(const char *override)
{
    static const char *const keys[] = {"export", "serve", "coordinator.", "sync.between.wait="};
    const size_t site_bytes = strlen("sites.0");
    for (unsigned i = 0; i < ARRAY_LEN(keys); i++)
        if (strncmp(override, keys[i], strlen(keys[i])) == 0)
            return true;
    if (fnmatch("data.sources.[0-9].away=*", override, 0) == 0)
        return true;
    return strncmp(override, "sites.", site_bytes - 1) == 0 && strlen(override) > site_bytes &&
           strncmp(override + site_bytes, ".ps_", strlen(".ps_")) == 0;
}

static int check_overrides(const struct takeover_request *q, struct err *err)
{
    for (unsigned i = 0; i < q->override_count; i++)
        if (!may_change(q->overrides[i]))
            return err_set(err, ERR_USAGE,
                           "%.*s: a takeover can change only export, serve, coordinator.*, "
                           "data.sources.N.away, sites.N.ps_shards and sync.between.wait",
                           (int)strcspn(q->overrides[i], "="), q->overrides[i]);
    return 0;
}

static int open_site(struct taking *t, struct err *err)
{
    const char *dir = t->q->site_dir;
    const struct job_spec *spec = &t->before.spec;
    char name[120];
    char real[PATH_MAX];
    TRY(rundir_look(&t->site_dir, realpath(dir, real) ? real : dir, err));
    if (has_file(dir, "state/tls/ca.key"))
        return err_set(err, ERR_USAGE,
                       "%s is the folder of a coordinator, so nothing is lost; continue with: "
                       "viaduct run %s/spec.yaml --resume --dir %s",
                       dir, SHELL_WORD(dir), SHELL_WORD(dir));
    TRY(home_refuse_copy(dir, "and only one folder can be the site", err));
    TRY(load_spec(t->site_dir.path, &t->before, NULL, err));
    if (spec->mode == MODE_LANES)
        return err_set(err, ERR_USAGE,
                       "a takeover needs `parallel: script`. Resume this run from this site's "
                       "checkpoints instead: copy %s/ckpt into a new directory, and name that one "
                       "in: viaduct run SPEC --resume --dir NEW",
                       dir);
    TRY(encryption_check(dir, spec, true, err));
    if (spec->recovery.teacher)
        return err_set(err, ERR_USAGE,
                       "%s belongs to a recovery run; take over the first run, in the folder above "
                       "it. The recovery then begins again",
                       dir);
    for (t->site = 0; t->site < spec->site_count; t->site++) {
        snprintf(name, sizeof name, "state/tls/agent-%.64s.pem", site_name(t));
        if (has_file(dir, name))
            return 0;
    }
    return err_set(err, ERR_NOT_FOUND, "%s has no certificate of a site; name the --dir of a join",
                   dir);
}

static int check_not_complete(const struct taking *t, struct err *err)
{
    const char *dir = t->q->site_dir;
    if (!has_file(dir, ENROL_COMPLETED_FILE) ||
        (job_starts_recovery(&t->before.spec) &&
         !has_file(dir, REPORT_RECOVERY_DIR "/" ENROL_COMPLETED_FILE)))
        return 0;
    return err_set(err, ERR_CONFLICT,
                   "this run is complete, so there is nothing to take over. If its result is lost, "
                   "make it again from the last checkpoint in %s/ckpt: see \"A lost disk\" in "
                   "docs/manual/backups.md",
                   dir);
}

/* ---- the hub's run directory ---- */
/* Whether the folder is empty, apart from what a refused or killed start has left. */
static bool is_empty(const char *dir)
{
    bool empty = true, begun = has_file(dir, "state") && !has_file(dir, "state/tls");
    DIR *d = opendir(dir);
    for (struct dirent *e; d && empty && (e = readdir(d));)
        empty = strcmp(e->d_name, ".") == 0 || strcmp(e->d_name, "..") == 0 ||
                (begun && (strcmp(e->d_name, "state") == 0 || strcmp(e->d_name, "script") == 0 ||
                           strstr(e->d_name, "spec.yaml")));
    if (d)
        closedir(d);
    return empty;
}

/* Accepts an empty folder, or the newest hub. *again: an earlier start of this command made it. */
static int look_at_run(struct taking *t, bool *again, struct err *err)
{
    struct rundir run;
    uint32_t made = 0;
    TRY(leader_read_made(t->site_dir.path, &made, err));
    TRY(takeover_read(t->run, &t->terms, err));
    *again = has_file(t->run, "state/job");
    if (*again)
        TRY(rundir_look(&run, t->run, err));
    bool is_newest = *again && t->terms.leader && strcmp(run.job, t->site_dir.job) == 0 &&
                     t->terms.leader == made && made >= t->followed.leader;
    if (is_newest || (!*again && is_empty(t->run)))
        return 0;
    return err_set(err, ERR_CONFLICT,
                   "%s is not empty, and is not the newest hub of this site; choose another --dir",
                   t->run);
}

/* Chooses the new leader's number and its sites. The sites that had joined survive; the others
 * shared the coordinator's disk. */
static int choose_terms(struct taking *t, struct err *err)
{
    const struct job_spec *was = &t->before.spec;
    unsigned shift = job_has_hub(was) ? 0 : 1;
    struct mirror mirror;
    uint32_t made = 0;
    uint8_t survivors = 0;
    TRY(mirror_read(t->site_dir.path, &mirror, err));
    TRY(leader_read_made(t->site_dir.path, &made, err));
    for (unsigned i = 0; i < was->site_count; i++)
        survivors |= (uint8_t)((was->sites[i].via == VIA_JOIN) << (i + shift));
    uint32_t seen = MAX(made, t->followed.leader);
    seen = MAX(seen, mirror.generation / LEADER_SPAN);
    const uint32_t registered = takeover_registered_leader(&t->hub.spec, t->site_dir.job);
    const uint32_t stored = restore_stored_leader(&t->hub.spec, t->site_dir.job);
    seen = MAX(seen, MAX(registered, stored));
    t->terms = (struct takeover){
        .leader = leader_next(seen, t->site + shift), .needed = survivors, .step = mirror.step};
    if (t->terms.leader > LEADER_MAX)
        return err_set(err, ERR_USAGE,
                       "this run has had too many takeovers; start a new run from its checkpoint");
    return 0;
}

/* Copies a site's keys, also the valid ones: after a revocation, it is out if none is listed. */
static int inherit_keys(const struct taking *t, const struct access_entry *holder, struct err *err)
{
    char what[ACCESS_WHAT_BYTES];
    struct access list;
    TRY(access_read(t->site_dir.path, &list, err));
    int rc = 0;
    for (unsigned i = 0; i < list.count && rc == 0; i++) {
        const struct access_entry *e = &list.entry[i];
        if (!e->key[0] || strcmp(e->name, holder->name) != 0)
            continue;
        rc = access_store(t->run, *e, err);
        if (rc == 0 && e->revoked && !access_was_replaced(e) && !access_is_out(&list, e->name))
            fprintf(stderr, "%s stays revoked; do not give that machine the site's new token\n",
                    access_describe(e, what));
    }
    access_free(&list);
    return rc;
}

/* Copies the revocations to the new hub. A revoked site gets no token, and nobody waits for it. */
static int inherit_revocations(struct taking *t, struct err *err)
{
    for (unsigned i = 0; i < t->hub.spec.site_count; i++) {
        struct access_entry holder;
        TRY(access_holder(t->site_dir.path, t->hub.spec.sites[i].name, &holder, err));
        if (t->terms.needed >> i & 1)
            TRY(inherit_keys(t, &holder, err));
        if (!holder.revoked || !(t->terms.needed >> i & 1))
            continue;
        TRY(access_store(t->run, holder, err));
        t->terms.needed &= (uint8_t)~(1U << i);
    }
    return 0;
}

static int go_alone(struct taking *t, struct err *err)
{
    unsigned own = 0;
    TRY(join_find_site(&t->hub.spec, site_name(t), &own, err));
    uint8_t others = t->terms.needed & (uint8_t)~(1U << own);
    if (others && !has_file(t->site_dir.path, "state/mirror"))
        return err_set(err, ERR_USAGE,
                       "--alone: site %s has not seen this run train, so it would begin again. "
                       "Take over at another site, or leave --alone out",
                       site_name(t));
    t->terms.optional |= others;
    t->terms.needed &= (uint8_t)~others;
    return 0;
}

static int store_spec(struct taking *t, struct err *err)
{
    char path[PATH_BYTES];
    if (!t->q->door)
        return err_set(err, ERR_USAGE,
                       "add --door HOST:PORT: the address of this machine at which all sites "
                       "reach the new hub");
    snprintf(path, sizeof path, "%s/state", t->run);
    TRY(rundir_make(t->run, err));
    TRY(fs_mkdirs(&fs_real, path, err));
    TRY(fs_make_private(path, NULL, err));
    TRY(load_spec(t->site_dir.path, &t->hub, NULL, err));
    TRY(takeover_copy_script(&t->hub, t->site_dir.path, t->run, err));
    TRY(job_for_takeover(&t->hub, t->q->door, t->q->door_address, err));
    TRY(job_store(&t->hub, t->run, "spec.yaml", err));
    TRY(load_spec(t->run, &t->hub, t->q, err));
    return job_store(&t->hub, t->run, "spec.yaml", err);
}

static bool same_text(const char *given, const char *stored)
{
    return !given || (stored && strcmp(given, stored) == 0);
}

/* Keeps the hub's stored spec, and refuses another --door: sites have its address by now. */
static int keep_spec(struct taking *t, struct err *err)
{
    TRY(load_spec(t->run, &t->hub, NULL, err));
    const struct job_site *hub = &t->hub.spec.sites[0];
    if (!same_text(t->q->door, hub->door) || !same_text(t->q->door_address, hub->door_address))
        return err_set(err, ERR_USAGE,
                       "the hub in %s listens at %s. Leave --door out to continue it; for "
                       "another address, take over again with another --dir",
                       t->run, hub->door);
    return 0;
}

/* Fills the hub's folder. state/job comes last: before it, the folder counts as empty. */
static int prepare_run(struct taking *t, bool lives, bool again, struct err *err)
{
    char path[PATH_BYTES], text[sizeof t->site_dir.job + 1];
    bool is_followed = again && t->followed.leader == t->terms.leader;
    if (!is_followed && !lives && takeover_coordinator_answers(&t->site_dir, site_name(t), t->site))
        return err_set(err, ERR_CONFLICT,
                       "the coordinator of this run still answers, so there is nothing to take "
                       "over. To move it, end it first with `viaduct stop`");
    TRY(is_followed || lives ? keep_spec(t, err) : store_spec(t, err));
    if (!again) {
        TRY(choose_terms(t, err));
        TRY(inherit_revocations(t, err));
    }
    if (!again && t->q->tokens)
        TRY(join_leader_keep_identities(t->site_dir.path, site_name(t), t->run, err));
    TRY(takeover_keep_tokens(t->q->tokens, t->run, t->site_dir.job, &t->hub.spec, err));
    if (lives)
        return 0;
    if (t->q->alone)
        TRY(go_alone(t, err));
    TRY(leader_write_made(t->site_dir.path, t->terms.leader, err));
    TRY(takeover_write(t->run, &t->terms, err));
    snprintf(path, sizeof path, "%s/state/job", t->run);
    snprintf(text, sizeof text, "%s\n", t->site_dir.job);
    return fs_publish_file(&fs_real, path, text, strlen(text), err);
}

static int record_takeover(const struct taking *t, struct err *err)
{
    char text[100];
    snprintf(text, sizeof text, "after step %llu%s", (unsigned long long)t->terms.step,
             t->q->alone ? ", with --alone" : "");
    return audit_add(
        t->run,
        &(struct audit_entry){.action = AUDIT_TAKEN_OVER, .site = site_name(t), .text = text}, err);
}

static void tell_terms(const struct taking *t)
{
    fprintf(stderr,
            "site %s takes the run over, in %s; the last step that it has heard of is %llu\n",
            site_name(t), t->run, (unsigned long long)t->terms.step);
    for (unsigned i = 0; i < t->hub.spec.site_count; i++) {
        const char *name = t->hub.spec.sites[i].name;
        if (t->terms.needed >> i & 1 && strcmp(name, site_name(t)) != 0)
            fprintf(stderr,
                    "the training continues when site %s has joined with its new token and its "
                    "old --dir, because it may have later steps. --alone does not wait for that\n",
                    name);
        else if (t->terms.optional >> i & 1)
            fprintf(stderr, "if site %s has trained beyond this site, those steps are repeated\n",
                    name);
    }
}

/* Prints commands that label the sites' Jobs. This machine may have no access to the clusters. */
static void tell_jobs(const struct taking *t)
{
    const struct job_spec *was = &t->before.spec;
    char name[KUBERNETES_NAME_BYTES];
    for (unsigned i = 0; i < was->site_count; i++) {
        const struct job_kubernetes *k = &was->sites[i].kubernetes;
        if (!k->on)
            continue;
        kubernetes_name(was, i, t->site_dir.job, name);
        fprintf(stderr,
                "to keep the old coordinator away from the Job of site %s: kubectl%s%s%s%s label "
                "job/%s " KUBERNETES_TAKEN "=true\n",
                was->sites[i].name, k->context ? " --context=" : "",
                k->context ? SHELL_WORD(k->context) : "", k->space ? " --namespace=" : "",
                k->space ? k->space : "", name);
    }
}

/* ---- processes ---- */
/* a signal handler has no other way to say it */
static volatile sig_atomic_t pending_signal;
static void on_signal(int signo)
{
    pending_signal = signo;
}

static int launch(const char *const *argv, const char *folder, pid_t *pid, struct err *err)
{
    return launch_local(
        &(struct launch){.argv = argv, .folder = folder, .keep_fd = -1, .own_session = true}, pid,
        err);
}

static int start_hub(struct taking *t, struct err *err)
{
    char spec[PATH_BYTES], address[PATH_BYTES];
    const char *argv[6 + TAKEOVER_OVERRIDES_MAX] = {"run", spec, "--resume", "--dir", t->run};
    snprintf(spec, sizeof spec, "%s/spec.yaml", t->run);
    snprintf(address, sizeof address, "%s/state/coordinator.addr", t->run);
    for (unsigned i = 0; i < MIN(t->q->override_count, (unsigned)TAKEOVER_OVERRIDES_MAX); i++)
        argv[5 + i] = t->q->overrides[i];
    unlink(address);
    return launch(argv, NULL, &t->hub_pid, err);
}

/* Reaps the children, and passes a signal on: to the hub while that runs, as it stops the site. */
static void look_after_children(struct taking *t)
{
    struct process_end end;
    int signo = pending_signal;
    pending_signal = 0;
    if (signo && (t->hub_pid || t->join_pid))
        kill(t->hub_pid ? t->hub_pid : t->join_pid, signo);
    nanosleep(&(struct timespec){0, LOOK_NS}, NULL);
    if (t->hub_pid && process_look(t->hub_pid, &end) != PROCESS_RUNS) {
        t->hub_code = process_exit_code(end);
        t->hub_pid = 0;
    }
    if (t->join_pid && process_look(t->join_pid, &end) != PROCESS_RUNS)
        t->join_pid = 0;
}

static bool hub_listens(const struct taking *t)
{
    char address[ADDRESS_LIMIT];
    struct rundir run;
    struct err none = ERR_INIT;
    return rundir_look(&run, t->run, &none) == 0 &&
           rundir_coordinator(&run, "tls", address, &none) == 0;
}

static struct join_request join_of(const struct taking *t, const char *token)
{
    return (struct join_request){.verb = "takeover",
                                 .address = t->address,
                                 .site = site_name(t),
                                 .token = token,
                                 .dir = t->site_dir.path};
}

/* Enrols the site at the hub, with a token of its own: a killed start may have used the hub's. */
static int change_over(struct taking *t, struct err *err)
{
    unsigned own = 0;
    bool changed = false;
    TRY(join_find_site(&t->hub.spec, site_name(t), &own, err));
    enrol_address(&t->hub.spec, t->site_dir.job, t->address);
    const bool another =
        t->followed.leader < t->terms.leader && !takeover_keeps_token(t->run, site_name(t));
    TRY(enrol_make_token(t->run, t->site_dir.job, &t->hub.spec, own, another, t->token, err));
    const struct join_request q = join_of(t, t->token);
    TRY(join_leader_change(&q, t->site_dir.path, &changed, err));
    TRY(promise_read(t->site_dir.path, &t->followed, err));
    if (t->followed.leader == t->terms.leader)
        return 0;
    return err_set(err, ERR_CONFLICT, "this site follows a later takeover, at %s",
                   t->followed.address);
}

/* Starts the site, unless it runs. Whoever started a site of several nodes, or a Slurm or MPI job,
 * must do that again. */
static int start_site(struct taking *t, struct err *err)
{
    const struct job_site *site = &t->before.spec.sites[t->site];
    char token[PATH_MAX];
    const char *argv[] = {"join", "--token", token, "--dir", t->site_dir.path, NULL};
    if (!realpath(t->token, token))
        return err_errno(err, errno, "cannot resolve %s", t->token);
    if (join_leader_site_runs(t->site_dir.path)) {
        fprintf(stderr, "site %s is running, and changes to this hub by itself\n", site_name(t));
        return 0;
    }
    setenv(JOIN_LINE_OFF, "1", 1); /* the hub has its line on this terminal */
    if (site->nodes == 1 && !site->slurm.given && !rundirs_had_world(t->site_dir.path))
        return launch(argv, t->before.spec.worker.folder, &t->join_pid, err);
    fprintf(stderr, "site %s is not running; start it as before, and it joins the new hub\n",
            site_name(t));
    return 0;
}

static void wait_for_children(struct taking *t)
{
    char status[32];
    while (t->hub_pid)
        look_after_children(t);
    rundirs_status(t->run, status, sizeof status);
    uint64_t until_ms = strcmp(status, "completed") == 0 ? UINT64_MAX : clock_now_ms() + LEAVE_MS;
    while (t->join_pid && clock_now_ms() < until_ms)
        look_after_children(t);
    if (t->join_pid)
        kill(t->join_pid, SIGTERM);
    while (t->join_pid)
        look_after_children(t);
}

/* Starts the hub and the site, and waits for them. lives: the hub of a killed start of this command
 * still runs. It is left to itself. */
static int run_hub(struct taking *t, bool lives, struct err *err)
{
    struct sigaction act = {.sa_handler = on_signal, .sa_flags = SA_RESTART};
    sigaction(SIGINT, &act, NULL);
    sigaction(SIGTERM, &act, NULL);
    if (!process_ignores(SIGHUP))
        sigaction(SIGHUP, &act, NULL);
    if (!lives)
        TRY(start_hub(t, err));
    while (!hub_listens(t) && (lives ? rundirs_lives(t->run) && !pending_signal : t->hub_pid != 0))
        look_after_children(t);
    if (!lives && !t->hub_pid) /* it has said why */
        return 0;
    int rc = change_over(t, err);
    if (rc == 0)
        rc = start_site(t, err);
    if (rc < 0 && t->hub_pid)
        kill(t->hub_pid, SIGTERM);
    if (rc == 0 && lives) {
        fprintf(stderr, "the hub already runs; follow it with: viaduct status %s\n",
                SHELL_WORD(t->run));
        while (t->join_pid)
            look_after_children(t);
    }
    wait_for_children(t);
    return rc;
}

static int take_over(struct taking *t, struct err *err)
{
    bool again = false, changed = false;
    TRY(check_overrides(t->q, err));
    TRY(open_site(t, err));
    const struct join_request killed = join_of(t, NULL);
    TRY(join_leader_change(&killed, t->site_dir.path, &changed, err));
    if (changed)
        TRY(open_site(t, err));
    TRY(promise_read(t->site_dir.path, &t->followed, err));
    snprintf(t->run, sizeof t->run, "%s%s", t->q->dir ? t->q->dir : t->q->site_dir,
             t->q->dir ? "" : "/hub");
    TRY(look_at_run(t, &again, err));
    if (!again)
        TRY(check_not_complete(t, err));
    bool lives = again && rundirs_lives(t->run);
    if (lives && t->q->alone && !t->terms.optional)
        fprintf(stderr, "viaduct takeover: warning: --alone has no effect on a hub that runs; use "
                        "`viaduct drain --give-up`\n");
    TRY(prepare_run(t, lives, again, err));
    if (t->followed.leader < t->terms.leader) {
        if (!lives)
            TRY(record_takeover(t, err));
        tell_terms(t);
        tell_jobs(t);
    }
    return run_hub(t, lives, err);
}

int run_takeover(const struct takeover_request *q)
{
    struct err err = ERR_INIT;
    struct taking *t = calloc(1, sizeof *t);
    CHECK(t != NULL);
    t->q = q;
    int code = take_over(t, &err) < 0 ? err_print("takeover", &err) : t->hub_code;
    job_fini(&t->before);
    job_fini(&t->hub);
    free(t);
    return code;
}
