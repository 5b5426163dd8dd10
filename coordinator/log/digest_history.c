/* The history's part of a digest. It has no rounds: those that matter follow it in the log. */
#include "coordinator/log/digest.h"
#include "coordinator/shell/shell.h"

static void digest_mark(struct codec *c, struct mark *m)
{
    digest_u64(c, &m->version);
    digest_u32(c, &m->view);
    digest_u64(c, &m->past.skipped);
    digest_f64(c, &m->past.norm);
    digest_u64(c, &m->past.last_skipped);
    digest_u32(c, &m->pass);
    digest_f64(c, &m->loss_sum);
    digest_f64(c, &m->weight);
}

static void digest_samples(struct codec *c, struct sample_count *n)
{
    digest_bool(c, &n->known);
    digest_u64(c, &n->from);
    digest_u64(c, &n->end);
    digest_u64(c, &n->missing);
    digest_u64(c, &n->duplicated);
    digest_u64(c, &n->first_fault);
}

static void digest_lists(struct codec *c, struct history *h)
{
    h->mark_count = digest_count(c, h->mark_count, HISTORY_MARKS);
    for (unsigned i = 0; i < h->mark_count; i++)
        digest_mark(c, &h->mark[i]);
    h->checkpoint_count = digest_count(c, h->checkpoint_count, CORE_CHECKPOINTS_KEPT);
    for (unsigned i = 0; i < h->checkpoint_count; i++) {
        digest_u64(c, &h->checkpoint[i].step);
        digest_u64(c, &h->checkpoint[i].position);
        digest_u32(c, &h->checkpoint[i].generation);
    }
    h->began_count = digest_count(c, h->began_count, HISTORY_GENERATIONS);
    for (unsigned i = 0; i < h->began_count; i++) {
        digest_u32(c, &h->began[i].number);
        digest_u64(c, &h->began[i].base);
    }
}

void digest_history(struct codec *c, struct history *h)
{
    digest_u64(c, &h->count);
    digest_u32(c, &h->generation);
    code_plan(c, &h->plan);
    digest_u32(c, &h->uneven_epochs);
    digest_samples(c, &h->samples);
    digest_mark(c, &h->now);
    digest_lists(c, h);
    digest_bool(c, &h->counts_correct);
    digest_bool(c, &h->own);
    digest_u64(c, &h->own_rounds);
    if (c->w)
        return;
    h->first = h->count;
    if (h->plan.layout_hash) {
        h->pace = h->plan.pace;
        h->ledger = plan_ledger(&h->plan);
    }
}
