/* A person's side of `viaduct login`, and of the commands for a run on another machine. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/routes.h"
#include "coordinator/coordinator.h"
#include "run/run.h"

#define LOGIN_FILE "%s/state/login"
#define LOGIN_WORD "viaduct-login-1"
#define ANSWER_MS 30000
#define RESTART_MS 3000 /* a coordinator that is started again answers soon */
#define REDIAL_MS 200

struct call {
    struct enrol_token login; /* the secret only while it logs in */
    char tls[PATH_MAX + 16];
    const struct msg_command *command; /* NULL: it logs in */
    struct bytes payload;
    remote_output output;
    void *arg;
    struct pem request;
    struct identity *identity;
    struct loop *loop;
    unsigned dials;
    uint64_t began_ms;
    bool opened, accepted, done;
    struct err err;
};

static void finish(struct call *c, const struct err *why)
{
    if (!c->done)
        c->err = *why;
    c->done = true;
    loop_stop(c->loop);
}

static void on_late(void *arg)
{
    struct call *c = arg;
    if (!c->accepted)
        finish(c, &(struct err){ERR_TEMPORARY, "the coordinator does not answer"});
    else if (c->command && c->command->action == ACTION_STOP)
        finish(c, &(struct err){ERR_TEMPORARY,
                                "the run is still saving a checkpoint before it stops"});
}

static int send_requests(struct call *c, struct link *link, struct err *err)
{
    const struct bytes request = {c->request.text, c->request.size};
    if (link_peer(link)->who.role != ROLE_COORDINATOR)
        return err_set(err, ERR_DENIED, "another process answers at the coordinator's address");
    if (!c->command) {
        struct msg_enrol m;
        snprintf(m.site, sizeof m.site, "%s", c->login.site);
        snprintf(m.secret, sizeof m.secret, "%s", c->login.secret);
        return link_send(link, MSG_ENROL, 0, &m, &request, 1, err);
    }
    const struct msg_renew m = {(uint64_t)identity_facts(c->tls, c->login.site, ROLE_CLI).until_s};
    TRY(link_send(link, MSG_RENEW, 0, &m, &request, 1, err));
    return link_send(link, MSG_COMMAND, 0, c->command, &c->payload, c->payload.size > 0, err);
}

static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct call *c = arg;
    struct err err = ERR_INIT;
    (void)peer;
    /* The second connection only finds out whether a revocation has ended the first. */
    if (c->opened) {
        finish(c, &c->err);
        return;
    }
    c->opened = true;
    timer_start(c->loop, ANSWER_MS, 0, on_late, c);
    if (send_requests(c, link, &err) < 0)
        finish(c, &err);
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *m,
                       const uint8_t *payload, size_t size)
{
    struct call *c = arg;
    struct err err = ERR_INIT;
    (void)link;
    if (c->done)
        return;
    if (type == MSG_FAILED) {
        struct msg_failed *failed = m;
        err_set(&err, MIN(failed->code, ERR_FAILED), "%s", text_plain(failed->text));
        finish(c, &err);
    } else if (type == MSG_RENEWED && size &&
               identity_install(c->tls, c->login.site, (struct bytes){payload, size}, &err) < 0) {
        if (c->command)
            fprintf(stderr, "viaduct: warning: cannot renew the certificate: %s\n", err.text);
        else
            finish(c, &err);
    } else if (type == MSG_OUTPUT) {
        bool last = ((const struct msg_output *)m)->last;
        c->accepted = true;
        if (!c->output(c->arg, (const char *)payload, size, last) || last)
            finish(c, &err);
    }
}

static void dial(void *arg);

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct call *c = arg;
    struct err err = ERR_INIT;
    bool is_refused = why->code == ERR_DENIED && link_peer(link)->who.role == ROLE_COORDINATOR;
    if (c->done)
        return;
    if (is_refused) {
        err_set(&err, ERR_DENIED, "%s", link_cause(link));
    } else if (c->err.code) {
        err = c->err;
    } else if (c->opened) {
        err_set(&c->err, ERR_TEMPORARY, "lost the connection to the coordinator: %s",
                link_cause(link));
    } else if (++c->dials < routes_count(c->login.address)) {
        /* the next address */
    } else if (why->code != ERR_TEMPORARY) {
        err_set(&err, why->code, "%s: %s A takeover and a recovery run need a new login",
                c->login.address, link_cause(link));
    } else if (loop_now_ms(c->loop) - c->began_ms > RESTART_MS) {
        err_set(&err, ERR_TEMPORARY, "no coordinator answers at %s (%s); the run may have ended",
                c->login.address, link_cause(link));
    }
    if (err.code)
        finish(c, &err);
    else
        timer_start(c->loop, REDIAL_MS, 0, dial, c);
}

