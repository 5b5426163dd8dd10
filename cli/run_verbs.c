/* `viaduct run` and `viaduct join`: their command lines. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/output.h"
#include "cli/cli.h"
#include "run/run.h"

#define ATTEMPT_MAX 1000000

/* Before a token is used up. */
static int check_output(const struct args *a, struct err *err)
{
    return output_choice_parse(args_value(a, "--logs"), &(enum output_choice){0}, err);
}

int verb_run(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    uint64_t attempt = 0;
    if (args_parse(&a, argc, argv, &err) < 0 ||
        args_number(&a, "--attempt", ATTEMPT_MAX, &attempt, &err) < 0 ||
        check_output(&a, &err) < 0 ||
        args_one_spec(&a, "run SPEC [--dir RUN] [--resume] [key.path=value ...]", &err) < 0)
        return err_print("run", &err);
    const struct run_request q = {.spec = a.positional[0],
                                  .overrides = a.override,
                                  .override_count = a.override_count,
                                  .dir = args_value(&a, "--dir"),
                                  .site = args_value(&a, "--site"),
                                  .worker = args_value(&a, "--worker"),
                                  .resume = args_value(&a, "--resume") != NULL,
                                  .managed = args_value(&a, "--managed") != NULL,
                                  .attempt = (unsigned)attempt,
                                  .from = args_value(&a, "--from"),
                                  .once = args_value(&a, "--once"),
                                  .coordinator = args_value(&a, "--coordinator"),
                                  .token = args_value(&a, "--token"),
                                  .logs = args_value(&a, "--logs"),
                                  .external_gang = args_value(&a, "--external-gang"),
                                  .ranks = args_value(&a, "--ranks"),
                                  .argc = argc,
                                  .argv = argv};
    return run_start(&q);
}

int verb_apply(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    if (args_parse(&a, argc, argv, &err) < 0 ||
        ((a.positional_count < 1 || a.positional_count > 2) && args_usage(&a, &err) < 0))
        return err_print("apply", &err);
    return run_apply(
        &(struct apply_request){.dir = a.positional[0],
                                .spec = a.positional_count > 1 ? a.positional[1] : NULL,
                                .overrides = a.override,
                                .override_count = a.override_count,
                                .by = args_value(&a, "--by"),
                                .is_forced = args_value(&a, "--force") != NULL});
}

static int read_node(const struct args *a, unsigned *node, struct err *err)
{
    const char *text = args_value(a, "--node");
    size_t digits = text ? strspn(text, "0123456789") : 0;
    if (text && (!digits || digits > 4 || text[digits]))
        return err_set(err, ERR_USAGE, "--node takes the number of this node, from 0, not '%s'",
                       text);
    *node = text ? (unsigned)strtoul(text, NULL, 10) : 0;
    return 0;
}

int verb_join(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    if (args_parse(&a, argc, argv, &err) < 0)
        return err_print("join", &err);
    if (a.positional_count > 1) {
        args_usage(&a, &err);
        return err_print("join", &err);
    }
    if (mpi_world_check("join", &err) < 0)
        return err_exit_code(err.code);
    struct join_known known;
    uint64_t hours = 0;
    unsigned node = 0;
    if (args_number(&a, "--patience", PATIENCE_HOURS_MAX, &hours, &err) < 0 ||
        read_node(&a, &node, &err) < 0 || check_output(&a, &err) < 0)
        return err_print("join", &err);
    struct join_request q = {.verb = "join",
                             .address = a.positional_count ? a.positional[0] : NULL,
                             .site = args_value(&a, "--site"),
                             .token = args_value(&a, "--token"),
                             .logs = args_value(&a, "--logs"),
                             .leave_when = args_value(&a, "--leave-when"),
                             .patience_ms = hours * 3600000,
                             .node = node,
                             .has_node = args_value(&a, "--node") != NULL,
                             .managed = args_value(&a, "--managed") != NULL,
                             .dir = args_value(&a, "--dir"),
                             .overrides = a.override,
                             .override_count = a.override_count,
                             .argc = argc,
                             .argv = argv};
    return join_complete(&q, &known, &err) < 0 ? err_print("join", &err) : join_site(&q);
}
