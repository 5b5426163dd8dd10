/* The lines of a new spec that describe the user's program. job_init_print() adds the sites. */
#ifndef VIADUCT_CLI_INIT_PROGRAM_H
#define VIADUCT_CLI_INIT_PROGRAM_H

#include "cli/batch/batch.h"
#include "cli/init/recipe.h"

/* Prints the spec's head and its section `worker`. args: of the program, up to a NULL. batch: NULL,
 * or the script that they come from. */
void init_print_program(FILE *out, const struct job_init *what, char *const *args,
                        const struct recipe *recipe, struct batch *batch);
/* Prints one line for each key of that place, below `head` if there is any. */
void init_print_items(FILE *out, struct batch *batch, enum batch_place place, const char *head,
                      const char *indent);

#endif
