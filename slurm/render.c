/* The batch script of a job, and the steps that start agents on its nodes. Spec values are words by
 * the time they come here (jobs/), so an #SBATCH line has no way out; paths are quoted for the
 * shell. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "slurm/slurm.h"

unsigned slurm_site_count(const struct job_spec *spec)
{
    unsigned n = 0;
    for (unsigned i = 0; i < spec->site_count; i++)
        n += spec->sites[i].via == VIA_SLURM;
    return n;
}

unsigned slurm_node_count(const struct job_spec *spec)
{
    unsigned n = 0;
    for (unsigned i = 0; i < spec->site_count; i++)
        n += spec->sites[i].via == VIA_SLURM ? spec->sites[i].nodes : 0;
    return n;
}

int slurm_first_site(const struct job_spec *spec)
{
    for (unsigned i = 0; i < spec->site_count; i++)
        if (spec->sites[i].via == VIA_SLURM)
            return (int)i;
    return -1;
}

/* "": a flag; NULL: the site does not have it. */
static const char *option_of(const struct job_slurm *s, const char *name)
{
    for (uint32_t i = 0; i < s->option_count; i++)
        if (strcmp(s->option[i].name, name) == 0)
            return s->option[i].value ? s->option[i].value : "";
    return NULL;
}

static const char *setting_of(const struct job_slurm *s, const char *name, char seconds[16])
{
    snprintf(seconds, 16, "%us", s->time_s);
    if (strcmp(name, "time") == 0)
        return s->time_s ? seconds : NULL;
    return strcmp(name, "account") == 0 ? s->account : option_of(s, name);
}

bool slurm_inherited(const struct job_spec *spec, unsigned site, char *out, size_t size)
{
    static const char *const names[] = {"time", "account", "mem", "qos", "reservation", "exclude"};
    char seconds[16];
    size_t n = 0;
    out[0] = '\0';
    for (unsigned k = 0; k < ARRAY_LEN(names) && spec->sites[site].via == VIA_SLURM; k++) {
        const char *value = NULL;
        unsigned from = site + 1;
        while (!value && from-- > 0)
            if (spec->sites[from].via == VIA_SLURM)
                value = setting_of(&spec->sites[from].slurm, names[k], seconds);
        if (value && from != site && n < size)
            n += (size_t)snprintf(out + n, size - n, "%s%s=%s", n ? ", " : "", names[k], value);
    }
    return n > 0;
}

static uint32_t cores_a_node(const struct job_site *site)
{
    const char *given = option_of(&site->slurm, "cpus-per-task");
    if (given)
        return (uint32_t)strtoul(given, NULL, 10);
    /* A GPU idles if the trainer shares its core with the threads for NCCL and for the links. */
    return job_node_ranks(site) * site->threads + 2 * job_required_gpus(site);
}

/* ---- the script ---- */
static int check_text(const char *what, const char *text, struct err *err)
{
    for (const char *p = text; *p; p++)
        if ((unsigned char)*p < ' ' || *p == 127)
            return err_set(err, ERR_USAGE,
                           "%s contains a line break or another control character, which is not "
                           "allowed in a batch script; choose another name",
                           what);
    return 0;
}

static void quote(FILE *out, const char *text)
{
    fputc('\'', out);
    for (; *text; text++)
        if (*text == '\'')
            fputs("'\\''", out);
        else
            fputc(*text, out);
    fputc('\'', out);
}

static void print_time(FILE *out, uint32_t s)
{
    uint32_t minutes = (s + 59) / 60; /* Slurm counts in minutes, and rounds up */
    fprintf(out, "#SBATCH --time=%u-%02u:%02u:00\n", minutes / 1440, minutes / 60 % 24,
            minutes % 60);
}

/* sbatch takes quotes in these lines as a shell does; no value holds one (scalar_word). */
static void print_option(FILE *out, const char *name, const char *value)
{
    const char *quoted = value && strpbrk(value, " ()&|*?[]") ? "\"" : "";
    fprintf(out, "#SBATCH --%s%s%s%s%s\n", name, value ? "=" : "", quoted, value ? value : "",
            quoted);
}

