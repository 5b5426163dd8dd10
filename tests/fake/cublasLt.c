/* A fake libcublasLt: fp32 products in plain loops on the streams of the fake driver. It is
 * stricter than the real library. Each misuse ends the process, and so does an algorithm that would
 * not give the same fp32 bits twice. Each product needs a workspace and overwrites it. */
#pragma GCC visibility push(default)
#include <cublasLt.h>
#pragma GCC visibility pop

#include "tests/fake/library.h"

struct cublasLtContext {
    int gpu;
};
struct matrix { /* column-major */
    uint64_t rows, columns, stride;
};
struct product {
    int32_t op_a, op_b;
    uint32_t epilogue;
    const float *bias;
};
struct preference {
    uint64_t workspace_bytes;
    uint32_t reductions;
};
struct job {
    struct product product;
    struct matrix a, b, d;
    uint64_t depth;
    const float *pa, *pb, *pc;
    float *pd, alpha, beta;
    void *workspace;
};

size_t cublasLtGetVersion(void)
{
    return CUBLAS_VERSION;
}

const char *cublasLtGetStatusName(cublasStatus_t status)
{
    return status ? "CUBLAS_STATUS_EXECUTION_FAILED" : "CUBLAS_STATUS_SUCCESS";
}

cublasStatus_t cublasLtCreate(cublasLtHandle_t *handle)
{
    REQUIRE(fake_cuda_current() >= 0);
    *handle = NEW(struct cublasLtContext, fake_cuda_current());
    return CUBLAS_STATUS_SUCCESS;
}

