/* How a machine gets the folder of a site: a token is exchanged for the run's spec and a
 * certificate, and the spec is completed with where this machine has data and script. */
#include <errno.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/files/fsprobe.h"
#include "lib/base/rundir/home.h"
#include "lib/base/rundir/leader.h"
#include "lib/base/rundir/routes.h"
#include "run/join/join_version.h"

#define OVERRIDES_MAX 80 /* more than a command line has */
#define USED_TOKEN_FILE "state/used-token"

int join_check_override(const char *override, struct err *err)
{
    if (job_override_is_local(override))
        return 0;
    return err_set(
        err, ERR_USAGE,
        "%s: only data.train.*, data.eval.*, encryption.* and worker.* can differ on this machine",
        override);
}

void joining_path_override(char out[PATH_MAX + 40], const char *key, const char *path)
{
    size_t n = (size_t)snprintf(out, PATH_MAX + 40, "%s='", key);
    for (; *path && n + 4 < PATH_MAX + 40; path++) {
        out[n++] = *path;
        if (*path == '\'' || *path == '$')
            out[n++] = *path;
    }
    snprintf(out + n, 2, "'");
}

/* What differs on this machine, as overrides of the run's spec; those of the command line count
 * last. */
struct own_places {
    const char *override[OVERRIDES_MAX];
    unsigned override_count;
    char text[8][PATH_MAX + 40];
    unsigned used;
};

static void add_own(struct own_places *o, const char *key, const char *path)
{
    if (!path)
        return;
    joining_path_override(o->text[o->used], key, path);
    o->override[o->override_count++] = o->text[o->used++];
}

/* The script came with the token's answer; it runs in the folder in which this machine joins. */
static int take_script(const struct joining *j, struct own_places *o, struct err *err)
{
    char image[PATH_MAX + 64], folder[PATH_MAX + 64], program[PATH_MAX], here[PATH_MAX];
    void *bytes = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    snprintf(image, sizeof image, "%s/state/script", j->dir);
    snprintf(folder, sizeof folder, "%s/script", j->dir);
    if (fs_read_file(&fs_real, image, WORKER_PACK_BYTES, &bytes, &size, &none) < 0)
        return none.code == ERR_NOT_FOUND ? 0 : (*err = none, err->code);
    int rc = worker_unpack(bytes, size, folder, program, err);
    free(bytes);
    TRY(rc);
    add_own(o, "worker.program", *program ? program : NULL); /* none came for a command */
    add_own(o, "worker.folder", getcwd(here, sizeof here) ? here : "/");
    return 0;
}

static int take_configuration(const struct joining *j, const struct job_worker *w, struct err *err)
{
    char image[PATH_MAX + 64];
    void *bytes = NULL;
    size_t size = 0;
    snprintf(image, sizeof image, "%s/" ENROL_CONFIGURATION_FILE, j->dir);
    if (!w->program || access(image, F_OK) < 0)
        return 0;
    TRY(fs_read_file(&fs_real, image, WORKER_PACK_BYTES, &bytes, &size, err));
    int rc = configuration_place(bytes, size, j->dir, w, stderr, err);
    free(bytes);
    return rc;
}

/* Of the spec that this machine was given. */
static void take_given(struct own_places *o, const struct job_spec *given)
{
    add_own(o, "data.train.images", given->train.images);
    add_own(o, "data.train.labels", given->train.labels);
    add_own(o, "data.eval.images", given->has_eval ? given->eval.images : NULL);
    add_own(o, "data.eval.labels", given->has_eval ? given->eval.labels : NULL);
    add_own(o, "worker.program", given->worker.program);
    add_own(o, "worker.folder", given->worker.folder);
}

static void tell_connections(const struct joining *j, const struct job_spec *spec)
{
    char text[CONNECTIONS_TEXT_BYTES];
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (strcmp(s->name, j->site) == 0 && job_node_connections(spec, s) > USUAL_CONNECTIONS) {
            job_connections_text(spec, s, text);
            fprintf(stderr, "%s\n", text);
        }
}

/* And the spec is right otherwise. */
static bool lacks_command(const struct job *job)
{
    const char *program = job->spec.worker.program;
    for (uint32_t i = 0; i < job->problems.count; i++)
        if (job->problems.item[i].level == PROBLEM_ERROR &&
            strcmp(job->problems.item[i].path, "worker.program") != 0)
            return false;
    return job->problems.errors && program && (!strchr(program, '/') || access(program, R_OK) == 0);
}

