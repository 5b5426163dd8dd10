/* Verbs of Slurm: slurm render, submit. */
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/console.h"
#include "lib/base/output.h"
#include "cli/cli.h"
#include "run/run.h"
#include "slurm/slurm.h"

#define PATIENCE_MS 300000 /* to find out whether Slurm has a job whose number was lost */

/* The program that the script will start on the nodes: --program, or our own path. */
static int choose_program(const struct args *a, const char *run_dir, char out[PATH_MAX],
                          struct err *err)
{
    const char *named = args_value(a, "--program");
    if (named && strchr(named, '/') && named[0] != '/')
        return err_set(
            err, ERR_USAGE,
            "--program %s: write an absolute path, because the nodes of the job start it", named);
    if (named) {
        snprintf(out, PATH_MAX, "%s", named);
        return 0;
    }
    ssize_t n = readlink("/proc/self/exe", out, PATH_MAX - 1);
    if (n < 0)
        return err_errno(err, errno, "cannot find the path of the viaduct program");
    out[n] = '\0';
    if (program_is_only_here(out, run_dir))
        fprintf(stderr,
                "viaduct: %s seems to exist only in this container, but the nodes of the job start "
                "this path. With --program PATH, name the program on the nodes, or a script that "
                "starts the container\n",
                out);
    return 0;
}

/* The whole path of a folder that need not be there yet. */
static int whole_path(const char *dir, char *out, size_t size, struct err *err)
{
    char here[PATH_MAX];
    if (!getcwd(here, sizeof here))
        return err_errno(err, errno, "cannot find the current folder");
    int n =
        dir[0] == '/' ? snprintf(out, size, "%s", dir) : snprintf(out, size, "%s/%s", here, dir);
    return n < (int)size ? 0 : err_set(err, ERR_USAGE, "--dir is too long");
}

static int run_path(const struct job *job, const char *dir, char *out, size_t size, struct err *err)
{
    char fallback[300];
    snprintf(fallback, sizeof fallback, "runs/%s", job->spec.name);
    return whole_path(dir ? dir : fallback, out, size, err);
}

/* *joins: a site that a job of another cluster becomes; NULL: the run's own job. */
static int find_site(const struct job_spec *spec, const char *name, const struct job_site **joins,
                     struct err *err)
{
    const char *names[SITES_MAX];
    unsigned n = 0;
    *joins = NULL;
    for (unsigned i = 0; name && i < spec->site_count; i++) {
        const struct job_site *site = &spec->sites[i];
        if (site->via != VIA_SLURM && job_written_via(site) != VIA_JOIN)
            continue;
        names[n++] = site->name;
        if (strcmp(site->name, name) != 0)
            continue;
        *joins = site->via == VIA_JOIN ? site : NULL;
        return 0;
    }
    const char *nearest = name ? nearest_name(name, names, n) : NULL;
    if (!name)
        return 0;
    return err_set(
        err, ERR_USAGE,
        "--site %s: the spec has no site of that name that is `via: slurm` or `via: join`%s%s%s",
        name, nearest ? "; did you mean '" : "", nearest ? nearest : "", nearest ? "'?" : "");
}

#define ID_BYTES 8

static void new_id(char out[2 * ID_BYTES + 1])
{
    uint8_t bytes[ID_BYTES];
    random_bytes(bytes, sizeof bytes);
    hex_of(bytes, sizeof bytes, out);
}

struct from_text {
    char path[PATH_MAX], once[2 * ID_BYTES + 1];
};

/* `what` then points into `text`. */
static int take_from(const struct args *a, struct from_text *text, struct slurm_script *what,
                     struct err *err)
{
    const char *from = args_value(a, "--from");
    if (!from)
        return 0;
    bool is_step = !from[strspn(from, "0123456789")];
    TRY(whole_path(from, text->path, sizeof text->path, err));
    new_id(text->once);
    what->resume = args_value(a, "--resume") != NULL;
    what->from = (is_step && what->resume) || path_is_url(from) ? from : text->path;
    what->once = text->once;
    return 0;
}

/* ---- render ---- */
/* A batch script is printed, and Slurm keeps a copy. So it only refers to a secret.
 * kept[i]: what stands for overrides[i] now, if anything; malloc. */
