/* Dense layers by cuBLASLt, in fp32 without TF32.
 *
 * cuBLASLt is column-major. It sees x as (inputs, samples), w as (inputs, outputs) and y as
 * (outputs, samples). */
#include <cublasLt.h>
#include <stdlib.h>

#include "lib/device/cuda/products.h"

#define WORKSPACE_MAX_BYTES (32u << 20) /* NVIDIA's advice for Hopper */

#define FUNCTIONS(X)                        \
    X(cublasLtGetVersion)                   \
    X(cublasLtCreate)                       \
    X(cublasLtDestroy)                      \
    X(cublasLtGetStatusName)                \
    X(cublasLtMatrixLayoutCreate)           \
    X(cublasLtMatrixLayoutDestroy)          \
    X(cublasLtMatmulDescCreate)             \
    X(cublasLtMatmulDescDestroy)            \
    X(cublasLtMatmulDescSetAttribute)       \
    X(cublasLtMatmulPreferenceCreate)       \
    X(cublasLtMatmulPreferenceDestroy)      \
    X(cublasLtMatmulPreferenceSetAttribute) \
    X(cublasLtMatmulAlgoGetHeuristic)       \
    X(cublasLtMatmul)
static struct {
    FUNCTIONS(CUDA_MEMBER)
} lib;
static struct cuda_library library = {
    .soname = "libcublasLt.so." CUDA_NUMBER(CUBLAS_VER_MAJOR),
    .remedy = "install cuBLAS, name its folder in VIADUCT_CUDA_LIBRARIES, or train with `gpus: 0`",
    .symbols = (const char *const[]){FUNCTIONS(CUDA_SYMBOL) NULL},
    .table = &lib};

#define CALL(name, ...) check(lib.name(__VA_ARGS__), #name, err)
static int check(cublasStatus_t status, const char *call, struct err *err)
{
    if (status == CUBLAS_STATUS_SUCCESS)
        return 0;
    return err_set(err, status == CUBLAS_STATUS_ALLOC_FAILED ? ERR_NO_MEMORY : ERR_FAILED,
                   "%s failed with %s; set CUBLASLT_LOG_LEVEL=1 for details", call,
                   lib.cublasLtGetStatusName(status));
}

/* d = op_a(a) * op_b(b) */
static const struct form {
    enum product_operand a, b, d;
    int32_t op_a, op_b;
} forms[] = {
    [LAYER_DENSE] = {PRODUCT_W, PRODUCT_X, PRODUCT_Y, CUBLAS_OP_T, CUBLAS_OP_N},
    [LAYER_DENSE_DX] = {PRODUCT_W, PRODUCT_Y, PRODUCT_X, CUBLAS_OP_N, CUBLAS_OP_N},
    [LAYER_DENSE_DW] = {PRODUCT_X, PRODUCT_Y, PRODUCT_W, CUBLAS_OP_N, CUBLAS_OP_T},
};

struct session {
    cublasLtHandle_t handle;
    cudaStream_t stream;
};

struct plan {
    enum layer_op op;
    cublasLtMatrixLayout_t matrix[3]; /* by enum product_operand */
    cublasLtMatmulDesc_t product;
    cublasLtMatmulPreference_t preference;
    cublasLtMatmulHeuristicResult_t chosen;
};

static int open_session(void *native_stream, void **out, struct err *err)
{
    TRY(cuda_library_load(&library, err));
    struct session *s = calloc(1, sizeof *s);
    if (!s)
        return err_set(err, ERR_NO_MEMORY, "no memory for cuBLASLt");
    s->stream = native_stream;
    int rc = CALL(cublasLtCreate, &s->handle);
    if (rc < 0)
        free(s);
    else
        *out = s;
    return rc;
}

static void close_session(void *session)
{
    struct session *s = session;
    lib.cublasLtDestroy(s->handle);
    free(s);
}

#define SET(plan, name, value) \
    CALL(cublasLtMatmulDescSetAttribute, (plan)->product, name, &(value), sizeof(value))
#define PREFER(plan, name, value) \
    CALL(cublasLtMatmulPreferenceSetAttribute, (plan)->preference, name, &(value), sizeof(value))

