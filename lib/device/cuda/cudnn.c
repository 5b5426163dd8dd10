/* Convolutions by the graph API of cuDNN: fp32, NCHW, and only deterministic engines. */
#include <stdio.h>
#include <stdlib.h>

#include "lib/device/cuda/products.h"

/* cuDNN is not part of the CUDA Toolkit. */
#if __has_include(<cudnn.h>)
#include <cudnn.h>

#define CANDIDATES_MAX 256 /* per mode of the heuristics */
#define NOTES_MAX 64       /* a later cuDNN may know more notes than this header */
/* Each stream has a workspace. An engine that needs more is the last choice. */
#define WORKSPACE_PREFERRED_BYTES (128 << 20)

#define FUNCTIONS(X)                 \
    X(cudnnGetVersion)               \
    X(cudnnGetCudartVersion)         \
    X(cudnnCreate)                   \
    X(cudnnDestroy)                  \
    X(cudnnSetStream)                \
    X(cudnnGetErrorString)           \
    X(cudnnBackendCreateDescriptor)  \
    X(cudnnBackendDestroyDescriptor) \
    X(cudnnBackendSetAttribute)      \
    X(cudnnBackendGetAttribute)      \
    X(cudnnBackendFinalize)          \
    X(cudnnBackendExecute)
static struct {
    FUNCTIONS(CUDA_MEMBER)
} lib;
static struct cuda_library library = {
    .soname = "libcudnn.so." CUDA_NUMBER(CUDNN_MAJOR),
    .remedy = "install cuDNN, name its folder in VIADUCT_CUDA_LIBRARIES, or train with `gpus: 0`",
    .symbols = (const char *const[]){FUNCTIONS(CUDA_SYMBOL) NULL},
    .table = &lib};

#define CALL(name, ...) check(lib.name(__VA_ARGS__), #name, err)
static int check(cudnnStatus_t status, const char *call, struct err *err)
{
    if (status == CUDNN_STATUS_SUCCESS)
        return 0;
    return err_set(err, ERR_FAILED,
                   "%s failed with %s; set CUDNN_LOGLEVEL_DBG=2 and CUDNN_LOGDEST_DBG=stderr for "
                   "details",
                   call, lib.cudnnGetErrorString(status));
}

/* ---- descriptors ---- */
typedef cudnnBackendDescriptor_t descriptor;

struct attribute {
    cudnnBackendAttributeName_t name;
    cudnnBackendAttributeType_t type;
    int64_t count;
    const void *values;
};

/* Creates and finalizes a descriptor. The caller destroys *out, also after an error. */
static int build(cudnnBackendDescriptorType_t type, const struct attribute *a, size_t count,
                 descriptor *out, struct err *err)
{
    TRY(CALL(cudnnBackendCreateDescriptor, type, out));
    for (size_t i = 0; i < count; i++)
        TRY(CALL(cudnnBackendSetAttribute, *out, a[i].name, a[i].type, a[i].count, a[i].values));
    return CALL(cudnnBackendFinalize, *out);
}

static void destroy(descriptor *d)
{
    if (*d)
        lib.cudnnBackendDestroyDescriptor(*d);
    *d = NULL;
}

/* A descriptor may refer to those that it was built from, so they all live as long as the plan. */
struct plan {
    descriptor tensor[3]; /* by enum product_operand */
    descriptor convolution, operation, graph, heuristics, candidate[CANDIDATES_MAX], execution;
    int64_t workspace_bytes;
};

static const int64_t tensor_ids[] = {[PRODUCT_X] = 'x', [PRODUCT_W] = 'w', [PRODUCT_Y] = 'y'};
static const cudnnDataType_t fp32 = CUDNN_DATA_FLOAT;

#define NAME(pass, part) CUDNN_ATTR_OPERATION_CONVOLUTION_##pass##_##part
#define NAMES(pass, x, w, y)                                                               \
    NAME(pass, x), NAME(pass, w), NAME(pass, y), NAME(pass, CONV_DESC), NAME(pass, ALPHA), \
        NAME(pass, BETA)
static const struct form {
    cudnnBackendDescriptorType_t type;
    cudnnBackendAttributeName_t x, w, y, convolution, alpha, beta;
} forms[] = {
    [LAYER_CONV] = {CUDNN_BACKEND_OPERATION_CONVOLUTION_FORWARD_DESCRIPTOR,
                    NAMES(FORWARD, X, W, Y)},
    [LAYER_CONV_DX] = {CUDNN_BACKEND_OPERATION_CONVOLUTION_BACKWARD_DATA_DESCRIPTOR,
                       NAMES(BWD_DATA, DX, W, DY)},
    [LAYER_CONV_DW] = {CUDNN_BACKEND_OPERATION_CONVOLUTION_BACKWARD_FILTER_DESCRIPTOR,
                       NAMES(BWD_FILTER, X, DW, DY)},
};

