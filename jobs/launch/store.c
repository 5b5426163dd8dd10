/* Where the ranks of a site find the store of torch.distributed: a port that nobody else can get,
 * and the files by which nodes tell each other of it. */
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/patience.h"
#include "jobs/jobs.h"
#include "jobs/launch/launch.h"

#define MEET_MS 300000
#define LOOK_MS 20

/* ---- the port ---- */
/* Returns a socket that is bound to a free port, or -1. Both the bound socket and the server have
 * SO_REUSEADDR. Linux then lets the server bind, and still passes over the port when anybody asks
 * for a free one. */
static int bind_any(int family, uint16_t *port)
{
    union {
        struct sockaddr any;
        struct sockaddr_in four;
        struct sockaddr_in6 six;
    } address;
    memset(&address, 0, sizeof address);
    address.any.sa_family = (sa_family_t)family;
    socklen_t size = family == AF_INET ? sizeof address.four : sizeof address.six;
    int yes = 1, no = 0, fd = socket(family, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (fd < 0)
        return -1;
    if (setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes) < 0 ||
        (family == AF_INET6 && setsockopt(fd, IPPROTO_IPV6, IPV6_V6ONLY, &no, sizeof no) < 0) ||
        bind(fd, &address.any, size) < 0 || getsockname(fd, &address.any, &size) < 0) {
        int why = errno;
        close(fd);
        errno = why;
        return -1;
    }
    *port = ntohs(family == AF_INET ? address.four.sin_port : address.six.sin6_port);
    return fd;
}

int store_reserve(uint16_t *port, int *fd, struct err *err)
{
    *fd = bind_any(AF_INET6, port);
    if (*fd < 0)
        *fd = bind_any(AF_INET, port);
    return *fd < 0 ? err_errno(err, errno, "cannot reserve a port for torch.distributed") : 0;
}

/* ---- the files ---- */
/* Gives a writer's file. No name of a site has a dot. A new start removes all files `gang-*`. */
static void path_of(const struct store_board *b, unsigned writer, char out[PATH_MAX])
{
    snprintf(out, PATH_MAX, "%s/state/gang-%s.store.%u", b->run_dir, b->site, writer);
}

int store_publish(const struct store_board *b, unsigned writer, const struct store_address *address,
                  struct err *err)
{
    char path[PATH_MAX], line[512];
    path_of(b, writer, path);
    int n = snprintf(line, sizeof line, "%u %s %u %.159s\n", b->incarnation, address->host,
                     address->port, b->world);
    return fs_publish_file(&fs_real, path, line, (size_t)n, err);
}

bool store_find(const struct store_board *b, unsigned writer, struct store_address *out)
{
    char path[PATH_MAX], line[512] = "", start[16], end[164];
    path_of(b, writer, path);
    FILE *f = fopen(path, "re");
    if (!f)
        return false;
    bool has_line = fgets(line, sizeof line, f) != NULL;
    (void)fclose(f);
    size_t at = (size_t)snprintf(start, sizeof start, "%u ", b->incarnation);
    if (!has_line || strncmp(line, start, at) != 0)
        return false;
    size_t host = strcspn(line + at, " ");
    char *rest;
    unsigned long port = strtoul(line + at + host, &rest, 10);
    snprintf(end, sizeof end, " %.159s\n", b->world);
    if (!host || host >= sizeof out->host || port > UINT16_MAX || strcmp(rest, end) != 0)
        return false;
    snprintf(out->host, sizeof out->host, "%.*s", (int)host, line + at);
    out->port = (uint16_t)port;
    return true;
}

/* ---- ranks that mpirun started ---- */
static int wait_for(const struct store_board *b, unsigned rank, struct store_address *out,
                    struct err *err)
{
    uint64_t limit_ms = patience_at_least_ms(MEET_MS);
    for (uint64_t until_ms = clock_now_ms() + limit_ms; !store_find(b, rank, out);
         nanosleep(&(struct timespec){0, LOOK_MS * 1000000L}, NULL))
        if (clock_now_ms() > until_ms)
            return err_set(err, ERR_TEMPORARY,
                           "rank %u of this MPI job is not ready after %d s; all its hosts must "
                           "see the run directory %s; " PATIENCE_ADVICE,
                           rank, (int)(limit_ms / 1000), b->run_dir);
    return 0;
}

/* Numbers the hosts in the order of their first ranks, because MPI does not number them. */
static int count_nodes(const struct store_board *b, const char *own, struct torchrun_place *p,
                       struct err *err)
{
    struct store_address seen[RANKS_MAX];
    p->nodes = 0;
    for (unsigned rank = 0; rank < MIN(p->ranks, (unsigned)RANKS_MAX); rank++) {
        unsigned node = 0;
        TRY(wait_for(b, rank, &seen[p->nodes], err));
        while (strcmp(seen[node].host, seen[p->nodes].host) != 0)
            node++;
        if (strcmp(seen[node].host, own) == 0)
            p->node = node;
        p->nodes += node == p->nodes;
    }
    return 0;
}

int mpi_meet(struct store_board board, struct torchrun_place *p, struct err *err)
{
    struct mpi_environment mpi = mpi_environment_read();
    struct store_address own = {.host = STORE_LOOPBACK};
    const char *told = launch_variables_read().host_address;
    bool one_host = mpi.local_ranks >= mpi.ranks;
    int fd = -1;
    board.world = mpi_world_name() ? mpi_world_name() : "";
    p->rank = mpi.rank;
    p->local_rank = mpi.local_rank;
    p->ranks = mpi.ranks;
    p->local_ranks = mpi.local_ranks;
    p->node = 0;
    p->nodes = 1;
    if (!one_host && told)
        snprintf(own.host, sizeof own.host, "%s", told);
    else if (!one_host && gethostname(own.host, sizeof own.host - 1) < 0)
        return err_errno(err, errno, "cannot find the name of this machine");
    if (mpi.rank == 0) {
        TRY(store_reserve(&own.port, &fd, err));
        fcntl(fd, F_SETFD, 0); /* this process becomes the script, which keeps the port */
    }
    if (mpi.rank == 0 || !one_host)
        TRY(store_publish(&board, mpi.rank, &own, err));
    TRY(wait_for(&board, 0, &p->store, err));
    return one_host ? 0 : count_nodes(&board, own.host, p, err);
}