static int put_secrets_aside(const struct job *job, const char *run_dir, const char *overrides[],
                             unsigned count, char *kept[], struct err *err)
{
    for (unsigned i = 0; i < count; i++) {
        char id[2 * ID_BYTES + 1], dir[PATH_MAX + 64];
        int key_bytes = (int)strcspn(overrides[i], "=");
        if (!job_override_is_private(job, overrides[i]))
            continue;
        new_id(id);
        snprintf(dir, sizeof dir, "%s/slurm/value-%s", run_dir, id);
        if (rundir_make(run_dir, err) < 0 ||
            job_store_override(overrides[i], dir, &kept[i], err) < 0)
            return err_wrap(err,
                            "%.*s may be a secret; write '${VARIABLE}' in single quotes and export "
                            "the variable before sbatch, because the value cannot be stored",
                            key_bytes, overrides[i]);
        fprintf(stderr,
                "viaduct slurm render: %.*s may be a secret, so the script reads it from %s. If "
                "the job cannot see that folder, write '${VARIABLE}' in single quotes, and export "
                "the variable before sbatch\n",
                key_bytes, overrides[i], dir);
        overrides[i] = kept[i];
    }
    return 0;
}

/* Of the overrides the joining machine gets those of its data: what others say of sites and
 * coordinator stands in the script, and nothing else is its own. */
static int overrides_of_visitor(const struct args *a, const char *out[], unsigned *count,
                                struct err *err)
{
    *count = 0;
    for (unsigned i = 0; i < a->override_count; i++) {
        const char *o = a->override[i];
        if (strncmp(o, "sites", 5) == 0 || strncmp(o, "coordinator", 11) == 0)
            continue;
        TRY(join_check_override(o, err));
        out[(*count)++] = o;
    }
    return 0;
}

static int render_join(const struct job *job, const struct job_site *site, const struct args *a,
                       char *kept[], struct err *err)
{
    char program[PATH_MAX], dir[PATH_MAX], token[PATH_MAX], fallback[160];
    const char *in = args_value(a, "--dir"), *token_file = args_value(a, "--token"),
               *overrides[ARRAY_LEN(a->override)];
    unsigned count;
    if (args_value(a, "--from"))
        return err_set(err, ERR_USAGE,
                       "--from: site '%s' joins the run, and gets the weights from it; give --from "
                       "where the run starts",
                       site->name);
    if (!token_file)
        return err_set(err, ERR_USAGE,
                       "site '%s' joins the run: give --token FILE, the path of its token on its "
                       "cluster (`viaduct run` and `viaduct token` create the token)",
                       site->name);
    uint64_t patience_hours = 0;
    TRY(args_number(a, "--patience", PATIENCE_HOURS_MAX, &patience_hours, err));
    TRY(output_choice_parse(args_value(a, "--logs"), &(enum output_choice){0}, err));
    TRY(overrides_of_visitor(a, overrides, &count, err));
    snprintf(fallback, sizeof fallback, "runs/join-%.100s", site->name);
    TRY(whole_path(in ? in : fallback, dir, sizeof dir, err));
    TRY(choose_program(a, dir, program, err));
    TRY(whole_path(token_file, token, sizeof token, err));
    TRY(put_secrets_aside(job, dir, overrides, count, kept, err));
    struct slurm_script what = {.program = program,
                                .wrapped = site->nodes > 1 && args_value(a, "--program"),
                                .spec = "",
                                .run_dir = dir,
                                .token = token,
                                .logs = args_value(a, "--logs"),
                                .patience_hours = patience_hours,
                                .overrides = overrides,
                                .override_count = count};
    return slurm_render_join(&job->spec, (unsigned)(site - job->spec.sites), &what, console_data(),
                             err);
}

static int need_slurm_site(const struct job_spec *spec, struct err *err)
{
    return slurm_first_site(spec) < 0
               ? err_set(
                     err, ERR_USAGE,
                     "the spec has no site with `via: slurm`; start the run with: viaduct run SPEC")
               : 0;
}

static void warn_of_inherited(const struct job_spec *spec)
{
    char options[600];
    for (unsigned i = 0; i < spec->site_count; i++)
        if (slurm_inherited(spec, i, options, sizeof options))
            fprintf(stderr,
                    "viaduct: warning: Slurm gives site '%s' these settings of an earlier site: "
                    "%s. To change them, set them at this site too\n",
                    spec->sites[i].name, options);
}