static void print_site(FILE *out, const struct job_site *site)
{
    const struct job_slurm *s = &site->slurm;
    char spread[16] = "";
    if (site->ps_nodes > 1)
        snprintf(spread, sizeof spread, " %u", site->ps_nodes);
    fprintf(out,
            "\n# Site %s: one agent on each of %u node%s; %u rank%s in all, %u parameter-server "
            "shard%s on the first%s.\n",
            site->name, site->nodes, site->nodes == 1 ? "" : "s", site->ranks,
            site->ranks == 1 ? "" : "s", site->ps_shards, site->ps_shards == 1 ? "" : "s", spread);
    if (s->partition)
        print_option(out, "partition", s->partition);
    if (s->account)
        print_option(out, "account", s->account);
    fprintf(out,
            "#SBATCH --nodes=%u\n#SBATCH --ntasks=%u\n#SBATCH --ntasks-per-node=1\n#SBATCH "
            "--cpus-per-task=%u\n",
            site->nodes, site->nodes, cores_a_node(site));
    if (job_required_gpus(site)) /* the one task of a node is its agent */
        fprintf(out, "#SBATCH --gpus-per-task=%u\n", site->gpus);
    if (s->time_s)
        print_time(out, s->time_s);
    for (uint32_t i = 0; i < s->option_count; i++)
        if (strcmp(s->option[i].name, "cpus-per-task") != 0)
            print_option(out, s->option[i].name, s->option[i].value);
}

static void print_options(FILE *out, const char *name, const struct job_slurm *first)
{
    fprintf(out,
            "#SBATCH --job-name=%s\n"
            "#SBATCH --open-mode=append\n"
            "#SBATCH --requeue\n"
            /* a job without a limit of its own still has the partition's */
            "#SBATCH --signal=B:USR1@%u\n",
            name, first->drain_s);
}

static void print_head(FILE *out, const struct job_spec *spec, const struct job_slurm *first)
{
    fprintf(out,
            "#!/bin/bash\n"
            "# Run `%s` under Slurm, made by `viaduct slurm render`. You may edit it, but keep "
            "everything\n"
            "# below the last #SBATCH line, and the options --signal, --requeue and --open-mode.\n"
            "#\n"
            "# This script becomes `viaduct run` on the first node, outside of all steps. It "
            "starts the coordinator on that node and,\n"
            "# with srun, one agent on each node. %u s before the time limit, or at a preemption, "
            "it saves a checkpoint and\n"
            "# requeues the job. Each later start of the job resumes from the newest checkpoint.\n",
            spec->name, first->drain_s);
    print_options(out, spec->name, first);
}

/* Quoted, these mean themselves; shellcheck asks whether that was meant. */
static void print_leave(FILE *out, bool quoted)
{
    if (quoted)
        fprintf(out, "# shellcheck disable=SC2016\n");
}

static void print_path(FILE *out, const char *name, const char *path)
{
    print_leave(out, strpbrk(path, "$`"));
    fprintf(out, "%s=", name);
    quote(out, path);
    fputc('\n', out);
}

static void print_beginning(FILE *out)
{
    fprintf(out,
            "\n"
            "set -eu\n"
            "trap '' USR1                  # until viaduct handles it: it would end the script\n"
            "export SLURM_EXPORT_ENV=ALL   # also when it was submitted with --export=NONE\n");
}

/* A program that the node does not have is a line in the job's output that says what to do. */
static void print_program(FILE *out, const struct slurm_script *what)
{
    print_path(out, "viaduct", what->program);
    fprintf(out, "command -v \"$viaduct\" >/dev/null || { echo \"$(hostname) has no $viaduct; name "
                 "the program on the nodes with viaduct submit --program PATH\" >&2; exit 4; }\n");
    if (what->wrapped)
        fprintf(out, "export VIADUCT_STEP_PROGRAM=\"$viaduct\"   # srun also starts the agents "
                     "with this path\n");
}

