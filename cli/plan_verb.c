/* `viaduct plan`: who would get what, what it costs, and why. Starts nothing but the Python script
 * of a spec with `worker`, once, to measure it. */
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>

#include "lib/base/base.h"
#include "cli/cli.h"
#include "cli/plan_model.h"
#include "jobs/launch/launch.h"
#include "cli/script_probe.h"
#include "coordinator/plan/plan.h"
#include "cli/json_fields.h"
#include "run/run.h"

/* A script that cannot be measured here, where torch may be missing, still has its place. */
static int plan_of_script(struct job *job, bool in_place, struct run_plan **out, struct err *err)
{
    const struct job_spec *spec = &job->spec;
    const struct job_worker written = spec->worker;
    struct script_probe probe = {0};
    struct scratch scratch = {0};
    struct err why = ERR_INIT;
    if (spec->mode == MODE_TORCHRUN)
        return run_plan_make_script(
            spec, NULL,
            "an unchanged program cannot be ended after a few steps, so it was not started", out,
            err);
    if (spec->mode == MODE_LANES || !job_worker_is_python(&spec->worker))
        return run_plan_make_script(spec, NULL, NULL, out, err);
    fprintf(stderr, "starting %s for a few steps to measure it\n", spec->worker.program);
    /* It makes whole steps here, with all that the script saves in them. */
    bool measured = (in_place || scratch_open(&scratch, job, &why) == 0) &&
                    script_probe(spec, &probe, &why) == 0;
    scratch_close(&scratch);
    job->spec.worker = written;
    secrets_note_environment(&job->secrets);
    secrets_mask_text(&job->secrets, why.text);
    int rc = run_plan_make_script(spec, measured ? &probe.told : NULL, why.text, out, err);
    script_probe_free(&probe);
    return rc;
}

/* *bytes stays as it is without the option. */
static int gpu_memory(const struct args *a, uint64_t *bytes, struct err *err)
{
    const char *text = args_value(a, "--gpu-memory");
    char *end;
    if (!text)
        return 0;
    double gb = strtod(text, &end);
    if (*end || !(gb >= 0.001 && gb <= 4096))
        return err_set(err, ERR_USAGE,
                       "--gpu-memory takes a number of GB from 0.001 to 4096, not '%s'", text);
    *bytes = (uint64_t)(gb * 1e9 + 0.5);
    return 0;
}

/* The answer has `lines` for people, and `cargo` with all names. */
static int print_with_machines(const struct run_plan *p, const struct job_spec *spec, bool as_json,
                               struct err *err)
{
    char *text = NULL;
    size_t size = 0;
    TRY(machines_ask(spec, "plan", NULL, &text, err));
    json_t *answer = json_loads(text, 0, NULL), *whole = NULL;
    const json_t *lines = json_object_get(answer, "lines");
    free(text);
    if (as_json) {
        FILE *f = open_memstream(&text, &size);
        CHECK(f != NULL && run_print_plan_json(p, NULL, f) == 0 && fclose(f) == 0);
        whole = json_loads(text, 0, NULL);
        free(text);
        json_object_set(whole, "ssh", json_object_get(answer, "cargo"));
        text = json_dumps(whole, JSON_COMPACT);
        printf("%s\n", text);
        free(text);
    } else {
        run_print_plan(p, NULL, stdout);
        for (size_t i = 0; i < json_array_size(lines); i++)
            printf("%s\n", json_string_value(json_array_get(lines, i)));
    }
    json_decref(whole);
    json_decref(answer);
    return 0;
}

static int plan(struct job *job, const struct args *a, struct err *err)
{
    const struct job_spec *spec = &job->spec;
    const char *worker = args_value(a, "--worker"), *link = args_value(a, "--link");
    struct run_plan *p;
    struct plan_shapes shapes;
    uint64_t gpu_bytes = 0;
    TRY(gpu_memory(a, &gpu_bytes, err));
    TRY(plan_model_read(a, spec, &shapes, err));
    TRY(run_use_worker(spec, worker, err));
    if (shapes.parameters)
        TRY(run_plan_make_shapes(spec, &shapes, &p, err));
    else if (spec->worker.program)
        TRY(plan_of_script(job, args_value(a, "--in-place") != NULL, &p, err));
    else
        TRY(run_plan_make(spec, &p, err));
    int rc = link ? run_plan_link(p, link, err) : 0;
    if (rc == 0 && gpu_bytes)
        rc = run_plan_gpu_memory(p, gpu_bytes, err);
    if (rc == 0 && job_has_ssh_site(spec))
        rc = print_with_machines(p, spec, args_value(a, "--json") != NULL, err);
    else if (rc == 0 && args_value(a, "--json"))
        rc = run_print_plan_json(p, worker, stdout);
    else if (rc == 0)
        run_print_plan(p, worker, stdout);
    run_plan_free(p);
    return rc;
}

int verb_plan(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    int rc = args_parse(&a, argc, argv, &err);
    if (rc == 0)
        rc = args_one_spec(&a,
                           "plan SPEC [--worker PROGRAM] [--link RATE,DELAY] [--gpu-memory GB] "
                           "[--in-place] [--model MODEL] [--json] [key.path=value ...]",
                           &err);
    if (rc < 0)
        return err_print("plan", &err);
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    rc = cli_load_spec("plan", job, a.positional[0], &a, true);
    if (rc == 0 && (rc = plan(job, &a, &err)) < 0)
        err_print("plan", &err);
    job_fini(job);
    free(job);
    return err_exit_code(rc);
}