static int render(const struct job *job, const char *spec_path, const struct args *a, char *kept[],
                  struct err *err)
{
    char program[PATH_MAX], spec[PATH_MAX], dir[PATH_MAX];
    const char *overrides[ARRAY_LEN(a->override)];
    const struct job_site *joins;
    struct from_text from;
    TRY(find_site(&job->spec, args_value(a, "--site"), &joins, err));
    if (joins)
        return render_join(job, joins, a, kept, err);
    TRY(need_slurm_site(&job->spec, err));
    TRY(run_path(job, args_value(a, "--dir"), dir, sizeof dir, err));
    TRY(choose_program(a, dir, program, err));
    if (!realpath(spec_path, spec))
        return err_errno(err, errno, "%s", spec_path);
    struct slurm_script what = {.program = program,
                                .wrapped = args_value(a, "--program") != NULL,
                                .spec = spec,
                                .run_dir = dir,
                                .overrides = overrides,
                                .override_count = a->override_count};
    memcpy(overrides, a->override, sizeof overrides);
    TRY(take_from(a, &from, &what, err));
    TRY(put_secrets_aside(job, dir, overrides, a->override_count, kept, err));
    warn_of_inherited(&job->spec);
    return slurm_render(&job->spec, &what, console_data(), err);
}

int verb_slurm(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    struct job job = {0};
    if (args_parse(&a, argc, argv, &err) < 0)
        return err_print("slurm", &err);
    if (a.positional_count != 2 || strcmp(a.positional[0], "render") != 0) {
        args_usage(&a, &err);
        return err_print("slurm", &err);
    }
    char *kept[ARRAY_LEN(a.override)] = {0};
    int rc = cli_load_spec("slurm render", &job, a.positional[1], &a, false);
    if (rc == 0 && (rc = render(&job, a.positional[1], &a, kept, &err)) < 0)
        err_print("slurm render", &err);
    for (unsigned i = 0; i < a.override_count; i++)
        free(kept[i]);
    job_fini(&job);
    return rc < 0 ? err_exit_code(rc) : 0;
}

/* ---- submit ---- */
struct submitted {
    char dir[PATH_MAX], script[PATH_MAX + 32];
    struct slurm_submission job;
    bool completed;
};

static int write_script(const struct job *job, const struct args *a, const struct submitted *s,
                        struct err *err)
{
    char program[PATH_MAX], spec[PATH_MAX + 32], *text = NULL;
    size_t size = 0;
    TRY(choose_program(a, s->dir, program, err));
    snprintf(spec, sizeof spec, "%s/slurm", s->dir);
    TRY(job_store(job, spec, "job.yaml", err));
    snprintf(spec, sizeof spec, "%s/slurm/job.yaml", s->dir);
    struct from_text from;
    struct slurm_script what = {.program = program,
                                .wrapped = args_value(a, "--program") != NULL,
                                .spec = spec,
                                .run_dir = s->dir};
    TRY(take_from(a, &from, &what, err));
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    int rc = slurm_render(&job->spec, &what, f, err);
    CHECK(fclose(f) == 0);
    if (rc == 0)
        rc = fs_publish_file(&fs_real, s->script, text, size, err);
    free(text);
    return rc;
}

