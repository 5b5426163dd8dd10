/* Asks python/viaduct/recipes where a program saves, and how it resumes. The program is not run. */
#ifndef VIADUCT_CLI_RECIPE_H
#define VIADUCT_CLI_RECIPE_H

#include "jobs/jobs.h"

#define RECIPE_WORDS_MAX 16

struct recipe_words {
    const char *item[RECIPE_WORDS_MAX];
    unsigned count;
};

struct recipe {
    char text[16384];          /* all pointers lead into it */
    const char *folder;        /* NULL: not known */
    const char *folder_source; /* the option whose name suggests `folder`; NULL: it is certain */
    bool resumes;              /* with resume_args, which may be none */
    struct recipe_words more_args, resume_args;
    struct recipe_words lacks; /* sentences: what the user must still do */
};

/* Asks Python how the program saves and resumes. If it gives no answer, `lacks` says so. */
void recipe_propose(const struct job_spec *spec, struct recipe *out);
/* Warns on stderr where the spec of an unchanged program contradicts the program. */
void recipe_warn(const struct job *job);
/* Whether `python3 -m name` finds a file outside the standard library. path: PATH_MAX bytes. */
bool recipe_find_module(const char *name, char *path);

#endif
