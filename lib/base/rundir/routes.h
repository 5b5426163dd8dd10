/* The addresses that lead to one gateway, written as "HOST:PORT,HOST:PORT/NAME". A site that joins
 * keeps them in its folder. Its agent finds a way that works, and all its processes use it.
 *
 * All addresses must lead to one gateway, because only a gateway has one address for all processes.
 * The site's agent tries them in turn, and writes the one that works into `state/coordinator.addr`.
 * The other processes read that file each time they dial, so only the agent spends time on an
 * address that does not work. */
#ifndef VIADUCT_BASE_ROUTES_H
#define VIADUCT_BASE_ROUTES_H

#include "lib/base/err.h"
#include "lib/base/host.h"
#include "lib/base/rundir/rundir.h"

unsigned routes_count(const char *list);
/* Writes "tls:HOST:PORT/NAME" of the address with that number, modulo their count. */
void routes_pick(const char *list, unsigned index, char out[ADDRESS_BYTES]);
/* Counts the ways: the addresses, then those once more that the proxy serves (lib/base/proxy.h). */
unsigned routes_ways(const char *list);
void routes_way(const char *list, unsigned index, char out[ADDRESS_BYTES]); /* modulo their count */
/* Checks a list of addresses. A single address always passes: whoever dials it checks it. */
int routes_check(const char *list, struct err *err);

/* Stores the list in a site's folder, and makes that way the coordinator's. */
int routes_begin(const char *dir, const char *list, unsigned index, struct err *err);
/* Reads the stored list; earlier releases left it empty for one address. *index: the way in use. */
void routes_stored(const struct rundir *r, char list[ADDRESS_BYTES], unsigned *index);
struct routes_sites {
    unsigned own;
    int gateway; /* the site behind the coordinator's port, or -1 */
};
/* Stores `way` as the one to the coordinator and to the site of the gateway. If it uses the proxy,
 * so do the ways to all other sites. */
int routes_choose(const struct rundir *r, const char *way, struct routes_sites sites,
                  struct err *err);
/* Writes where this machine dials a process of that site, which is at `address` for all others. */
void routes_to_site(const struct rundir *r, unsigned site, const char *address,
                    char out[ADDRESS_BYTES]);

#endif