static int describe(struct plan *plan, const struct layer_params *p, struct err *err)
{
    const uint32_t rows[] = {p->channels, p->channels, p->outputs};
    const uint32_t columns[] = {p->count, p->outputs, p->count};
    for (unsigned i = PRODUCT_X; i <= PRODUCT_Y; i++)
        TRY(CALL(cublasLtMatrixLayoutCreate, &plan->matrix[i], CUDA_R_32F, rows[i], columns[i],
                 rows[i]));
    TRY(CALL(cublasLtMatmulDescCreate, &plan->product, CUBLAS_COMPUTE_32F, CUDA_R_32F));
    TRY(SET(plan, CUBLASLT_MATMUL_DESC_TRANSA, forms[plan->op].op_a));
    TRY(SET(plan, CUBLASLT_MATMUL_DESC_TRANSB, forms[plan->op].op_b));
    if (plan->op == LAYER_DENSE) {
        uint32_t epilogue = p->relu ? CUBLASLT_EPILOGUE_RELU_BIAS : CUBLASLT_EPILOGUE_BIAS;
        /* The heuristics use only the alignment of this pointer. */
        const void *bias = (const void *)(uintptr_t)LAYER_ALIGN_BYTES;
        TRY(SET(plan, CUBLASLT_MATMUL_DESC_EPILOGUE, epilogue));
        TRY(SET(plan, CUBLASLT_MATMUL_DESC_BIAS_POINTER, bias));
    }
    /* A second kernel must add the parts of a split sum, so that their order is fixed. */
    uint32_t reductions = CUBLASLT_REDUCTION_SCHEME_COMPUTE_TYPE;
    uint64_t workspace_bytes = WORKSPACE_MAX_BYTES;
    TRY(CALL(cublasLtMatmulPreferenceCreate, &plan->preference));
    TRY(PREFER(plan, CUBLASLT_MATMUL_PREF_REDUCTION_SCHEME_MASK, reductions));
    return PREFER(plan, CUBLASLT_MATMUL_PREF_MAX_WORKSPACE_BYTES, workspace_bytes);
}

static int make_plan(void *session, enum layer_op op, const struct layer_params *p, void **out,
                     size_t *workspace_bytes, struct err *err)
{
    const struct session *s = session;
    const struct form *f = &forms[op];
    struct plan *plan = *out = calloc(1, sizeof *plan);
    int found = 0;
    if (!plan)
        return err_set(err, ERR_NO_MEMORY, "no memory for cuBLASLt");
    plan->op = op;
    TRY(describe(plan, p, err));
    const cublasLtMatrixLayout_t *m = plan->matrix;
    TRY(CALL(cublasLtMatmulAlgoGetHeuristic, s->handle, plan->product, m[f->a], m[f->b], m[f->d],
             m[f->d], plan->preference, 1, &plan->chosen, &found));
    if (found < 1 || plan->chosen.state != CUBLAS_STATUS_SUCCESS)
        return err_set(err, ERR_FAILED,
                       "cuBLASLt has no algorithm; change model.hidden or train with `gpus: 0`");
    *workspace_bytes = plan->chosen.workspaceSize;
    return 0;
}

static void drop_plan(void *arg)
{
    struct plan *plan = arg;
    for (unsigned i = PRODUCT_X; i <= PRODUCT_Y; i++)
        if (plan->matrix[i])
            lib.cublasLtMatrixLayoutDestroy(plan->matrix[i]);
    if (plan->product)
        lib.cublasLtMatmulDescDestroy(plan->product);
    if (plan->preference)
        lib.cublasLtMatmulPreferenceDestroy(plan->preference);
    free(plan);
}

static int run_plan(void *session, void *arg, void *const *pointer, void *workspace,
                    struct err *err)
{
    static const float one = 1, zero = 0;
    const struct session *s = session;
    const struct plan *plan = arg;
    const struct form *f = &forms[plan->op];
    const cublasLtMatrixLayout_t *m = plan->matrix;
    if (plan->op == LAYER_DENSE)
        TRY(SET(plan, CUBLASLT_MATMUL_DESC_BIAS_POINTER, pointer[PRODUCT_BIAS]));
    return CALL(cublasLtMatmul, s->handle, plan->product, &one, pointer[f->a], m[f->a],
                pointer[f->b], m[f->b], &zero, pointer[f->d], m[f->d], pointer[f->d], m[f->d],
                &plan->chosen.algo, workspace, plan->chosen.workspaceSize, s->stream);
}

static int version(unsigned *out, struct err *err)
{
    TRY(cuda_library_load(&library, err));
    *out = (unsigned)lib.cublasLtGetVersion();
    return 0;
}

const struct layer_library library_cublas = {open_session, close_session, make_plan,
                                             drop_plan,    run_plan,      version};
