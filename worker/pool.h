/* A small pool: runs job(arg, item, slot) for every item on its threads, each item once, and waits
 * for all. */
#ifndef VIADUCT_WORKER_POOL_H
#define VIADUCT_WORKER_POOL_H

#include "lib/base/err.h"

struct pool;
int pool_open(unsigned threads, struct pool **out, struct err *err);
void pool_close(struct pool *p);
void pool_run(struct pool *p, unsigned items, void (*job)(void *arg, unsigned item, unsigned slot),
              void *arg);

/* For jobs that a device computes between `begin` and `end`. With an overlap above 1, the caller
 * alone keeps that many running, on as many slots. Otherwise the pool's threads run whole jobs. */
struct pool_halves {
    void (*begin)(void *arg, unsigned item, unsigned slot);
    void (*end)(void *arg, unsigned item, unsigned slot);
    void *arg;
    unsigned overlap;
};
void pool_run_halves(struct pool *p, unsigned items, struct pool_halves job);

#endif
