/* It works through files of the run directory, so it also works on a cluster's login node. The
 * coordinator and `viaduct run` make the change, whatever becomes of this process.
 *
 * A resume whose ranks cannot share the batch is not refused. The program may adapt by itself, and
 * a resume has no `--force`. It warns at once, and a failure restores the run. */
#include "run/apply/apply.h"

#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/failpoint.h"
#include "lib/base/security/audit.h"
#include "coordinator/coordinator.h"
#include "run/launchers/machines.h"

enum { LOOK_MS = 100, GONE_MS = 10000, PATH_BYTES = PATH_MAX + 32 };

/* ---- the new version ---- */
static bool overrides_folder(const struct apply_request *q)
{
    for (unsigned i = 0; i < q->override_count; i++)
        if (strncmp(q->overrides[i], "worker.folder=", strlen("worker.folder=")) == 0)
            return true;
    return false;
}

static int load_jobs(struct change *c, struct err *err)
{
    char dir[PATH_MAX], stored[PATH_BYTES], here[PATH_MAX];
    const struct apply_request *q = c->q;
    (void)snprintf(stored, sizeof stored, "%s/spec.yaml",
                   version_folder(c->run.path, c->proposal.base, dir));
    TRY(job_load(&c->was, stored, NULL, 0, false, err));
    TRY(version_read(dir, dir, &c->before, err));
    const int rc =
        job_load(&c->now, q->spec ? q->spec : stored, q->overrides, q->override_count, true, err);
    if (rc < 0 && c->now.problems.count) {
        problems_print(&c->now.problems, stderr);
        return err_set(err, rc, "the spec has errors");
    }
    TRY(rc);
    if (c->now.spec.mode != MODE_TORCHRUN)
        return err_set(err, ERR_USAGE, "the new spec lacks `parallel: torchrun`");
    /* That default would move the program to wherever this command is typed. */
    if (getcwd(here, sizeof here) && strcmp(c->now.spec.worker.folder, here) == 0 &&
        !overrides_folder(q)) {
        c->now.spec.worker.folder = c->was.spec.worker.folder;
        job_resolve_again(&c->now);
    }
    /* Without a site that joins, a gateway gives no address. A removed site still dials it. */
    if (!c->now.spec.address && c->was.spec.address && c->now.spec.coordinator_door) {
        c->now.spec.address = c->was.spec.address;
        job_resolve_again(&c->now);
    }
    job_keep_servers(&c->now, c->run.path);
    job_warn_of_secrets(&c->now, "apply", q->overrides, q->override_count);
    return version_changed_keys(&c->was, &c->now, &c->keys, err);
}

static int open_run(struct change *c, struct err *err)
{
    const char *dir = c->q->dir;
    if (rundirs_has_joined(dir))
        return err_set(err, ERR_USAGE,
                       "%s is the folder of a joined site; apply the change in the run "
                       "directory, or after `viaduct login`",
                       dir);
    TRY(rundir_look(&c->run, dir, err));
    if (!unanswered_lives(c->run.path, &(uint64_t){0}))
        return err_set(err, ERR_CONFLICT,
                       "%s is not running; `viaduct run SPEC --dir %s --resume` takes your changes",
                       dir, SHELL_WORD(dir));
    c->proposal.base = versions_read(c->run.path).now.current;
    c->proposal.is_forced = c->q->is_forced;
    if (!c->proposal.base)
        return err_set(err, ERR_USAGE,
                       "%s has no versions, so stop and resume it with your changes. Only a run "
                       "with `parallel: torchrun` has them, if its code is at most %u MB, and "
                       "neither an earlier release nor a takeover has started it",
                       dir, WORKER_PACK_BYTES >> 20);
    return 0;
}

static void list_file(void *out, const struct version_change *f)
{
    (void)fprintf(out, "; %s", f->name);
}

static int record(const struct change *c, struct err *err)
{
    char *text = NULL;
    size_t size = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    (void)fprintf(f, "apply%s proposes version %u%s%s", c->q->is_forced ? " --force" : "",
                  c->proposal.number, *c->keys ? "; " : "", c->keys);
    change_files(c, list_file, f);
    CHECK(fclose(f) == 0);
    const int rc = audit_add(
        c->run.path, &(struct audit_entry){.action = AUDIT_CHANGED, .who = c->q->by, .text = text},
        err);
    free(text);
    return rc;
}

/* Checks hosts and commands. They count only from a user on this machine, and for a new site. */
static int check_machines(const struct change *c, struct err *err)
{
    const struct job_spec *now = &c->now.spec;
    for (const struct job_site *s = now->sites; s < now->sites + now->site_count; s++) {
        const bool is_added = !version_has_site(&c->was.spec, s->name);
        if (s->ssh.on && is_added && c->q->by)
            return err_set(err, ERR_DENIED,
                           "site %s is `via: ssh`, which only a command on the run's own machine "
                           "can add",
                           s->name);
        if (!is_added && machines_differ(c->run.path, s))
            return err_set(err, ERR_USAGE,
                           "the machine of site %s and its commands cannot change while the run is "
                           "live; stop and resume it",
                           s->name);
    }
    return machines_check(c->run.path, now, false, err);
}

