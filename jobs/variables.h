/* Whose variable a dollar sign in a value is: the spec's, or that of a shell which reads it. */
#ifndef VIADUCT_JOBS_VARIABLES_H
#define VIADUCT_JOBS_VARIABLES_H

#include "jobs/tree.h"

/* The item of a list of words that a shell runs, as in [bash, -ec, COMMAND]; or NULL. program: the
 * word before the list; may be NULL. */
const struct tree *variables_shell_command(const struct tree *program, const struct tree *list);
/* Whether `text` begins with the name of a variable that is set only when a rank starts. */
bool variables_is_of_rank(const char *text);
/* Whether a shell's command has assigned the variable whose name begins at `use`, inside it. */
bool variables_is_assigned(const char *command, const char *use);
/* Of the name with which `text` begins; 0: there is none. */
size_t variables_name_length(const char *text);
/* Adds the problem of a $NAME that nothing would replace. text: behind the dollar sign. */
void variables_refuse_bare(struct job *job, const struct tree *t, const char *path,
                           const char *text);

#endif
