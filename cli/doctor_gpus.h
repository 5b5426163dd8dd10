/* The proofs that workers run before they use a GPU, for `viaduct doctor`. */
#ifndef VIADUCT_CLI_DOCTOR_GPUS_H
#define VIADUCT_CLI_DOCTOR_GPUS_H

enum gpu_test { GPU_TEST_KERNELS, GPU_TEST_MODELS, GPU_TEST_LINKS, GPU_TESTS };
struct gpu_verdict {
    enum { GPU_NOT_TESTED, GPU_PASSED, GPU_FAILED } is;
    char text[600];
};
/* Each GPU is tested in a child, so a crash or a hang is a result too. Call it before this process
 * uses CUDA, which does not survive a fork. */
void doctor_test_gpus(struct gpu_verdict out[GPU_TESTS]);

#endif
