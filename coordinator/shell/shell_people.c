/* Links of people on other machines. Such a link logs in, or renews and then carries one command.
 * It never reaches the code for the run's processes. */
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/security/audit.h"
#include "lib/base/files/fsprobe.h"
#include "lib/base/rundir/heard.h"
#include "lib/base/rundir/service.h"
#include "lib/base/rundir/versions.h"
#include "coordinator/shell/shell.h"
#include "coordinator/shell/shell_output.h"
#include "jobs/launch/launch.h"

#define LINKS_PER_PERSON 8 /* so that a viewer cannot take the place of an owner */
#define PUMP_MS 50
#define STATUS_BYTES (8192 + STORES_JSON_BYTES + TIME_SPLIT_BYTES)
#define PIECE_BYTES 65536
#define PIPE_BYTES (1 << 20)

struct caller {
    struct caller *next;
    struct shell *s;
    struct link *link;
    enum { CALLER_NEW, CALLER_RENEWED, CALLER_SERVED } state;
    bool awaits_end; /* of the run */
    /* `viaduct logs`, whose output it gets */
    struct process_watch *reader;
    int reader_code, output_fd;
    struct timer *pump;
    bool applies;               /* the process is `viaduct apply` instead */
    bool cleans;                /* or `viaduct clean` */
    struct bytes words;         /* the payload of its command, while that is handled */
    bool is_finishing, has_all; /* the reader was told of the run's end; its lines are sent */
};

static void send_output(struct caller *c, const void *text, size_t size, bool last)
{
    struct err err = ERR_INIT;
    if (link_send(c->link, MSG_OUTPUT, 0, &(struct msg_output){last}, &(struct bytes){text, size},
                  1, &err) < 0 ||
        last)
        link_close(c->link);
}

static void deny(struct caller *c, const struct err *why)
{
    shell_deny(c->s, c->link, why);
    link_close(c->link);
}

/* ---- logs: another process reads them, at the pace of the link ---- */
static void forget(struct caller *c)
{
    struct caller **at = &c->s->access.callers;
    while (*at != c)
        at = &(*at)->next;
    *at = c->next;
    if (c->pump)
        close(c->output_fd);
    timer_stop(c->pump);
    free(c);
}

static void on_pump(void *arg)
{
    struct caller *c = arg;
    char piece[PIECE_BYTES];
    ssize_t n = -1;
    for (unsigned i = 0;
         i < PIPE_BYTES / PIECE_BYTES && c->link && link_queued(c->link) < PIPE_BYTES; i++) {
        n = read(c->output_fd, piece, sizeof piece);
        if (n <= 0)
            break;
        send_output(c, piece, (size_t)n, false);
    }
    /* A link that closes has only seconds for its queue. */
    if (n != 0 || c->reader || link_under_way(c->link))
        return;
    if (c->is_finishing)
        c->has_all = true;
    else if (c->reader_code == 0)
        send_output(c, "", 0, true);
    else if (c->cleans)
        deny(c, &(struct err){c->reader_code == err_exit_code(ERR_CONFLICT)  ? ERR_CONFLICT
                              : c->reader_code == err_exit_code(ERR_CORRUPT) ? ERR_CORRUPT
                                                                             : ERR_FAILED,
                              "the command has failed on the run's host"});
    else if (c->applies)
        deny(c, &(struct err){ERR_USAGE, "the run's host has refused the change"});
    else if (c->reader_code == err_exit_code(ERR_NOT_FOUND))
        deny(c, &(struct err){ERR_NOT_FOUND, "choose another name for --who"});
    else
        deny(c, &(struct err){c->reader_code == err_exit_code(ERR_USAGE) ? ERR_USAGE : ERR_FAILED,
                              "the run's host could not read the logs"});
}

static void on_reader_ended(void *arg, pid_t pid, int code, int signo)
{
    struct caller *c = arg;
    (void)pid, (void)signo;
    c->reader = NULL;
    c->reader_code = code;
    if (!c->link)
        forget(c);
}

