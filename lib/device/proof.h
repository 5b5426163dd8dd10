/* Proofs: a device computes known work, and the host compares the result. device.h includes this
 * header. A proof takes a few megabytes of the device, and frees them.
 *
 * Errors: ERR_CORRUPT for a difference, ERR_ABORTED for a hang, and the errors of the device. */
#ifndef VIADUCT_DEVICE_PROOF_H
#define VIADUCT_DEVICE_PROOF_H

#include <stdint.h>
#include "lib/base/err.h"

struct device;
struct stream;

enum proof {
    PROOF_COPIES,  /* to the device, inside it and back, and the zeroing of memory */
    PROOF_KERNELS, /* each of kernels.h against its CPU twin, bit by bit */
    PROOFS
};
int device_prove(struct device *d, enum proof which, struct err *err);
/* Does device_prove, unless this process has just passed or failed that proof on this GPU. */
int device_prove_once(struct device *d, enum proof which, struct err *err);
/* Waits for the stream of another proof, at most VIADUCT_GPU_PROOF_TIMEOUT seconds. After a hang
 * the device is abandoned. `what` names the work. */
int proof_wait(struct stream *s, const char *what, struct err *err);

/* A GPU can go bad while it trains. So a worker repeats its proofs every ten minutes, and in the
 * last step. Zeroed at first. */
struct proof_clock {
    uint64_t passed_ms, passed_step;
};
/* Whether it is time to repeat the proof. Call it in each step. */
bool proof_due(struct proof_clock *c, uint64_t step, bool is_last);
/* Takes the code of a repeated proof. ERR_CORRUPT: the job must end, because committed steps may be
 * wrong. ERR_ABORTED: only the process must. A lack of memory is no error. */
int proof_repeated(struct proof_clock *c, uint64_t step, int rc, struct err *err);
bool proof_found_bad_gpu(void); /* proof_repeated has returned ERR_CORRUPT in this process */

#endif
