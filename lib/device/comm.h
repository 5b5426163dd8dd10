/* Transfers between the GPUs of several processes, by NCCL. device.h includes this header.
 *
 * Only `abort` blocks. One thread at a time may use a communicator. Failures of NCCL are
 * ERR_ABORTED; only `abort` may follow them. */
#ifndef VIADUCT_DEVICE_COMM_H
#define VIADUCT_DEVICE_COMM_H

#include <stdint.h>
#include "lib/base/err.h"

struct comm;
struct device;
struct stream;

/* Sends and receives between all pairs of ranks make NCCL allocate buffers per peer and channel.
 * Viaduct's communicator limits the channels; NVLink would get twice as many. */
#define COMM_CHANNELS 16
#define COMM_CHANNEL_BYTES (12u << 20)

struct comm_id {
    char bytes[128];
};

/* Sends and receives between two ranks pair up in order. All ranks submit the same reductions and
 * broadcasts in the same order; both work in place. */
enum comm_kind { COMM_SEND, COMM_RECEIVE, COMM_REDUCE, COMM_BROADCAST };
struct comm_move {
    enum comm_kind kind;
    unsigned rank; /* the peer, or the root */
    float *at;     /* device memory */
    uint64_t elems;
};

struct comm_ops {
    /* Loads the library. version: 22809 for 2.28.9. ERR_NOT_FOUND: it is missing or too old. */
    int (*load)(int *version, struct err *err);
    int (*make_id)(struct comm_id *out, struct err *err); /* on one rank, for all */
    /* Sets *out if there is a communicator to abort, also after an error. */
    int (*open)(struct device *d, const struct comm_id *id, unsigned rank, unsigned ranks,
                struct comm **out, struct err *err);
    /* The moves run side by side. */
    int (*submit)(struct comm *c, struct stream *s, const struct comm_move *move, unsigned count,
                  struct err *err);
    /* busy: `open` or `submit` still works, and the moves may not be in the stream yet. Meanwhile
     * submit nothing to the communicator or to that stream. */
    int (*poll)(struct comm *c, bool *busy, struct err *err);
    /* Ends unfinished moves and frees c. It may wait for other ranks without a limit. */
    void (*abort)(struct device *d, struct comm *c);
};
/* NULL: the device is no GPU. */
const struct comm_ops *device_comm(const struct device *d);

#endif