static int start_reader(struct caller *c, const char *const *argv, struct err *err)
{
    char output[40];
    int fds[2];
    pid_t pid = 0;
    if (pipe2(fds, O_CLOEXEC | O_NONBLOCK) < 0)
        return err_errno(err, errno, "cannot create a pipe");
    (void)fcntl(fds[0], F_SETPIPE_SZ, PIPE_BYTES);               /* or it is slower */
    snprintf(output, sizeof output, "/proc/self/fd/%d", fds[1]); /* opened anew, so it blocks */
    int rc = launch_local(
        &(struct launch){.argv = argv, .output_path = output, .keep_fd = -1, .dies_with_us = true},
        &pid, err);
    close(fds[1]);
    c->output_fd = fds[0];
    c->pump = timer_start(c->s->loop, PUMP_MS, PUMP_MS, on_pump, c);
    return rc < 0 ? rc : process_watch(c->s->loop, pid, on_reader_ended, c, &c->reader, err);
}

static int start_logs(struct caller *c, const struct msg_command *m, struct err *err)
{
    const char *argv[10] = {"logs",     c->s->run.path, "--json",
                            "--remote", "--level",      m->level[0] ? m->level : "debug"};
    unsigned n = 6;
    if (m->name[0] == '-' || m->level[0] == '-')
        return err_set(err, ERR_USAGE, "--who and --level need a value");
    if (m->follow)
        argv[n++] = "--follow";
    if (m->name[0]) {
        argv[n++] = "--who";
        argv[n] = m->name;
    }
    c->awaits_end = m->follow;
    return start_reader(c, argv, err);
}

/* ---- apply: that command checks and proposes the change, and the person asks how it goes ---- */
static int apply(struct caller *c, const struct msg_command *m, const char *who, FILE *out,
                 struct err *err)
{
    const char *argv[APPLY_WORDS_MAX + 8] = {"apply", c->s->run.path, "--by", who};
    const char *at = c->words.data, *end = at ? at + c->words.size : NULL;
    const uint32_t number = (uint32_t)strtoul(m->name, NULL, 10);
    unsigned n = 4;
    if (strcmp(m->level, APPLY_WITHDRAW) == 0)
        versions_withdraw(c->s->run.path, number);
    if (m->level[0]) {
        versions_describe(c->s->run.path, number, out);
        return 0;
    }
    if (m->follow)
        argv[n++] = "--force";
    for (; at != end; at += strlen(at) + 1) {
        if (end[-1] || *at == '-' || n + 1 == ARRAY_LEN(argv))
            return err_set(err, ERR_USAGE, "apply takes a spec and up to %d overrides",
                           APPLY_WORDS_MAX);
        argv[n++] = at;
    }
    c->applies = true;
    return start_reader(c, argv, err);
}

/* Starts `viaduct clean` for a person. The name is the value of --remove, or empty. */
static int start_clean(struct caller *c, const struct msg_command *m, const char *who,
                       struct err *err)
{
    const char *argv[8] = {"clean", c->s->run.path, "--by", who};
    unsigned n = 4;
    if (m->name[0] == '-')
        return err_set(err, ERR_USAGE, "--remove needs a value");
    if (m->json)
        argv[n++] = "--json";
    if (m->name[0]) {
        argv[n++] = "--remove";
        argv[n] = m->name;
    }
    c->cleans = true;
    return start_reader(c, argv, err);
}

