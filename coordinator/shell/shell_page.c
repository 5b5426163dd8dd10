/* Keeps the HTML report of an unchanged program current. A thread writes it, so that no decision
 * waits for the logs and metrics that it reads.
 *
 * An open report finds its updates through a hidden frame, because a browser lets no script read a
 * local file. The frame sends only the time of its making, so another local file learns nothing
 * from it. A reload by a timer would end on an error page whenever a mount drops. */
#include <stdlib.h>

#include "coordinator/shell/shell.h"
#include "coordinator/shell/shell_versions.h"

enum { PAGE_MS = 5000 };

struct shell_page {
    struct shell *s;
    struct work_thread *thread;
    uint64_t due_ms;
    bool has_warned;
    bool is_writing; /* then the thread owns what follows */
    char status[8192 + STORES_JSON_BYTES + TIME_SPLIT_BYTES];
    int rc;
    struct err err;
};

static void write_page(void *arg)
{
    struct shell_page *p = arg;
    p->err = (struct err)ERR_INIT;
    p->rc = page_write_live(p->s->run.path, p->status, &p->err);
}

static void on_written(void *arg)
{
    struct shell_page *p = arg;
    if (p->rc < 0 && !p->has_warned)
        log_warn(&p->s->log, "cannot update the HTML report: %s", p->err.text);
    p->has_warned = p->rc < 0;
    p->is_writing = false;
}

void shell_page_renew(struct shell *s)
{
    if (!s->page)
        s->page = calloc(1, sizeof *s->page);
    struct shell_page *p = s->page;
    CHECK(p != NULL);
    if (!s->core || p->is_writing || loop_now_ms(s->loop) < p->due_ms)
        return;
    p->s = s;
    p->due_ms = loop_now_ms(s->loop) + PAGE_MS;
    p->status[shell_status(s, false, p->status, sizeof p->status)] = '\0';
    p->is_writing = true;
    int rc = p->thread ? 0 : work_thread_open(s->loop, &p->thread, &p->err);
    if (rc == 0)
        rc = work_thread_ask(p->thread, write_page, on_written, p, &(struct err)ERR_INIT);
    if (rc < 0) {
        p->rc = rc;
        on_written(p);
    }
}

void shell_page_close(struct shell *s)
{
    if (!s->page)
        return;
    work_thread_close(s->page->thread);
    s->page->thread = NULL;
}

void shell_resolve_notices(struct shell *s, bool has_stepped)
{
    if (s->job.spec.mode != MODE_TORCHRUN || !s->core)
        return;
    const bool has_all_copies =
        s->saved.have && !shell_checkpoint_doubt(s) &&
        (unsigned)__builtin_popcountll(s->saved.sites) >= s->job.spec.checkpoint_replicas;
    const bool trains = has_stepped && !shell_program(s)->is_starting;
    struct run_state now = {.trained_step = trains ? shell_metrics_steps(s)->step : 0,
                            .copied_step = has_all_copies ? s->saved.step : 0,
                            .has_all_sites = true,
                            .has_nan = *s->alarms.nan,
                            .nan_step = s->alarms.nan_step};
    if (s->versions && !versions_must_return(&s->versions->facts))
        now.version = s->versions->facts.now.current;
    for (unsigned i = 0; i < s->job.spec.site_count; i++) {
        const struct site_wait site = core_site_wait(s->core, i);
        now.has_all_sites &= !s->job.spec.sites[i].ranks || (site.has_lane && !site.away);
    }
    notices_resolve(s->restarts, &now);
}
