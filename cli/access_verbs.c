/* Who may do what: `grant`, `login`, `access` and `revoke`. */
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/text/console.h"
#include "lib/base/security/audit.h"
#include "lib/base/base.h"
#include "cli/cli.h"
#include "coordinator/coordinator.h"

#define ANSWER_MS 2000

/* ---- a run on another machine ---- */
static bool keep_last(void *arg, const char *text, size_t size, bool last)
{
    char **kept = arg;
    if (last) {
        *kept = strndup(text, size);
        CHECK(*kept != NULL);
    }
    return true;
}

bool cli_is_remote(const struct args *a)
{
    return a->positional_count == 1 && remote_is_login(a->positional[0]);
}

int cli_remote(const struct args *a, const struct msg_command *m)
{
    struct err err = ERR_INIT;
    char *text = NULL;
    if (remote_command(a->positional[0], m, keep_last, (void *)&text, &err) < 0)
        return err_print(a->verb->name, &err);
    if (m->action == ACTION_STATUS)
        cli_print_status(text, m->json);
    else if (m->action == ACTION_STOP)
        fprintf(stderr, "%s: %s\n", a->positional[0], text);
    else
        console_lines(m->action == ACTION_LIST ? stdout : stderr, text);
    free(text);
    return 0;
}

int verb_login(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    char *text = NULL;
    if (args_parse(&a, argc, argv, &err) < 0)
        return err_print("login", &err);
    const char *token = args_value(&a, "--token"), *dir = args_value(&a, "--dir");
    int rc = !token || !dir || a.positional_count > 1
                 ? args_usage(&a, &err)
                 : remote_login(token, dir, a.positional_count ? a.positional[0] : NULL, keep_last,
                                (void *)&text, &err);
    if (rc == 0)
        fprintf(stderr, "%s; try: viaduct status %s\n", text, SHELL_WORD(dir));
    free(text);
    return rc < 0 ? err_print("login", &err) : 0;
}

/* ---- a run on this machine ---- */
int cli_check_authority(const char *dir, struct err *err)
{
    if (!rundirs_has_joined(dir))
        return 0;
    return err_set(err, ERR_DENIED, "%s belongs to %s; use this command in the run directory", dir,
                   remote_is_login(dir) ? "a login" : "a machine that joined the run");
}

/* The coordinator reads the list when a command connects. */
bool cli_announce_access(const struct rundir *run)
{
    char *json = NULL;
    bool answers = live_ask(run, ANSWER_MS, &json, &(struct err)ERR_INIT) == 0;
    free(json);
    return answers;
}

struct order {
    struct args args;
    struct msg_command command;
    struct rundir run;
    struct job job;
    char by[AUDIT_WHO_BYTES];
};

static int read_name(struct order *o, const char *prefix, const char *name, struct err *err)
{
    snprintf(o->command.name, sizeof o->command.name, "%s%s", prefix, name);
    if (access_name_is_sound(name) && access_name_is_sound(o->command.name) &&
        (*prefix || !strchr(name, '.')))
        return 0;
    return err_set(err, ERR_USAGE,
                   "'%s' is not a valid name; use at most %zu letters, digits, - and _", name,
                   ACCESS_NAME_BYTES - 1 - strlen(prefix));
}

static int read_target(struct order *o, struct err *err)
{
    const char *site = args_value(&o->args, "--site"), *user = args_value(&o->args, "--user"),
               *key = args_value(&o->args, "--key");
    o->command.action = ACTION_REVOKE;
    if (!!site + !!user + !!key != 1)
        return err_set(err, ERR_USAGE, "give one of --site NAME, --user NAME and --key ID");
    snprintf(o->command.key, sizeof o->command.key, "%s", key ? key : "");
    if (site)
        return read_name(o, "", site, err);
    return user ? read_name(o, ACCESS_USER, user, err) : 0;
}

