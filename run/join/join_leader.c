/* The new leader's answer to the token goes into a folder of its own, so a bad token changes
 * nothing. Then the site promises, which ends its agents, and its files are replaced. Each step may
 * be repeated. Checkpoints, seals, the script and private values stay. */
#include "run/join/join_leader.h"

#include <errno.h>
#include <fcntl.h>
#include <glob.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/rundir/routes.h"
#include "lib/base/rundir/service.h"
#include "lib/base/rundir/shm.h"
#include "lib/base/files/trees.h"
#include "run/join/joining.h"
#include "run/locks.h"

#define STAGE_DIR "%s/state/next-leader"
#define PATH_BYTES (PATH_MAX + 200)
#define FILE_BYTES_MAX ((size_t)1 << 20)
#define LOCK_MS 30000
#define BEAT_MS 3000

/* Copies a secret file. Without `from`, `to` is removed. */
static int copy_path(const char *from, const char *to, struct err *err)
{
    void *bytes = NULL;
    size_t size = 0;
    if (access(from, F_OK) < 0 && errno == ENOENT)
        return unlink(to) == 0 || errno == ENOENT ? 0
                                                  : err_errno(err, errno, "cannot remove %s", to);
    TRY(fs_read_file(&fs_real, from, FILE_BYTES_MAX, &bytes, &size, err));
    int rc = fs_publish_secret(&fs_real, to, bytes, size, err);
    explicit_bzero(bytes, size);
    free(bytes);
    return rc;
}

static int copy_file(const char *stage, const char *dir, const char *name, struct err *err)
{
    char from[PATH_BYTES + 200], to[PATH_BYTES + 200];
    snprintf(from, sizeof from, "%s/%s", stage, name);
    snprintf(to, sizeof to, "%s/%s", dir, name);
    return copy_path(from, to, err);
}

static int keep_identity(const char *tls, const char *site, const char *dir, uint32_t leader,
                         struct err *err)
{
    static const char *const ends[] = {"key", "pem"};
    char kept[PATH_BYTES], from[PATH_BYTES + 200], to[PATH_BYTES + 200];
    snprintf(kept, sizeof kept, EARLIER_TLS_DIR, dir, leader);
    TRY(fs_mkdirs(&fs_real, kept, err));
    for (unsigned i = 0; i < ARRAY_LEN(ends); i++) {
        snprintf(from, sizeof from, "%s/agent-%.64s.%s", tls, site, ends[i]);
        snprintf(to, sizeof to, "%s/agent-" EARLIER_SITE ".%s", kept, ends[i]);
        TRY(copy_path(from, to, err));
    }
    TRY(copy_file(tls, kept, IDENTITY_OWN_KEY, err));
    return copy_file(tls, kept, "ca.pem", err);
}

int join_leader_keep_identities(const char *dir, const char *site, const char *to, struct err *err)
{
    char tls[PATH_BYTES];
    struct promise now;
    TRY(promise_read(dir, &now, err));
    for (uint32_t leader = 0; leader < now.leader && strcmp(dir, to) != 0; leader++) {
        snprintf(tls, sizeof tls, EARLIER_TLS_DIR, dir, leader);
        if (access(tls, F_OK) == 0)
            TRY(keep_identity(tls, EARLIER_SITE, to, leader, err));
    }
    snprintf(tls, sizeof tls, "%s/state/tls", dir);
    return promise_is_pending(&now) ? 0 : keep_identity(tls, site, to, now.leader, err);
}

static int copy_files(const char *stage, const char *dir, const char *site, struct err *err)
{
    static const char *const names[] = {"state/sites",        "state/tls/ca.pem",
                                        "state/used-token",   ENROL_NEXT_TOKEN_FILE,
                                        ENROL_COMPLETED_FILE, ENROL_GIVEN_FILE};
    static const char *const roles[] = {"agent", "worker", "ps", "export", "join"};
    char name[160];
    for (unsigned i = 0; i < ARRAY_LEN(names); i++)
        TRY(copy_file(stage, dir, names[i], err));
    TRY(copy_file(stage, dir, "state/tls/" IDENTITY_OWN_KEY, err));
    for (unsigned i = 0; i < 2 * ARRAY_LEN(roles); i++) {
        snprintf(name, sizeof name, "state/tls/%s-%.64s.%s", roles[i / 2], site,
                 i % 2 ? "key" : "pem");
        TRY(copy_file(stage, dir, name, err));
    }
    return 0;
}

static int load_spec(const char *dir, struct job *job, struct err *err)
{
    char path[PATH_BYTES + 16];
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    return job_load(job, path, NULL, 0, false, err);
}

static int take_spec(const char *stage, const char *dir, struct err *err)
{
    struct job *own = calloc(2, sizeof *own), *hub = own + 1;
    CHECK(own != NULL);
    int rc = load_spec(dir, own, err);
    if (rc == 0)
        rc = load_spec(stage, hub, err);
    if (rc == 0) {
        job_follow_takeover(own, &hub->spec);
        rc = job_store(own, dir, "spec.yaml", err);
    }
    job_fini(own);
    job_fini(hub);
    free(own);
    return rc;
}

