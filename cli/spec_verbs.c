/* Verbs about the spec and the program itself: validate, schema, version. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "cli/cli.h"
#include "cli/export_needs.h"
#include "cli/init/recipe.h"
#include "export/export.h"
#include "jobs/launch/launch.h"
#include "lib/net/net.h"

static bool may_request_gpus(const struct job_slurm *s)
{
    for (uint32_t i = 0; i < s->option_count; i++)
        if (strcmp(s->option[i].name, "gres") == 0 ||
            strcmp(s->option[i].name, "gpus-per-node") == 0)
            return true;
    return false;
}

void cli_warn_of_unrequested_gpus(const char *verb, const struct job_spec *spec)
{
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (s->gpus == GPUS_AUTO && s->slurm.partition && strcasestr(s->slurm.partition, "gpu") &&
            !may_request_gpus(&s->slurm))
            fprintf(stderr,
                    "viaduct %s: warning: site '%s' requests no GPUs in partition '%s', so it may "
                    "train on CPUs; add `gpus: N`, or `gpus: 0` if you want CPUs\n",
                    verb, s->name, s->slurm.partition);
}

/* The spec stays valid: it may be meant for another machine. */
static void warn_of_missing_gpus(const struct job_spec *spec)
{
    struct node_gpus gpus;
    for (unsigned i = 0; i < spec->site_count; i++) {
        struct err why = ERR_INIT;
        if (job_site_is_local(&spec->sites[i]) && job_required_gpus(&spec->sites[i]) &&
            node_gpus_find(spec, i, &gpus, &why) < 0)
            fprintf(stderr, "viaduct validate: warning: %s\n", why.text);
    }
}

static void tell_of_torchrun(const struct job_spec *spec)
{
    if (job_training_sites(spec) > 1)
        fprintf(stderr,
                "viaduct validate: note: with `parallel: torchrun` each site can run code at the "
                "others, because objects and checkpoints are pickles. A hub never runs their "
                "code\n");
    fprintf(stderr, "viaduct validate: note: the program's own folder is not encrypted%s\n",
            spec->encryption.key ? "; encryption.key protects only Viaduct's copies of it" : "");
    if (!spec->worker.resume_args)
        fprintf(stderr,
                "viaduct validate: note: without %sworker.resume_args, the program cannot resume "
                "after a failure\n",
                spec->checkpoint_folder ? "" : "checkpoint.folder and ");
}

int verb_validate(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    if (args_parse(&a, argc, argv, &err) < 0 ||
        args_one_spec(&a, "validate SPEC [key.path=value ...]", &err) < 0)
        return err_print("validate", &err);
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    int rc = job_load(job, a.positional[0], a.override, a.override_count, true, &err);
    if (args_value(&a, "--json"))
        problems_print_json(&job->problems, stdout);
    else if (job->problems.count)
        problems_print(&job->problems, stderr);
    else if (rc < 0)
        err_print("validate", &err);
    if (rc == 0) {
        warn_of_missing_gpus(&job->spec);
        export_needs_warn(&job->spec);
        if (worker_check_pack(&job->spec, &err) < 0)
            fprintf(stderr, "viaduct validate: warning: %s\n", err.text);
        if (job_check_keys(&job->spec, &err) < 0)
            fprintf(stderr, "viaduct validate: warning: %s\n", err.text);
        job_warn_of_secrets(job, "validate", a.override, a.override_count);
        if (job->spec.serve_labels && access(job->spec.serve_labels, R_OK) < 0)
            fprintf(stderr, "viaduct validate: warning: cannot read serve.labels, %s\n",
                    job->spec.serve_labels);
        if (export_check_labels(&job->spec, NULL, &err) < 0)
            fprintf(stderr, "viaduct validate: warning: %s\n", err.text);
        cli_warn_of_unrequested_gpus("validate", &job->spec);
        if (job->spec.mode == MODE_TORCHRUN) {
            recipe_warn(job);
            tell_of_torchrun(&job->spec);
        }
    }
    if (rc == 0 && !args_value(&a, "--json"))
        printf("%s: valid\n", a.positional[0]);
    job_fini(job);
    free(job);
    return err_exit_code(rc);
}

int verb_schema(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    if (args_parse(&a, argc, argv, &err) < 0)
        return err_print("schema", &err);
    if (args_value(&a, "--man"))
        cli_print_spec_man(stdout);
    else if (args_value(&a, "--markdown"))
        cli_print_spec_markdown(stdout);
    else
        job_schema_print(stdout);
    return 0;
}

int verb_version(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    if (args_parse(&a, argc, argv, &err) < 0)
        return err_print("version", &err);
    if (args_value(&a, "--json"))
        printf("{\"version\":\"%s\",\"frame_version\":%d,\"spec\":\"v1\"}\n", VIADUCT_VERSION,
               FRAME_VERSION);
    else
        printf("viaduct %s (frames %d, spec v1)\n", VIADUCT_VERSION, FRAME_VERSION);
    return 0;
}