static cublasStatus_t release(void *object)
{
    REQUIRE(object);
    free(object);
    return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasLtDestroy(cublasLtHandle_t handle)
{
    REQUIRE(handle->gpu == fake_cuda_current());
    return release(handle);
}

cublasStatus_t cublasLtMatrixLayoutCreate(cublasLtMatrixLayout_t *layout, cudaDataType type,
                                          uint64_t rows, uint64_t columns, int64_t stride)
{
    REQUIRE(type == CUDA_R_32F && rows > 0 && columns > 0 && stride >= (int64_t)rows);
    *layout = NEW(struct matrix, rows, columns, stride);
    return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasLtMatrixLayoutDestroy(cublasLtMatrixLayout_t layout)
{
    return release(layout);
}

cublasStatus_t cublasLtMatmulDescCreate(cublasLtMatmulDesc_t *desc, cublasComputeType_t compute,
                                        cudaDataType_t scale)
{
    REQUIRE(compute == CUBLAS_COMPUTE_32F && scale == CUDA_R_32F);
    *desc = NEW(struct product, .epilogue = CUBLASLT_EPILOGUE_DEFAULT);
    return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasLtMatmulDescDestroy(cublasLtMatmulDesc_t desc)
{
    return release(desc);
}

cublasStatus_t cublasLtMatmulPreferenceCreate(cublasLtMatmulPreference_t *preference)
{
    *preference = NEW(struct preference, .reductions = CUBLASLT_REDUCTION_SCHEME_MASK);
    return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasLtMatmulPreferenceDestroy(cublasLtMatmulPreference_t preference)
{
    return release(preference);
}

#define SET(member) set(&(member), sizeof(member), value, size)
static cublasStatus_t set(void *member, size_t member_size, const void *value, size_t size)
{
    REQUIRE(size == member_size);
    memcpy(member, value, size);
    return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasLtMatmulDescSetAttribute(cublasLtMatmulDesc_t desc,
                                              cublasLtMatmulDescAttributes_t name,
                                              const void *value, size_t size)
{
    struct product *p = (void *)desc;
    switch (name) {
    case CUBLASLT_MATMUL_DESC_TRANSA: return SET(p->op_a);
    case CUBLASLT_MATMUL_DESC_TRANSB: return SET(p->op_b);
    case CUBLASLT_MATMUL_DESC_EPILOGUE: return SET(p->epilogue);
    case CUBLASLT_MATMUL_DESC_BIAS_POINTER: return SET(p->bias);
    default: fake_cuda_misuse("the fake cuBLASLt lacks attribute %d", name);
    }
}

cublasStatus_t cublasLtMatmulPreferenceSetAttribute(cublasLtMatmulPreference_t preference,
                                                    cublasLtMatmulPreferenceAttributes_t name,
                                                    const void *value, size_t size)
{
    struct preference *p = (void *)preference;
    switch (name) {
    case CUBLASLT_MATMUL_PREF_MAX_WORKSPACE_BYTES: return SET(p->workspace_bytes);
    case CUBLASLT_MATMUL_PREF_REDUCTION_SCHEME_MASK: return SET(p->reductions);
    default: fake_cuda_misuse("the fake cuBLASLt lacks preference %d", name);
    }
}

static struct job describe(cublasLtHandle_t handle, const void *desc, const void *a, const void *b,
                           const void *c, const void *d)
{
    struct job j = {.product = *(const struct product *)desc,
                    .a = *(const struct matrix *)a,
                    .b = *(const struct matrix *)b,
                    .d = *(const struct matrix *)d};
    const struct product *p = &j.product;
    j.depth = p->op_a ? j.a.rows : j.a.columns;
    REQUIRE(handle->gpu == fake_cuda_current());
    REQUIRE((uint32_t)p->op_a <= CUBLAS_OP_T && (uint32_t)p->op_b <= CUBLAS_OP_T);
    REQUIRE(j.d.rows == (p->op_a ? j.a.columns : j.a.rows));
    REQUIRE(j.d.columns == (p->op_b ? j.b.rows : j.b.columns));
    REQUIRE(j.depth == (p->op_b ? j.b.columns : j.b.rows));
    REQUIRE(memcmp(c, d, sizeof j.d) == 0);
    REQUIRE(p->epilogue == CUBLASLT_EPILOGUE_DEFAULT ||
            !(p->epilogue & ~CUBLASLT_EPILOGUE_RELU_BIAS));
    REQUIRE(!p->bias == !(p->epilogue & CUBLASLT_EPILOGUE_BIAS));
    return j;
}

/* An algorithm fits only the problem that it was chosen for. */
static cublasLtMatmulAlgo_t algorithm_of(const struct job *j)
{
    return (cublasLtMatmulAlgo_t){
        {j->d.rows, j->d.columns, j->depth, j->product.op_a, j->product.op_b, j->product.epilogue}};
}

static size_t workspace_of(const struct job *j)
{
    return j->d.rows * sizeof(double);
}

cublasStatus_t cublasLtMatmulAlgoGetHeuristic(cublasLtHandle_t handle, cublasLtMatmulDesc_t desc,
                                              cublasLtMatrixLayout_t a, cublasLtMatrixLayout_t b,
                                              cublasLtMatrixLayout_t c, cublasLtMatrixLayout_t d,
                                              cublasLtMatmulPreference_t preference, int wanted,
                                              cublasLtMatmulHeuristicResult_t results[], int *found)
{
    const struct preference *p = (void *)preference;
    struct job j = describe(handle, desc, a, b, c, d);
    REQUIRE(wanted > 0 && !(p->reductions & CUBLASLT_REDUCTION_SCHEME_INPLACE));
    *found = workspace_of(&j) <= p->workspace_bytes;
    results[0] = (cublasLtMatmulHeuristicResult_t){.algo = algorithm_of(&j),
                                                   .workspaceSize = workspace_of(&j)};
    return CUBLAS_STATUS_SUCCESS;
}

static size_t bytes_of(struct matrix m)
{
    return ((m.columns - 1) * m.stride + m.rows) * sizeof(float);
}

static void multiply(void *argument)
{
    const struct job *j = argument;
    const struct product *p = &j->product;
    const size_t align = 256; /* the default of the preferences */
    const float *a = on_host(j->pa, bytes_of(j->a), align),
                *b = on_host(j->pb, bytes_of(j->b), align);
    const float *c = on_host(j->pc, bytes_of(j->d), align);
    const float *bias = p->bias ? on_host(p->bias, j->d.rows * sizeof(float), align) : NULL;
    float *d = on_host(j->pd, bytes_of(j->d), align);
    double *sum = on_host(j->workspace, workspace_of(j), align);
    int wrong = fake_cuda_wrong("matmul");
    for (uint64_t n = 0; n < j->d.columns && wrong != FAKE_SKIP; n++) {
        memset(sum, 0, workspace_of(j));
        for (uint64_t k = 0; k < j->depth; k++) {
            double factor = b[p->op_b ? k * j->b.stride + n : n * j->b.stride + k];
            for (uint64_t m = 0; m < j->d.rows; m++)
                sum[m] += a[p->op_a ? m * j->a.stride + k : k * j->a.stride + m] * factor;
        }
        for (uint64_t m = 0, at = n * j->d.stride; m < j->d.rows; m++, at++) {
            double v = j->alpha * sum[m] + (j->beta ? j->beta * c[at] : 0) + (bias ? bias[m] : 0);
            d[at] = p->epilogue & CUBLASLT_EPILOGUE_RELU && v < 0 ? 0 : (float)v;
        }
    }
    if (wrong >= 0)
        fake_flip(d);
}

cublasStatus_t cublasLtMatmul(cublasLtHandle_t handle, cublasLtMatmulDesc_t desc, const void *alpha,
                              const void *pa, cublasLtMatrixLayout_t a, const void *pb,
                              cublasLtMatrixLayout_t b, const void *beta, const void *pc,
                              cublasLtMatrixLayout_t c, void *pd, cublasLtMatrixLayout_t d,
                              const cublasLtMatmulAlgo_t *algorithm, void *workspace,
                              size_t workspace_bytes, cudaStream_t stream)
{
    struct job j = describe(handle, desc, a, b, c, d);
    cublasLtMatmulAlgo_t chosen = algorithm_of(&j);
    REQUIRE(algorithm && memcmp(algorithm, &chosen, sizeof chosen) == 0);
    REQUIRE(stream && workspace_bytes >= workspace_of(&j));
    REQUIRE(disjoint(pd, bytes_of(j.d), pa, bytes_of(j.a)));
    REQUIRE(disjoint(pd, bytes_of(j.d), pb, bytes_of(j.b)));
    j = (struct job){j.product,
                     j.a,
                     j.b,
                     j.d,
                     j.depth,
                     pa,
                     pb,
                     pc,
                     pd,
                     *(const float *)alpha,
                     *(const float *)beta,
                     workspace};
    if (fake_cuda_wrong("matmul-call") != FAKE_RIGHT) /* the library meets the fault first */
        return CUBLAS_STATUS_EXECUTION_FAILED;
    return fake_cuda_enqueue(stream, multiply, &j, sizeof j) ? CUBLAS_STATUS_EXECUTION_FAILED
                                                             : CUBLAS_STATUS_SUCCESS;
}
