/* A machine that has joined follows its run into the recovery run, in DIR/recovery. It got the
 * token for that with its first files. Its own last checkpoint is the teacher. */
#include <errno.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/rundir/routes.h"
#include "lib/report/report.h"
#include "run/join/join_leader.h"
#include "run/join/join_warning.h"
#include "run/join/joining.h"
#include "run/takeover/successor.h"
#include "slurm/slurm.h"

#define TOKEN_BYTES_MAX ((size_t)1 << 20)
#define OVERRIDES_MAX 64

static bool is_job_of(const char *dir, const char *job)
{
    struct rundir run;
    struct err none = ERR_INIT;
    return rundir_look(&run, dir, &none) == 0 && strcmp(run.job, job) == 0;
}

bool join_is_of_another_job(const char *dir, const char *token_file)
{
    struct enrol_token token;
    struct err none = ERR_INIT;
    return token_file && enrol_look_at_token(token_file, &token, &none) == 0 &&
           !is_job_of(dir, token.job);
}

bool join_second_is_next(const char *dir, const char *token_file)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/" ENROL_COMPLETED_FILE, dir);
    if (access(path, F_OK) < 0)
        return false;
    snprintf(path, sizeof path, "%s/" ENROL_NEXT_TOKEN_FILE, dir);
    return access(path, F_OK) == 0 || join_is_of_another_job(dir, token_file);
}

/* Replaces the stored token with one from the command line that is not the first run's. */
static int choose_token(const char *dir, const char *given, const char *stored, struct err *err)
{
    void *bytes;
    size_t size;
    if (!join_is_of_another_job(dir, given))
        return 0;
    TRY(fs_read_file(&fs_real, given, TOKEN_BYTES_MAX, &bytes, &size, err));
    int rc = fs_publish_secret(&fs_real, stored, bytes, size, err);
    explicit_bzero(bytes, size);
    free(bytes);
    return rc;
}

static int set_aside(const char *second, const char *job, struct err *err)
{
    char to[PATH_MAX + 64];
    struct rundir run;
    struct err none = ERR_INIT;
    if (rundir_look(&run, second, &none) < 0 || strcmp(run.job, job) == 0)
        return 0;
    if (rundirs_lives(second))
        return err_set(err, ERR_CONFLICT, "%s still works for another recovery run; end that first",
                       second);
    unsigned n = 0;
    do
        snprintf(to, sizeof to, "%s-%u", second, ++n);
    while (access(to, F_OK) == 0);
    return rename(second, to) == 0 ? 0 : err_errno(err, errno, "cannot move %s to %s", second, to);
}

struct second {
    struct join_request q;
    struct job first; /* with this machine's paths */
    char dir[PATH_MAX + 16], token[PATH_MAX + 32], address[2 * ADDRESS_LIMIT];
    char place[2][PATH_MAX + 40];
    const char *override[2 + OVERRIDES_MAX];
};

static int prepare(struct second *s, const struct join_request *q, const char *dir, struct err *err)
{
    char spec[PATH_MAX + 16];
    struct enrol_token token;
    snprintf(s->dir, sizeof s->dir, "%s/" REPORT_RECOVERY_DIR, dir);
    snprintf(s->token, sizeof s->token, "%s/" ENROL_NEXT_TOKEN_FILE, dir);
    snprintf(spec, sizeof spec, "%s/spec.yaml", dir);
    TRY(choose_token(dir, q->token, s->token, err));
    TRY(enrol_look_at_token(s->token, &token, err));
    TRY(set_aside(s->dir, token.job, err));
    if (access(spec, F_OK) == 0) /* a new machine has none */
        TRY(job_load(&s->first, spec, NULL, 0, false, err));
    /* The same way there, but behind a gateway the coordinator has its job's name. */
    snprintf(s->address, sizeof s->address, "%.*s%s", (int)strcspn(q->address, "/"), q->address,
             token.address + strcspn(token.address, "/"));
    s->q = *q;
    s->q.dir = s->dir;
    s->q.token = s->token;
    s->q.address = s->address;
    s->q.job = NULL;
    s->q.successor = NULL; /* nobody takes a recovery run over */
    s->q.keys_of = q->job ? q->job : &s->first;
    for (unsigned i = 0; !q->job && i < q->override_count; i++)
        if (strncmp(q->overrides[i], "encryption", strlen("encryption")) == 0)
            s->q.keys_of = NULL;
    s->q.overrides = s->override;
    s->q.override_count = 0;
    const char *const keys[] = {"worker.program", "worker.folder"},
                      *const paths[] = {s->first.spec.worker.program, s->first.spec.worker.folder};
    for (unsigned i = 0; i < ARRAY_LEN(keys) && paths[i]; i++) {
        joining_path_override(s->place[i], keys[i], paths[i]);
        s->override[s->q.override_count++] = s->place[i];
    }
    for (unsigned i = 0; !q->job && i < q->override_count && i < OVERRIDES_MAX; i++)
        s->override[s->q.override_count++] = q->overrides[i];
    return 0;
}

