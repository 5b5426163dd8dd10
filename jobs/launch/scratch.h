/* `rehearse` and `plan` run the user's loop, which may save files such as best.pt. With a scratch,
 * the script reads the user's files as usual, and what it writes is thrown away. */
#ifndef VIADUCT_LAUNCH_SCRATCH_H
#define VIADUCT_LAUNCH_SCRATCH_H

#include <limits.h>

#include "lib/base/err.h"

struct job;
struct job_worker;

#define SCRATCH_FOLDERS_MAX 32

/* Real paths; none is below another. */
struct scratch_folders {
    unsigned count;
    char *path[SCRATCH_FOLDERS_MAX];
};

struct scratch {
    char place[PATH_MAX]; /* temporary folder of what is written; "": not open */
    struct scratch_folders kept;
    bool overlaid; /* else copied */
};

/* Protects the user's folders, and says on stderr which. It puts this process into a mount
 * namespace of its own, or changes the paths in the job to those of a copy. ERR_USAGE: neither is
 * possible. Call scratch_close in every case. */
int scratch_open(struct scratch *s, struct job *job, struct err *err);
/* Opens a scratch for one site of an unchanged program. It also protects `saves`, a real path that
 * need not exist, or "". It says nothing, and leaves the paths of a copy to the caller. */
int scratch_open_with_saves(struct scratch *s, const struct job *job, const char *saves,
                            struct err *err);
void scratch_close(struct scratch *s);

/* Visits each existing path that an argument, a variable or a link in the working folder names. */
typedef void scratch_visit(const char *real, void *arg);
void scratch_each_named(const struct job_worker *w, scratch_visit *visit, void *arg);

bool path_is_within(const char *path, const char *folder);

/* scratch_overlay.c: mounts an overlay on each folder. The first `needed` must get one; the others
 * leave the list if they cannot. False: this host does not allow it, and nothing is mounted. */
bool scratch_overlay(const char *place, struct scratch_folders *f, unsigned needed);
bool scratch_suits_overlay(const char *place, const char *folder);
void scratch_unmount(const struct scratch_folders *f);
/* scratch_copy.c: makes PLACE/PATH a copy of each folder, among links to all that surrounds it.
 * or_else: ends the advice for folders that are too large. */
int scratch_copy(const char *place, const struct scratch_folders *f, const char *or_else,
                 struct err *err);

#endif