/* Held until this process ends. Where the file system has no such locks, the queue decides. */
static int lock_submission(const char *folder, struct err *err)
{
    int fd = open(folder, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (fd < 0 || flock(fd, LOCK_EX | LOCK_NB) == 0 || errno != EWOULDBLOCK)
        return 0;
    close(fd);
    return err_set(err, ERR_CONFLICT,
                   "another `viaduct submit` of this run still waits for Slurm (%s is locked); "
                   "nothing was submitted",
                   folder);
}

/* Two jobs on one run directory would only refuse each other, hours later. A new one may have had a
 * job too, before somebody removed it. */
static int check_not_queued(struct submitted *s, bool used, struct err *err)
{
    char path[PATH_MAX + 32];
    void *bytes = NULL;
    size_t size = 0;
    struct err why = ERR_INIT;
    struct holder owner;
    struct slurm_search search = {.run_dir = s->dir};
    struct slurm_found found;
    snprintf(path, sizeof path, "%s/slurm/id", s->dir);
    search.known[0] = lease_owner(s->dir, &owner) ? owner.job : 0;
    if (fs_read_file(&fs_real, path, 64, &bytes, &size, &why) == 0)
        search.known[1] = strtoull(bytes, NULL, 10);
    free(bytes);
    int rc = slurm_jobs_of(&search, 0, &found, &why);
    if (rc == ERR_TEMPORARY && used)
        return err_set(err, rc,
                       "%s; %s may have a job already, so nothing was submitted. Repeat the "
                       "command when Slurm answers",
                       why.text, s->dir);
    if (rc < 0 && used)
        fprintf(stderr, "viaduct submit: warning: cannot check whether %s has a job already: %s\n",
                s->dir, why.text);
    s->job.after = found.newest;
    if (!found.active)
        return 0;
    unsigned long long id = found.active;
    return err_set(err, ERR_CONFLICT,
                   "%s belongs to Slurm job %llu, which is %s; wait until it ends, or cancel it "
                   "with scancel %llu",
                   s->dir, id, slurm_state_name(found.state), id);
}

/* Where the spec says something itself, a user's default for all jobs (SBATCH_PARTITION, ...) does
 * not count: sbatch would take it before the script's. */
static void prefer_spec(const struct job_spec *spec)
{
    for (unsigned i = 0; i < spec->site_count; i++) {
        const struct job_slurm *s = &spec->sites[i].slurm;
        if (spec->sites[i].via != VIA_SLURM)
            continue;
        if (s->partition)
            unsetenv("SBATCH_PARTITION");
        if (s->account)
            unsetenv("SBATCH_ACCOUNT");
        if (s->time_s)
            unsetenv("SBATCH_TIMELIMIT");
        for (uint32_t o = 0; o < s->option_count; o++) {
            char name[80];
            bool memory = strcmp(s->option[o].name, "mem") == 0 ||
                          strncmp(s->option[o].name, "mem-per-", 8) == 0;
            snprintf(name, sizeof name, "SBATCH_%s", memory ? "MEM_PER_NODE" : s->option[o].name);
            for (char *p = name; *p; p++)
                *p = *p == '-' ? '_' : (char)(*p >= 'a' && *p <= 'z' ? *p - 'a' + 'A' : *p);
            unsetenv(name);
            if (memory) /* each of them excludes the others */
                unsetenv("SBATCH_MEM_PER_CPU"), unsetenv("SBATCH_MEM_PER_GPU");
        }
    }
}

static int sbatch(struct submitted *s, struct err *err)
{
    struct err why = ERR_INIT;
    s->job.run_dir = s->dir;
    s->job.script = s->script;
    s->job.until_ms = clock_now_ms() + PATIENCE_MS;
    if (slurm_submit(&s->job, &why) == 0)
        return 0;
    return err_set(err, why.code, "%s; %s (`viaduct doctor` checks whether Slurm works here)",
                   why.text,
                   s->job.taken ? "the job may have been submitted; check with `squeue --me`"
                                : "nothing was submitted");
}

/* How much of a path is there. */
static size_t there_of(const char *path)
{
    char part[PATH_MAX + 32];
    size_t n = (size_t)snprintf(part, sizeof part, "%s", path);
    while (n > 1 && access(part, F_OK) < 0) {
        while (n > 1 && part[--n] != '/')
            ;
        part[n] = '\0';
    }
    return n;
}

/* Removes the folders that a submission made which came to nothing: those of `folder` beyond its
 * first `there` characters. */
static void take_back(const struct submitted *s, char *folder, size_t there)
{
    char spec[PATH_MAX + 32];
    if (s->job.taken || strlen(folder) <= there)
        return;
    snprintf(spec, sizeof spec, "%s/slurm/job.yaml", s->dir);
    unlink(spec);
    snprintf(spec, sizeof spec, "%s/slurm/" SECRETS_FILE, s->dir);
    unlink(spec);
    *strrchr(spec, '/') = '\0';
    rmdir(spec);
    unlink(s->script);
    while (strlen(folder) > there && rmdir(folder) == 0)
        *strrchr(folder, '/') = '\0';
}

static int submit(struct job *job, const struct args *a, struct submitted *s, struct err *err)
{
    char path[PATH_MAX + 32];
    TRY(need_slurm_site(&job->spec, err));
    TRY(slurm_find("sbatch", path, sizeof path, err));
    TRY(run_path(job, args_value(a, "--dir"), s->dir, sizeof s->dir, err));
    job_keep_servers(job, s->dir);
    const char *from = args_value(a, "--from");
    if (!from)
        TRY(rundirs_completed(s->dir, job, &s->completed, err));
    s->completed = s->completed && !recovery_is_due(s->dir, &job->spec);
    if (s->completed)
        return machines_end(s->dir, true, -1, err);
    snprintf(path, sizeof path, "%s/slurm", s->dir);
    snprintf(s->script, sizeof s->script, "%s/slurm/job.sh", s->dir);
    size_t there = there_of(path);
    bool used = there >= strlen(s->dir);
    TRY(encryption_check(s->dir, &job->spec, used, err));
    TRY(machines_check(s->dir, &job->spec, !used, err)); /* not after hours in the queue */
    int rc = rundir_make(s->dir, err);
    if (rc == 0)
        rc = fs_mkdirs(&fs_real, path, err);
    if (rc == 0)
        TRY(lock_submission(path, err));
    if (rc == 0)
        rc = check_not_queued(s, used, err);
    if (rc == 0 && from) /* now, and not after hours in the queue */
        rc = rundirs_check_from(s->dir, job, args_value(a, "--resume") != NULL, from, err);
    if (rc == 0)
        rc = write_script(job, a, s, err);
    if (rc == 0)
        rc = machines_expect_job(s->dir, &job->spec, err);
    prefer_spec(&job->spec);
    if (rc == 0)
        rc = sbatch(s, err);
    if (rc < 0 && !used && !s->job.taken)
        machines_forget_job(s->dir, &job->spec);
    if (rc < 0)
        take_back(s, path, there);
    if (rc == 0 && machines_resume_relay(s->dir, err) < 0)
        return err_wrap(err, "cancel Slurm job %s, because its machines cannot be prepared",
                        s->job.id);
    return rc;
}

/* What is to be done here so that machines elsewhere can join. */
static void say_relay(const struct job_spec *spec, const struct submitted *s)
{
    bool joined = false;
    for (unsigned i = 0; i < spec->site_count; i++)
        joined = joined || spec->sites[i].via == VIA_JOIN;
    if (job_has_ssh_site(spec) && !s->completed)
        fprintf(stderr,
                "a process in the background looks after the sites with `via: ssh`; see: viaduct "
                "status %s\n",
                SHELL_WORD(s->dir));
    if (joined && spec->address && spec->coordinator_door && !s->completed)
        fprintf(stderr,
                "so that other machines can join, keep this command running on the login node: "
                "viaduct relay %s\n",
                SHELL_WORD(s->dir));
}

static void print_submitted(const struct job_spec *spec, const struct submitted *s, bool json)
{
    char dir[2 * PATH_MAX], cluster[200];
    json_quote(dir, sizeof dir, s->dir);
    json_quote(cluster, sizeof cluster, s->job.cluster);
    if (!json) {
        if (s->completed)
            printf("%s is completed already\n", s->dir);
        else
            printf("Slurm job %s%s%s, run directory %s\n", s->job.id,
                   s->job.cluster[0] ? " on cluster " : "", s->job.cluster, s->dir);
        return;
    }
    printf("{\"completed\":%s,\"dir\":%s,\"jobs\":[", s->completed ? "true" : "false", dir);
    if (!s->completed) {
        printf("{\"id\":%s,\"cluster\":%s,\"sites\":[", s->job.id,
               s->job.cluster[0] ? cluster : "null");
        for (unsigned i = 0, n = 0; i < spec->site_count; i++)
            if (spec->sites[i].via == VIA_SLURM)
                printf("%s\"%s\"", n++ ? "," : "", spec->sites[i].name);
        printf("]}");
    }
    printf("]}\n");
}

int verb_submit(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    struct job job = {0};
    if (args_parse(&a, argc, argv, &err) < 0 ||
        args_one_spec(&a, "submit SPEC [--dir RUN] [--json] [key.path=value ...]", &err) < 0)
        return err_print("submit", &err);
    if (mpi_world_check("submit", &err) < 0)
        return err_exit_code(err.code);
    struct submitted *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    int rc = cli_load_spec("submit", &job, a.positional[0], &a, false);
    job.goes_back = args_value(&a, "--from") && args_value(&a, "--resume");
    if (rc == 0 && (rc = submit(&job, &a, s, &err)) < 0)
        err_print("submit", &err);
    if (rc == 0) {
        print_submitted(&job.spec, s, args_value(&a, "--json") != NULL);
        fflush(stdout);
        cli_warn_of_unrequested_gpus("submit", &job.spec);
        warn_of_inherited(&job.spec);
        say_relay(&job.spec, s);
    }
    free(s);
    job_fini(&job);
    return rc < 0 ? err_exit_code(rc) : 0;
}
