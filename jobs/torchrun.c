/* `parallel: torchrun`: an unchanged program. The rules of own_loop.c hold too. */
#include <string.h>

#include "base/base.h"
#include "jobs/check.h"

#define FOLDER "checkpoint.folder"
#define RESUME_ARGS "worker.resume_args"
#define IN_ARGUMENTS "remove it, and use the program's own option in worker.args"

static const struct {
    const char *path, *why, *way_out;
} unused[] = {
    {"train", "the program decides how it trains",
     "remove it, and use the program's own options in worker.args"},
    {"checkpoint.every", "the program decides when it saves", IN_ARGUMENTS},
    {"checkpoint.ram_every", "a restart continues from the program's last save",
     "remove it; `parallel: script` restarts from memory"},
    {"data", "the program's collectives can carry samples to each site",
     "remove it; data residency needs `parallel: script`"},
};

static void refuse_elsewhere(struct job *job, const struct tree *root, const char *path)
{
    if (tree_at(root, path))
        problem_at(job, tree_at(root, path), path,
                   "remove it, or set `parallel: torchrun` if the program does not call Viaduct",
                   "this key is for `parallel: torchrun`; in other runs Viaduct saves and restores "
                   "the state itself");
}

void read_torchrun(struct job *job, const struct tree *root)
{
    if (!job->spec.torchrun) {
        refuse_elsewhere(job, root, FOLDER);
        refuse_elsewhere(job, root, RESUME_ARGS);
        return;
    }
    const char *where = line_of(job, tree_at(root, "parallel"));
    for (unsigned i = 0; i < ARRAY_LEN(unused); i++)
        if (tree_at(root, unused[i].path))
            problem_at(job, tree_at(root, unused[i].path), unused[i].path, unused[i].way_out,
                       "not possible with `parallel: torchrun` (%s): %s", where, unused[i].why);
    if (tree_at(root, RESUME_ARGS) && !tree_at(root, FOLDER))
        problem_at(job, tree_at(root, RESUME_ARGS), RESUME_ARGS,
                   "set " FOLDER " to the folder in which the program saves",
                   "a resume needs the program's files at each site");
}
