#include "cli/export_needs.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/base.h"
#include "launch/launch.h"
#include "slurm/slurm.h"

#define ANSWER_MS 20000 /* a Python on a network file system starts slowly */

int export_needs(const struct job_worker *script, const char *formats, char *out, size_t size,
                 struct err *err)
{
    struct worker_command c;
    unsigned variables = 0, n = 0;
    TRY(worker_command(script, &c, err));
    while (c.env[variables])
        variables++;
    const char *const words[] = {c.program, "-m", "viaduct.compress", "needs", formats, NULL};
    const char **argv = (const char **)calloc(1 + variables + ARRAY_LEN(words), sizeof *argv);
    CHECK(argv != NULL);
    argv[n++] = "env";
    for (unsigned i = 0; i < variables; i++)
        argv[n++] = c.env[i];
    for (unsigned i = 0; i < ARRAY_LEN(words); i++)
        argv[n++] = words[i];
    int rc = slurm_command(argv, ANSWER_MS, out, size, err);
    free((void *)argv);
    worker_command_free(&c);
    return rc;
}

void export_needs_warn(const struct job_spec *spec)
{
    char lacks[2048], *rest = NULL;
    struct err ignored = ERR_INIT; /* the run asks again before its first step */
    const char *program = spec->worker.program, *formats = job_worker_exports(spec, 0),
               *end = program ? strrchr(program, '.') : NULL;
    if (!end || strcmp(end, ".py") != 0 || !formats ||
        export_needs(&spec->worker, formats, lacks, sizeof lacks, &ignored) < 0)
        return;
    for (char *line = strtok_r(lacks, "\n", &rest); line; line = strtok_r(NULL, "\n", &rest))
        fprintf(stderr, "viaduct validate: warning: %s\n", text_plain(line));
}
