/* What a user must know about a copy that is valid, but may not be the state that was meant. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "ckpt/backup/private.h"
#include "lib/base/base.h"

static void warn_of_more_steps(const struct backup_catalog *c, uint32_t chosen)
{
    char address[PATH_MAX];
    for (uint32_t i = chosen; i < c->count; i++)
        if (c->copy[i].state == BACKUP_VERIFIED && c->copy[i].steps > c->copy[chosen].steps) {
            (void)fprintf(stderr,
                          "viaduct: warning: the newest copy has step %" PRIu64
                          ", because the run went back. For more steps, name %s\n",
                          c->copy[chosen].steps, backup_address(c->root, &c->copy[i], "", address));
            return;
        }
}

static void warn_if_abandoned(const struct backup_catalog *all, const struct backup_copy *copy)
{
    char address[PATH_MAX];
    const struct backup_copy *later = copy_after_rollback(all, copy);
    if (later)
        (void)fprintf(stderr,
                      "viaduct: warning: the run %s abandoned step %" PRIu64
                      " of this copy: after a rollback or a restore, it saved %s\n",
                      later->steps < copy->steps ? "has" : "may have", copy->steps,
                      backup_address(all->root, later, "", address));
}

void backup_warn_of_rollback(const struct backup_catalog *c, uint32_t chosen)
{
    struct backup_catalog all = {0};
    struct err why = ERR_INIT;
    warn_of_more_steps(c, chosen);
    if (c->is_part && backup_list(c->root, &all, &why) < 0)
        (void)fprintf(stderr, "viaduct: warning: the run may have abandoned this copy: %s\n",
                      why.text);
    warn_if_abandoned(c->is_part ? &all : c, &c->copy[chosen]);
    backup_catalog_fini(&all);
}

void backup_warn_of_partial_step(const struct backup_catalog *c)
{
    struct survey found = {0};
    if (!c->is_part)
        sites_survey(&(struct site_counts){0}, c, &found);
    if (found.partial_count)
        (void)fprintf(stderr, "viaduct: warning: %s\n", found.why.text);
}

void backup_warn_of_missing_sites(const struct backup_catalog *c, uint32_t chosen, const char *dir)
{
    struct ckpt_manifest m;
    struct ckpt_sites sites;
    if (ckpt_open(&fs_real, dir, &m, &(struct err)ERR_INIT) < 0)
        return; /* its reader reports that */
    ckpt_sites_of(&m.meta, &sites);
    if (ckpt_is_folder(&m))
        sites.count = 0; /* each site's copy has the files of all */
    ckpt_manifest_fini(&m);
    unsigned copies = 0, named = 0;
    for (uint32_t i = chosen; i < c->count; i++) {
        if (i != chosen && !backup_goes_with(c, chosen, i))
            continue;
        copies++; /* a hub stores a site's checkpoint under its own name */
        for (unsigned k = 0; k < sites.count; k++)
            named |= (unsigned)(strcmp(sites.name[k], c->copy[i].site) == 0) << k;
    }
    for (unsigned k = 0; copies < sites.count && k < sites.count; k++)
        if (!(named >> k & 1))
            (void)fprintf(stderr,
                          "viaduct: warning: step %" PRIu64 " at this address lacks site %s, with "
                          "its random numbers, buffers and local steps. The state of site %s "
                          "replaces it, so the result may differ from the run's\n",
                          c->copy[chosen].steps, sites.name[k], c->copy[chosen].site);
}
