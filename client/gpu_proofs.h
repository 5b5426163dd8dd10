/* What a rank tests of its GPU before it relies on it, and again while it trains. */
#ifndef VIADUCT_CLIENT_GPU_PROOFS_H
#define VIADUCT_CLIENT_GPU_PROOFS_H

#include "client/membership.h"
#include "lib/device/device.h"

/* Counts this start (device/trust.h), opens the device and tests it. sums: they may run on the GPU,
 * so the kernels are tested too. `why` gets a reason against such sums; the library can still copy.
 * ERR_ABORTED: the GPU failed or hangs, and only a new process can use it. */
int gpu_proofs_first(const struct standing *is, const char *device, bool sums, struct err *why,
                     struct err *err);
/* The same tests again. Pass the result to proof_repeated. */
int gpu_proofs_again(struct device *d, bool sums, struct err *err);

#endif
