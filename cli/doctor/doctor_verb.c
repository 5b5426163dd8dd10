/* `viaduct doctor`: its command line, and its findings as a table or as JSON. */
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "cli/doctor/doctor.h"
#include "cli/help.h"

#define TEXT_COLUMN 26

static const char *const state_names[] = {"ok", "missing", "too old", "too small", "failed"};

static bool stops_a_run(const struct finding *f)
{
    return f->state == FAILED || (f->state != OK && f->needed);
}

static void print_string(const char *before, const char *text)
{
    char quoted[6 * sizeof(struct finding)];
    json_quote(quoted, sizeof quoted, text);
    printf("%s%s", before, quoted);
}

/* Prints as JSON whether each part is OK. Neighbours with one name, like two stores, are one. */
static void print_parts(const struct checkup *c)
{
    for (unsigned i = 0; i < c->count;) {
        const char *name = c->finding[i].name;
        bool ok = true;
        print_string(i ? "," : "", name);
        for (; i < c->count && strcmp(c->finding[i].name, name) == 0; i++)
            ok = ok && c->finding[i].state == OK;
        printf(":%s", ok ? "true" : "false");
    }
}

static void print_json(const struct checkup *c)
{
    const struct machine *m = &c->machine;
    print_string("{\"cpu\":", m->cpu_name);
    printf(",\"packages\":%u,\"numa_nodes\":%u,\"cores\":%u,\"threads\":%u,"
           "\"memory_bytes\":%llu,\"parts\":{",
           m->packages, m->numa_nodes, m->cores, m->threads, (unsigned long long)m->memory_bytes);
    print_parts(c);
    printf("},\"checks\":[");
    for (const struct finding *f = c->finding; f < c->finding + c->count; f++) {
        print_string(f == c->finding ? "{\"name\":" : ",{\"name\":", f->name);
        printf(",\"state\":\"%s\",\"needed\":%s", state_names[f->state],
               f->needed ? "true" : "false");
        print_string(",\"found\":", f->found);
        print_string(",\"matters\":", f->matters);
        print_string(",\"get\":", f->fix);
        printf("}");
    }
    printf("],\"gpus\":[");
    doctor_list_gpus(true);
    printf("],\"failpoints\":[");
    for (unsigned f = 0; f < FAILPOINTS; f++)
        printf("%s\"%s\"", f ? "," : "", failpoint_name((enum failpoint)f));
    printf("]}\n");
}

/* Prints the text, wrapped on a terminal. A pipe gets whole lines, for grep. */
static void print_text(int column, const char *text)
{
    if (isatty(STDOUT_FILENO))
        help_print_lines(stdout, (unsigned)column, TEXT_COLUMN, text, NULL);
    else
        puts(text);
}

/* Prints a finding and its fix. harmless: the word for what is absent, but stops no run. */
static void print_finding(const struct finding *f, const char *harmless)
{
    const char *state = f->state == OK || stops_a_run(f) ? state_names[f->state] : harmless;
    print_text(printf("%-9s  %-13s  ", state, f->name), f->found);
    if (strcmp(f->name, "GPU driver") == 0)
        doctor_list_gpus(false);
    if (f->state == OK)
        return;
    print_text(printf("%*s%s for: ", TEXT_COLUMN, "", f->needed ? "needed" : "used"), f->matters);
    printf("%*sfix: %s\n", TEXT_COLUMN, "", f->fix); /* in one line, to be pasted */
}

static void print_table(const struct checkup *c, const char *file, unsigned problems)
{
    unsigned warnings = 0;
    for (const struct finding *f = c->finding; f < c->finding + c->count; f++) {
        if (!stops_a_run(f))
            print_finding(f, file ? "warning" : "optional");
        warnings += f->state != OK;
    }
    for (const struct finding *f = c->finding; f < c->finding + c->count; f++)
        if (stops_a_run(f)) /* last, where they stay on the screen */
            print_finding(f, "");
    if (problems)
        printf("\n%u problem%s to fix%s.\n", problems, problems == 1 ? "" : "s",
               c->has_other_machines ? "" : " on this machine");
    else if (file && warnings)
        printf("\nNo check failed, but read the warnings.\n");
    else if (c->has_other_machines)
        printf("\nThe machines have what %s needs.\n", file);
    else
        printf("\nThis machine has what %s needs.\n", file ? file : "every run");
    if (!file)
        printf("`viaduct doctor SPEC` checks only what your spec needs, with its Python.\n");
}

static void print_other_sites(const struct job_spec *spec)
{
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (!job_site_is_local(s) && !s->ssh.on)
            printf("To check site %s, repeat this command there with --site %s.\n", s->name,
                   s->name);
}

/* Runs and prints the checks, and returns the exit code. spec NULL: all checks of the machine. */
static int examine(struct checkup *c, const struct job_spec *spec, const struct args *a)
{
    struct err err = ERR_INIT;
    unsigned problems = 0;
    if (machine_probe(&c->machine, &err) < 0 || (spec && doctor_check_spec(c, spec, a, &err) < 0))
        return err_print("doctor", &err);
    if (!spec) {
        doctor_test_gpus(c->gpus);
        doctor_check_machine(c, true);
    }
    for (unsigned i = 0; i < c->count; i++)
        problems += stops_a_run(&c->finding[i]);
    if (args_value(a, "--json")) {
        print_json(c);
    } else {
        print_table(c, a->positional[0], problems);
        if (spec && !args_value(a, "--site"))
            print_other_sites(spec);
    }
    return problems ? 1 : 0;
}

static int parse(struct args *a, int argc, char **argv, struct err *err)
{
    struct stat st;
    TRY(args_parse(a, argc, argv, err));
    if (!a->positional_count && !a->override_count && !args_value(a, "--site"))
        return 0;
    TRY(args_one_spec(a, "doctor SPEC [--site NAME] [key.path=value ...]", err));
    const char *file = a->positional[0]; /* it is read twice */
    return strcmp(file, "-") == 0 || (stat(file, &st) == 0 && S_ISFIFO(st.st_mode))
               ? err_set(err, ERR_USAGE, "SPEC must be a file, not a pipe")
               : 0;
}

int verb_doctor(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    if (parse(&a, argc, argv, &err) < 0)
        return err_print("doctor", &err);
    struct checkup *c = calloc(1, sizeof *c);
    struct job *job = calloc(1, sizeof *job);
    CHECK(c != NULL && job != NULL);
    int rc = a.positional_count ? cli_load_spec("doctor", job, a.positional[0], &a, false) : 0;
    int code = rc < 0 ? err_exit_code(rc) : examine(c, a.positional_count ? &job->spec : NULL, &a);
    job_fini(job);
    free(job);
    free(c);
    return code;
}
