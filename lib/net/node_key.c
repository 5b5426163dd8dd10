/* The key of one node of a joined site. Its files lie beside the node's sockets. A link of its own,
 * with the key of the site's folder, gets and renews its certificates. */
#include <glob.h>
#include <libgen.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/rundir.h"
#include "lib/net/net.h"

#define ANSWER_MS 30000
#define RETRY_MS 200

struct node_key {
    struct node_key_setup is;
    char place[SOCKET_DIR_BYTES + 100];
    struct identity *folder; /* while `link` lives */
    struct link *link;
    bool ready, answered, cannot_store;
    uint64_t opened_ms, retry_ms;
    int64_t answered_s, again_s;
    struct err why;
};

int node_key_open(const struct node_key_setup *setup, struct node_key **out, struct err *err)
{
    struct node_key *k = calloc(1, sizeof *k);
    if (!k)
        return err_set(err, ERR_NO_MEMORY, "no memory for the key of this node");
    k->is = *setup;
    *out = k;
    return 0;
}

void node_key_close(struct node_key *k)
{
    if (k)
        identity_free(k->folder);
    free(k);
}

void node_key_remove(const struct node_key *k)
{
    char pattern[PATH_MAX];
    glob_t found = {0};
    if (!*node_key_place(k))
        return;
    snprintf(pattern, sizeof pattern, "%s*", k->place);
    if (glob(pattern, GLOB_NOSORT, NULL, &found) == 0)
        for (size_t i = 0; i < found.gl_pathc; i++)
            unlink(found.gl_pathv[i]);
    globfree(&found);
    rmdir(dirname(pattern)); /* node_key_ask may have made it again */
}

bool node_key_is_ready(const struct node_key *k)
{
    return !k || k->ready;
}

bool node_key_cannot_store(const struct node_key *k)
{
    return k && k->cannot_store;
}

void node_key_outdate(struct node_key *k)
{
    if (k)
        k->ready = false;
}

const char *node_key_place(const struct node_key *k)
{
    return k ? k->place : "";
}

int node_key_load(const char *place, const char *run_dir, const char *site, enum role role,
                  struct identity **out, struct err *err)
{
    return place && *place ? identity_load(place, site, role, out, err)
                           : identity_load_run(run_dir, site, role, out, err);
}

/* ---- the question ---- */
static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct node_key *k = arg;
    struct pem request;
    k->opened_ms = loop_now_ms(k->is.loop);
    if (peer->who.role != ROLE_COORDINATOR)
        err_set(&k->why, ERR_TEMPORARY, "another process answers at the coordinator's address");
    else if (identity_request(k->place, &request, &k->why) == 0 &&
             link_send(link, MSG_RENEW, 0, &(struct msg_renew){0},
                       &(struct bytes){request.text, request.size}, 1, &k->why) == 0)
        return;
    link_close(link);
}

static int install(const struct node_key *k, struct bytes pems, struct err *err)
{
    char path[PATH_MAX];
    void *authority = NULL;
    size_t size = 0;
    snprintf(path, sizeof path, "%s/state/tls/ca.pem", k->is.dir);
    TRY(fs_read_file(&fs_real, path, sizeof(struct pem), &authority, &size, err));
    snprintf(path, sizeof path, "%sca.pem", k->place);
    int rc = fs_publish_secret(&fs_real, path, authority, size, err);
    free(authority);
    return rc < 0 ? rc : identity_install(k->place, k->is.site, pems, err);
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t size)
{
    struct node_key *k = arg;
    if (type == MSG_FAILED) {
        err_set(&k->why, ERR_FAILED, "%s", ((const struct msg_failed *)msg)->text);
    } else if (type != MSG_RENEWED) {
        return;
    } else if (install(k, (struct bytes){payload, size}, &k->why) == 0) {
        k->ready = k->answered = true;
        k->answered_s = time(NULL);
        k->again_s = MAX(((const struct msg_renewed *)msg)->again_ms / 1000, 1U);
    }
    link_close(link);
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct node_key *k = arg;
    k->link = NULL;
    k->retry_ms = k->answered ? 0 : loop_now_ms(k->is.loop) + RETRY_MS;
    if (k->why.code == ERR_IO)
        err_wrap(&k->why, "this node cannot store its key");
    else if (k->why.code) /* not a refusal, also if a file was denied */
        k->why.code = ERR_FAILED;
    k->cannot_store = k->why.code == ERR_IO;
    if (!k->answered)
        k->is.failed(k->is.arg, link, k->why.code ? &k->why : why);
}

/* Whether to ask for a certificate now. It goes by the wall clock, which jumps when the machine
 * wakes up. A cleaner of /tmp may take the key. */
bool node_key_is_due(struct node_key *k)
{
    char path[PATH_MAX];
    if (!k)
        return false;
    uint64_t now_ms = loop_now_ms(k->is.loop);
    if (k->link && k->opened_ms && now_ms - k->opened_ms > ANSWER_MS) {
        k->opened_ms = 0;
        err_set(&k->why, ERR_TEMPORARY, "the coordinator sends no certificate for this node");
        link_close(k->link);
    }
    if (k->link || now_ms < k->retry_ms)
        return false;
    snprintf(path, sizeof path, "%s" IDENTITY_OWN_KEY, k->place);
    return !k->ready || llabs(time(NULL) - k->answered_s) >= k->again_s || access(path, F_OK) < 0;
}

/* Names the place after the folder's key, so that a revoked one's successor admits new keys. */
static void choose_place(struct node_key *k, const struct rundir *run)
{
    char tls[PATH_MAX];
    snprintf(tls, sizeof tls, "%s/state/tls", run->path);
    const struct key_facts folder = identity_facts(tls, k->is.site, ROLE_AGENT);
    snprintf(k->place, sizeof k->place, "%s/key-%s.%u%c", run->sockets, folder.id, k->is.node,
             IDENTITY_PREFIX_END);
}

/* Dials the coordinator for a certificate. It reads the folder each time: a takeover changes the
 * authority and the site's number. */
int node_key_ask(struct node_key *k, const char *address, struct err *err)
{
    static const struct link_ops ops = {on_opened, on_message, on_closed};
    char stored[ADDRESS_BYTES];
    struct rundir run;
    k->retry_ms = loop_now_ms(k->is.loop) + RETRY_MS;
    k->opened_ms = 0;
    k->answered = false;
    k->why = (struct err)ERR_INIT;
    identity_free(k->folder);
    k->folder = NULL;
    TRY(rundir_open(&run, k->is.dir, err));
    if (!address)
        TRY(rundir_coordinator(&run, "tls", stored, err));
    TRY(identity_load_run(run.path, k->is.site, ROLE_AGENT, &k->folder, err));
    if (!k->place[0])
        choose_place(k, &run);
    const struct process_id who = {ROLE_AGENT, (uint8_t)rundir_site(&run, k->is.site),
                                   (uint16_t)k->is.node, 0};
    struct msg_hello hello = hello_from(who, run.job);
    hello.features |= FEATURE_ACCESS | FEATURE_NODE_KEY;
    return net_dial(k->is.loop, address ? address : stored, k->folder, &hello, &ops, k, &k->link,
                    err);
}
