#include <stdlib.h>
#include <string.h>

#include "jobs/launch/launch.h"
#include "run/apply/apply.h"
#include "run/rundirs.h"

#define FORCE_HINT ". If you know better, add --force"
enum { COMPILE_MS = 20000, FILES_SHOWN = 40 };

unsigned change_files(const struct change *c, version_visitor *visit, void *arg)
{
    char dir[PATH_MAX];
    const unsigned count = version_compare(&c->before, &c->after, visit, arg);
    return count +
           version_compare_imported(version_folder(c->run.path, c->proposal.base, dir), visit, arg);
}

static void print_file(void *arg, const struct version_change *f)
{
    unsigned *count = arg;
    if (++*count <= FILES_SHOWN)
        printf("  %s %s\n", f->name,
               !f->before.data  ? "is new"
               : !f->after.data ? "is gone"
                                : "has changed");
}

static void print_sites(const struct job_spec *first, const struct job_spec *second,
                        const char *what)
{
    for (const struct job_site *s = first->sites; s < first->sites + first->site_count; s++)
        if (!version_has_site(second, s->name))
            printf("  site %s is %s\n", s->name, what);
}

static int print_differences(const struct change *c, struct err *err)
{
    char *lines = NULL;
    unsigned files = 0;
    const bool has_other_sites = c->was.spec.site_count != c->now.spec.site_count;
    if (job_resume_check(&c->was, &c->now, &lines, err) < 0)
        return err_wrap(err, "no resume could make this change either");
    printf(*c->keys || change_files(c, NULL, NULL) ? "this differs from version %u:\n"
                                                   : "no file or key differs from version %u\n",
           c->proposal.base);
    change_files(c, print_file, &files);
    if (files > FILES_SHOWN)
        printf("  and %u more files\n", files - FILES_SHOWN);
    print_sites(&c->now.spec, &c->was.spec, "added");
    print_sites(&c->was.spec, &c->now.spec, "removed");
    char *rest = lines;
    for (const char *line; (line = strsep(&rest, "\n"));) /* later sites only move in the list */
        if (!has_other_sites || strncmp(line, "  sites[", strlen("  sites[")) != 0)
            printf("%s\n", line);
    if (job_ranks(&c->was.spec) != job_ranks(&c->now.spec))
        printf("  WORLD_SIZE was %u and is %u now\n", job_ranks(&c->was.spec),
               job_ranks(&c->now.spec));
    (void)fflush(stdout);
    free(lines);
    return 0;
}

/* ---- what the machines of a live run have fixed ---- */
static int needs_resume(const char *what, const char *site, struct err *err)
{
    return err_set(err, ERR_USAGE, "%s%s cannot change while the run is live; stop and resume it",
                   what, site);
}

/* Refuses keys that cannot change in a live run. The first site that joins gives a run with a
 * gateway its address, which nobody has dialled. */
static int check_keys(const char *keys, const struct job_spec *was, struct err *err)
{
    static const char *const fixed[] = {"name",
                                        "encryption",
                                        "checkpoint.folder",
                                        "coordinator.door",
                                        "coordinator.listen",
                                        "coordinator.address",
                                        "coordinator.other_addresses"};
    for (const char *key = keys; *key; key += strcspn(key, " "), key += *key == ' ')
        for (unsigned i = 0; i < ARRAY_LEN(fixed); i++)
            if (strncmp(key, fixed[i], strlen(fixed[i])) == 0 &&
                (was->address || !was->coordinator_door ||
                 strcmp(fixed[i], "coordinator.address") != 0))
                return needs_resume(fixed[i], "", err);
    return 0;
}

static bool differ(const char *a, const char *b)
{
    return strcmp(a ? a : "", b ? b : "") != 0;
}

static int check_site(const struct job_site *was, const struct job_site *now, struct err *err)
{
    const struct job_site *site = was ? was : now;
    if (site->kubernetes.on)
        return err_set(err, ERR_USAGE,
                       "site %s is `via: kubernetes`, whose pods only a resume replaces; stop and "
                       "resume the run",
                       site->name);
    if (site->via == VIA_SLURM &&
        (!was || !now || was->ranks != now->ranks || was->gpus != now->gpus ||
         was->slurm.time_s != now->slurm.time_s))
        return needs_resume("the Slurm job of site ", site->name, err);
    if (!was || !now)
        return 0;
    if (job_written_via(was) != job_written_via(now) || was->nodes != now->nodes ||
        was->token != now->token || differ(was->door, now->door) ||
        differ(was->door_address, now->door_address))
        return needs_resume("`via`, `nodes`, `token` and `door` of site ", site->name, err);
    return 0;
}