/* ---- commands ---- */
static int drain(struct shell *s, const struct msg_command *m, const char *who, FILE *out,
                 struct err *err)
{
    unsigned site = shell_site(s, m->name);
    bool gives_up = m->action == ACTION_GIVE_UP;
    if (site >= s->job.spec.site_count)
        return err_set(err, ERR_NOT_FOUND, "the run has no site named '%s'", m->name);
    if (!shell_visits(s, site))
        return err_set(err, ERR_USAGE,
                       "site '%s' is not `via: join`; this command is only for sites that join",
                       m->name);
    if (gives_up && !s->config.placement.hub)
        return err_set(err, ERR_USAGE, "--give-up is for runs with a hub, so leave it out");
    const bool is_away = !shell_site_up(s, site).ranks;
    shell_drain(s, &(struct msg_drain){(uint8_t)site, gives_up}, who);
    if (is_away)
        drain_print_away(s->run.path, m->name, gives_up, out);
    else
        fprintf(out, "site %s leaves the run\n", m->name);
    return 0;
}

void shell_people_leave_status(const struct shell *s, bool running)
{
    char status[STATUS_BYTES];
    if (!fs_is_networked(s->run.path))
        return;
    if (!running) {
        heard_remove(s->run.path);
        return;
    }
    status[MIN(shell_status(s, false, status, sizeof status), sizeof status - 1)] = '\0';
    heard_write(s->run.path,
                &(struct heard){.at_s = time(NULL), .connected = true, .json = status});
}

static int execute(struct caller *c, const struct msg_command *m, const char *who, FILE *out,
                   struct err *err)
{
    struct shell *s = c->s;
    char status[STATUS_BYTES];
    switch (m->action) {
    case ACTION_STATUS:
        (void)fwrite(status, 1, shell_status(s, false, status, sizeof status), out);
        return 0;
    case ACTION_LOGS: return start_logs(c, m, err);
    case ACTION_CLEAN: return start_clean(c, m, who, err);
    case ACTION_APPLY: return apply(c, m, who, out, err);
    case ACTION_STOP:
        if (s->stop_asked) /* by a signal, perhaps */
            TRY(service_set_held(s->run.path, true, err));
        c->awaits_end = true;
        shell_stop_by(s, who);
        return 0;
    case ACTION_DRAIN:
    case ACTION_GIVE_UP: return drain(s, m, who, out, err);
    case ACTION_LIST: authority_print(loop_access(s->loop), m->json, out); return 0;
    case ACTION_REVOKE: return authority_revoke(&s->run, &s->job.spec, m, who, out, err);
    default: return err_set(err, ERR_USAGE, "the metrics are at coordinator.metrics");
    }
}

static int command(struct caller *c, const struct msg_command *m, struct err *err)
{
    struct shell *s = c->s;
    char who[ACCESS_BY_BYTES], *text = NULL;
    size_t size = 0;
    const char *name = link_peer_site(c->link), *action = access_action_text(m->action);
    enum access_role role = access_role_of(loop_access(s->loop), name);
    snprintf(who, sizeof who, "%s (%s, key %.8s)", access_person(name), access_role_word(role),
             link_peer_key(c->link));
    if (!access_allows(role, m->action)) {
        audit_note(s->run.path, &s->log,
                   &(struct audit_entry){
                       .action = AUDIT_REFUSED, .who = who, .text = action, .once = true});
        return err_set(err, ERR_DENIED, "%s may not %s; ask an owner of the run", who, action);
    }
    if (s->ending && m->action != ACTION_STATUS && m->action != ACTION_STOP)
        return err_set(err, ERR_CONFLICT, "the run is ending");
    FILE *out = open_memstream(&text, &size);
    CHECK(out != NULL);
    int rc = execute(c, m, who, out, err);
    CHECK(fclose(out) == 0);
    if (rc == 0)
        send_output(c, text, size, !c->awaits_end && !c->pump);
    free(text);
    if (m->action == ACTION_REVOKE) /* after the answer: people may revoke their own key */
        shell_access_look(s);
    return rc;
}