static int describe_tensor(struct plan *plan, enum product_operand which, const int64_t dims[4],
                           struct err *err)
{
    const int64_t strides[] = {dims[1] * dims[2] * dims[3], dims[2] * dims[3], dims[3], 1};
    const int64_t alignment_bytes = 32; /* no engine needs more */
    const struct attribute a[] = {
        {CUDNN_ATTR_TENSOR_DATA_TYPE, CUDNN_TYPE_DATA_TYPE, 1, &fp32},
        {CUDNN_ATTR_TENSOR_DIMENSIONS, CUDNN_TYPE_INT64, 4, dims},
        {CUDNN_ATTR_TENSOR_STRIDES, CUDNN_TYPE_INT64, 4, strides},
        {CUDNN_ATTR_TENSOR_UNIQUE_ID, CUDNN_TYPE_INT64, 1, &tensor_ids[which]},
        {CUDNN_ATTR_TENSOR_BYTE_ALIGNMENT, CUDNN_TYPE_INT64, 1, &alignment_bytes},
    };
    return build(CUDNN_BACKEND_TENSOR_DESCRIPTOR, a, ARRAY_LEN(a), &plan->tensor[which], err);
}

static int describe(cudnnHandle_t handle, struct plan *plan, const struct form *f,
                    const struct layer_params *p, struct err *err)
{
    const int64_t two = 2, ones[] = {1, 1};
    const cudnnConvolutionMode_t mode = CUDNN_CROSS_CORRELATION;
    const float alpha = 1, beta = 0;
    const struct attribute convolution[] = {
        {CUDNN_ATTR_CONVOLUTION_COMP_TYPE, CUDNN_TYPE_DATA_TYPE, 1, &fp32},
        {CUDNN_ATTR_CONVOLUTION_CONV_MODE, CUDNN_TYPE_CONVOLUTION_MODE, 1, &mode},
        {CUDNN_ATTR_CONVOLUTION_SPATIAL_DIMS, CUDNN_TYPE_INT64, 1, &two},
        {CUDNN_ATTR_CONVOLUTION_PRE_PADDINGS, CUDNN_TYPE_INT64, 2, ones},
        {CUDNN_ATTR_CONVOLUTION_POST_PADDINGS, CUDNN_TYPE_INT64, 2, ones},
        {CUDNN_ATTR_CONVOLUTION_DILATIONS, CUDNN_TYPE_INT64, 2, ones},
        {CUDNN_ATTR_CONVOLUTION_FILTER_STRIDES, CUDNN_TYPE_INT64, 2, ones},
    };
    const struct attribute operation[] = {
        {f->x, CUDNN_TYPE_BACKEND_DESCRIPTOR, 1, &plan->tensor[PRODUCT_X]},
        {f->w, CUDNN_TYPE_BACKEND_DESCRIPTOR, 1, &plan->tensor[PRODUCT_W]},
        {f->y, CUDNN_TYPE_BACKEND_DESCRIPTOR, 1, &plan->tensor[PRODUCT_Y]},
        {f->convolution, CUDNN_TYPE_BACKEND_DESCRIPTOR, 1, &plan->convolution},
        {f->alpha, CUDNN_TYPE_FLOAT, 1, &alpha},
        {f->beta, CUDNN_TYPE_FLOAT, 1, &beta},
    };
    const struct attribute graph[] = {
        {CUDNN_ATTR_OPERATIONGRAPH_OPS, CUDNN_TYPE_BACKEND_DESCRIPTOR, 1, &plan->operation},
        {CUDNN_ATTR_OPERATIONGRAPH_HANDLE, CUDNN_TYPE_HANDLE, 1, &handle},
    };
    const int64_t dims[3][4] = {[PRODUCT_X] = {p->count, p->channels, p->height, p->width},
                                [PRODUCT_W] = {p->outputs, p->channels, 3, 3},
                                [PRODUCT_Y] = {p->count, p->outputs, p->height, p->width}};
    for (unsigned i = PRODUCT_X; i <= PRODUCT_Y; i++)
        TRY(describe_tensor(plan, i, dims[i], err));
    TRY(build(CUDNN_BACKEND_CONVOLUTION_DESCRIPTOR, convolution, ARRAY_LEN(convolution),
              &plan->convolution, err));
    TRY(build(f->type, operation, ARRAY_LEN(operation), &plan->operation, err));
    return build(CUDNN_BACKEND_OPERATIONGRAPH_DESCRIPTOR, graph, ARRAY_LEN(graph), &plan->graph,
                 err);
}

