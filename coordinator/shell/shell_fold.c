/* Keeps the decision log short. Its older entries are replayed into a second core and a second
 * history, and a digest of these takes their place. So a digest holds what a replay would give,
 * whatever the live core has learned from messages.
 *
 * A digest cannot record that a resumed hub still waits for unsaved steps, so the log keeps those
 * entries until the run trains again. */
#include <stdlib.h>
#include <string.h>

#include "coordinator/log/digest.h"
#include "coordinator/shell/shell.h"

#define DIGEST_BYTES_MAX ((size_t)1 << 20) /* without the declaration; all lists full: 330 kB */

int digest_read(struct bytes blob, struct history *h, struct core *core, struct bytes *declaration,
                struct err *err)
{
    struct reader r = reader_over(blob.data, blob.size);
    struct codec c = {.r = &r};
    digest_history(&c, h);
    declaration->size = get_u32(&r);
    declaration->data = get_bytes(&r, declaration->size);
    if (core)
        digest_core(&c, core);
    if (core ? reader_done(&r) : !r.bad)
        return 0;
    return err_set(err, ERR_CORRUPT,
                   "the first entry of the decision log is damaged; move log/decisions.db away and "
                   "resume from the newest checkpoint");
}

struct replay {
    struct history *history;
    struct core *core; /* NULL: only the history is wanted */
    uint64_t last;     /* position */
    void *declaration;
    size_t declaration_size;
};

static void keep_declaration(struct replay *r, struct bytes from)
{
    free(r->declaration);
    r->declaration = malloc(from.size + 1);
    CHECK(r->declaration != NULL);
    if (from.size)
        memcpy(r->declaration, from.data, from.size);
    r->declaration_size = from.size;
}

/* Replays one entry of the log. Returns 1 at the last one, which ends the replay. */
static int visit(void *arg, const struct log_entry *e, const void *blob, size_t blob_size,
                 struct err *err)
{
    struct replay *r = arg;
    struct bytes declaration = {blob, blob_size};
    if (e->kind == LOG_DIGEST) {
        TRY(digest_read((struct bytes){blob, blob_size}, r->history, r->core, &declaration, err));
    } else {
        history_entry(r->history, e, 0);
        if (r->core)
            core_replay(r->core, e);
    }
    /* each start of an own-loop run declares its layout anew */
    bool declares = e->kind == LOG_DIGEST || (e->kind == LOG_JOB && (blob_size || e->u.job.own));
    if (r->core && declares)
        keep_declaration(r, declaration);
    return e->position == r->last;
}

int history_replay(struct decision_log *db, struct history *h, struct err *err)
{
    return decision_log_sqlite.replay(db, visit, &(struct replay){h, .last = UINT64_MAX}, err);
}

static int write_digest(struct shell *s, const struct replay *r, struct err *err)
{
    size_t size = DIGEST_BYTES_MAX + r->declaration_size;
    void *bytes = malloc(size);
    CHECK(bytes != NULL);
    struct writer w = writer_over(bytes, size);
    struct codec c = {.w = &w};
    digest_history(&c, r->history);
    put_u32(&w, (uint32_t)r->declaration_size);
    put_bytes(&w, r->declaration_size ? r->declaration : "", r->declaration_size);
    digest_core(&c, r->core);
    int rc = w.bad ? err_set(err, ERR_CORRUPT, "cannot encode the digest of the decision log")
                   : decision_log_sqlite.fold(s->db, r->last, bytes, w.pos, err);
    free(bytes);
    return rc;
}

static int fold(struct shell *s, uint64_t last, struct err *err)
{
    struct core_config config = s->config;
    void *memory = aligned_alloc(16, core_size());
    struct replay r = {.history = calloc(1, sizeof *r.history), .last = last};
    CHECK(memory && r.history);
    config.fresh = false;
    r.core = core_init(memory, &config);
    int rc = decision_log_sqlite.replay(s->db, visit, &r, err);
    if (rc == 1)
        rc = digest_can_hold(r.core) ? write_digest(s, &r, err) : 0;
    history_free(r.history);
    free(r.history);
    free(r.declaration);
    free(memory);
    return rc;
}

void shell_fold(struct shell *s)
{
    struct err err = ERR_INIT;
    if (s->ending || s->log_end < s->folded + (uint64_t)2 * FOLD_ENTRIES)
        return;
    s->folded = s->log_end - FOLD_ENTRIES;
    shell_metrics_sync(s); /* afterwards only the file has those steps */
    if (fold(s, s->folded, &err) < 0)
        log_warn(&s->log, "%s; the run continues, and tries again later", err.text);
    else
        page_keep_up(s->run.path);
}
