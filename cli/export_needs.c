#include "cli/export_needs.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/launch/launch.h"

#define ANSWER_MS 20000 /* a Python on a network file system starts slowly */

int recovery_needs(const struct job_worker *script, const char *request, char *out, size_t size,
                   struct err *err)
{
    struct worker_command c;
    char *variable = NULL;
    TRY(worker_command(script, &c, err));
    CHECK(asprintf(&variable, "VIADUCT_SHRINK=%s", request) >= 0);
    const char *const argv[] = {"env", variable, c.program, "-m", "viaduct.shrink", "needs", NULL};
    int rc = command_run_with(argv, c.env, PROGRAM_ASKS, ANSWER_MS, out, size, err);
    free(variable);
    worker_command_free(&c);
    return rc;
}

int export_needs(const struct job_worker *script, const char *formats, char *out, size_t size,
                 struct err *err)
{
    struct worker_command c;
    TRY(worker_command(script, &c, err));
    const char *const argv[] = {"env", c.program, "-m", "viaduct.compress", "needs", formats, NULL};
    int rc = command_run_with(argv, c.env, PROGRAM_ASKS, ANSWER_MS, out, size, err);
    worker_command_free(&c);
    return rc;
}

static void warn(char *lacks)
{
    char *rest = NULL;
    for (char *line = strtok_r(lacks, "\n", &rest); line; line = strtok_r(NULL, "\n", &rest))
        fprintf(stderr, "viaduct validate: warning: %s\n", line);
}

/* Whether the export may write a type of GGUF that gains from an importance matrix. */
static bool wants_imatrix(const struct job_spec *spec)
{
    const struct job_quantize *q = &spec->quantize;
    return spec->export_to & EXPORT_GGUF && q->on &&
           (q->bits == 4 || (q->scheme == SCHEME_AUTO && !q->bits));
}

void export_needs_warn(const struct job_spec *spec)
{
    char lacks[2048], words[64];
    struct err ignored = ERR_INIT; /* the run asks again before its first step */
    const char *program = spec->worker.program, *formats = job_worker_exports(spec, 0),
               *end = program ? strrchr(program, '.') : NULL;
    if (spec->mode != MODE_TORCHRUN && (!end || strcmp(end, ".py") != 0))
        return;
    struct job_worker worker = spec->worker;
    worker.spec =
        spec->mode == MODE_TORCHRUN ? spec : NULL; /* so that a command gets a Python too */
    snprintf(words, sizeof words, "%s%s", formats ? formats : "",
             wants_imatrix(spec) ? ",imatrix" : "");
    if (formats && export_needs(&worker, words, lacks, sizeof lacks, &ignored) == 0)
        warn(lacks);
    char *request = job_recovers(spec) ? job_recovery_json(spec, false) : NULL;
    if (request && recovery_needs(&spec->worker, request, lacks, sizeof lacks, &ignored) == 0)
        warn(lacks);
    free(request);
}
