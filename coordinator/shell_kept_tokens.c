/* After `viaduct takeover --token`, this hub gives a site's new token to each machine that has the
 * earlier one. Both ends show the certificate of the earlier token. */
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/security/token_text.h"
#include "base/service.h"
#include "coordinator/shell_enrol.h"

enum { PATH_BYTES = 800 };

struct kept_token {
    char run_dir[PATH_BYTES - 200];
    const char *site;
    struct identity *identity;
    struct key_facts key;
    struct msg_hello hello;
};

static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    const struct kept_token *k = arg;
    link_limit_payload(link, 0);
    if (peer->who.role != ROLE_JOIN || strcmp(link_peer_key(link), k->key.id) != 0)
        link_close(link);
}

/* The new token has the same secret, until `viaduct token` or a revocation ends both. */
static void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t size)
{
    const struct kept_token *k = arg;
    char path[PATH_BYTES];
    struct err ignored = ERR_INIT; /* the machine asks again */
    void *token = NULL;
    (void)payload;
    (void)snprintf(path, sizeof path, "%s/state/tokens/%.64s.token", k->run_dir, k->site);
    const char *secret = type == MSG_ENROL ? ((const struct msg_enrol *)msg)->secret : "";
    if (enrol_check_secret(k->run_dir, k->site, secret, &ignored) == 0 &&
        fs_read_file(&fs_real, path, TOKEN_FILE_BYTES_MAX, &token, &size, &ignored) == 0 &&
        strstr(token, secret)) /* `viaduct token` replaces the file first */
        (void)link_send(link, MSG_ENROLLED, 0, &(struct msg_enrolled){0},
                        &(struct bytes){token, size}, 1, &ignored);
    free(token);
    link_close(link);
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    (void)arg, (void)link, (void)why;
}

static int listen_for(struct shell *s, struct kept_token *k, struct door_place place,
                      struct err *err)
{
    static const struct link_ops ops = {on_opened, on_message, on_closed};
    char tls[PATH_BYTES], name[RUNDIR_SERVER_NAME_BYTES];
    struct rundir first;
    struct listener *listener = NULL; /* the loop owns it */
    (void)snprintf(tls, sizeof tls, KEPT_TOKEN_DIR "/state/tls", k->run_dir, k->site);
    if (access(tls, F_OK) < 0)
        return 0;
    TRY(rundir_look(&first, k->run_dir, err));
    TRY(identity_load(tls, k->site, ROLE_JOIN, &k->identity, err));
    k->key = identity_facts(tls, k->site, ROLE_JOIN);
    k->hello =
        hello_from((struct process_id){.role = ROLE_JOIN, .index = KEPT_TOKEN_INDEX}, first.job);
    (void)snprintf(name, sizeof name, KEPT_TOKEN_NAME, k->key.id);
    place.name = name;
    return net_listen_at_door(s->loop, &place, k->identity, &k->hello, &ops, k, &listener, err);
}

void shell_kept_tokens_open(struct shell *s, const struct door_place *place)
{
    const struct job_spec *spec = &s->job.spec;
    if (s->kept_tokens)
        return;
    s->kept_tokens = calloc(SITES_MAX, sizeof *s->kept_tokens);
    CHECK(s->kept_tokens != NULL);
    for (unsigned i = 0; i < spec->site_count; i++) {
        struct kept_token *k = &s->kept_tokens[i];
        struct err err = ERR_INIT;
        k->site = spec->sites[i].name;
        (void)snprintf(k->run_dir, sizeof k->run_dir, "%s%s", s->run.path,
                       enrol_teacher_step(spec) ? "/.." : "");
        if (listen_for(s, k, *place, &err) < 0)
            log_warn(&s->log, "site %s needs its new token: %s", k->site, err.text);
    }
}

void shell_kept_tokens_free(struct shell *s)
{
    for (unsigned i = 0; s->kept_tokens && i < SITES_MAX; i++)
        identity_free(s->kept_tokens[i].identity);
    free(s->kept_tokens);
}
