/* Lets a local link carry large payloads in cells. The socket still carries all frames, and so the
 * order, the wake-ups and the death of the peer.
 *
 * The file travels beside the bytes of the first large payload. The kernel drops it if the peer
 * does not ask for it, or has no descriptor left. Its cells then stay unused. */
#include "lib/net/link_private.h"

static_assert(MAIL_PAYLOAD_BYTES <= CELL_BYTES, "each message of a rank fits into a cell");

void link_use_cells(struct link *link)
{
    link->cells.may_offer = link->wire.takes_file = link->local;
}

static void trim(void *arg)
{
    cells_out_trim(arg);
}

static void offer(struct link *link)
{
    struct link_cells *c = &link->cells;
    c->may_offer = false;
    c->out = cells_out_new();
    if (!c->out)
        return;
    c->trim = timer_start(link->loop, BUFFER_TRIM_MS, BUFFER_TRIM_MS, trim, c->out);
    link->wire.passes_file = true;
    link->wire.file_out = cells_out_descriptor(c->out);
}

unsigned link_cells_find(struct link *link, size_t payload_bytes)
{
    if (link->state != LINK_OPEN || link->no_more_out || payload_bytes < CELL_LEAST_BYTES ||
        payload_bytes > CELL_BYTES)
        return 0;
    if (link->cells.may_offer)
        offer(link);
    return link->cells.out ? cells_out_find(link->cells.out, payload_bytes) : 0;
}

void link_cells_accept(struct link *link)
{
    if (link->wire.has_file)
        link->cells.in = cells_in_map(link->wire.file_in);
    link->wire.has_file = false;
}

int link_cells_take(struct link *link, const struct frame_head *h, struct err *err)
{
    struct link_cells *c = &link->cells;
    if (!c->in || !cells_hold(h->cell, h->payload_size))
        return err_set(err, ERR_CORRUPT, "a payload outside the shared memory of the connection");
    c->taken = cells_in_take(c->in, h->cell, h->payload_size);
    return c->taken ? 0 : err_set(err, ERR_NO_MEMORY, "no memory for a message");
}

void link_cells_drop(struct link *link)
{
    timer_stop(link->cells.trim);
    cells_out_free(link->cells.out);
    cells_in_release(link->cells.in);
}
