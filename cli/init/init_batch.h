/* The part of a new spec that comes from the user's batch script. */
#ifndef VIADUCT_CLI_INIT_BATCH_H
#define VIADUCT_CLI_INIT_BATCH_H

#include "cli/batch/batch.h"
#include "jobs/jobs.h"

struct init_batch {
    struct batch batch;
    const char *file, *program;
    char *args[BATCH_WORDS_MAX]; /* of the program, up to a NULL */
};

/* Reads `file` into *out, which is NULL if it is no batch script. Else call init_batch_close, also
 * after an error. */
int init_batch_open(const char *file, char *const *args, struct init_batch **out, struct err *err);
void init_batch_close(struct init_batch *b);
/* Returns the lines of the site below its name and `via`; malloc. */
char *init_batch_site(struct init_batch *b);
/* Leaves out the key that the loader has refused. False: no error is of such a key. */
bool init_batch_yield(struct init_batch *b, const struct problems *problems);
void init_batch_print_notes(const struct init_batch *b); /* on stderr */

#endif
