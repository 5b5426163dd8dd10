/* A case runs the same calls on the device and on the CPU, over two copies of one sheet of memory.
 * The whole sheets must then be equal, so a write outside the result shows too. */
#include <pthread.h>
#include <stdatomic.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/patience.h"
#include "lib/base/training/magnitude.h"
#include "lib/device/device.h"

#define TIMEOUT_VARIABLE "VIADUCT_GPU_PROOF_TIMEOUT"
#define TIMEOUT_MS 60000
#define REPEAT_MS 600000
#define COPY_WORDS (1u << 19) /* 2 MiB: drivers take other paths for small copies */
#define CHECK_HARDWARE "check the GPU and its driver with `viaduct doctor` and nvidia-smi"

int proof_wait(struct stream *s, const char *what, struct err *err)
{
    const char *text = getenv(TIMEOUT_VARIABLE);
    char *end = NULL;
    long seconds =
        text && *text ? strtol(text, &end, 10) : (long)(patience_at_least_ms(TIMEOUT_MS) / 1000);
    struct handle done;
    TRY(stream_mark(s, &done, err));
    if ((end && *end) || seconds < 1 || seconds > 86400)
        return err_set(
            err, ERR_USAGE,
            TIMEOUT_VARIABLE " is '%.40s'; set it to a number of seconds from 1 to 86400", text);
    int rc = handle_wait(done, (uint64_t)seconds * 1000, err);
    if (rc != ERR_ABORTED)
        return rc;
    stream_abort(s);
    device_abandon(stream_device(s));
    return err_set(err, rc,
                   "cuda:%u did not finish the test of %s within %ld s; " CHECK_HARDWARE
                   ", or raise %s",
                   device_index(stream_device(s)), what, seconds,
                   end ? TIMEOUT_VARIABLE : "coordinator.silence_seconds");
}

struct rig {
    struct device *device;
    struct stream *stream;
    void *on_device, *pinned, *wanted;
    size_t size_bytes;
};

static int rig_open(struct rig *r, struct device *d, size_t size_bytes, struct err *err)
{
    *r = (struct rig){.device = d, .size_bytes = size_bytes, .wanted = calloc(1, size_bytes)};
    if (!r->wanted)
        return err_set(err, ERR_NO_MEMORY, "no memory for the test of a GPU");
    TRY(stream_open(d, &r->stream, err));
    TRY(device_alloc(d, size_bytes, &r->on_device, err));
    return device_alloc_pinned(d, size_bytes, &r->pinned, err);
}

static void rig_close(struct rig *r)
{
    stream_close(r->stream);
    device_free(r->device, r->on_device, r->size_bytes);
    if (r->pinned)
        device_free_pinned(r->device, r->pinned, r->size_bytes);
    free(r->wanted);
}

static int upload(const struct rig *r, const char *what, struct err *err)
{
    /* NOLINTNEXTLINE(*NonNullParamChecker): err_set never returns 0 */
    memcpy(r->pinned, r->wanted, r->size_bytes);
    TRY(stream_copy(r->stream, r->on_device, device_space(r->device), r->pinned, SPACE_HOST,
                    r->size_bytes, NULL, err));
    TRY(proof_wait(r->stream, what, err));
    memset(r->pinned, 0xa5, r->size_bytes); /* a copy that does nothing must show */
    return 0;
}

static int compare(const struct rig *r, const char *what, struct err *err)
{
    TRY(stream_copy(r->stream, r->pinned, SPACE_HOST, r->on_device, device_space(r->device),
                    r->size_bytes, NULL, err));
    TRY(proof_wait(r->stream, what, err));
    if (memcmp(r->pinned, r->wanted, r->size_bytes) == 0)
        return 0;
    return err_set(err, ERR_CORRUPT,
                   "cuda:%u differs from the CPU in the test of %s; " CHECK_HARDWARE,
                   device_index(r->device), what);
}

static uint32_t word_at(uint32_t i)
{
    i++;
    CHECKSUM_MIX(i);
    return i;
}

/* ---- copies ---- */
static int try_copies(const struct rig *r, struct err *err)
{
    enum { MOVED = COPY_WORDS / 2 + 3, ZEROED = 4099 };
    enum mem_space space = device_space(r->device);
    uint32_t *wanted = r->wanted, *on_device = r->on_device;
    for (uint32_t i = 0; i < 2 * COPY_WORDS; i++)
        wanted[i] = word_at(i);
    TRY(upload(r, "copies", err));
    TRY(stream_copy(r->stream, on_device + COPY_WORDS, space, on_device + 1, space,
                    MOVED * sizeof *wanted, NULL, err));
    memcpy(wanted + COPY_WORDS, wanted + 1, MOVED * sizeof *wanted);
    TRY(stream_zero(r->stream, on_device + 5, ZEROED * sizeof *wanted, NULL, err));
    memset(wanted + 5, 0, ZEROED * sizeof *wanted);
    return compare(r, "copies", err);
}

