/* Which `parallel` suits a program, as far as its text shows. The program is not started. */
#ifndef VIADUCT_CLI_INIT_MODE_H
#define VIADUCT_CLI_INIT_MODE_H

#include <stdbool.h>

enum init_program { INIT_SCRIPT, INIT_COMMAND, INIT_MODULE };

struct init_mode {
    bool torchrun, calls_viaduct;
    char why[400];
    char resume_option[48]; /* such as --resume; "": none was found */
};

/* Also reads the modules beside it that it imports. */
struct init_mode init_mode_of(const char *program, enum init_program kind);
void init_print_mode(const struct init_mode *mode); /* on stderr */
/* Whether the PATH has a command of that name that Python runs. path: PATH_MAX bytes. */
bool init_find_command(const char *name, char *path);
/* Likewise for a name such as `package.train`, below the working folder. */
bool init_find_module(const char *name, char *path);

#endif
