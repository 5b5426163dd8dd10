#include "run/takeover/successor.h"

#include <errno.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "lib/base/rundir/routes.h"
#include "lib/base/security/token_text.h"
#include "lib/base/rundir/service.h"
#include "lib/base/files/trees.h"
#include "run/join/join_leader.h"
#include "run/join/joining.h"

enum { PAUSE_MS = 3000, ANSWER_MS = 3000, LAST_ANSWER_MS = 15000, PATH_BYTES = PATH_MAX + 32 };

struct successor {
    struct enrol_token given, in_use;
    uint32_t own_leader;       /* if `dir` belongs to a hub */
    struct identity *identity; /* from the authority of in_use.leader */
    struct key_facts key;
    char hosts[2 * ADDRESS_LIMIT], dir[PATH_MAX], file[PATH_BYTES];
    uint64_t due_ms;
    pid_t child;
    bool is_found;
    struct loop *loop; /* during a question */
    unsigned links;
};

static int use_identity(struct successor *s, const char *dir, struct err *err)
{
    char tls[PATH_BYTES];
    struct identity *identity = NULL;
    (void)snprintf(tls, sizeof tls, "%s/state/tls", dir);
    TRY(identity_load(tls, s->given.site, ROLE_JOIN, &identity, err));
    identity_free(s->identity);
    s->identity = identity;
    s->key = identity_facts(tls, s->given.site, ROLE_JOIN);
    return 0;
}

static int load_identity(struct successor *s, const char *token_file, struct err *err)
{
    char scratch[PATH_MAX];
    (void)snprintf(scratch, sizeof scratch, "%s/viaduct-token.XXXXXX", shm_dir());
    if (!mkdtemp(scratch))
        return err_errno(err, errno, "cannot create a folder in %s", shm_dir());
    int rc = enrol_read_token(token_file, scratch, &(struct enrol_token){0}, err);
    if (rc == 0)
        rc = use_identity(s, scratch, err);
    tree_remove(scratch);
    return rc;
}

struct successor *successor_open(const char *token_file, const char *address, const char *dir)
{
    struct enrol_token token;
    struct err err = ERR_INIT;
    if (enrol_look_at_token(token_file, &token, &err) < 0 || !token.reusable)
        return NULL;
    struct successor *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    struct takeover took;
    s->given = s->in_use = token;
    if (takeover_read(dir, &took, &err) < 0 || load_identity(s, token_file, &err) < 0) {
        (void)fprintf(stderr, "viaduct: warning: this machine cannot notice a takeover: %s\n",
                      err.text);
        free(s);
        return NULL;
    }
    s->own_leader = took.leader;
    address = address ? address : token.address;
    (void)snprintf(s->hosts, sizeof s->hosts, "%.*s", (int)strcspn(address, "/"), address);
    (void)snprintf(s->dir, sizeof s->dir, "%s", dir);
    (void)snprintf(s->file, sizeof s->file, SUCCESSOR_TOKEN_FILE, s->dir);
    return s;
}

void successor_close(struct successor *s)
{
    if (s)
        identity_free(s->identity);
    free(s);
}

/* ---- the new token ---- */
static bool has_later_token(const struct successor *s, const char *file, struct enrol_token *out)
{
    return enrol_look_at_token(file, out, &(struct err)ERR_INIT) == 0 &&
           out->leader > MAX(s->in_use.leader, s->own_leader) &&
           strcmp(out->job, s->given.job) == 0 && strcmp(out->site, s->given.site) == 0 &&
           strcmp(out->secret, s->given.secret) == 0;
}

/* Stores the token if it is later. A draft comes first, as an earlier takeover's hub may answer. */
static int store_if_later(struct successor *s, struct bytes text, struct err *err)
{
    char path[PATH_BYTES + 32];
    struct enrol_token token;
    unsigned draft = 0; /* the nodes of a site share the folder */
    random_bytes(&draft, sizeof draft);
    (void)snprintf(path, sizeof path, "%s/state", s->dir);
    TRY(rundir_make(s->dir, err));
    TRY(fs_mkdirs(&fs_real, path, err));
    (void)snprintf(path, sizeof path, "%s.%x", s->file, draft);
    TRY(fs_publish_secret(&fs_real, path, text.data, text.size, err));
    s->is_found = has_later_token(s, path, &token) && rename(path, s->file) == 0;
    unlink(path);
    return 0;
}

bool successor_adopt(struct successor *s, struct join_request *q)
{
    struct enrol_token token;
    if (!s || !has_later_token(s, s->file, &token))
        return false;
    (void)load_identity(s, s->file, &(struct err)ERR_INIT); /* the join reports a damaged token */
    s->in_use = token;
    s->is_found = false;
    q->token = s->file;
    q->address = s->in_use.address;
    return true;
}

