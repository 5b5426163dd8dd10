/* For `viaduct doctor`: the GPUs, and the proofs that workers run before they use one. */
#ifndef VIADUCT_CLI_DOCTOR_GPUS_H
#define VIADUCT_CLI_DOCTOR_GPUS_H

struct device;
struct err;

enum gpu_test { GPU_TEST_KERNELS, GPU_TEST_MODELS, GPU_TEST_LINKS, GPU_TESTS };
struct gpu_verdict {
    enum { GPU_NOT_TESTED, GPU_PASSED, GPU_FAILED } is;
    char text[600];
};
/* Tests each GPU in a child, so a crash or a hang is a result too. Call it before this process uses
 * CUDA, which does not survive a fork. */
void doctor_test_gpus(struct gpu_verdict out[GPU_TESTS]);

int doctor_open_gpu(unsigned index, struct device **out, struct err *err);
/* Prints each GPU with its peers, and the cores and the NIC that its rank would get. */
void doctor_list_gpus(bool json);

#endif
