/* The plugin's planning code against the real cuBLASLt and cuDNN, which need no GPU for it.
 * This shows what the fakes cannot: that NVIDIA reads the descriptors as we do. */
#include "tests/unit/unit.h"

#include <cublasLt.h>
#include <cudnn.h>
#include <dlfcn.h>

#include "lib/device/cuda/products.h"

static struct err e;
static void *real; /* the library that was loaded last */
#define REAL(name) ((__typeof__(name) *)dlsym(real, #name))

/* cuDNN calls cublasLtCreate, which leaks when it finds no GPU. */
__attribute__((visibility("default"))) const char *__lsan_default_suppressions(void);
const char *__lsan_default_suppressions(void)
{
    return "leak:libcublasLt";
}

/* ---- in place of the calls that need a GPU ---- */
static int succeed(void)
{
    return 0;
}

static int no_handle(void **handle)
{
    *handle = NULL;
    return 0;
}

static cublasStatus_t any_algorithm(void *handle, void *desc, void *a, void *b, void *c, void *d,
                                    void *preference, int wanted, void *results, int *found)
{
    (void)handle, (void)desc, (void)a, (void)b, (void)c, (void)d, (void)preference, (void)results;
    *found = wanted;
    return CUBLAS_STATUS_SUCCESS;
}

/* cuDNN plans for an absent GPU if it gets the GPU's properties in place of a handle. */
static cudnnBackendDescriptor_t properties;

static cudnnStatus_t set_attribute(cudnnBackendDescriptor_t d, cudnnBackendAttributeName_t name,
                                   cudnnBackendAttributeType_t type, int64_t count,
                                   const void *values)
{
    __typeof__(set_attribute) *set = REAL(cudnnBackendSetAttribute);
    if (name == CUDNN_ATTR_OPERATIONGRAPH_HANDLE)
        return CUDNN_STATUS_SUCCESS;
    if (name == CUDNN_ATTR_EXECUTION_PLAN_HANDLE)
        return set(d, CUDNN_ATTR_EXECUTION_PLAN_DEVICEPROP, CUDNN_TYPE_BACKEND_DESCRIPTOR, 1,
                   &properties);
    if (name == CUDNN_ATTR_ENGINEHEUR_MODE)
        set(d, CUDNN_ATTR_ENGINEHEUR_DEVICEPROP, CUDNN_TYPE_BACKEND_DESCRIPTOR, 1, &properties);
    return set(d, name, type, count, values);
}

int cuda_library_load(struct cuda_library *library, struct err *err)
{
    static const struct {
        const char *name;
        void *function;
    } replaced[] = {
        {"cublasLtCreate", no_handle},
        {"cublasLtDestroy", succeed},
        {"cublasLtMatmulAlgoGetHeuristic", any_algorithm},
        {"cublasLtMatmul", succeed},
        {"cudnnCreate", no_handle},
        {"cudnnDestroy", succeed},
        {"cudnnSetStream", succeed},
        {"cudnnBackendSetAttribute", set_attribute},
        {"cudnnBackendExecute", succeed},
    };
    void **table = library->table;
    real = dlopen(library->soname, RTLD_NOW);
    if (!real)
        test_skip("the real library is not installed");
    for (unsigned i = 0; library->symbols[i]; i++) {
        table[i] = dlsym(real, library->symbols[i]);
        if (!table[i])
            return err_set(err, ERR_NOT_FOUND, "no symbol %s", library->symbols[i]);
        for (unsigned k = 0; k < ARRAY_LEN(replaced); k++)
            if (strcmp(replaced[k].name, library->symbols[i]) == 0)
                table[i] = replaced[k].function;
    }
    return 0;
}

static void plan_and_run(const struct layer_library *library, void *session, enum layer_op op,
                         struct layer_params p)
{
    void *plan, *pointer[] = {(void *)0x1000, (void *)0x2000, (void *)0x3000, (void *)0x4000};
    size_t workspace_bytes;
    assert_ok(library->plan(session, op, &p, &plan, &workspace_bytes, &e));
    assert_ok(library->run(session, plan, pointer, (void *)0x5000, &e));
    library->drop(plan);
}

static void test_cublas_accepts_the_descriptors(void **state)
{
    assert_ok(library_cublas.open(NULL, state, &e));
    for (enum layer_op op = LAYER_DENSE; op <= LAYER_DENSE_DW; op++)
        plan_and_run(&library_cublas, *state, op,
                     (struct layer_params){32, 2352, 1, 1, .outputs = 128, .relu = 1});
    library_cublas.close(*state);
}

static void describe_gpu(unsigned capability, unsigned multiprocessors, unsigned shared_kib)
{
    char json[1024];
    int length = snprintf(
        json, sizeof json,
        "{'deviceName':'absent','deviceVer':%u0,'multiProcessorCount':%u,'driverVer':%u,"
        "'cudaDeviceId':0,'pciDeviceId':0,'isTccDriver':0,'supportCoopLaunch':1,'warpSize':32,"
        "'maxBlockSize':[1024,1024,64],'maxGridSize':[2147483647,65535,65535],'maxCtasPerSM':16,"
        "'maxThreadsPerBlock':1024,'maxThreadsPerSM':1024,'regsPerBlock':65536,"
        "'maxRegistersPerSM':65536,'maxSharedMemoryPerBlock':49152,'l2CacheSize':4194304,"
        "'maxSharedMemoryPerBlockOptin':%u,'reservedSharedMemoryPerBlock':1024,"
        "'totalGlobalMem':17179869184,'smClockRateKHz':1400000,'memClockRateKHz':1500000}",
        capability, multiprocessors, CUDA_VERSION, shared_kib * 1024);
    for (char *c = json; (c = strchr(c, '\''));)
        *c = '"';
    assert_false(
        REAL(cudnnBackendCreateDescriptor)(CUDNN_BACKEND_DEVICEPROP_DESCRIPTOR, &properties));
    assert_false(set_attribute(properties, CUDNN_ATTR_DEVICEPROP_JSON_REPRESENTATION,
                               CUDNN_TYPE_CHAR, length + 1, json));
    assert_false(REAL(cudnnBackendFinalize)(properties));
}

static void test_cudnn_finds_deterministic_engines(void **state)
{
    static const unsigned gpus[][3] = {
        {75, 40, 64}, {80, 108, 163}, {89, 58, 99}, {90, 132, 227}, {100, 148, 227}};
    static const struct layer_params shapes[] = {{32, 1, 28, 28, .outputs = 24},
                                                 {32, 24, 14, 14, .outputs = 48},
                                                 {8, 64, 8, 8, .outputs = 128},
                                                 {1, 3, 5, 4, .outputs = 5}};
    assert_ok(library_cudnn.open(NULL, state, &e));
    if (REAL(cudnnGetVersion)() != 91900)
        test_skip("the properties of a GPU have the format of cuDNN 9.19.0");
    for (unsigned g = 0; g < ARRAY_LEN(gpus); g++) {
        describe_gpu(gpus[g][0], gpus[g][1], gpus[g][2]);
        for (unsigned i = 0; i < ARRAY_LEN(shapes); i++)
            for (enum layer_op op = LAYER_CONV; op <= LAYER_CONV_DW; op++)
                plan_and_run(&library_cudnn, *state, op, shapes[i]);
        REAL(cudnnBackendDestroyDescriptor)(properties);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_cublas_accepts_the_descriptors),
        cmocka_unit_test(test_cudnn_finds_deterministic_engines),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
