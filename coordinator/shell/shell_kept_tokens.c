/* After `viaduct takeover --token`, this hub gives a site's new token to each machine that has the
 * earlier one. The hub shows the certificate that its site had from that token's authority. */
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/security/token_text.h"
#include "lib/base/rundir/service.h"
#include "coordinator/shell/shell_enrol.h"

enum { PATH_BYTES = 800 };

struct kept_token {
    char run_dir[PATH_BYTES - 200];
    struct identity *identity;
    struct msg_hello hello;
    struct kept_token *next; /* for another earlier leader */
};

static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    (void)arg;
    link_limit_payload(link, 0);
    if (peer->who.role != ROLE_JOIN)
        link_close(link);
}

static bool knows_secret(const struct link *link, const struct msg_enrol *m, const char *secret)
{
    char proof[SHA256_HEX];
    uint8_t differs = 0;
    service_token_proof(secret, link_peer_key(link), proof);
    for (size_t i = 0; i < sizeof proof; i++)
        differs |= (uint8_t)(proof[i] ^ m->secret[i]);
    return !differs;
}

/* Sends the kept token to a machine that knows its secret. The new token has the same secret, until
 * `viaduct token` or a revocation ends both. */
static void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t size)
{
    const struct kept_token *k = arg;
    const char *site = link_peer_site(link);
    char path[PATH_BYTES];
    struct err ignored = ERR_INIT; /* the machine asks again */
    struct enrol_token token;
    void *text = NULL;
    (void)payload;
    (void)snprintf(path, sizeof path, "%s/state/tokens/%.64s.token", k->run_dir, site);
    if (type == MSG_ENROL && enrol_look_at_token(path, &token, &ignored) == 0 &&
        knows_secret(link, msg, token.secret) &&
        enrol_check_secret(k->run_dir, site, token.secret, &ignored) == 0 &&
        fs_read_file(&fs_real, path, TOKEN_FILE_BYTES_MAX, &text, &size, &ignored) == 0 &&
        strstr(text, token.secret)) /* `viaduct token` may have replaced the file meanwhile */
        (void)link_send(link, MSG_ENROLLED, 0, &(struct msg_enrolled){0},
                        &(struct bytes){text, size}, 1, &ignored);
    free(text);
    link_close(link);
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    (void)arg, (void)link, (void)why;
}

static int listen_for(struct shell *s, const char *run_dir, uint32_t leader,
                      struct door_place place, struct err *err)
{
    static const struct link_ops ops = {on_opened, on_message, on_closed};
    char tls[PATH_BYTES], name[RUNDIR_SERVER_NAME_BYTES];
    struct rundir first;
    struct listener *listener = NULL; /* the loop owns it */
    (void)snprintf(tls, sizeof tls, EARLIER_TLS_DIR, run_dir, leader);
    if (access(tls, F_OK) < 0)
        return 0;
    struct kept_token *k = calloc(1, sizeof *k);
    CHECK(k != NULL);
    k->next = s->kept_tokens;
    s->kept_tokens = k;
    (void)snprintf(k->run_dir, sizeof k->run_dir, "%s", run_dir);
    TRY(rundir_look(&first, run_dir, err));
    TRY(identity_load(tls, EARLIER_SITE, ROLE_AGENT, &k->identity, err));
    k->hello =
        hello_from((struct process_id){.role = ROLE_AGENT, .index = KEPT_TOKEN_INDEX}, first.job);
    (void)snprintf(name, sizeof name, KEPT_TOKEN_NAME, leader, first.job);
    place.name = name;
    return net_listen_at_door(s->loop, &place, k->identity, &k->hello, &ops, k, &listener, err);
}

void shell_kept_tokens_open(struct shell *s, const struct door_place *place)
{
    char run_dir[sizeof s->kept_tokens->run_dir];
    struct takeover took;
    (void)snprintf(run_dir, sizeof run_dir, "%s%s", s->run.path,
                   enrol_teacher_step(&s->job.spec) ? "/.." : "");
    if (s->kept_tokens || takeover_read(run_dir, &took, &(struct err)ERR_INIT) < 0)
        return;
    for (uint32_t leader = 0; leader < took.leader; leader++) {
        struct err err = ERR_INIT;
        if (listen_for(s, run_dir, leader, *place, &err) < 0)
            log_warn(&s->log, "the sites need their new tokens: %s", err.text);
    }
}

void shell_kept_tokens_free(struct shell *s)
{
    while (s->kept_tokens) {
        struct kept_token *k = s->kept_tokens;
        s->kept_tokens = k->next;
        identity_free(k->identity);
        free(k);
    }
}