bool successor_is_found(const struct successor *s)
{
    return s && s->is_found;
}

/* ---- the question ---- */
/* Asks the hub for a token, without sending the secret, which is the hub's second proof. The link
 * has checked the first: a site's key that the run's authority has certified, and not revoked. */
static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    const struct successor *s = arg;
    struct msg_enrol m = {{0}, {0}};
    (void)snprintf(m.site, sizeof m.site, "%s", s->given.site);
    service_token_proof(s->given.secret, s->key.id, m.secret);
    link_limit_payload(link, TOKEN_FILE_BYTES_MAX);
    if (peer->who.role != ROLE_AGENT || link_peer_node_key(link)[0] ||
        link_send(link, MSG_ENROL, 0, &m, NULL, 0, &(struct err)ERR_INIT) < 0)
        link_close(link);
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t size)
{
    struct successor *s = arg;
    struct err err = ERR_INIT;
    (void)msg;
    if (type == MSG_ENROLLED && !s->is_found &&
        store_if_later(s, (struct bytes){payload, size}, &err) < 0)
        (void)fprintf(stderr, "viaduct: warning: cannot store the new hub's token: %s\n", err.text);
    link_close(link);
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct successor *s = arg;
    if (why && why->code == ERR_DENIED && link_peer_key(link)[0])
        (void)fprintf(stderr, "viaduct: warning: ignored a hub that site %s has started: %s\n",
                      link_peer_site(link), why->text);
    if (--s->links == 0 || s->is_found)
        loop_stop(s->loop);
}

static void on_late(void *arg)
{
    loop_stop(((struct successor *)arg)->loop);
}

bool successor_find(struct successor *s, bool is_last)
{
    static const struct link_ops ops = {on_opened, on_message, on_closed};
    char address[ADDRESS_BYTES], routes[sizeof s->hosts + RUNDIR_SERVER_NAME_BYTES];
    struct access list = {0};
    struct err none = ERR_INIT;
    if (!s || (!is_last && clock_now_ms() < s->due_ms) || access_read(s->dir, &list, &none) < 0)
        return false;
    if (loop_new(&s->loop, &none) < 0) {
        access_free(&list);
        return false;
    }
    loop_set_access(s->loop, &list);
    (void)snprintf(routes, sizeof routes, "%s/" KEPT_TOKEN_NAME, s->hosts, s->in_use.leader,
                   s->given.job);
    const struct process_id who = {
        .role = ROLE_JOIN, .site = (uint8_t)s->given.index, .index = KEPT_TOKEN_INDEX};
    const struct msg_hello hello = hello_from(who, s->given.job);
    s->links = 0;
    for (unsigned i = 0; i < routes_ways(routes); i++) {
        struct link *link = NULL;
        routes_way(routes, i, address);
        s->links += net_dial(s->loop, address, s->identity, &hello, &ops, s, &link, &none) == 0;
    }
    timer_start(s->loop, is_last ? LAST_ANSWER_MS : ANSWER_MS, 0, on_late, s);
    if (s->links)
        loop_run(s->loop);
    loop_free(s->loop);
    s->due_ms = clock_now_ms() + PAUSE_MS;
    return s->is_found;
}

/* ---- a site that runs ---- */
static int change_over(struct successor *s, struct join_request q, struct err *err)
{
    struct promise followed;
    bool changed = false;
    TRY(promise_read(s->dir, &followed, err));
    if (!promise_is_pending(&followed) && followed.leader > s->in_use.leader) {
        TRY(use_identity(s, s->dir, err)); /* an earlier authority counts no longer */
        s->in_use.leader = followed.leader;
    }
    if (!successor_find(s, true) || !successor_adopt(s, &q))
        return 0;
    TRY(join_leader_change(&q, s->dir, &changed, err));
    if (changed)
        (void)fprintf(stderr, "site %s follows the hub at %s, which has taken the run over\n",
                      q.site, q.address);
    return 0;
}

/* Asks in a child: a lost machine may never answer, and the site's heartbeats must continue. */
void successor_tend(struct successor *s, const struct join_request *q, bool has_coordinator)
{
    struct process_end end;
    struct err err = ERR_INIT;
    if (!s)
        return;
    if (s->child || has_coordinator || !s->due_ms)
        s->due_ms = clock_now_ms() + PAUSE_MS;
    if (s->child && process_look(s->child, &end) != PROCESS_RUNS)
        s->child = 0;
    if (s->child || clock_now_ms() < s->due_ms)
        return;
    const pid_t parent = getpid(), child = fork();
    s->child = MAX(child, 0);
    if (child != 0)
        return;
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    _exit(getppid() == parent && change_over(s, *q, &err) < 0 ? err_print(q->verb, &err) : 0);
}

bool successor_is_child(const struct successor *s, pid_t pid)
{
    return s && s->child == pid;
}