static int load_own(struct joining *j, const struct own_places *o, const char *path,
                    struct err *err)
{
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    int rc = job_load(job, path, o->override, o->override_count, true, err);
    const struct job *keys = j->q->job ? j->q->job : j->q->keys_of;
    if (rc == 0 && keys && (keys->spec.encryption.key || keys->spec.encryption.old_count)) {
        job->spec.encryption = keys->spec.encryption; /* this machine's paths */
        job_resolve_again(job);
    }
    if (rc == ERR_USAGE && lacks_command(job) && joining_check_needs(j, job, err) < 0) {
        rc = err->code;
    } else if (rc == ERR_USAGE && job->problems.count) {
        problems_print(&job->problems, stderr);
        err_set(err, rc,
                job->spec.worker.program
                    ? "this machine cannot start the script of the run; set the path of the script "
                      "on this machine: worker.program=FILE"
                    : "this machine cannot read the training data under the paths in the spec; set "
                      "the paths on this machine: data.train.images=FILE data.train.labels=FILE");
    }
    if (rc == 0)
        rc = take_configuration(j, &job->spec.worker, err);
    if (rc == 0) /* the folder stays as the token has left it, so the next join may be elsewhere */
        rc = joining_check_needs(j, job, err);
    if (rc == 0)
        rc = job_store(job, j->dir, "spec.yaml", err);
    if (rc == 0 && job_renewed_variable(job))
        fprintf(stderr,
                "viaduct %s: warning: ${%s} has another value on this machine, which the script "
                "gets here; to use the stored value, unset the variable\n",
                j->q->verb, job_renewed_variable(job));
    if (rc == 0)
        tell_connections(j, &job->spec);
    if (rc == 0 && !j->q->job)
        job_warn_of_secrets(job, j->q->verb, j->q->overrides, j->q->override_count);
    job_fini(job);
    free(job);
    return rc;
}

/* The run's spec, with where this machine has data and script: as its own spec or the command line
 * says. Nothing else may differ. */
static int own_data(struct joining *j, const struct job *given, struct err *err)
{
    char path[PATH_MAX + 64];
    struct own_places *o = calloc(1, sizeof *o);
    CHECK(o != NULL);
    int rc = given ? 0 : take_script(j, o, err);
    if (given)
        take_given(o, &given->spec);
    for (unsigned i = 0; i < j->q->override_count && rc == 0 && !given; i++) {
        rc = join_check_override(j->q->overrides[i], err);
        if (o->override_count < OVERRIDES_MAX)
            o->override[o->override_count++] = j->q->overrides[i];
    }
    snprintf(path, sizeof path, "%s/spec.yaml", j->dir);
    if (rc == 0)
        rc = load_own(j, o, path, err);
    snprintf(path, sizeof path, "%s/state/script", j->dir);
    if (rc == 0)
        unlink(path); /* the folder has it now, and may be changed there */
    snprintf(path, sizeof path, "%s/" ENROL_CONFIGURATION_FILE, j->dir);
    if (rc == 0)
        unlink(path);
    free(o);
    return rc;
}

/* What this machine was given says nothing that the run's spec does not. */
static int check_spec(const struct joining *j, const struct job *given, struct err *err)
{
    char path[PATH_MAX + 64];
    struct job *theirs = calloc(1, sizeof *theirs);
    CHECK(theirs != NULL);
    snprintf(path, sizeof path, "%s/spec.yaml", j->dir);
    int rc = job_load(theirs, path, NULL, 0, false, err);
    if (rc == 0)
        rc = job_agree(theirs, given, j->site, err);
    job_fini(theirs);
    free(theirs);
    return rc;
}

int joining_make_folders(struct joining *j, struct err *err)
{
    static const char *const folders[] = {"log", "state", "state/tls", "ckpt"};
    char path[PATH_MAX + 80], type[24], *real;
    bool open_to_others = false;
    TRY(routes_check(j->address, err));
    join_default_dir(j->site, j->q->dir, path, sizeof path);
    j->made = access(path, F_OK) < 0 && errno == ENOENT;
    TRY(rundir_make(path, err));
    real = realpath(path, NULL);
    if (!real)
        return err_errno(err, errno, "cannot resolve %s", path);
    snprintf(j->dir, sizeof j->dir, "%s", real);
    free(real);
    for (unsigned i = 0; i < ARRAY_LEN(folders); i++) {
        snprintf(path, sizeof path, "%s/%s", j->dir, folders[i]);
        TRY(fs_mkdirs(&fs_real, path, err));
        if (i)
            TRY(fs_make_private(path, &open_to_others, err));
    }
    if (open_to_others)
        fprintf(stderr,
                "viaduct %s: warning: %s is on a file system (%s) without modes, so every user of "
                "this machine can read this site's private key. Mount it with umask=077, or choose "
                "another --dir\n",
                j->q->verb, j->dir, fs_type_name(j->dir, type));
    snprintf(path, sizeof path, "%s/ckpt/%s", j->dir, j->site);
    TRY(fs_mkdirs(&fs_real, path, err));
    return fs_probe(path, err); /* before the token is used */
}