/* ---- choosing an engine ---- */
static int check_notes(descriptor candidate, descriptor *engine, struct err *err)
{
    cudnnBackendNumericalNote_t notes[NOTES_MAX];
    int64_t count = 0;
    TRY(CALL(cudnnBackendCreateDescriptor, CUDNN_BACKEND_ENGINE_DESCRIPTOR, engine));
    descriptor filled = *engine;
    TRY(CALL(cudnnBackendGetAttribute, candidate, CUDNN_ATTR_ENGINECFG_ENGINE,
             CUDNN_TYPE_BACKEND_DESCRIPTOR, 1, &count, &filled));
    TRY(CALL(cudnnBackendGetAttribute, *engine, CUDNN_ATTR_ENGINE_NUMERICAL_NOTE,
             CUDNN_TYPE_NUMERICAL_NOTE, NOTES_MAX, &count, notes));
    for (int64_t i = 0; i < MIN(count, NOTES_MAX); i++)
        if (notes[i] == CUDNN_NUMERICAL_NOTE_NONDETERMINISTIC ||
            notes[i] == CUDNN_NUMERICAL_NOTE_TENSOR_CORE || /* rounds fp32 to TF32 */
            notes[i] == CUDNN_NUMERICAL_NOTE_DOWN_CONVERT_INPUTS)
            return err_set(err, ERR_FAILED, "the last engine has the numerical note %d", notes[i]);
    return 0;
}

/* The heuristics also list engines that turn out not to support the problem. */
static int try_candidate(cudnnHandle_t handle, struct plan *plan, descriptor candidate,
                         struct err *err)
{
    const struct attribute a[] = {
        {CUDNN_ATTR_EXECUTION_PLAN_ENGINE_CONFIG, CUDNN_TYPE_BACKEND_DESCRIPTOR, 1, &candidate},
        {CUDNN_ATTR_EXECUTION_PLAN_HANDLE, CUDNN_TYPE_HANDLE, 1, &handle},
    };
    descriptor engine = NULL;
    int64_t count;
    int rc = check_notes(candidate, &engine, err);
    destroy(&engine);
    TRY(rc);
    destroy(&plan->execution);
    TRY(build(CUDNN_BACKEND_EXECUTION_PLAN_DESCRIPTOR, a, ARRAY_LEN(a), &plan->execution, err));
    return CALL(cudnnBackendGetAttribute, plan->execution, CUDNN_ATTR_EXECUTION_PLAN_WORKSPACE_SIZE,
                CUDNN_TYPE_INT64, 1, &count, &plan->workspace_bytes);
}

static void drop_choice(struct plan *plan)
{
    destroy(&plan->execution);
    for (unsigned i = 0; i < CANDIDATES_MAX; i++)
        destroy(&plan->candidate[i]);
    destroy(&plan->heuristics);
}

static int choose(cudnnHandle_t handle, struct plan *plan, cudnnBackendHeurMode_t mode,
                  int64_t workspace_max_bytes, struct err *err)
{
    const struct attribute a[] = {
        {CUDNN_ATTR_ENGINEHEUR_OPERATION_GRAPH, CUDNN_TYPE_BACKEND_DESCRIPTOR, 1, &plan->graph},
        {CUDNN_ATTR_ENGINEHEUR_MODE, CUDNN_TYPE_HEUR_MODE, 1, &mode},
    };
    int64_t listed = 0, filled = 0;
    drop_choice(plan);
    TRY(build(CUDNN_BACKEND_ENGINEHEUR_DESCRIPTOR, a, ARRAY_LEN(a), &plan->heuristics, err));
    TRY(CALL(cudnnBackendGetAttribute, plan->heuristics, CUDNN_ATTR_ENGINEHEUR_RESULTS,
             CUDNN_TYPE_BACKEND_DESCRIPTOR, 0, &listed, NULL));
    listed = MIN(listed, CANDIDATES_MAX);
    for (int64_t i = 0; i < listed; i++)
        TRY(CALL(cudnnBackendCreateDescriptor, CUDNN_BACKEND_ENGINECFG_DESCRIPTOR,
                 &plan->candidate[i]));
    TRY(CALL(cudnnBackendGetAttribute, plan->heuristics, CUDNN_ATTR_ENGINEHEUR_RESULTS,
             CUDNN_TYPE_BACKEND_DESCRIPTOR, listed, &filled, plan->candidate));
    err_set(err, ERR_FAILED, "the heuristics list no engine");
    for (int64_t i = 0; i < MIN(listed, filled); i++)
        if (try_candidate(handle, plan, plan->candidate[i], err) == 0 &&
            plan->workspace_bytes <= workspace_max_bytes)
            return 0;
    return ERR_FAILED;
}