static int prove_copies(struct device *d, struct err *err)
{
    struct rig r;
    int rc = rig_open(&r, d, sizeof(uint32_t) * 2 * COPY_WORDS, err);
    if (rc == 0)
        rc = try_copies(&r, err);
    rig_close(&r);
    return rc;
}

/* ---- kernels ---- */
/* Each row has another encoding and update. The first has all tiles. All end oddly. */
static const struct kernel_block shapes[] = {
    {.elems = BLOCK_ELEMS - 125, .encoding = ENCODING_INT8, .update = UPDATE_PARAMETER},
    {.elems = 515, .encoding = ENCODING_INT4, .update = UPDATE_PRUNED},
    {.elems = 258, .encoding = ENCODING_SIGN, .update = UPDATE_AVERAGE},
    {.elems = 129, .encoding = ENCODING_FLOAT32, .update = UPDATE_DELTA},
    {.elems = 7, .encoding = ENCODING_INT8, .update = UPDATE_MASK}};
enum { ROWS = ARRAY_LEN(shapes), FLOATS = BLOCK_ELEMS + PATH_SWEEP, PIECES = 12, ARRAYS = 4 };

struct sheet {
    alignas(16) float x[ARRAYS][FLOATS]; /* the last is positive */
    uint8_t encoded[FLOATS * sizeof(float)];
    struct kernel_block row[ROWS];
    struct kernel_piece piece[PIECES];
    struct checksum cell[CHECKSUM_CELLS];
    double squares[ROWS];
    uint32_t counts[ROWS], bins[MAGNITUDE_BINS];
};

/* Fills in the proof's inputs. No NaN, whose bits may differ, and no subnormal, which a program's
 * CPU may be set to flush. Sums of these values are exact in double precision. */
static void fill_sheet(struct sheet *t)
{
    static const float scale[] = {0x1p-24f, 0x1p-25f, 0x1p-26f, 0x1p-27f, 0x1p-28f};
    static const float sign[] = {1, -1}; /* a branch would be mispredicted half of the time */
    uint64_t offset = 0;
    memset(t, 0, sizeof *t);
    for (uint32_t a = 0; a < ARRAYS; a++)
        for (uint32_t i = 0; i < FLOATS; i++) {
            uint32_t word = word_at(a * FLOATS + i);
            t->x[a][i] = (float)(word >> 8 | 1) * scale[i % 5] * sign[word & (a + 1 < ARRAYS)];
        }
    for (unsigned i = 0; i < ROWS; i++) {
        t->row[i] = shapes[i];
        t->row[i].offset = offset;
        t->row[i].offset_bytes = offset * sizeof(float);
        offset += (uint64_t)(shapes[i].elems + 7) / 4 * 4;
    }
    for (uint64_t i = 0; i < PIECES; i++)
        t->piece[i] = (struct kernel_piece){.offset = 1 + i * 4096,
                                            .packed_offset = i * 1024,
                                            .gap = i % 4,
                                            .elems = 1000,
                                            .width = (uint16_t)(7 + 90 * i),
                                            .skip = 2};
}

/* Runs the sum of lanes. Here and below `t` lies on the stream's device, so only take addresses. */
static int sums(struct stream *s, struct sheet *t, struct err *err)
{
    static const struct lane_range nodes[] = {{0, 1}, {1, 2}, {2, 4}};
    const float *parts[] = {t->x[0], t->x[1], t->x[2]};
    return stream_lane_sum(s, 4, (struct lane_range){0, 4}, nodes, parts, ARRAY_LEN(parts), t->x[1],
                           FLOATS - 1, NULL, err);
}

static int pieces(struct stream *s, struct sheet *t, struct err *err)
{
    TRY(stream_pieces(s, t->piece, PIECES, PIECE_PACK, t->x[0], t->x[1], NULL, err));
    return stream_pieces(s, t->piece, PIECES, PIECE_UNPACK, t->x[2], t->x[3], NULL, err);
}

static int conversions(struct stream *s, struct sheet *t, struct err *err)
{
    const uint64_t n = 4 * PATH_TILE - 3;
    for (size_t rule = LOCAL_CHANGE; rule <= LOCAL_SECOND_MOMENT; rule++)
        TRY(stream_convert(s, (enum local_rule)rule, 0.3f, t->x[3], t->x[0],
                           t->x[1] + rule * (n + 3), n, NULL, err));
    return 0;
}

static int codecs(struct stream *s, struct sheet *t, struct err *err)
{
    TRY(stream_encode(s, t->row, ENCODINGS, t->x[0], t->encoded, NULL, err));
    return stream_decode(s, t->row, ENCODINGS, t->encoded, t->x[1], NULL, err);
}