static int use_token(struct joining *j, const char *token_file, struct err *err)
{
    char tls[PATH_MAX + 16];
    struct identity *identity;
    TRY(enrol_read_token(token_file, j->dir, &j->token, err));
    if (access_person(j->token.site))
        return err_set(err, ERR_USAGE, "%s is the token of a person; use it with `viaduct login`",
                       token_file);
    if (strcmp(j->token.site, j->site) != 0)
        return err_set(err, ERR_USAGE, "%s is the token of site '%s', not of '%s'", token_file,
                       j->token.site, j->site);
    snprintf(tls, sizeof tls, "%s/state/tls", j->dir);
    TRY(identity_request(tls, &j->request, err));
    TRY(identity_load_run(j->dir, j->site, ROLE_JOIN, &identity, err));
    int rc = loop_new(&j->loop, err);
    if (rc == 0)
        rc = joining_ask(j, identity, err);
    identity_free(identity);
    if (j->loop)
        loop_free(j->loop);
    j->loop = NULL;
    return rc;
}

/* A machine keeps its key, so that one revocation covers it. With a good token and a revoked key,
 * it makes a new one. */
static int enrol(struct joining *j, const char *token_file, struct err *err)
{
    char path[PATH_MAX + 64];
    int rc = use_token(j, token_file, err);
    if (rc != ERR_CONFLICT)
        return rc;
    snprintf(path, sizeof path, "%s/state/tls/" IDENTITY_OWN_KEY, j->dir);
    unlink(path);
    *err = j->err = (struct err)ERR_INIT;
    j->opened = false;
    return use_token(j, token_file, err);
}

/* Its key is lost, or may be revoked or replaced. */
static bool needs_token(const struct joining *j)
{
    struct enrol_token token;
    struct identity *own = NULL;
    struct err none = ERR_INIT;
    bool needs = enrol_look_at_token(j->q->token, &token, &none) == 0 &&
                 (token.readmits || token.reusable ||
                  identity_load_run(j->dir, j->site, ROLE_AGENT, &own, &none) < 0);
    identity_free(own);
    return needs;
}

/* Of a first try that enrolled nothing, nothing stays; a folder that somebody else made, or has put
 * something into, does. */
static void unmake_folders(const struct joining *j)
{
    const struct {
        const char *folder, *name, *end;
    } parts[] = {{"state/tls/", "ca", ".pem"},
                 {"state/tls/join-", j->token.site, ".pem"},
                 {"state/tls/join-", j->token.site, ".key"},
                 {"state/tls/", IDENTITY_OWN_KEY, ""},
                 {"state/tls/", "lock", ""},
                 {"state/tls", "", ""},
                 {"state/", "lock", ""},
                 {"state/", "supervisor", ""},
                 {"state/", "owner", ""},
                 {"state", "", ""},
                 {"log", "", ""},
                 {"ckpt/", j->site, ""},
                 {"ckpt", "", ""},
                 {"", "", ""}};
    char path[PATH_MAX + 240];
    snprintf(path, sizeof path, "%s/state/job", j->dir);
    if (!j->made || access(path, F_OK) == 0)
        return;
    for (unsigned i = 0; i < ARRAY_LEN(parts); i++) {
        snprintf(path, sizeof path, "%s/%s%s%s", j->dir, parts[i].folder, parts[i].name,
                 parts[i].end);
        remove(path);
    }
}

int joining_check_folder(const struct joining *j, struct err *err)
{
    char path[PATH_MAX + 160];
    snprintf(path, sizeof path, "%s/state/tls/agent-%s.pem", j->dir, j->site);
    return access(path, F_OK) == 0
               ? 0
               : err_set(err, ERR_CONFLICT, "%s belongs to another site; choose another --dir",
                         j->dir);
}

static int keep_used_token(const struct joining *j, struct err *err)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/" USED_TOKEN_FILE, j->dir);
    return fs_publish_secret(&fs_real, path, j->token.secret, strlen(j->token.secret), err);
}

/* Another machine may be the site by now, or a resume may have changed the spec. */
static int come_again(struct joining *j, bool is_used, struct err *err)
{
    j->returns = is_used;
    int rc = enrol(j, j->q->token, err);
    if (rc == ENROL_OUTDATED && j->returns) {
        *err = j->err = (struct err)ERR_INIT;
        j->opened = j->returns = false;
        rc = enrol(j, j->q->token, err);
    }
    if (rc == 0 && !j->returns)
        rundirs_forget_earlier_start(j->dir);
    if (rc == 0)
        return keep_used_token(j, err);
    /* Its key may outlive the token. And the agent knows how to wait for a run's next start. */
    bool is_away = rc == ERR_TEMPORARY && !j->put_off && !j->q->managed;
    if (!j->returns || !(rc == ERR_DENIED || is_away))
        return rc;
    *err = (struct err)ERR_INIT;
    j->is_dismissed = false;
    return 0;
}

