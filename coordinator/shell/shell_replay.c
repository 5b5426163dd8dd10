/* The log of a start, replayed into the core, the history and the declaration. */
#include <stdlib.h>
#include <string.h>

#include "coordinator/shell/shell.h"

static int take_blob(struct shell *s, const void *blob, size_t size, struct err *err)
{
    struct declaration d;
    TRY(declaration_decode(&d, blob, size, err));
    declaration_fini(&s->declaration);
    free(s->declaration_bytes);
    s->declaration = d;
    s->declaration_bytes = malloc(size);
    CHECK(s->declaration_bytes != NULL);
    memcpy(s->declaration_bytes, blob, size);
    s->declaration_size = size;
    snprintf(s->declared_by, sizeof s->declared_by, "the run so far");
    return 0;
}

/* Drops the declaration. The layout of an own-loop run has a note for each site, and a resume may
 * change the sites. */
static void forget_declaration(struct shell *s)
{
    declaration_fini(&s->declaration);
    free(s->declaration_bytes);
    s->declaration = (struct declaration){0};
    s->declaration_bytes = NULL;
}

static int take_digest(struct shell *s, const struct log_entry *e, struct bytes blob,
                       struct err *err)
{
    struct bytes declaration;
    s->folded = e->position;
    TRY(digest_read(blob, &s->history, s->core, &declaration, err));
    if (declaration.size == 0 || (s->history.own && s->fresh))
        return 0;
    return take_blob(s, declaration.data, declaration.size, err);
}

static int visit(void *arg, const struct log_entry *e, const void *blob, size_t blob_size,
                 struct err *err)
{
    struct shell *s = arg;
    if (e->kind == LOG_DIGEST)
        return take_digest(s, e, (struct bytes){blob, blob_size}, err);
    if (e->kind == LOG_JOB && blob_size > 0)
        TRY(take_blob(s, blob, blob_size, err));
    if (s->history.own && e->kind == LOG_JOB && (blob_size == 0 || s->fresh))
        forget_declaration(s);
    if (s->history.own && e->kind == LOG_COMMIT)
        shell_metrics_replayed(s, &e->u.record);
    history_entry(&s->history, e, 0);
    core_replay(s->core, e);
    return 0;
}

int shell_replay(struct shell *s, struct err *err)
{
    return decision_log_sqlite.replay(s->db, visit, s, err);
}