static const struct job_site *site_of(const struct job_spec *spec, const char *name)
{
    unsigned index = 0;
    return join_find_site(spec, name, &index, &(struct err)ERR_INIT) < 0 ? NULL
                                                                         : &spec->sites[index];
}

static int check_sites(const struct job_spec *was, const struct job_spec *now, struct err *err)
{
    for (const struct job_site *s = was->sites; s < was->sites + was->site_count; s++)
        TRY(check_site(s, site_of(now, s->name), err));
    for (const struct job_site *s = now->sites; s < now->sites + now->site_count; s++)
        TRY(check_site(site_of(was, s->name), s, err));
    return 0;
}

/* ---- syntax ---- */
struct syntax {
    const struct job_worker *worker;
    char *python;
    struct err *err;
};

static void check_syntax(void *arg, const struct version_change *f)
{
    static const char code[] = "import sys\n"
                               "try: compile(open(sys.argv[1], 'rb').read(), sys.argv[1], 'exec')\n"
                               "except SyntaxError as e: print(f'line {e.lineno}: {e.msg}')";
    const struct syntax *s = arg;
    char path[PATH_MAX + NAME_MAX], said[400] = "";
    const char *program = s->worker->program, *slash = strrchr(program, '/');
    const char *suffix = strrchr(f->name, '.');
    if (s->err->code || !f->is_code || !f->after.data || !suffix || differ(suffix, ".py"))
        return;
    (void)snprintf(path, sizeof path, "%.*s%s",
                   slash && *f->name != '/' ? (int)(slash + 1 - program) : 0, program, f->name);
    const char *const argv[] = {"env", s->python, "-I", "-S", "-Wignore", "-c", code, path, NULL};
    if (command_run(argv, PROGRAM_APART, COMPILE_MS, said, sizeof said, &(struct err)ERR_INIT) < 0)
        return; /* the trial shows the rest */
    said[strcspn(said, "\n")] = '\0';
    if (*said)
        err_set(s->err, ERR_USAGE, "%s has a syntax error in %s" FORCE_HINT, f->name, said);
}

static void refuse_unsent(void *err, const struct version_change *f)
{
    if (!((struct err *)err)->code)
        err_set(err, ERR_USAGE,
                "%s has changed, but the joined sites get only the files that `viaduct plan` "
                "lists. Update that file at each joined site, and then add --force. Test the "
                "change first, because those sites cannot return to their earlier file",
                f->name);
}

static int check_guesses(const struct change *c, struct err *err)
{
    char dir[PATH_MAX];
    struct job_worker worker;
    struct err why = ERR_INIT;
    struct syntax s = {.worker = &worker, .err = err};
    if (version_check_batch(c->run.path, &c->was.spec, &c->now.spec, &why) < 0)
        return err_set(err, why.code, "%.500s, and add --force", why.text);
    job_worker_of(&c->now.spec, &worker);
    if (job_worker_python(&worker, &s.python, &why) == 0)
        change_files(c, check_syntax, &s);
    free(s.python);
    for (unsigned i = 0; i < c->now.spec.site_count; i++)
        if (c->now.spec.sites[i].via == VIA_JOIN)
            version_compare_imported(version_folder(c->run.path, c->proposal.base, dir),
                                     refuse_unsent, err);
    return err->code;
}

int change_check(struct change *c, struct err *err)
{
    const struct job_spec *was = &c->was.spec, *now = &c->now.spec;
    TRY(print_differences(c, err));
    if (!was->checkpoint_folder || !now->worker.resume_args)
        return err_set(err, ERR_USAGE, "the program would start from the beginning, because the %s",
                       was->checkpoint_folder ? "spec has no worker.resume_args"
                                              : "run has no checkpoint.folder");
    if (rundirs_had_world(c->run.path))
        return needs_resume("a run under mpirun", "", err);
    TRY(check_keys(c->keys, was, err));
    const struct job_spec before = job_without_ssh_gateway(was),
                          after = job_without_ssh_gateway(now);
    TRY(check_sites(&before, &after, err)); /* nobody has that address, so it may come and go */
    TRY(version_check_sites(c->run.path, was, now, err));
    return c->q->is_forced ? 0 : check_guesses(c, err);
}
