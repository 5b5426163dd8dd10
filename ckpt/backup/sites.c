/* Whether a store has all sites of a step. With a hub, no disk has them all, so a manifest must
 * tell how many there are. */
#include <inttypes.h>

#include "ckpt/backup/private.h"
#include "lib/base/base.h"

/* Returns the number of sites that a copy's manifest names, or an error. */
static int sites_needed(struct site_counts *known, const char *root, const struct backup_copy *copy,
                        struct err *err)
{
    struct ckpt_manifest m;
    struct ckpt_sites sites;
    uint64_t key = xxh64_of(&copy->id, sizeof copy->id, copy->steps);
    for (unsigned i = 0; i < MIN(known->count, ARRAY_LEN(known->of)); i++)
        if (known->of[i].key == key)
            return (int)known->of[i].sites;
    TRY(backup_manifest(root, copy, &m, err));
    ckpt_sites_of(&m.meta, &sites);
    ckpt_manifest_fini(&m);
    known->of[known->count++ % ARRAY_LEN(known->of)] = (struct site_count){key, sites.count};
    return (int)sites.count;
}

void sites_survey(struct site_counts *known, const struct backup_catalog *c, struct survey *out)
{
    const struct backup_copy *before = NULL;
    *out = (struct survey){.why = ERR_INIT};
    for (const struct backup_copy *copy = c->copy; copy < c->copy + c->count; copy++) {
        if (copy->state != BACKUP_VERIFIED || (before && copy_same_state(before, copy)))
            continue;
        before = copy;
        struct err why = ERR_INIT;
        int needed = sites_needed(known, c->root, copy, &why), have = copy_count_sites(c, copy);
        if (needed < 0) {
            out->unsure = true;
        } else if (have < needed) {
            (void)err_set(&why, ERR_TEMPORARY,
                          "step %" PRIu64 " has only %d of its %d sites in the store; unless the "
                          "others are still uploading, run `viaduct ckpt upload DIR` at those that "
                          "`viaduct ckpt ls` does not show",
                          copy->steps, have, needed);
        } else {
            out->whole = copy;
            return;
        }
        if (!out->partial_count++)
            out->why = why;
    }
}