static int join_second(const struct join_request *q, const char *dir)
{
    struct err err = ERR_INIT;
    struct second *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    /* Until its agent runs there is nothing to leave. */
    struct sigaction plain = {.sa_handler = SIG_DFL};
    sigaction(SIGINT, &plain, NULL);
    sigaction(SIGTERM, &plain, NULL);
    if (!process_ignores(SIGHUP))
        sigaction(SIGHUP, &plain, NULL);
    int code = prepare(s, q, dir, &err) < 0 ? err_print(q->verb, &err) : 0;
    if (code == 0) {
        fprintf(stderr, "the training is complete; site %s joins its recovery run, in %s\n",
                q->site, s->dir);
        code = joining_visit(&s->q, true, &(bool){false});
    }
    job_fini(&s->first);
    free(s);
    return code;
}

/* Lets the site follow a later hub. *done: the site was running, and goes on by itself. */
static int follow_takeover(struct join_request *q, const char *dir, struct promise *followed,
                           bool *done, struct err *err)
{
    bool changed = false;
    TRY(join_leader_change(q, dir, &changed, err));
    TRY(join_leader_adapt(q, dir, followed, err));
    bool is_a_node = q->ranks || q->has_node || q->managed || slurm_environment_read().inside;
    *done = changed && !is_a_node && join_leader_site_runs(dir);
    if (changed || q->has_old_token)
        fprintf(stderr, "%ssite %s follows the hub at %s, which has taken the run over%s\n",
                q->has_old_token && *q->token ? "the token is of an earlier coordinator; " : "",
                q->site, followed->address, *done ? "; its `viaduct join` goes on" : "");
    return 0;
}

/* Appends the /NAME by which a gateway finds the coordinator, so that nobody needs to type it. The
 * token has it, and so has a folder that has joined. */
static int name_address(const struct join_request *q, const char *dir, char *out, size_t size,
                        struct err *err)
{
    char stored[ADDRESS_BYTES] = "";
    struct enrol_token token;
    struct rundir run;
    struct err none = ERR_INIT, unread = ERR_INIT;
    bool has_joined = rundir_look(&run, dir, &none) == 0;
    bool has_token = enrol_look_at_token(q->token, &token, &unread) == 0;
    const char *known = has_token ? token.address : "";
    if (strchr(q->address, '/'))
        known = "";
    else if (has_joined && (!has_token || strcmp(token.job, run.job) != 0))
        known = rundir_coordinator(&run, "tls", stored, &none) == 0 ? stored : "";
    else if (!has_token && strchr(q->address, ','))
        return *err = unread, err->code;
    snprintf(out, size, "%s%s", q->address, known + strcspn(known, "/"));
    return 0;
}

static int join_runs(const struct join_request *given, const char *dir)
{
    char address[2 * ADDRESS_LIMIT];
    struct join_request adapted = *given, *q = &adapted;
    struct promise followed;
    struct err err = ERR_INIT;
    bool interrupted = false, done = false, is_late = false;
    q->address = address;
    if (name_address(given, dir, address, sizeof address, &err) < 0 ||
        follow_takeover(q, dir, &followed, &done, &err) < 0)
        return err_print(q->verb, &err);
    if (done)
        return 0;
    if (join_second_is_next(dir, q->token))
        return join_second(q, dir);
    if (join_is_late(q, dir, &is_late, &err) < 0)
        return err_print(q->verb, &err);
    if (successor_is_found(q->successor))
        return err_exit_code(ERR_TEMPORARY);
    if (is_late) {
        q->token = NULL; /* the stored one counts */
        return join_second(q, dir);
    }
    int code = joining_visit(q, false, &interrupted);
    /* The ranks of an MPI world start this process again. */
    bool follows = code == 0 && !interrupted && !q->ranks && join_second_is_next(dir, q->token);
    if (follows && join_leader_adapt(q, dir, &followed, &err) < 0)
        return err_print(q->verb, &err);
    return follows ? join_second(q, dir) : code;
}

int join_site(const struct join_request *given)
{
    char dir[PATH_MAX];
    struct join_request q = *given;
    struct err err = ERR_INIT;
    bool is_warned = false;
    int code = 0;
    join_default_dir(q.site, q.dir, dir, sizeof dir);
    join_end_at_sigterm(&q);
    if (warning_watch(&q, dir, &is_warned, &err) < 0)
        return err_print(q.verb, &err);
    if (is_warned)
        return q.managed ? 128 + SIGTERM : 0;
    q.successor = successor_open(q.token, q.address, dir);
    successor_adopt(q.successor, &q);
    /* An old hub may answer at one address, and the hub that has taken over at another. */
    if (routes_count(given->address) > 1 && successor_find(q.successor, false))
        successor_adopt(q.successor, &q);
    do
        code = join_runs(&q, dir);
    while (successor_is_found(q.successor) && successor_adopt(q.successor, &q));
    successor_close(q.successor);
    return code;
}
