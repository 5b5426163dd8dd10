/* `viaduct plan --model`: the size of a model from a number, or from its files. */
#include "cli/plan_model.h"

#include <ctype.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "export/export.h"

#define ADAM_STATE_BYTES 12 /* fp32 weights and two moments */
#define USUAL_TENSORS 750   /* as a transformer of 80 layers */

/* "70B", "1.5B", "350M", "124000000". 0: something else. */
static uint64_t count_of(const char *text)
{
    char *unit;
    double n = strtod(text, &unit);
    const int letter = toupper((unsigned char)*unit);
    n *= letter == 'T' ? 1e12 : letter == 'B' ? 1e9 : letter == 'M' ? 1e6 : letter ? 0 : 1;
    return n >= 1 && n < 1e18 && !(letter && unit[1]) ? (uint64_t)(n + 0.5) : 0;
}

static int read_files(const char *path, struct plan_shapes *out, struct err *err)
{
    char line[sizeof err->text], *end;
    TRY(registry_python("viaduct.shapes", (const char *const[]){path, NULL}, line, sizeof line,
                        err));
    if (strncmp(line, "ok ", 3) != 0)
        return err_set(err, ERR_USAGE, "--model: %s", line + (strncmp(line, "error ", 6) ? 0 : 6));
    out->parameters = strtoull(line + 3, &end, 10);
    out->tensors = strtoull(end, NULL, 10);
    return 0;
}

/* *value stays as it is without the option. */
static int read_number(const struct args *a, const char *option, double least, double most,
                       double *value, struct err *err)
{
    const char *text = args_value(a, option);
    char *end;
    if (!text)
        return 0;
    if (!args_value(a, "--model"))
        return err_set(err, ERR_USAGE, "%s needs --model", option);
    *value = strtod(text, &end);
    if (*end || !(*value >= least && *value <= most))
        return err_set(err, ERR_USAGE, "%s takes a number from %g to %g, not '%s'", option, least,
                       most, text);
    return 0;
}

int plan_model_read(const struct args *a, const struct job_spec *spec, struct plan_shapes *out,
                    struct err *err)
{
    const char *model = args_value(a, "--model");
    double state = ADAM_STATE_BYTES, shard = 0, step_s = 0;
    TRY(read_number(a, "--state", 1, 64, &state, err));
    TRY(read_number(a, "--shard", 1, SITE_RANKS_MAX, &shard, err));
    TRY(read_number(a, "--step-time", 0.001, 86400, &step_s, err));
    *out = (struct plan_shapes){.tensors = USUAL_TENSORS,
                                .state_bytes = state,
                                .shard = (uint32_t)shard,
                                .step_ms = 1e3 * step_s};
    if (!model)
        return 0;
    if (spec->mode == MODE_LANES)
        return err_set(err, ERR_USAGE,
                       "--model needs a spec with `parallel: script` or `torchrun`");
    if (spec->mode == MODE_TORCHRUN && (!args_value(a, "--link") || args_value(a, "--state")))
        return err_set(err, ERR_USAGE,
                       "with `parallel: torchrun` the program decides its memory, so --model "
                       "predicts only the step. Give --link and --step-time, and no --state");
    if (args_value(a, "--gpu-memory"))
        return err_set(err, ERR_USAGE, "--gpu-memory has to measure the script; remove --model");
    if (args_value(a, "--link") && !args_value(a, "--step-time"))
        return err_set(err, ERR_USAGE, "--link with --model needs --step-time SECONDS");
    if (access(model, F_OK) == 0)
        return read_files(model, out, err);
    out->parameters = count_of(model);
    if (!out->parameters)
        return err_set(err, ERR_USAGE,
                       "--model: '%s' is no file or folder, and no number such as 70B", model);
    return 0;
}