static int log_in(struct caller *c, const struct msg_enrol *m, struct bytes request,
                  struct err *err)
{
    struct shell *s = c->s;
    struct pem pems;
    struct key_facts key;
    char text[100];
    if (strcmp(m->site, link_peer_site(c->link)) != 0)
        return err_set(err, ERR_DENIED, "the token belongs to another user");
    TRY(shell_sign_for_token(s, m, request, &pems, &key, err));
    TRY(enrol_spend(s->run.path, m->site, m->secret, err));
    snprintf(text, sizeof text, "logged in as %s, with key %s",
             access_role_word(access_role_of(loop_access(s->loop), m->site)), key.id);
    shell_event(s, "logged in", access_person(m->site), core_round(s->core), "%s", text);
    audit_note(s->run.path, &s->log,
               &(struct audit_entry){
                   .action = AUDIT_GRANTED, .who = access_person(m->site), .text = text});
    TRY(link_send(c->link, MSG_RENEWED, 0, &(struct msg_renewed){0},
                  &(struct bytes){pems.text, pems.size}, 1, err));
    send_output(c, text, strlen(text), true);
    return 0;
}

/* ---- links ---- */
static void on_message(void *arg, struct link *link, enum msg_type type, void *m,
                       const uint8_t *payload, size_t size)
{
    struct caller *c = arg;
    struct err err = ERR_INIT;
    bool has_key = link_peer(link)->who.role == ROLE_CLI, is_new = c->state == CALLER_NEW,
         is_renewed = c->state == CALLER_RENEWED;
    int rc = 0;
    c->state = CALLER_SERVED;
    c->words = (struct bytes){payload, size};
    if (type == MSG_ENROL && !has_key && is_new)
        rc = log_in(c, m, (struct bytes){payload, size}, &err);
    else if (type == MSG_COMMAND && is_renewed)
        rc = command(c, m, &err);
    else if (type != MSG_RENEW || !has_key || !is_new)
        rc = err_set(&err, ERR_DENIED, "%s may not send %s now", link_peer_site(link),
                     msg_type_name(type));
    else if (shell_renew(c->s, link, m, (struct bytes){payload, size}))
        c->state = CALLER_RENEWED;
    c->words = (struct bytes){0};
    if (rc < 0)
        deny(c, &err);
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct caller *c = arg;
    (void)link, (void)why;
    c->link = NULL;
    if (c->reader)
        process_signal(c->reader, SIGKILL);
    else
        forget(c);
}

void shell_people_take(struct shell *s, struct link *link)
{
    static const struct link_ops ops = {NULL, on_message, on_closed};
    unsigned links = 0;
    for (const struct caller *c = s->access.callers; c; c = c->next)
        links += c->link && link_peer(c->link)->who.role == link_peer(link)->who.role &&
                 strcmp(link_peer_site(c->link), link_peer_site(link)) == 0;
    struct caller *c = malloc(sizeof *c);
    CHECK(c != NULL);
    *c = (struct caller){.next = s->access.callers, .s = s, .link = link};
    s->access.callers = c;
    const enum access_role role = access_role_of(loop_access(s->loop), link_peer_site(link));
    link_limit_payload(
        link, access_allows(role, ACTION_APPLY) ? APPLY_WORDS_BYTES : IDENTITY_REQUEST_MAX);
    link_set_arg(link, &ops, c);
    if (links >= LINKS_PER_PERSON)
        deny(c, &(struct err){ERR_TEMPORARY, "this user has too many commands open; end one"});
}

bool shell_people_finish_logs(struct shell *s)
{
    bool lacks_lines = false;
    for (struct caller *c = s->access.callers; c; c = c->next) {
        if (!c->link || !c->pump || !c->awaits_end)
            continue;
        if (c->reader && !c->is_finishing)
            process_signal(c->reader, SIGUSR1);
        c->is_finishing = true;
        lacks_lines |= !c->has_all;
    }
    return lacks_lines;
}

void shell_people_end(struct shell *s, const char *status)
{
    for (struct caller *c = s->access.callers, *next = NULL; c; c = next) {
        next = c->next;
        if (c->link && c->awaits_end && status)
            send_output(c, status, strlen(status), true);
        forget(c);
    }
}