static void dial(void *arg)
{
    static const struct link_ops ops = {on_opened, on_message, on_closed};
    struct call *c = arg;
    char address[ADDRESS_BYTES];
    struct err err = ERR_INIT;
    struct link *link = NULL;
    struct msg_hello hello =
        hello_from((struct process_id){.role = c->command ? ROLE_CLI : ROLE_JOIN}, c->login.job);
    hello.features = FEATURE_ACCESS;
    routes_pick(c->login.address, c->dials, address);
    if (net_dial(c->loop, address, c->identity, &hello, &ops, c, &link, &err) < 0)
        finish(c, &err);
}

static int call(struct call *c, const char *dir, struct err *err)
{
    snprintf(c->tls, sizeof c->tls, "%s/state/tls", dir);
    TRY(routes_check(c->login.address, err));
    TRY(identity_load(c->tls, c->login.site, c->command ? ROLE_CLI : ROLE_JOIN, &c->identity, err));
    if (identity_request(c->tls, &c->request, &c->err) == 0 && loop_new(&c->loop, &c->err) == 0) {
        c->began_ms = loop_now_ms(c->loop);
        timer_start(c->loop, 0, 0, dial, c);
        loop_run(c->loop);
        loop_free(c->loop);
    }
    identity_free(c->identity);
    *err = c->err;
    return err->code;
}

bool remote_is_login(const char *dir)
{
    char path[PATH_MAX + 16];
    snprintf(path, sizeof path, LOGIN_FILE, dir);
    return access(path, F_OK) == 0;
}

int remote_command(const char *dir, const struct msg_command *m, remote_output output, void *arg,
                   struct err *err)
{
    return remote_command_with(dir, m, NULL, 0, output, arg, err);
}

int remote_command_with(const char *dir, const struct msg_command *m, const void *payload,
                        size_t payload_bytes, remote_output output, void *arg, struct err *err)
{
    char path[PATH_MAX + 16];
    struct call c = {
        .command = m, .payload = {payload, payload_bytes}, .output = output, .arg = arg};
    void *bytes = NULL;
    size_t size = 0;
    int used = 0;
    snprintf(path, sizeof path, LOGIN_FILE, dir);
    TRY(fs_read_file(&fs_real, path, sizeof c.login, &bytes, &size, err));
    bool whole = sscanf(bytes, LOGIN_WORD " %39s %63s %n", c.login.job, c.login.site, &used) == 2;
    const char *address = (const char *)bytes + used;
    snprintf(c.login.address, sizeof c.login.address, "%.*s", (int)strcspn(address, "\n"), address);
    free(bytes);
    return whole ? call(&c, dir, err)
                 : err_set(err, ERR_CORRUPT, "%s is damaged; log in with a new token", path);
}

int remote_login(const char *token, const char *dir, const char *address, remote_output output,
                 void *arg, struct err *err)
{
    char path[PATH_MAX + 16], text[2 * sizeof(struct enrol_token)];
    struct call c = {.output = output, .arg = arg};
    TRY(enrol_look_at_token(token, &c.login, err));
    if (!access_person(c.login.site))
        return err_set(err, ERR_USAGE, "%s is the token of a site; use it with `viaduct join`",
                       token);
    snprintf(path, sizeof path, "%s/state/job", dir);
    if (remote_is_login(dir) || access(path, F_OK) == 0)
        return err_set(err, ERR_CONFLICT, "%s already has a login or a run; choose another --dir",
                       dir);
    TRY(enrol_read_token(token, dir, &c.login, err));
    if (address) { /* a gateway finds the coordinator by the /NAME after it */
        snprintf(text, sizeof text, "%.*s%s", (int)strcspn(address, "/"), address,
                 c.login.address + strcspn(c.login.address, "/"));
        snprintf(c.login.address, sizeof c.login.address, "%.*s", ADDRESS_LIMIT - 1, text);
    }
    TRY(call(&c, dir, err));
    snprintf(path, sizeof path, LOGIN_FILE, dir);
    snprintf(text, sizeof text, LOGIN_WORD " %s %s\n%s\n", c.login.job, c.login.site,
             c.login.address);
    return fs_publish_secret(&fs_real, path, text, strlen(text), err);
}
