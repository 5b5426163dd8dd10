/* The lines of a new spec that describe the user's program. job_init_print() adds the sites. */
#ifndef VIADUCT_CLI_INIT_PROGRAM_H
#define VIADUCT_CLI_INIT_PROGRAM_H

#include "cli/recipe.h"

/* args: of the program, up to a NULL. */
void init_print_program(FILE *out, const struct job_init *what, char *const *args,
                        const struct recipe *recipe);

#endif