static bool overrides_are_quoted(const struct slurm_script *what)
{
    unsigned i = 0;
    while (i < what->override_count && !strpbrk(what->overrides[i], "$`"))
        i++;
    return i < what->override_count;
}

static void print_overrides(FILE *out, const struct slurm_script *what)
{
    for (unsigned i = 0; i < what->override_count; i++) {
        fputc(' ', out);
        quote(out, what->overrides[i]);
    }
    fputc('\n', out);
}

static void print_body(FILE *out, const struct slurm_script *what)
{
    print_beginning(out);
    print_program(out, what);
    print_path(out, "spec", what->spec);
    print_path(out, "run", what->run_dir);
    if (what->from) {
        print_path(out, "from", what->from);
        fprintf(out,
                "\n# With --once, a later start ignores --from, and resumes what the first began.\n"
                "set --%s --from \"$from\" --once %s\n",
                what->resume ? " --resume" : "", what->once);
    } else {
        fprintf(out,
                "\n# The second start, after a requeue or a new submission, resumes what the first "
                "began.\n"
                "if [ -e \"$run/state/job\" ]; then set -- --resume; else set --; fi\n");
    }
    print_leave(out, overrides_are_quoted(what));
    fprintf(out, "exec \"$viaduct\" run \"$spec\" --dir \"$run\" \"$@\"");
    print_overrides(out, what);
}

static int check_texts(const struct slurm_script *what, struct err *err)
{
    TRY(check_text("the program's path", what->program, err));
    TRY(check_text("the spec's path", what->spec, err));
    TRY(check_text("the run directory's path", what->run_dir, err));
    TRY(check_text("the token's path", what->token ? what->token : "", err));
    TRY(check_text("--from", what->from ? what->from : "", err));
    for (unsigned i = 0; i < what->override_count; i++)
        TRY(check_text("an override", what->overrides[i], err));
    return 0;
}

int slurm_render_join(const struct job_spec *spec, unsigned site, const struct slurm_script *what,
                      FILE *out, struct err *err)
{
    const struct job_site *s = &spec->sites[site];
    TRY(check_texts(what, err));
    TRY(check_text("coordinator.address", spec->address, err));
    fprintf(out,
            "#!/bin/bash\n"
            "# Site `%s` of run `%s`, as a Slurm job of its own: made by `viaduct slurm render "
            "--site`. You may edit it, but keep everything\n"
            "# below the last #SBATCH line, and the options --signal, --requeue and --open-mode.\n"
            "#\n"
            "# This script becomes `viaduct join`. %u s before the time limit, or at a preemption, "
            "this site leaves the run gracefully, and\n"
            "# the job is requeued. Each later start joins again with the certificates in its "
            "folder; only the first start needs the token.\n",
            s->name, spec->name, s->slurm.drain_s);
    print_options(out, s->name, &s->slurm);
    print_site(out, s);
    print_beginning(out);
    print_program(out, what);
    print_path(out, "run", what->run_dir);
    print_path(out, "token", what->token);
    fputc('\n', out);
    print_leave(out, strpbrk(spec->address, "$`") || overrides_are_quoted(what));
    fprintf(out, "exec \"$viaduct\" join");
    /* else only the running job knows its name at that door, and the token says it */
    if (!spec->coordinator_door) {
        fputc(' ', out);
        quote(out, spec->address);
    }
    fprintf(out, " --site %s --token \"$token\" --dir \"$run\"", s->name);
    if (what->patience_hours)
        fprintf(out, " --patience %llu", (unsigned long long)what->patience_hours);
    if (what->logs)
        fprintf(out, " --logs %s", what->logs);
    print_overrides(out, what);
    return 0;
}