/* A scheduler gives each of its starts the same folder, and with a hub only the sites' folders have
 * checkpoints. A new token gets the present spec and script into it, and those stay. */
static int renew(struct joining *j, struct err *err)
{
    char path[PATH_MAX + 64];
    struct enrol_token given;
    struct err none = ERR_INIT;
    void *used = NULL;
    size_t size = 0;
    TRY(enrol_look_at_token(j->q->token, &given, err));
    snprintf(path, sizeof path, "%s/" USED_TOKEN_FILE, j->dir);
    bool known = fs_read_file(&fs_real, path, sizeof given.secret, &used, &size, &none) == 0,
         is_used = known && strcmp(used, given.secret) == 0;
    free(used);
    if (!known && none.code != ERR_NOT_FOUND)
        return *err = none, err->code;
    if (given.reusable)
        return come_again(j, is_used, err);
    if (is_used)
        return 0;
    int rc = enrol(j, j->q->token, err);
    if (rc == 0)
        rundirs_forget_earlier_start(j->dir);
    else if (known || rc != ERR_DENIED) /* else this token may have filled the folder */
        return rc;
    *err = (struct err)ERR_INIT;
    return keep_used_token(j, err);
}

/* A machine that first joins after a takeover follows that leader like the others. */
static int keep_promise(const struct joining *j, struct err *err)
{
    struct promise p = {.leader = j->token.leader};
    snprintf(p.address, sizeof p.address, "%s", j->address);
    return p.leader ? promise_write(j->dir, &p, err) : 0;
}

/* The machine has the same key in a recovery run and at a new hub, so revocations carry over.
 * first: its folder of certificates, from j->dir. */
static int take_first_key(const struct joining *j, const char *first, struct err *err)
{
    char path[PATH_MAX + 64];
    void *key = NULL;
    size_t size = 0;
    struct identity *own = NULL;
    snprintf(path, sizeof path, "%s/state/tls", j->dir);
    TRY(fs_mkdirs(&fs_real, path, err));
    snprintf(path, sizeof path, "%s/%s", j->dir, first);
    bool works = identity_load(path, j->site, ROLE_AGENT, &own, &(struct err)ERR_INIT) == 0;
    identity_free(own);
    snprintf(path, sizeof path, "%s/%s/" IDENTITY_OWN_KEY, j->dir, first);
    if (!works || access(path, F_OK) < 0)
        return 0;
    TRY(fs_read_file(&fs_real, path, sizeof(struct pem), &key, &size, err));
    snprintf(path, sizeof path, "%s/state/tls/" IDENTITY_OWN_KEY, j->dir);
    int rc = fs_publish_secret(&fs_real, path, key, size, err);
    explicit_bzero(key, size);
    free(key);
    return rc;
}

/* A folder that is enrolled already goes on with what it has: the token was for once. */
static int fill_folder(struct joining *j, struct err *err)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/state/job", j->dir);
    if (access(path, F_OK) == 0) {
        TRY(joining_check_folder(j, err));
        bool has_token = j->q->token && access(j->q->token, R_OK) == 0;
        if (!j->q->has_old_token && join_is_of_another_job(j->dir, j->q->token))
            return err_set(err, ERR_CONFLICT,
                           "%s belongs to another run than the token; choose another --dir",
                           j->dir);
        bool renews = j->q->managed || (has_token && (rundirs_has_hub(j->dir) || needs_token(j)));
        return renews && !j->q->has_old_token ? renew(j, err) : 0;
    }
    if (j->second || j->keeps_spec)
        TRY(take_first_key(j, j->second ? "../state/tls" : "../tls", err));
    if (enrol(j, j->q->token, err) < 0) {
        unmake_folders(j);
        return err->code;
    }
    TRY(keep_promise(j, err));
    return keep_used_token(j, err);
}

int joining_enrol(struct joining *j, struct err *err)
{
    int rc = home_refuse_copy(
        j->dir, "and only one folder can be the site. For another machine, use an empty --dir",
        err);
    if (rc == 0)
        rc = fill_folder(j, err);
    joining_hold_sigterm(j, SIG_UNBLOCK);
    return rc < 0 ? rc : home_record(j->dir, err);
}

int joining_take_spec(struct joining *j, struct err *err)
{
    TRY(routes_begin(j->dir, j->address, j->route, err));
    if (j->q->job)
        TRY(check_spec(j, j->q->job, err));
    TRY(joining_note_version(j, err));
    TRY(own_data(j, j->q->job, err)); /* again: it may have been wrong when the token was used */
    return joining_note_overrides(j, err);
}
