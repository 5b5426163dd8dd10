/* The command with which a machine joins, as `run`, `takeover` and `token` print it. */
#include <string.h>

#include "lib/base/rundir/leader.h"
#include "coordinator/coordinator.h"
#include "run/takeover/takeover.h"

/* Whether the site must join with its old folder: with a hub, only those have checkpoints. */
static bool needs_old_dir(const struct rundir *run, const struct job_spec *spec, const char *site)
{
    struct err ignored = ERR_INIT;
    struct takeover took;
    struct access list;
    if (takeover_read(run->path, &took, &ignored) == 0 && took.leader)
        return true;
    if (!job_has_hub(spec) || access_read(run->path, &list, &ignored) < 0)
        return false;
    bool has_joined = false;
    for (unsigned i = 0; i < list.count; i++)
        has_joined |= list.entry[i].key[0] && strcmp(list.entry[i].name, site) == 0;
    access_free(&list);
    return has_joined;
}

void invitation_print(const struct rundir *run, const struct job_spec *spec, unsigned site,
                      const char *token_file)
{
    char address[ADDRESS_LIMIT];
    const struct job_site *s = &spec->sites[site];
    bool returns = needs_old_dir(run, spec, s->name);
    fprintf(stderr,
            "to join as site %s, run on its machine: viaduct join --token FILE%s%s\n"
            "  FILE: a copy of %s, %s\n",
            s->name, spec->encryption.key ? " encryption.key=KEY_FILE" : "",
            returns ? " --dir OLD_DIR" : "", token_file,
            s->token == TOKEN_REUSABLE ? "reusable: keep it secret" : "single-use");
    /* `viaduct run --coordinator` needs it, and a firewall does. */
    fprintf(stderr, "  the token leads to %s\n",
            SHELL_WORD(enrol_address(spec, run->job, address)));
    if (returns)
        fprintf(
            stderr,
            "  OLD_DIR: the site's folder with its checkpoints; a new one only if it has none\n");
    struct takeover took;
    if (s->token == TOKEN_REUSABLE && takeover_read(run->path, &took, &(struct err)ERR_INIT) == 0 &&
        took.leader && !takeover_keeps_token(run->path, s->name))
        fprintf(stderr, "  give FILE to the site's scheduler too: tokens from before the takeover "
                        "admit no new machine\n");
    if (s->nodes > 1)
        fprintf(stderr,
                "  its %u nodes need --dir SHARED_FOLDER and, except in a Slurm job, --node N "
                "(from 0)\n",
                s->nodes);
}
