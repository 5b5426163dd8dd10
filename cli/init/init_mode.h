/* Which `parallel` suits a program, as far as its text shows. The program is not started. */
#ifndef VIADUCT_CLI_INIT_MODE_H
#define VIADUCT_CLI_INIT_MODE_H

#include "cli/init/recipe.h"

enum init_program { INIT_SCRIPT, INIT_COMMAND, INIT_MODULE };

struct init_mode {
    enum run_mode mode;
    bool calls_viaduct;
    char why[400];
    char resume_option[48]; /* such as --resume; "": none was found */
};

/* Chooses a mode from the program and the modules beside it that it imports. args: of the program,
 * up to a NULL. */
struct init_mode init_mode_of(const char *program, enum init_program kind, char *const *args);
/* Changes to torchrun if the trainer resumes with its own code, and so needs no adapter. */
void init_mode_follow(struct init_mode *mode, const struct recipe *recipe);
/* Chooses torchrun, unless the program calls Viaduct. */
void init_mode_keep_unchanged(struct init_mode *mode, const char *why);
/* Prints the chosen mode, its reason and what is left to do, on stderr. */
void init_print_mode(const struct init_mode *mode, const struct recipe *recipe, bool has_args);
/* Whether the PATH has a script of that name. path: PATH_MAX bytes. */
bool init_find_command(const char *name, char *path);

#endif
