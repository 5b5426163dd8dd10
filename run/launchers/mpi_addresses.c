/* Host names often lead to the loopback interface, or to nothing. So the hosts compare their
 * interfaces, and take a network that all of them are in. */
#include "run/launchers/mpi_addresses.h"

#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

struct bits {
    uint8_t byte[16];
    unsigned count; /* 0: no address */
};

static struct bits bits_of(const char *address)
{
    struct bits b = {0};
    if (inet_pton(AF_INET, address, b.byte) == 1)
        b.count = 32;
    else if (inet_pton(AF_INET6, address, b.byte) == 1)
        b.count = 128;
    return b;
}

/* ---- what a rank says ---- */
static bool take_word(const char **at, const char *ends, char *out, size_t size)
{
    size_t n = strcspn(*at, ends);
    if (n == 0 || n >= size || !(*at)[n])
        return false;
    memcpy(out, *at, n);
    out[n] = '\0';
    *at += n + 1;
    return true;
}

static bool take_interface(const char **at, struct mpi_interface *out)
{
    char bits[4], *end;
    if (!take_word(at, "/ \n", out->address, sizeof out->address) || (*at)[-1] != '/' ||
        !take_word(at, " \n", bits, sizeof bits))
        return false;
    out->prefix_bits = (unsigned)strtoul(bits, &end, 10);
    unsigned most = bits_of(out->address).count;
    return !*end && most > 0 && out->prefix_bits <= most;
}

bool mpi_host_parse(const char *line, struct mpi_host *out)
{
    *out = (struct mpi_host){0};
    if (!take_word(&line, " ", out->id, sizeof out->id) ||
        !take_word(&line, " ", out->name, sizeof out->name) ||
        !take_word(&line, " \n", out->wanted, sizeof out->wanted))
        return false;
    while (line[-1] != '\n')
        if (out->interface_count == MPI_INTERFACES_MAX ||
            !take_interface(&line, &out->interface[out->interface_count++]))
            return false;
    return !*line;
}

/* ---- the choice ---- */
struct job_hosts {
    const struct mpi_host *of_rank;
    unsigned ranks;
};

static bool same_host(const struct mpi_host *a, const struct mpi_host *b)
{
    return strcmp(a->id, b->id) == 0 && strcmp(a->name, b->name) == 0;
}

static const struct mpi_interface *interface_with(const struct mpi_host *h, const char *address)
{
    for (unsigned i = 0; i < h->interface_count; i++)
        if (strcmp(h->interface[i].address, address) == 0)
            return &h->interface[i];
    return NULL;
}

static bool is_in(const struct mpi_interface *network, const char *address)
{
    struct bits a = bits_of(network->address), b = bits_of(address);
    unsigned whole = network->prefix_bits / 8, rest = network->prefix_bits % 8;
    return a.count == b.count && memcmp(a.byte, b.byte, whole) == 0 &&
           (rest == 0 || (a.byte[whole] ^ b.byte[whole]) >> (8 - rest) == 0);
}

/* Whether no other host has the address. A container runtime's bridge has the same on each. */
static bool is_unique(struct job_hosts all, const struct mpi_host *h, const char *address)
{
    for (unsigned r = 0; r < all.ranks; r++)
        if (!same_host(&all.of_rank[r], h) && interface_with(&all.of_rank[r], address))
            return false;
    return true;
}

/* Returns a unique address of the host in that network, or NULL. network NULL: any. */
static const char *address_in(struct job_hosts all, const struct mpi_host *h,
                              const struct mpi_interface *network)
{
    for (unsigned i = 0; i < h->interface_count; i++) {
        const char *address = h->interface[i].address;
        if ((!network || is_in(network, address)) && is_unique(all, h, address))
            return address;
    }
    return NULL;
}

/* Returns the wanted network, or one that all hosts are in. NULL: routers lie between them. */
static const struct mpi_interface *common_network(struct job_hosts all)
{
    const struct mpi_host *first = &all.of_rank[0];
    const struct mpi_interface *wanted = interface_with(first, first->wanted);
    for (unsigned i = 0; !wanted && i < first->interface_count; i++) {
        unsigned r = 0;
        while (r < all.ranks && address_in(all, &all.of_rank[r], &first->interface[i]))
            r++;
        if (r == all.ranks)
            return &first->interface[i];
    }
    return wanted;
}

static const char *address_of(struct job_hosts all, const struct mpi_host *h,
                              const struct mpi_interface *network)
{
    const struct mpi_host *first = &all.of_rank[0];
    /* `mpirun -x` gives the first host's value to all hosts */
    bool copied = !same_host(h, first) && strcmp(h->wanted, first->wanted) == 0;
    if (strcmp(h->wanted, "-") != 0 && !copied)
        return h->wanted;
    const char *found = address_in(all, h, network);
    /* A VPN may give each host a network of its own. The nearest address is then the VPN's. */
    struct mpi_interface wider = network ? *network : (struct mpi_interface){0};
    while (!found && wider.prefix_bits > 0) {
        wider.prefix_bits--;
        found = address_in(all, h, &wider);
    }
    found = found ? found : address_in(all, h, NULL);
    return found ? found : h->name;
}

unsigned mpi_places(const struct mpi_host *of_rank, unsigned ranks, struct mpi_place *out)
{
    const struct job_hosts all = {of_rank, ranks};
    const struct mpi_interface *network = common_network(all);
    unsigned hosts = 0;
    for (unsigned r = 0; r < ranks; r++) {
        unsigned first = 0;
        while (!same_host(&of_rank[first], &of_rank[r]))
            first++;
        if (first < r) {
            out[r] = out[first];
            continue;
        }
        out[r].host_index = hosts++;
        snprintf(out[r].address, sizeof out[r].address, "%s",
                 address_of(all, &of_rank[r], network));
    }
    return hosts;
}
