/* A fake libibverbs.so.1: reliable connected queue pairs between processes, over shared memory.
 *
 * FAKE_VERBS_DIR names the folder that all processes share. Without it there is no device.
 *   iwarp0        must not be opened
 *   roce0, roce1  GIDs 0, 1: link-local; 4, 5: 10.0.N.1; 6, 7: 127.0.N.1. Odd ones are RoCE v2.
 *                 GID 3 belongs to another network namespace. No route joins the two devices.
 *   ib0           port 1 is down, port 2 is active
 *
 * FAKE_VERBS_TC, _SL and _PKEY set the one class, level and partition that the fabric takes (0).
 *
 * A call that breaks a rule of the verbs API appends a line to DIR/violations and aborts. That
 * includes mistakes that hardware hides by retrying, such as a send without a posted receive.
 *
 * A file DIR/fault-NAME injects a fault. A file of N bytes lets N occasions pass first.
 *   a function without "ibv_"  it fails
 *   down, ib-down              all ports are down; the InfiniBand ports are down
 *   route                      the change to RTR blocks, then fails
 *   cut, mtu                   all packets are lost; those above 1024 bytes are lost
 *   flip, garble               a bit changes in the last byte of a packet; in the first byte
 *   hold                       packets wait in the sender's queue
 *   late                       packets are acknowledged, but their receives do not complete yet */
#ifndef VIADUCT_TESTS_FAKE_VERBS_H
#define VIADUCT_TESTS_FAKE_VERBS_H

#include <stdatomic.h>
#include <stdint.h>

/* The file DIR/counts, over all processes. */
struct fake_verbs_counts {
    _Atomic uint64_t bytes;       /* that were delivered */
    _Atomic uint64_t queue_pairs; /* that were created; DIR/qp-N holds the last packets to one */
    _Atomic uint64_t contexts;    /* that are open; all other objects need one */
};

#endif