static int revoke_here(struct order *o, struct err *err)
{
    char status[32];
    TRY(authority_revoke(&o->run, &o->job.spec, &o->command, o->by, stderr, err));
    rundirs_status(o->run.path, status, sizeof status);
    if (!cli_announce_access(&o->run) && strcmp(status, "running") == 0)
        fprintf(stderr, "no coordinator answers on this host; the revocation applies as soon as it "
                        "reads the run directory\n");
    return 0;
}

static int read_format(struct order *o, struct err *err)
{
    (void)err;
    o->command =
        (struct msg_command){.action = ACTION_LIST, .json = args_value(&o->args, "--json") != NULL};
    return 0;
}

static int list_here(struct order *o, struct err *err)
{
    struct access list;
    TRY(access_read(o->run.path, &list, err));
    authority_print(&list, o->command.json, stdout);
    access_free(&list);
    return 0;
}

static int read_grant(struct order *o, struct err *err)
{
    const char *user = args_value(&o->args, "--user"), *role = args_value(&o->args, "--role");
    if (!user || !role)
        return args_usage(&o->args, err);
    if (access_role_named(role) < ACCESS_VIEWER)
        return err_set(err, ERR_USAGE, "--role %s: one of viewer, operator, owner, maintainer",
                       role);
    TRY(cli_check_authority(o->args.positional[0], err));
    return read_name(o, ACCESS_USER, user, err);
}

static int grant_here(struct order *o, struct err *err)
{
    char path[700], text[300];
    const char *role = args_value(&o->args, "--role"), *name = o->command.name;
    if (!o->job.spec.address)
        return err_set(err, ERR_USAGE,
                       "other machines cannot find this run; start or resume it with "
                       "coordinator.listen=0.0.0.0:PORT coordinator.address=HOST:PORT");
    /* First, so that an earlier token does not get the new role. */
    TRY(enrol_make_login(o->run.path, o->run.job, &o->job.spec, name, path, err));
    TRY(access_store(o->run.path, access_entry_of(name, "", access_role_named(role), o->by), err));
    snprintf(text, sizeof text, "user %s has the role %s", access_person(name), role);
    audit_note(o->run.path, NULL, &(struct audit_entry){.action = AUDIT_GRANTED, .text = text});
    cli_announce_access(&o->run);
    console_path(path);
    fprintf(stderr,
            "%s; with a copy of this single-use token, on that user's machine: viaduct login "
            "--token FILE --dir DIR\n",
            text);
    return 0;
}

static int open_here(struct order *o, struct err *err)
{
    char path[PATH_MAX];
    audit_user(geteuid(), o->by);
    TRY(rundir_look(&o->run, recovery_follow(o->args.positional[0], path), err));
    TRY(cli_check_authority(o->run.path, err));
    snprintf(path, sizeof path, "%s/spec.yaml", o->run.path);
    return job_load(&o->job, path, NULL, 0, false, err);
}

static int run_order(int argc, char **argv, int (*parse)(struct order *o, struct err *err),
                     int (*act)(struct order *o, struct err *err))
{
    struct err err = ERR_INIT;
    struct order *o = calloc(1, sizeof *o);
    CHECK(o != NULL);
    int code = 0, rc = args_parse(&o->args, argc, argv, &err);
    if (rc == 0)
        rc = o->args.positional_count == 1 ? parse(o, &err) : args_usage(&o->args, &err);
    if (rc == 0 && cli_is_remote(&o->args))
        code = cli_remote(&o->args, &o->command);
    else if (rc < 0 || open_here(o, &err) < 0 || act(o, &err) < 0)
        code = err_print(argv[0], &err);
    job_fini(&o->job);
    free(o);
    return code;
}

int verb_grant(int argc, char **argv)
{
    return run_order(argc, argv, read_grant, grant_here);
}

int verb_access(int argc, char **argv)
{
    return run_order(argc, argv, read_format, list_here);
}

int verb_revoke(int argc, char **argv)
{
    return run_order(argc, argv, read_target, revoke_here);
}
