/* The inside of embedded.h: embedded.c and embedded_gpu.c. */
#ifndef VIADUCT_CLIENT_EMBEDDED_PRIVATE_H
#define VIADUCT_CLIENT_EMBEDDED_PRIVATE_H

#include "client/embedded.h"
#include "client/snapshot_core.h"

struct embedded {
    struct embedded_config config;
    const struct standing *is;
    struct work_thread *disk;
    struct ps_host *host; /* NULL: not open */
    struct ps_ram *ram;
    unsigned answers_posted; /* answers to pulls that are not yet delivered; loop thread only */
    enum { OPTIMIZER_AUTO, OPTIMIZER_ON, OPTIMIZER_OFF } gpu_optimizer; /* the user's wish */
    bool placed, on_gpu;
    uint64_t ram_saved_ms; /* of the last RAM copy that the gang chose */
    struct snapshot_cost ram_cost;
    uint8_t *scratch;
    size_t scratch_size;
};

int embedded_read_wish(struct embedded *e, struct err *err);
void embedded_watch_gpu(struct embedded *e);

#endif
