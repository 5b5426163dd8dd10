/* Chooses the files that travel with a program: docs/design/security.md has the rule. */
#ifndef VIADUCT_JOBS_TRAVEL_H
#define VIADUCT_JOBS_TRAVEL_H

#include <limits.h>

#include "jobs/travel/pack.h"

#define CODE_FILE ".viaduct-code" /* lists the code that a site's copy of the script has received */

/* The folders that have a counterpart at a joined site. */
enum base { BASE_SCRIPT, BASE_ABOVE, BASE_WORK, BASES };

/* Why a file travels or stays. */
enum reason {
    NO_REASON,
    IS_INPUT,
    IS_USED,
    IS_TRACKED,
    IS_IGNORED, /* from here on, it stays */
    IS_SECRET,
    IS_CREDENTIAL,
    IS_OF_PACKAGE,
    IS_MENTIONED,
    IS_DATA,
    IS_LARGE
};

struct item {
    const char *name; /* of a file or a folder: relative to its base, and "" for the base itself */
    enum base base;
    enum reason reason;
    unsigned tried; /* of a name: in how many folders it was looked for */
    bool is_found;  /* of a module: below its own base */
    bool is_imported;
};

/* A set that keeps its order. */
struct items {
    struct item **item;
    unsigned count;
    void *index;
};

struct choice {
    const struct job_spec *spec;
    char base[BASES][PATH_MAX];               /* real paths, or "" */
    char saves[PATH_MAX], registry[PATH_MAX]; /* likewise */
    const char *script;                       /* its name; NULL: each site installs the command */
    struct items files;                       /* with those that stay */
    struct items large;                       /* the entries of worker.inputs that stay */
    struct items tracked;                     /* the code and configuration that git tracks */
    struct items projects;                    /* the folders whose tracked files travel */
    struct items surveyed;                    /* folders; is_found: one has data and no code */
    unsigned guesses[BASES];                  /* chosen files that are no import */
    struct git_ignore *git;
    struct err git_error; /* the first one */
};

/* ---- travel_files.c: whether one file may travel ---- */
struct item *items_find(const struct items *set, enum base base, const char *name);
/* Returns the new or the existing entry, or NULL if the set is full. */
struct item *items_add(struct items *set, enum base base, const char *name);
void items_sort(struct items *set, unsigned first);
void items_free(struct items *set);

bool travel_has_suffix(const char *name, const char *suffix);
bool travel_is_code(const char *name);
/* Whether any folder on its way has a name such as `conf`. */
bool travel_is_in_settings(const char *name);
/* Returns what follows the folder in a path in or below it, or NULL. */
const char *travel_below(const char *path, const char *folder);
/* Joins them and resolves `.` and `..`. Returns how far the result lies above the start of
 * `folder`, or -1 if it is too long. */
int travel_join(char out[PACK_NAME_BYTES], const char *folder, const char *name);
const char *travel_path(const struct choice *c, enum base base, const char *name,
                        char out[PATH_MAX]);
bool travel_is_argument(const struct choice *c, const char *name);

struct choice *choice_open(const struct job_spec *spec);
void choice_close(struct choice *c);
/* Whether the folder lies in none of Viaduct's and of installed packages. */
bool choice_may_enter(const struct choice *c, enum base base, const char *folder);
/* Whether worker.local has that real path, or it is a key of `encryption`. */
bool choice_is_private(const struct choice *c, enum base base, const char *real);
void choice_add_project(struct choice *c, enum base base, const char *folder);
/* Lists a file with the reason why it travels or stays. Returns whether the file exists. */
bool choice_add(struct choice *c, enum base base, const char *name, bool is_imported);
/* Lists a file as one that stays, unless it has been judged. */
void choice_add_mentioned(struct choice *c, enum base base, const char *name);
void choice_add_tracked(struct choice *c);
void choice_keep_packages_whole(struct choice *c);

/* ---- travel_inputs.c ---- */
/* Adds the files of worker.inputs. *wrong: the index of the entry that an error is about. */
int choice_add_inputs(struct choice *c, uint32_t *wrong, struct err *err);

/* ---- travel_used.c: adds what the arguments and the chosen files name ---- */
void choice_add_used(struct choice *c);

#endif
