/* Only the first host of an MPI job has an agent, so the ranks keep the key of their host. */
#include "lib/base/base.h"
#include "lib/net/net.h"
#include "run/launchers/mpi_rank.h"

/* Beyond coordinator.silence_seconds, so that the agent reports a lost coordinator first. */
#define PATIENCE_MS 120000

static void on_failed(void *arg, struct link *link, const struct err *why)
{
    (void)link;
    ((struct mpi_rank *)arg)->key_failure = *why;
}

static void end_turn(void *arg)
{
    loop_stop(arg);
}

int mpi_key_tend(struct mpi_rank *r, struct err *err)
{
    struct err why = ERR_INIT;
    if (!r->visiting || !r->spread)
        return 0;
    if (!r->key) {
        TRY(loop_new(&r->loop, err));
        TRY(node_key_open(
            &(struct node_key_setup){r->loop, r->dir, r->site, r->place.host_index, on_failed, r},
            &r->key, err));
    }
    if (node_key_is_due(r->key) && node_key_ask(r->key, NULL, &why) < 0)
        r->key_failure = why;
    timer_start(r->loop, 2, 0, end_turn, r->loop);
    loop_run(r->loop);
    if (!node_key_is_ready(r->key) && node_key_cannot_store(r->key))
        return err_set(err, ERR_TEMPORARY, "rank %u: %s", r->rank, r->key_failure.text);
    if (node_key_is_ready(r->key) || !r->keyless_since_ms)
        r->keyless_since_ms = clock_now_ms();
    if (clock_now_ms() - r->keyless_since_ms < PATIENCE_MS + (r->silence_s * 1000ULL))
        return 0;
    return err_set(err, ERR_TEMPORARY, "rank %u got no certificate for its host: %s", r->rank,
                   r->key_failure.text);
}

void mpi_key_close(struct mpi_rank *r)
{
    if (r->loop)
        loop_free(r->loop);
    int code;
    if (r->key && (r->place.host_index > 0 || mpi_rank_is_over(r, &code))) /* else of the agent */
        node_key_remove(r->key);
    node_key_close(r->key);
}
