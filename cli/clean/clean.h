/* `viaduct clean`: what may be removed from a run directory, or from a joined site's folder. */
#ifndef VIADUCT_CLI_CLEAN_H
#define VIADUCT_CLI_CLEAN_H

#include <limits.h>
#include <stdint.h>
#include "jobs/jobs.h"

enum clean_kind { CLEAN_COPIES, CLEAN_SET_ASIDE, CLEAN_RUN, CLEAN_KINDS };

struct clean_texts { /* malloc; zero is the empty list */
    char **text;
    unsigned count;
};
void clean_texts_add(struct clean_texts *t, const char *format, ...)
    __attribute__((format(printf, 2, 3)));
void clean_texts_free(struct clean_texts *t);

struct clean_subject {
    const char *dir;
    const struct job_spec *spec;
    char state[32];         /* as `viaduct status` names it */
    char site[80];          /* "": it is no joined site */
    char folder[PATH_MAX];  /* checkpoint.folder on this machine; "": none */
    bool is_folder_foreign; /* the run that this one was copied from may use it */
    bool lives;             /* or will start again without a person */
};
/* Fills in the rest of the subject from dir and spec, which may be NULL. */
void clean_look(struct clean_subject *s);

struct clean_plan {
    struct clean_texts paths;     /* in the order of their removal */
    struct clean_texts relied_on; /* copies that must be valid before that */
    struct clean_texts notes;     /* what stays, and why */
    struct clean_texts warnings;  /* what would be lost */
};
int clean_find(const struct clean_subject *s, enum clean_kind kind, struct clean_plan *out,
               struct err *err);
void clean_plan_free(struct clean_plan *p);
/* Whether a copy is kept for another reason than the last `viaduct apply`. */
bool clean_is_kept(const char *copy);
/* Whether `path` is `folder`, or lies in it. */
bool clean_lies_in(const char *path, const char *folder);

/* The beginning of a copy's name while it is being removed. A start also removes such a folder. */
#define CLEAN_DOOMED ".new-clean-"

int verb_clean(int argc, char **argv);

/* ---- clean_own.c ---- */
/* Whether ckpt/SITE belongs to this directory's run or joined site. */
bool clean_has_site(const struct clean_subject *s, const char *site);
/* Adds the files and whole folders at `path` to `own` if Viaduct has written them, and else to
 * `others`. path: s->dir, or it begins with that and a slash. */
void clean_divide(const struct clean_subject *s, const char *path, struct clean_texts *own,
                  struct clean_texts *others);

/* ---- clean_losses.c ---- */
/* Adds warnings of what would be lost with the paths of that plan. */
void clean_warn_of_losses(const struct clean_subject *s, struct clean_plan *p);

/* ---- status_list.c ---- */
/* Prints the runs in a folder. False: it has none, and nothing was printed. */
bool cli_list_runs(const char *folder, bool json);
/* Refuses a folder in which cli_list_runs has found none, unless it is a run, or no folder. */
int cli_refuse_empty(const char *folder, struct err *err);

#endif
