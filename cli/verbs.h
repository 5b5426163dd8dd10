/* What the files of the table of verbs share. */
#ifndef VIADUCT_CLI_VERBS_H
#define VIADUCT_CLI_VERBS_H

#include "cli/cli.h"

#define JSON_OPTION(text) {"--json", .help = (text)}

extern const struct verb verbs_of_models[]; /* ends with name NULL */
extern const struct subcommand bench_subcommands[], ckpt_subcommands[], models_subcommands[];

#endif