/* Stores and checks the version, and proposes it if *is_new: something differs, or the user knows
 * of a change that no version has. */
static int propose(struct change *c, bool *is_new, struct err *err)
{
    char dir[PATH_MAX];
    TRY(check_machines(c, err));
    TRY(version_store(&c->now, version_folder(c->run.path, c->proposal.number, dir), err));
    TRY(version_read(dir, dir, &c->after, err));
    *is_new = c->q->is_forced || *c->keys || change_files(c, NULL, NULL) > 0;
    if (!*is_new)
        return 0;
    TRY(change_check(c, err));
    TRY(record(c, err));
    TRY(machines_record(c->run.path, &c->now.spec, &c->was.spec, err));
    if (job_has_ssh_site(&c->now.spec) && !c->q->by && !machines_relay_lives(c->run.path))
        TRY(machines_start_relay(c->run.path, err));
    failpoint_init_below(c->run.path);
    failpoint(FAIL_VERSION_PROPOSE);
    return versions_propose(c->run.path, c->proposal, err);
}

/* ---- the wait ---- */
static void invite(const void *arg)
{
    const struct change *c = arg;
    char path[PATH_BYTES];
    const struct job_spec *now = &c->now.spec;
    for (unsigned i = 0; i < now->site_count; i++) {
        if (now->sites[i].via != VIA_JOIN || version_has_site(&c->was.spec, now->sites[i].name))
            continue;
        (void)snprintf(path, sizeof path, "%s/state/tokens/%s.token", c->run.path,
                       now->sites[i].name);
        if (now->sites[i].ssh.on)
            (void)fprintf(stderr,
                          "Viaduct prepares the machine of site %s; see: viaduct status %s\n",
                          now->sites[i].name, SHELL_WORD(c->run.path));
        else
            invitation_print(&c->run, now, i, path);
        (void)fputs(version_only_adds(&c->was.spec, now)
                        ? "  the other sites restart now, and train without it. When it has "
                          "joined, all restart once more at a save\n"
                        : "  the run waits for it, because other sites have changed too\n",
                    stderr);
    }
    const struct job_spec *was = &c->was.spec;
    for (const struct job_site *s = was->sites; s < was->sites + was->site_count; s++)
        if (s->via == VIA_JOIN && !version_has_site(now, s->name))
            (void)fprintf(stderr,
                          "site %s still has its key. Once the new version trains, revoke it:\n"
                          "  viaduct revoke %s --site %s\n",
                          s->name, SHELL_WORD(c->run.path), s->name);
}

static bool look(const struct apply_wait *w, struct apply_sight *out)
{
    const struct change *c = w->arg;
    out->facts = versions_read(c->run.path);
    out->outcome = version_outcome(c->run.path, w->number, out->text);
    return unanswered_lives(c->run.path, &(uint64_t){0});
}

static void withdraw(const struct apply_wait *w)
{
    versions_withdraw(((const struct change *)w->arg)->run.path, w->number);
}

static int apply(struct change *c, struct err *err)
{
    bool is_new = false;
    if (remote_is_login(c->q->dir))
        return apply_remotely(c->q, err);
    TRY(open_run(c, err));
    TRY(load_jobs(c, err));
    TRY(version_create(c->run.path, &c->proposal.number, err));
    int rc = propose(c, &is_new, err);
    if (rc < 0 || !is_new)
        version_remove(c->run.path, c->proposal.number);
    if (rc < 0)
        return err_wrap(err, "refused, and the run is as it was");
    if (!is_new) {
        printf("nothing differs from version %u%s\n"
               "If you have changed packages, data, or files at a joined site, add --force to "
               "restart all ranks\n",
               c->proposal.base, c->q->spec ? "" : "; if you have edited the spec, name its file");
        return 0;
    }
    if (c->q->by) {
        invite(c);
        printf(APPLY_PROPOSED "%u\n", c->proposal.number);
        return 0;
    }
    return apply_await(&(struct apply_wait){.dir = c->q->dir,
                                            .number = c->proposal.number,
                                            .gone_ms = GONE_MS,
                                            .look_ms = LOOK_MS,
                                            .arg = c,
                                            .look = look,
                                            .withdraw = withdraw,
                                            .starts = invite},
                       err);
}

int run_apply(const struct apply_request *q)
{
    struct err err = ERR_INIT;
    struct change *c = calloc(1, sizeof *c);
    CHECK(c != NULL);
    c->q = q;
    const int code = apply(c, &err) < 0 ? err_print("apply", &err) : 0;
    job_fini(&c->was);
    job_fini(&c->now);
    version_free(&c->before);
    version_free(&c->after);
    free(c->keys);
    free(c);
    return code;
}