static int optimizers(struct stream *s, struct sheet *t, struct err *err)
{
    struct kernel_step step = {.config = {.weight_decay = 0.1f,
                                          .beta1 = 0.9f,
                                          .beta2 = 0.95f,
                                          .eps = 1e-8f,
                                          .momentum = 0.8f,
                                          .nesterov = true,
                                          .state_momentum = STATE_MOMENTUM},
                               .samples = 48,
                               .step = 2,
                               .lr = 0.03f,
                               .clip = 0.7f,
                               .threshold = 0.1f};
    float *slots[] = {t->x[2], t->x[3]};
    for (unsigned kind = OPTIM_SGD; kind <= OPTIM_ADAM; kind++) {
        step.config.kind = (enum optim_kind)kind;
        bool all = kind == OPTIM_ADAMW;
        TRY(stream_optimize(s, t->row + !all, all ? ROWS : 1, &step, t->x[1], slots, t->x[0], NULL,
                            err));
    }
    return 0;
}

static int norms(struct stream *s, struct sheet *t, struct err *err)
{
    TRY(stream_square_sums(s, t->row, 2, t->x[0], t->squares, t->counts, NULL, err));
    return stream_magnitudes(s, t->row + 1, 1, t->x[0], t->bins, NULL, err);
}

static int checksums(struct stream *s, struct sheet *t, struct err *err)
{
    struct checksum_params p = {.n = FLOATS - 77, .salt = 5, .factor = -3};
    TRY(stream_checksum(s, &p, t->x[0] + 1, t->cell, err));
    p = (struct checksum_params){.n = PATH_TILE + 5, .factor = 2, .adds = 1};
    return stream_checksum(s, &p, t->x[1], t->cell, err);
}

static const struct kernel_case {
    const char *what;
    int (*submit)(struct stream *s, struct sheet *t, struct err *err);
} cases[] = {{"sums of lanes", sums}, {"parts of tensors", pieces}, {"local steps", conversions},
             {"codecs", codecs},      {"optimizers", optimizers},   {"norms and pruning", norms},
             {"checksums", checksums}};

static int try_kernels(const struct rig *r, struct stream *twin, struct err *err)
{
    for (const struct kernel_case *c = cases; c < cases + ARRAY_LEN(cases); c++) {
        fill_sheet(r->wanted);
        TRY(upload(r, c->what, err));
        TRY(c->submit(r->stream, r->on_device, err));
        TRY(c->submit(twin, r->wanted, err));
        TRY(compare(r, c->what, err));
    }
    return 0;
}

static int prove_kernels(struct device *d, struct err *err)
{
    struct rig r;
    struct device *cpu = NULL;
    struct stream *twin = NULL;
    int rc = rig_open(&r, d, sizeof(struct sheet), err);
    if (rc == 0)
        rc = device_open("cpu", &cpu, err);
    if (rc == 0)
        rc = stream_open(cpu, &twin, err);
    if (rc == 0)
        rc = try_kernels(&r, twin, err);
    stream_close(twin);
    device_close(cpu);
    rig_close(&r);
    return rc;
}

/* ---- when ---- */
int device_prove(struct device *d, enum proof which, struct err *err)
{
    return which == PROOF_COPIES ? prove_copies(d, err) : prove_kernels(d, err);
}

int device_prove_once(struct device *d, enum proof which, struct err *err)
{
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    static struct {
        const struct gpu_info *gpu;
        struct err result;
    } last[PROOFS];
    pthread_mutex_lock(&lock);
    struct err *result = &last[which].result;
    if (!last[which].gpu || last[which].gpu != device_gpu(d))
        result->code = device_prove(d, which, result);
    last[which].gpu = result->code == 0 || result->code == ERR_CORRUPT ? device_gpu(d) : NULL;
    int rc = result->code;
    if (rc < 0)
        *err = *result;
    pthread_mutex_unlock(&lock);
    return rc;
}

bool proof_due(struct proof_clock *c, uint64_t step, bool is_last)
{
    if (!c->passed_ms)
        *c = (struct proof_clock){clock_now_ms(), step};
    return is_last || clock_now_ms() - c->passed_ms >= REPEAT_MS;
}

static atomic_bool went_bad;

bool proof_found_bad_gpu(void)
{
    return atomic_load(&went_bad);
}

int proof_repeated(struct proof_clock *c, uint64_t step, int rc, struct err *err)
{
    if (rc == 0 || rc == ERR_NO_MEMORY) {
        *c = (struct proof_clock){clock_now_ms(), rc == 0 ? step : c->passed_step};
        return 0;
    }
    if (rc != ERR_CORRUPT)
        return err->code = ERR_ABORTED;
    gpu_trust_blame(TRUST_NOTHING, err->text);
    atomic_store(&went_bad, true);
    return err_wrap(err,
                    "the GPU went bad, so all steps after step %llu may be wrong. Start again, or "
                    "continue from an earlier checkpoint with `viaduct run --from`",
                    (unsigned long long)c->passed_step);
}