static int install(const char *stage, const char *dir, const char *site, struct err *err)
{
    struct promise next;
    TRY(promise_read(stage, &next, err));
    if (!next.address[0])
        return err_set(err, ERR_CORRUPT,
                       "%s is incomplete; get a new token from the hub, and join with it", stage);
    TRY(join_leader_keep_identities(dir, site, dir, err));
    TRY(promise_write(dir, &(struct promise){.leader = next.leader}, err));
    TRY(copy_files(stage, dir, site, err));
    TRY(take_spec(stage, dir, err));
    TRY(routes_begin(dir, next.address, 0, err));
    TRY(promise_write(dir, &next, err));
    tree_remove(stage);
    return 0;
}

/* Enrols the site into the folder `stage`. The promise in the stage says that it is whole. */
static int fill_stage(const struct join_request *q, const char *stage, struct err *err)
{
    struct joining *j = calloc(1, sizeof *j);
    CHECK(j != NULL);
    *j = (struct joining){.q = q, .address = q->address, .site = q->site, .keeps_spec = true};
    snprintf(j->dir, sizeof j->dir, "%.*s", (int)sizeof j->dir - 1, stage);
    tree_remove(stage);
    int rc = routes_check(q->address, err);
    if (rc == 0)
        rc = joining_enrol(j, err);
    free(j);
    return rc;
}

/* Returns the token's leader, if it is a token of this run; else 0. */
static uint32_t leader_of_token(const char *token_file, const char *dir)
{
    struct enrol_token token;
    struct rundir run;
    struct err none = ERR_INIT;
    bool ours = token_file && enrol_look_at_token(token_file, &token, &none) == 0 &&
                rundir_look(&run, dir, &none) == 0 && strcmp(run.job, token.job) == 0;
    return ours ? token.leader : 0;
}

static int change(const struct join_request *q, const char *dir, uint32_t leader, struct err *err)
{
    char stage[PATH_BYTES], own[PATH_BYTES];
    struct promise now, staged;
    struct err none = ERR_INIT;
    snprintf(stage, sizeof stage, STAGE_DIR, dir);
    snprintf(own, sizeof own, "%s/state/tls/agent-%.64s.pem", dir, q->site);
    if (access(own, F_OK) < 0)
        return err_set(err, ERR_CONFLICT, "%s belongs to another site; choose another --dir", dir);
    TRY(promise_read(dir, &now, err));
    (void)promise_read(stage, &staged, &none);
    bool pending = promise_is_pending(&now);
    if (leader <= now.leader && !pending)
        return 0;
    if (leader >= now.leader && leader > staged.leader)
        TRY(fill_stage(q, stage, err));
    return install(stage, dir, q->site, err);
}

int join_leader_change(const struct join_request *q, const char *dir, bool *changed,
                       struct err *err)
{
    struct promise now;
    uint32_t leader = leader_of_token(q->token, dir);
    int lock = -1;
    *changed = false;
    TRY(promise_read(dir, &now, err));
    if (leader <= now.leader && !promise_is_pending(&now))
        return 0;
    TRY(lock_open(dir, "leader-lock", O_CLOEXEC, &lock, err));
    int rc = lock_within(lock, LOCK_MS) == LOCK_HELD
                 ? err_set(err, ERR_CONFLICT,
                           "another command changes %s over to a new hub; wait for its end", dir)
                 : change(q, dir, leader, err);
    close(lock);
    *changed = rc == 0;
    return rc;
}

bool join_leader_site_runs(const char *dir)
{
    struct holder me = holder_self();
    return lease_owner_lives(dir, &me, BEAT_MS);
}

int join_leader_adapt(struct join_request *q, const char *dir, struct promise *followed,
                      struct err *err)
{
    TRY(promise_read(dir, followed, err));
    if (!followed->leader || join_is_of_another_job(dir, q->token))
        return 0;
    if (q->job) { /* it has the sites from before, and the folder has this machine's paths */
        q->job = NULL;
        q->override_count = 0;
    }
    if (leader_of_token(q->token, dir) >= followed->leader)
        return 0;
    q->address = followed->address;
    q->has_old_token = true;
    return 0;
}

void join_leader_tell_seals(const char *job, const char *site)
{
    char pattern[PATH_BYTES];
    glob_t found = {0};
    snprintf(pattern, sizeof pattern, "%s/viaduct-%s-%s-seal-*", shm_dir(), job, site);
    if (glob(pattern, GLOB_NOSORT, NULL, &found) == 0)
        fprintf(stderr,
                "the state of site %s stays in memory for a while, for a restart or a takeover; "
                "to free it now, on each node: rm %s%s\n",
                site, SHELL_WORD(shm_dir()), strrchr(pattern, '/'));
    globfree(&found);
}
