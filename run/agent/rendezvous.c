#include "run/agent/rendezvous.h"
#include "lib/base/rundir/leader.h"

#include <errno.h>
#include <stdio.h>
#include <unistd.h>

#include "lib/base/base.h"

static struct store_board board_of(const struct rendezvous *r, uint32_t incarnation)
{
    return (struct store_board){r->run_dir, r->site, incarnation, ""};
}

bool rendezvous_is_ready(struct rendezvous *r, uint32_t incarnation)
{
    struct store_board board = board_of(r, incarnation);
    return r->place.node == 0 || store_find(&board, 0, &r->place.store);
}

int rendezvous_begin(struct rendezvous *r, uint32_t incarnation, const char *own_host,
                     struct err *err)
{
    struct store_board board = board_of(r, incarnation);
    struct store_address *store = &r->place.store;
    int fd;
    r->place.restarts = (incarnation - 1) % LEADER_SPAN;
    if (r->place.node > 0)
        return 0;
    /* While the last port is still taken: a rank that outlived its gang must not find the next. */
    TRY(store_reserve(&store->port, &fd, err));
    rendezvous_close(r);
    r->port_fd = fd;
    if (r->place.nodes == 1)
        return 0;
    snprintf(store->host, sizeof store->host, "%s", own_host);
    if (!*own_host && gethostname(store->host, sizeof store->host - 1) < 0)
        return err_errno(err, errno, "cannot find the name of this machine");
    return store_publish(&board, 0, store, err);
}

struct torchrun_place rendezvous_place(const struct rendezvous *r, unsigned rank)
{
    struct torchrun_place place = r->place;
    place.rank = rank;
    place.local_rank = rank - r->first_rank;
    return place;
}

void rendezvous_close(struct rendezvous *r)
{
    if (r->port_fd > 0)
        close(r->port_fd);
    r->port_fd = 0;
}
