/* A fake libcudnn: the graph API for one fp32 convolution, in plain loops on the streams of the
 * fake driver. It is stricter than the real library, and each misuse ends the process:
 * - A descriptor needs all its attributes, and must outlive the descriptors that refer to it.
 * - The heuristics list unfit engines first, and to run one of them is a misuse. For the gradient
 *   of the weights, only the fallback heuristics have a fit one.
 * - The first run of a plan must not be captured.
 * With FAKE_CUDNN_NO_ENGINE set, no engine is fit. FAKE_CUDNN_CUDA sets its CUDA version. */
#pragma GCC visibility push(default)
#include <cudnn.h>
#pragma GCC visibility pop

#include <dlfcn.h>

#include "tests/fake/library.h"

struct cudnnContext {
    int gpu;
    cudaStream_t stream;
};

enum engine { ATOMIC, TF32, HALF, UNSUPPORTED, GREEDY, FIT, ENGINES };
enum { X, W, Y, CONVOLUTION, ALPHA, BETA }; /* the order of an operation's attributes */

#define ATTRIBUTES_MAX 7
#define A(name, type, count) {CUDNN_ATTR_##name, CUDNN_TYPE_##type, count}
#define LINK(name) A(name, BACKEND_DESCRIPTOR, 1)
#define KIND(name) CUDNN_BACKEND_##name##_DESCRIPTOR
#define OPERATION(pass, x, w, y)                                                                  \
    LINK(OPERATION_CONVOLUTION_##pass##_##x), LINK(OPERATION_CONVOLUTION_##pass##_##w),           \
        LINK(OPERATION_CONVOLUTION_##pass##_##y), LINK(OPERATION_CONVOLUTION_##pass##_CONV_DESC), \
        A(OPERATION_CONVOLUTION_##pass##_ALPHA, FLOAT, 1),                                        \
        A(OPERATION_CONVOLUTION_##pass##_BETA, FLOAT, 1)
static const struct attribute {
    cudnnBackendAttributeName_t name;
    cudnnBackendAttributeType_t type;
    int64_t count;
} schema[][ATTRIBUTES_MAX + 1] = {
    [KIND(TENSOR)] = {A(TENSOR_DATA_TYPE, DATA_TYPE, 1), A(TENSOR_DIMENSIONS, INT64, 4),
                      A(TENSOR_STRIDES, INT64, 4), A(TENSOR_UNIQUE_ID, INT64, 1),
                      A(TENSOR_BYTE_ALIGNMENT, INT64, 1)},
    [KIND(CONVOLUTION)] = {A(CONVOLUTION_COMP_TYPE, DATA_TYPE, 1),
                           A(CONVOLUTION_CONV_MODE, CONVOLUTION_MODE, 1),
                           A(CONVOLUTION_SPATIAL_DIMS, INT64, 1),
                           A(CONVOLUTION_PRE_PADDINGS, INT64, 2),
                           A(CONVOLUTION_POST_PADDINGS, INT64, 2),
                           A(CONVOLUTION_DILATIONS, INT64, 2),
                           A(CONVOLUTION_FILTER_STRIDES, INT64, 2)},
    [KIND(OPERATION_CONVOLUTION_FORWARD)] = {OPERATION(FORWARD, X, W, Y)},
    [KIND(OPERATION_CONVOLUTION_BACKWARD_DATA)] = {OPERATION(BWD_DATA, DX, W, DY)},
    [KIND(OPERATION_CONVOLUTION_BACKWARD_FILTER)] = {OPERATION(BWD_FILTER, X, DW, DY)},
    [KIND(OPERATIONGRAPH)] = {LINK(OPERATIONGRAPH_OPS), A(OPERATIONGRAPH_HANDLE, HANDLE, 1)},
    [KIND(ENGINEHEUR)] = {LINK(ENGINEHEUR_OPERATION_GRAPH), A(ENGINEHEUR_MODE, HEUR_MODE, 1)},
    [KIND(EXECUTION_PLAN)] = {LINK(EXECUTION_PLAN_ENGINE_CONFIG),
                              A(EXECUTION_PLAN_HANDLE, HANDLE, 1)},
    [KIND(VARIANT_PACK)] = {A(VARIANT_PACK_DATA_POINTERS, VOID_PTR, 3),
                            A(VARIANT_PACK_UNIQUE_IDS, INT64, 3),
                            A(VARIANT_PACK_WORKSPACE, VOID_PTR, 1)},
};

struct tensor {
    int64_t id, alignment_bytes, dim[4], stride[4], elems;
    void *pointer;
};
struct job {
    struct tensor tensor[3];
    unsigned result; /* X, W or Y */
    int64_t pad[2], step[2], dilation[2];
    bool flip;
    float alpha, beta;
    void *workspace;
};

union value {
    int64_t number[4];
    void *pointer[4];
    struct descriptor *link;
    int choice;
    float real;
};
struct descriptor {
    cudnnBackendDescriptorType_t kind;
    bool final, ran, set[ATTRIBUTES_MAX];
    unsigned users;
    union value value[ATTRIBUTES_MAX];
    struct job job; /* an operation passes it on to all that is built from it */
    enum engine engine;
};

/* ---- handles ---- */
size_t cudnnGetCudartVersion(void)
{
    const char *version = getenv("FAKE_CUDNN_CUDA");
    return version ? strtoul(version, NULL, 10) : CUDART_VERSION;
}

size_t cudnnGetVersion(void)
{
    return CUDNN_VERSION;
}

const char *cudnnGetErrorString(cudnnStatus_t status)
{
    return status == CUDNN_STATUS_NOT_SUPPORTED ? "CUDNN_STATUS_NOT_SUPPORTED"
                                                : "CUDNN_STATUS_EXECUTION_FAILED";
}

cudnnStatus_t cudnnCreate(cudnnHandle_t *handle)
{
    REQUIRE(fake_cuda_current() >= 0);
    REQUIRE(dlopen("libcublasLt.so.13", RTLD_NOW | RTLD_NOLOAD) != NULL);
    *handle = NEW(struct cudnnContext, .gpu = fake_cuda_current());
    return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnDestroy(cudnnHandle_t handle)
{
    REQUIRE(handle->gpu == fake_cuda_current());
    REQUIRE(!handle->stream || fake_cuda_stream_gpu(handle->stream) == handle->gpu);
    free(handle);
    return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnSetStream(cudnnHandle_t handle, cudaStream_t stream)
{
    REQUIRE(fake_cuda_stream_gpu(stream) == handle->gpu && !fake_cuda_capturing(stream));
    handle->stream = stream;
    return CUDNN_STATUS_SUCCESS;
}

/* ---- descriptors ---- */
static unsigned place_of(const struct descriptor *d, cudnnBackendAttributeName_t name)
{
    for (unsigned i = 0; schema[d->kind][i].count; i++)
        if (schema[d->kind][i].name == name)
            return i;
    fake_cuda_misuse("a cuDNN descriptor of type %d has no attribute %d", d->kind, name);
}
#define GET(d, name) ((d)->value[place_of(d, CUDNN_ATTR_##name)])

cudnnStatus_t cudnnBackendCreateDescriptor(cudnnBackendDescriptorType_t kind,
                                           cudnnBackendDescriptor_t *out)
{
    REQUIRE(kind < sizeof schema / sizeof schema[0]);
    *out = NEW(struct descriptor, .kind = kind);
    return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnBackendDestroyDescriptor(cudnnBackendDescriptor_t descriptor)
{
    struct descriptor *d = descriptor;
    REQUIRE(d && d->users == 0);
    for (unsigned i = 0; i < ATTRIBUTES_MAX; i++)
        if (d->set[i] && schema[d->kind][i].type == CUDNN_TYPE_BACKEND_DESCRIPTOR)
            d->value[i].link->users--;
    free(d);
    return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnBackendSetAttribute(cudnnBackendDescriptor_t descriptor,
                                       cudnnBackendAttributeName_t name,
                                       cudnnBackendAttributeType_t type, int64_t count,
                                       const void *values)
{
    struct descriptor *d = descriptor;
    unsigned i = place_of(d, name);
    bool wide = type == CUDNN_TYPE_INT64 || type == CUDNN_TYPE_VOID_PTR ||
                type == CUDNN_TYPE_HANDLE || type == CUDNN_TYPE_BACKEND_DESCRIPTOR;
    REQUIRE(!d->final && !d->set[i]);
    REQUIRE(type == schema[d->kind][i].type && count == schema[d->kind][i].count);
    memcpy(&d->value[i], values, count * (wide ? 8 : 4));
    d->set[i] = true;
    if (type == CUDNN_TYPE_DATA_TYPE)
        REQUIRE(d->value[i].choice == CUDNN_DATA_FLOAT);
    if (type == CUDNN_TYPE_HANDLE)
        REQUIRE(((cudnnHandle_t)d->value[i].pointer[0])->gpu == fake_cuda_current());
    if (type == CUDNN_TYPE_BACKEND_DESCRIPTOR) {
        REQUIRE(d->value[i].link->final);
        d->value[i].link->users++;
    }
    return CUDNN_STATUS_SUCCESS;
}

static struct tensor tensor_of(const struct descriptor *d)
{
    struct tensor t = {.id = GET(d, TENSOR_UNIQUE_ID).number[0],
                       .alignment_bytes = GET(d, TENSOR_BYTE_ALIGNMENT).number[0],
                       .elems = 1};
    int64_t last = 0;
    for (unsigned k = 0; k < 4; k++) {
        t.dim[k] = GET(d, TENSOR_DIMENSIONS).number[k];
        t.stride[k] = GET(d, TENSOR_STRIDES).number[k];
        REQUIRE(t.dim[k] > 0 && t.stride[k] > 0);
        t.elems *= t.dim[k];
        last += (t.dim[k] - 1) * t.stride[k];
    }
    /* Most real engines take only packed tensors. */
    REQUIRE(last + 1 == t.elems && t.elems <= INT32_MAX && t.alignment_bytes >= 16);
    return t;
}

static struct job job_of(const struct descriptor *d, unsigned result)
{
    const struct descriptor *c = d->value[CONVOLUTION].link;
    struct tensor x = tensor_of(d->value[X].link), w = tensor_of(d->value[W].link),
                  y = tensor_of(d->value[Y].link);
    struct job j = {.tensor = {x, w, y},
                    .result = result,
                    .flip = GET(c, CONVOLUTION_CONV_MODE).choice == CUDNN_CONVOLUTION,
                    .alpha = d->value[ALPHA].real,
                    .beta = d->value[BETA].real};
    REQUIRE(GET(c, CONVOLUTION_SPATIAL_DIMS).number[0] == 2);
    REQUIRE(x.id != w.id && w.id != y.id && y.id != x.id);
    REQUIRE(x.dim[0] == y.dim[0] && x.dim[1] == w.dim[1] && y.dim[1] == w.dim[0]);
    for (unsigned k = 0; k < 2; k++) {
        j.pad[k] = GET(c, CONVOLUTION_PRE_PADDINGS).number[k];
        j.step[k] = GET(c, CONVOLUTION_FILTER_STRIDES).number[k];
        j.dilation[k] = GET(c, CONVOLUTION_DILATIONS).number[k];
        int64_t padded = x.dim[2 + k] + j.pad[k] + GET(c, CONVOLUTION_POST_PADDINGS).number[k];
        REQUIRE(j.pad[k] >= 0 && j.step[k] > 0 && j.dilation[k] > 0);
        REQUIRE(y.dim[2 + k] == (padded - (w.dim[2 + k] - 1) * j.dilation[k] - 1) / j.step[k] + 1);
    }
    return j;
}

cudnnStatus_t cudnnBackendFinalize(cudnnBackendDescriptor_t descriptor)
{
    struct descriptor *d = descriptor;
    REQUIRE(!d->final && schema[d->kind][0].count);
    for (unsigned i = 0; schema[d->kind][i].count; i++)
        REQUIRE(d->set[i]);
    switch (d->kind) {
    case KIND(OPERATION_CONVOLUTION_FORWARD): d->job = job_of(d, Y); break;
    case KIND(OPERATION_CONVOLUTION_BACKWARD_DATA): d->job = job_of(d, X); break;
    case KIND(OPERATION_CONVOLUTION_BACKWARD_FILTER): d->job = job_of(d, W); break;
    case KIND(OPERATIONGRAPH):
    case KIND(ENGINEHEUR):
    case KIND(EXECUTION_PLAN):
        d->job = d->value[0].link->job;
        d->engine = d->value[0].link->engine;
        break;
    default: break;
    }
    d->final = d->engine != UNSUPPORTED;
    return d->final ? CUDNN_STATUS_SUCCESS : CUDNN_STATUS_NOT_SUPPORTED;
}

/* A query for descriptors fills those that the caller has created. */
static void fill(struct descriptor *d, cudnnBackendDescriptorType_t kind, const struct job *j,
                 enum engine engine)
{
    REQUIRE(d && d->kind == kind && !d->final);
    *d = (struct descriptor){.kind = kind, .final = true, .job = *j, .engine = engine};
}

static int64_t list_engines(const struct descriptor *d, int64_t room, void *const *out)
{
    bool fallback = GET(d, ENGINEHEUR_MODE).choice == CUDNN_HEUR_MODE_FALLBACK;
    bool unfit = getenv("FAKE_CUDNN_NO_ENGINE") || (d->job.result == W && !fallback);
    int64_t count = 0;
    for (enum engine e = 0; e < (unfit ? GREEDY : ENGINES) && count < room; e++)
        if (e != GREEDY || !fallback)
            fill(out[count++], KIND(ENGINECFG), &d->job, e);
    return room ? count : ENGINES; /* the real library also announces more than it fills */
}

static int64_t workspace_of(const struct job *j)
{
    return j->tensor[j->result].elems * sizeof(double);
}

cudnnStatus_t cudnnBackendGetAttribute(cudnnBackendDescriptor_t const descriptor,
                                       cudnnBackendAttributeName_t name,
                                       cudnnBackendAttributeType_t type, int64_t room,
                                       int64_t *count, void *values)
{
    static const cudnnBackendNumericalNote_t flaw[] = {
        [ATOMIC] = CUDNN_NUMERICAL_NOTE_NONDETERMINISTIC,
        [TF32] = CUDNN_NUMERICAL_NOTE_TENSOR_CORE,
        [HALF] = CUDNN_NUMERICAL_NOTE_DOWN_CONVERT_INPUTS};
    const struct descriptor *d = descriptor;
    cudnnBackendNumericalNote_t *notes = values;
    REQUIRE(d->final && count);
    *count = 1;
    switch (name) {
    case CUDNN_ATTR_ENGINEHEUR_RESULTS:
        REQUIRE(type == CUDNN_TYPE_BACKEND_DESCRIPTOR);
        *count = list_engines(d, room, values);
        break;
    case CUDNN_ATTR_ENGINECFG_ENGINE:
        REQUIRE(d->kind == KIND(ENGINECFG) && type == CUDNN_TYPE_BACKEND_DESCRIPTOR && room == 1);
        fill(*(void **)values, KIND(ENGINE), &d->job, d->engine);
        break;
    case CUDNN_ATTR_ENGINE_NUMERICAL_NOTE:
        REQUIRE(d->kind == KIND(ENGINE) && type == CUDNN_TYPE_NUMERICAL_NOTE);
        REQUIRE(room >= CUDNN_NUMERICAL_NOTE_TYPE_COUNT);
        notes[0] = CUDNN_NUMERICAL_NOTE_STRICT_NAN_PROP;
        if (d->engine < UNSUPPORTED)
            notes[(*count)++] = flaw[d->engine];
        break;
    case CUDNN_ATTR_EXECUTION_PLAN_WORKSPACE_SIZE:
        REQUIRE(d->kind == KIND(EXECUTION_PLAN) && type == CUDNN_TYPE_INT64 && room == 1);
        *(int64_t *)values = d->engine == GREEDY ? INT64_C(1) << 40 : workspace_of(&d->job);
        break;
    default: fake_cuda_misuse("the fake cuDNN cannot read attribute %d", name);
    }
    return CUDNN_STATUS_SUCCESS;
}

/* ---- running ---- */
static int64_t index_of(const struct tensor *t, int64_t a, int64_t b, int64_t c, int64_t d)
{
    return a * t->stride[0] + b * t->stride[1] + c * t->stride[2] + d * t->stride[3];
}

/* All passes visit the same triples of elements. Each adds the product of two to the third. */
static void add_tap(const struct job *j, float *const data[3], double *sum, int64_t output,
                    int64_t channel, int64_t r, int64_t s)
{
    const struct tensor *x = &j->tensor[X], *w = &j->tensor[W], *y = &j->tensor[Y];
    unsigned a = (j->result + 1) % 3, b = (j->result + 2) % 3;
    int64_t at[3] = {[W] = index_of(w, output, channel, j->flip ? w->dim[2] - 1 - r : r,
                                    j->flip ? w->dim[3] - 1 - s : s)};
    for (int64_t n = 0; n < y->dim[0]; n++)
        for (int64_t p = 0; p < y->dim[2]; p++)
            for (int64_t q = 0; q < y->dim[3]; q++) {
                int64_t row = p * j->step[0] + r * j->dilation[0] - j->pad[0];
                int64_t column = q * j->step[1] + s * j->dilation[1] - j->pad[1];
                at[X] = index_of(x, n, channel, row, column);
                at[Y] = index_of(y, n, output, p, q);
                if (row >= 0 && row < x->dim[2] && column >= 0 && column < x->dim[3])
                    sum[at[j->result]] += (double)data[a][at[a]] * data[b][at[b]];
            }
}

static void convolve(void *argument)
{
    const struct job *j = argument;
    const struct tensor *t = j->tensor;
    double *sum = memset(on_host(j->workspace, workspace_of(j), 256), 0, workspace_of(j));
    float *data[3];
    for (unsigned i = X; i <= Y; i++)
        data[i] = on_host(t[i].pointer, t[i].elems * sizeof(float), t[i].alignment_bytes);
    for (unsigned i = X, k = Y; i <= Y; k = i++)
        REQUIRE(disjoint(data[i], t[i].elems * sizeof(float), data[k], t[k].elems * sizeof(float)));
    for (int64_t output = 0; output < t[W].dim[0]; output++)
        for (int64_t channel = 0; channel < t[W].dim[1]; channel++)
            for (int64_t tap = 0; tap < t[W].dim[2] * t[W].dim[3]; tap++)
                add_tap(j, data, sum, output, channel, tap / t[W].dim[3], tap % t[W].dim[3]);
    float *result = data[j->result];
    int wrong = fake_cuda_wrong("convolution");
    for (int64_t i = 0; i < t[j->result].elems && wrong != FAKE_SKIP; i++)
        result[i] = (float)(j->alpha * sum[i] + (j->beta ? j->beta * result[i] : 0));
    if (wrong >= 0)
        fake_flip(result);
}

cudnnStatus_t cudnnBackendExecute(cudnnHandle_t handle, cudnnBackendDescriptor_t execution,
                                  cudnnBackendDescriptor_t pointers)
{
    struct descriptor *plan = execution, *pack = pointers;
    struct job j = plan->job;
    REQUIRE(plan->final && pack->final && plan->engine == FIT);
    REQUIRE(GET(plan, EXECUTION_PLAN_HANDLE).pointer[0] == handle);
    REQUIRE(handle->stream && handle->gpu == fake_cuda_current());
    REQUIRE(plan->ran || !fake_cuda_capturing(handle->stream));
    plan->ran = true;
    for (unsigned i = X; i <= Y; i++)
        for (unsigned k = 0; k < 3; k++)
            if (GET(pack, VARIANT_PACK_UNIQUE_IDS).number[k] == j.tensor[i].id)
                j.tensor[i].pointer = GET(pack, VARIANT_PACK_DATA_POINTERS).pointer[k];
    j.workspace = GET(pack, VARIANT_PACK_WORKSPACE).pointer[0];
    return fake_cuda_enqueue(handle->stream, convolve, &j, sizeof j) ? CUDNN_STATUS_EXECUTION_FAILED
                                                                     : CUDNN_STATUS_SUCCESS;
}