int slurm_render(const struct job_spec *spec, const struct slurm_script *what, FILE *out,
                 struct err *err)
{
    int first = slurm_first_site(spec);
    if (first < 0)
        return err_set(
            err, ERR_USAGE,
            "the spec has no site with `via: slurm`; start the run with: viaduct run SPEC");
    TRY(check_texts(what, err));
    print_head(out, spec, &spec->sites[first].slurm);
    for (unsigned i = (unsigned)first; i < spec->site_count; i++) {
        if (spec->sites[i].via != VIA_SLURM)
            continue;
        if (i != (unsigned)first)
            fprintf(out, "\n#SBATCH hetjob\n");
        print_site(out, &spec->sites[i]);
    }
    print_body(out, what);
    return 0;
}

int slurm_output_option(const char *run_dir, char *out, size_t size, struct err *err)
{
    size_t n = (size_t)snprintf(out, size, "--output=");
    for (const char *p = run_dir; *p && n + 16 < size; p++)
        n += (size_t)snprintf(out + n, size - n, *p == '%' ? "%%%%" : "%c", *p);
    if (n + 16 >= size)
        return err_set(err, ERR_USAGE, "the run directory's path is too long");
    snprintf(out + n, size - n, "/slurm/%%j.out");
    return 0;
}

/* ---- steps ---- */
void slurm_step_of(const struct job_site *site, const struct slurm_place *place,
                   const char *program, const char *run_dir, struct slurm_step *out)
{
    const struct job_site *s = site;
    unsigned n = 0, t = 0, node = place->index;
    if (place->component >= 0) {
        snprintf(out->text[t], sizeof out->text[t], "--het-group=%d", place->component);
        out->argv[n++] = out->text[t++];
    }
    snprintf(out->text[t], sizeof out->text[t],
             node ? "--job-name=viaduct-%.64s.%u" : "--job-name=viaduct-%.64s", s->name, node);
    out->argv[n++] = out->text[t++];
    snprintf(out->text[t], sizeof out->text[t], "--nodelist=%s", place->node);
    out->argv[n++] = out->text[t++];
    if (place->overlaps)
        out->argv[n++] = "--overlap";
    snprintf(out->text[t], sizeof out->text[t],
             "--export=ALL," SLURM_WANTED_NODE "=%s," SLURM_WANTED_GPUS "=%u", place->node,
             place->gpus);
    out->argv[n++] = out->text[t++];
    /* srun takes it from the job in some versions only. It confines the step to these cores. */
    snprintf(out->text[t], sizeof out->text[t], "--cpus-per-task=%u", cores_a_node(s));
    bool whole = option_of(&s->slurm, "exclusive") && !option_of(&s->slurm, "cpus-per-task");
    out->argv[n++] = whole ? "--whole" : out->text[t++];
    if (whole)
        out->argv[n++] = "--cpu-bind=none";
    for (uint32_t i = 0; i < s->slurm.srun_count; i++)
        out->argv[n++] = s->slurm.srun[i];
    if (job_required_gpus(s)) {
        snprintf(out->text[t], sizeof out->text[t], "--gpus-per-task=%u", s->gpus);
        out->argv[n++] = out->text[t++];
    }
    /* The agents of a site must outlive each other: no MPI bootstrap, and no end of all when one
     * ends. */
    static const char *const always[] = {"--nodes=1", "--ntasks=1", "--mpi=none",
                                         "--kill-on-bad-exit=0", "--input=none"};
    for (unsigned i = 0; i < ARRAY_LEN(always); i++)
        out->argv[n++] = always[i];
    snprintf(out->text[t], sizeof out->text[t], "%u", node);
    const char *const agent[] = {program, "agent",  "--run",      run_dir, "--site",
                                 s->name, "--node", out->text[t], NULL};
    if (s->via == VIA_JOIN) {
        out->argv[n++] = program;
        out->argv[n] = NULL;
        return;
    }
    for (unsigned i = 0; i < ARRAY_LEN(agent); i++)
        out->argv[n++] = agent[i];
}
