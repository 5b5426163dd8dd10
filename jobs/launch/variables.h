/* The table of the variables: which name each member of struct launch_variables has. */
#ifndef VIADUCT_LAUNCH_VARIABLES_H
#define VIADUCT_LAUNCH_VARIABLES_H

#include <stddef.h>
#include "jobs/launch/launch.h"

struct launch_variable {
    const char *name;
    size_t offset;
    bool number; /* struct launch_number; else const char * */
};
extern const struct launch_variable launch_variable_table[];
extern const unsigned launch_variable_count;

/* torchrun.c */
#define TORCHRUN_VARIABLES_MAX 24

#endif