/* ---- the table ---- */
/* While it plans, cuDNN opens the cuBLASLt of its own CUDA version, and aborts the process if that
 * fails. It does not search VIADUCT_CUDA_LIBRARIES, but it finds a library that is loaded. */
static int load(struct err *err)
{
    char cublas[48];
    TRY(cuda_library_load(&library, err));
    snprintf(cublas, sizeof cublas, "libcublasLt.so.%zu", lib.cudnnGetCudartVersion() / 1000);
    if (!gpu_library(cublas, 0))
        return err_set(err, ERR_NOT_FOUND,
                       "this cuDNN needs %s, which cannot be loaded; install cuDNN and cuBLAS "
                       "for CUDA %d, or train with `gpus: 0`",
                       cublas, CUDA_VERSION / 1000);
    return 0;
}

static int open_session(void *native_stream, void **out, struct err *err)
{
    cudnnHandle_t handle;
    TRY(load(err));
    TRY(CALL(cudnnCreate, &handle));
    int rc = CALL(cudnnSetStream, handle, native_stream);
    if (rc < 0)
        lib.cudnnDestroy(handle);
    else
        *out = handle;
    return rc;
}

static void close_session(void *handle)
{
    lib.cudnnDestroy(handle);
}

static int make_plan(void *handle, enum layer_op op, const struct layer_params *p, void **out,
                     size_t *workspace_bytes, struct err *err)
{
    struct err why = ERR_INIT;
    struct plan *plan = *out = calloc(1, sizeof *plan);
    if (!plan)
        return err_set(err, ERR_NO_MEMORY, "no memory for cuDNN");
    TRY(describe(handle, plan, &forms[op], p, err));
    if (choose(handle, plan, CUDNN_HEUR_MODE_A, WORKSPACE_PREFERRED_BYTES, &why) < 0 &&
        choose(handle, plan, CUDNN_HEUR_MODE_A, INT64_MAX, &why) < 0 &&
        choose(handle, plan, CUDNN_HEUR_MODE_FALLBACK, INT64_MAX, &why) < 0)
        return err_set(err, ERR_FAILED,
                       "cuDNN has no deterministic fp32 engine (%s); change model.channels or "
                       "train with `gpus: 0`",
                       why.text);
    *workspace_bytes = (size_t)plan->workspace_bytes;
    return 0;
}

static void drop_plan(void *arg)
{
    struct plan *plan = arg;
    drop_choice(plan);
    destroy(&plan->graph);
    destroy(&plan->operation);
    destroy(&plan->convolution);
    for (unsigned i = PRODUCT_X; i <= PRODUCT_Y; i++)
        destroy(&plan->tensor[i]);
    free(plan);
}

static int run_plan(void *handle, void *arg, void *const *pointer, void *workspace, struct err *err)
{
    const struct plan *plan = arg;
    const struct attribute a[] = {
        {CUDNN_ATTR_VARIANT_PACK_DATA_POINTERS, CUDNN_TYPE_VOID_PTR, 3, pointer},
        {CUDNN_ATTR_VARIANT_PACK_UNIQUE_IDS, CUDNN_TYPE_INT64, 3, tensor_ids},
        {CUDNN_ATTR_VARIANT_PACK_WORKSPACE, CUDNN_TYPE_VOID_PTR, 1, &workspace},
    };
    descriptor pointers = NULL;
    int rc = build(CUDNN_BACKEND_VARIANT_PACK_DESCRIPTOR, a, ARRAY_LEN(a), &pointers, err);
    if (rc == 0)
        rc = CALL(cudnnBackendExecute, handle, plan->execution, pointers);
    destroy(&pointers);
    return rc;
}

static int version(unsigned *out, struct err *err)
{
    TRY(load(err));
    *out = (unsigned)lib.cudnnGetVersion();
    return 0;
}

const struct layer_library library_cudnn = {open_session, close_session, make_plan,
                                            drop_plan,    run_plan,      version};

#else

static int open_session(void *native_stream, void **out, struct err *err)
{
    (void)native_stream, (void)out;
    return err_set(err, ERR_NOT_FOUND,
                   "Viaduct was built without cuDNN; install cudnn.h and build again, or train "
                   "with `gpus: 0`");
}

static int version(unsigned *out, struct err *err)
{
    *out = 0;
    return open_session(NULL, NULL, err);
}

const struct layer_library library_cudnn = {.open = open_session, .version = version};

#endif
