/* The copies in all stores of a spec as one list, and which of them are of a certain run. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "ckpt/backup/private.h"
#include "lib/base/base.h"

#define HURRY_MS 20000

void backup_stores_open(struct backup_stores *s, const struct job_spec *spec, bool hurry)
{
    char root[STORE_ADDRESS_BYTES];
    size_t total = 0;
    *s = (struct backup_stores){.unread = ERR_INIT};
    store_set_deadline(hurry ? HURRY_MS : 0);
    for (uint32_t i = 0; i < spec->checkpoint_to_count; i++) {
        struct err why = ERR_INIT;
        if (backup_root(spec, spec->checkpoint_to[i], root, &why) < 0 ||
            backup_list(root, &s->of[i], &why) < 0)
            s->unread = why;
        total += s->of[i].count;
    }
    store_set_deadline(0);
    s->copy = calloc(total + 1, sizeof *s->copy);
    CHECK(s->copy != NULL);
    for (const struct backup_catalog *c = s->of; c < s->of + ARRAY_LEN(s->of); c++)
        for (uint32_t i = 0; i < c->count; i++)
            if (c->copy[i].state != BACKUP_UNFINISHED) {
                s->copy[s->count] = c->copy[i];
                s->copy[s->count++].root = c->root;
            }
    qsort(s->copy, s->count, sizeof *s->copy, copy_order);
}

void backup_stores_close(struct backup_stores *s)
{
    for (unsigned i = 0; i < ARRAY_LEN(s->of); i++)
        backup_catalog_fini(&s->of[i]);
    free(s->copy);
}

const char *backup_run_address(const struct backup_copy *copy, char out[PATH_MAX])
{
    char branch[64];
    catalog_branch_name(copy, branch);
    (void)snprintf(out, PATH_MAX, "%s/%s", copy->root, branch);
    return out;
}

int backup_stores_manifest(const struct backup_stores *s, const struct backup_copy *first,
                           struct ckpt_manifest *out, struct err *err)
{
    for (const struct backup_copy *c = first; c < s->copy + s->count && !strcmp(c->job, first->job);
         c++) {
        int rc = backup_manifest(c->root, c, out, err);
        if (rc != ERR_CORRUPT)
            return rc < 0 ? rc : (int)(c - s->copy);
    }
    return ERR_CORRUPT;
}

int backup_load_spec(const struct ckpt_manifest *m, struct job *out, struct err *err)
{
    const char *text = m->meta.spec_yaml ? m->meta.spec_yaml : "";
    if (job_load_text(out, CKPT_MANIFEST_NAME, text, strlen(text), NULL, 0, false, err) < 0)
        return err_set(err, ERR_CORRUPT,
                       "the spec in the stored checkpoint cannot be read; use the release that "
                       "wrote it");
    out->is_of_checkpoint = true;
    return 0;
}

/* Returns 1 if that run's spec has this name, 0 if not, or an error. */
static int has_name(const struct backup_stores *s, const struct backup_copy *first,
                    const char *name, struct err *err)
{
    struct ckpt_manifest m;
    struct job was = {0};
    TRY(backup_stores_manifest(s, first, &m, err));
    int rc = backup_load_spec(&m, &was, err);
    rc = rc < 0 ? rc : strcmp(was.spec.name, name) == 0;
    job_fini(&was);
    ckpt_manifest_fini(&m);
    return rc;
}

unsigned backup_stores_find_runs(struct backup_stores *s, const char *name, unsigned runs_max,
                                 const struct backup_copy **newest)
{
    unsigned found = 0, runs = 0;
    for (const struct backup_copy *c = s->copy; c < s->copy + s->count && runs < runs_max; c++) {
        struct err why = ERR_INIT;
        if (c > s->copy && strcmp(c->job, c[-1].job) == 0)
            continue;
        runs++;
        int rc = has_name(s, c, name, &why);
        if (rc < 0)
            s->unread = why;
        if (rc > 0 && (!found++ || c->steps > (*newest)->steps))
            *newest = c;
    }
    return found;
}
