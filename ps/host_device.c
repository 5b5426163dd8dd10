/* The numbers of an embedded shard on a device. An ordinary step moves only the norms to the host.
 * h->weights and h->slots become a copy that host_fetch updates on demand.
 *
 * Frozen blocks stay on the host. The others keep the arena's padding, so one copy moves a run
 * of them. Each operation waits for the stream, so nothing is published before a fault shows.
 *
 * The shard moves after the first backward pass, so it takes only spare memory. The workers vote on
 * its copies in shared memory, because a restart needs one version from all of them. */
#include <stdlib.h>
#include <string.h>

#include "ps/host_private.h"
#include "lib/base/patience.h"

#define PIECE_FLOATS ((uint64_t)32 * BLOCK_ELEMS) /* of one copy over the bus: 8 MiB */
#define WAIT_MS 200                               /* between heartbeats */
#define TIMEOUT_MS 60000
#define ALIGN_BYTES 256

/* Device memory and pinned memory both begin with these arrays. A row is a block that moves. */
struct arrays {
    struct kernel_block *rows;    /* ascending; prunable rows have UPDATE_PRUNED */
    struct kernel_block *updates; /* of the last step, in the order of resident.order */
    double *squares;              /* by row */
    uint32_t *nonfinite, *bins;
    float *floats; /* device: the columns, then the contribution; pinned: one piece */
};

struct member {
    uint32_t launch, row; /* rows of one launch share their kernel_step */
};

struct resident {
    struct stream *stream;
    struct arrays device, pinned;
    uint64_t floats; /* of a column */
    uint32_t count;  /* of rows */
    uint32_t *block; /* by row; it lies behind `order` */
    struct member order[];
};

static uint64_t padded(uint64_t floats)
{
    return (floats + LAYOUT_ALIGN - 1) / LAYOUT_ALIGN * LAYOUT_ALIGN;
}

static float *device_column(const struct ps_host *h, unsigned column)
{
    return h->resident->device.floats + column * h->resident->floats;
}

static float *device_sum(const struct ps_host *h)
{
    return device_column(h, 1 + h->slot_count);
}

/* ---- copies ---- */
static int finish(struct ps_host *h)
{
    struct handle end;
    struct err why = ERR_INIT;
    int rc = ERR_ABORTED;
    uint64_t limit_ms = device_patience_ms(TIMEOUT_MS);
    TRY(stream_mark(h->resident->stream, &end, &h->fault));
    for (uint64_t i = 0; rc == ERR_ABORTED && i < limit_ms / WAIT_MS; i++) {
        host_works(h);
        rc = handle_wait(end, WAIT_MS, &why);
    }
    if (rc == ERR_ABORTED)
        return err_set(&h->fault, rc, "the GPU did not finish within %u s; " PATIENCE_ADVICE,
                       (unsigned)(limit_ms / 1000));
    return rc < 0 ? (h->fault = why, rc) : 0;
}

static int to_device(struct ps_host *h, void *to, const void *from, size_t size_bytes)
{
    return stream_copy(h->resident->stream, to, SPACE_DEVICE, from, SPACE_HOST, size_bytes, NULL,
                       &h->fault);
}

static int to_host(struct ps_host *h, void *to, const void *from, size_t size_bytes)
{
    return stream_copy(h->resident->stream, to, SPACE_HOST, from, SPACE_DEVICE, size_bytes, NULL,
                       &h->fault);
}

/* Floats of the rows [first, end), without the padding after the last. */
static uint64_t span(const struct resident *r, uint32_t first, uint32_t end)
{
    const struct kernel_block *row = r->pinned.rows;
    return row[end - 1].offset + row[end - 1].elems - row[first].offset;
}

static int upload_piece(struct ps_host *h, unsigned column, uint32_t first, uint32_t end)
{
    const struct resident *r = h->resident;
    const struct kernel_block *row = r->pinned.rows;
    size_t size_bytes = bytes_of(span(r, first, end));
    memset(r->pinned.floats, 0, size_bytes); /* the padding reaches the trainer */
    for (uint32_t i = first; i < end; i++)
        memcpy(r->pinned.floats + (row[i].offset - row[first].offset),
               column_of(h, column, r->block[i]), bytes_of(row[i].elems));
    TRY(to_device(h, device_column(h, column) + row[first].offset, r->pinned.floats, size_bytes));
    return finish(h);
}

static int download_piece(struct ps_host *h, unsigned column, uint32_t first, uint32_t end)
{
    const struct resident *r = h->resident;
    const struct kernel_block *row = r->pinned.rows;
    TRY(to_host(h, r->pinned.floats, device_column(h, column) + row[first].offset,
                bytes_of(span(r, first, end))));
    TRY(finish(h));
    for (uint32_t i = first; i < end; i++) {
        host_keep(h, r->block[i]);
        memcpy(column_of(h, column, r->block[i]),
               r->pinned.floats + (row[i].offset - row[first].offset), bytes_of(row[i].elems));
    }
    return 0;
}

/* Copies the present version to the side that lacks it. */
static int mirror(struct ps_host *h)
{
    const struct resident *r = h->resident;
    for (uint32_t first = 0, end = 1; end <= r->count; end++) {
        if (end < r->count && span(r, first, end + 1) <= PIECE_FLOATS)
            continue;
        for (unsigned c = 0; c <= h->slot_count; c++)
            TRY((h->present == ON_HOST ? upload_piece : download_piece)(h, c, first, end));
        first = end;
    }
    h->present = ON_BOTH;
    return 0;
}

bool host_fetch(struct ps_host *h)
{
    return !h->fault.code && (h->present != ON_DEVICE || mirror(h) == 0);
}

/* The first call of each operation on the device. */
static int begin(struct ps_host *h)
{
    const struct resident *r = h->resident;
    if (h->fault.code || h->present != ON_HOST)
        return h->fault.code;
    TRY(to_device(h, r->device.rows, r->pinned.rows, r->count * sizeof *r->pinned.rows));
    return mirror(h);
}

enum direction { FROM_ARENA, TO_ARENA };

static int copy_runs(struct ps_host *h, float *own, enum direction way, struct memory arena)
{
    const struct resident *r = h->resident;
    struct handle ready;
    TRY(begin(h));
    TRY(stream_mark(arena.stream, &ready, &h->fault));
    TRY(stream_after(r->stream, ready, &h->fault));
    for (uint32_t first = 0, end = 1; end <= r->count; end++) {
        if (end < r->count && r->block[end] == r->block[end - 1] + 1)
            continue;
        uint64_t offset = block_at(h, r->block[first])->offset - block_at(h, 0)->offset;
        float *here = own + r->pinned.rows[first].offset, *there = (float *)arena.pointer + offset;
        TRY(stream_copy(r->stream, way == TO_ARENA ? there : here, SPACE_DEVICE,
                        way == TO_ARENA ? here : there, SPACE_DEVICE, bytes_of(span(r, first, end)),
                        NULL, &h->fault));
        first = end;
    }
    return finish(h);
}

/* The only gang has all lanes, so a round has one contribution. A second one must not replace it,
 * because the coordinator may commit the first. */
bool host_store_sum(struct ps_host *h, uint16_t index, const struct msg_contribute *m,
                    struct memory sum)
{
    bool sole = lane_range_eq(m->name.lanes, (struct lane_range){0, h->config.plan->lanes}) &&
                m->block_count == h->block_count;
    for (unsigned i = 0; i < NAMES_LIMIT; i++)
        sole = sole && (!h->stored[i] || i == index);
    if (!sole && !h->fault.code)
        err_set(&h->fault, ERR_CONFLICT, "the lanes changed in the middle of a step");
    h->stored[index] = true;
    return copy_runs(h, device_sum(h), FROM_ARENA, sum) == 0;
}

bool ps_host_copy_weights(struct ps_host *h, uint64_t version, struct memory to)
{
    bool published;
    return shard_published(h->core, &published) == version && published &&
           copy_runs(h, device_column(h, 0), TO_ARENA, to) == 0;
}

const struct err *ps_host_fault(const struct ps_host *h)
{
    return h->fault.code ? &h->fault : NULL;
}

/* ---- the row ---- */
static int run_square_sums(struct ps_host *h)
{
    const struct resident *r = h->resident;
    TRY(begin(h));
    TRY(stream_square_sums(r->stream, r->device.rows, r->count, device_sum(h), r->device.squares,
                           r->device.nonfinite, NULL, &h->fault));
    TRY(to_host(h, r->pinned.squares, r->device.squares, r->count * sizeof(double)));
    TRY(to_host(h, r->pinned.nonfinite, r->device.nonfinite, r->count * sizeof(uint32_t)));
    return finish(h);
}

static void measure(struct ps_host *h, const struct name *cover, uint16_t count,
                    const uint16_t *index)
{
    const struct resident *r = h->resident;
    (void)cover, (void)count, (void)index; /* see host_store_sum */
    if (run_square_sums(h) < 0)
        return;
    for (uint32_t i = 0; i < r->count; i++)
        host_measured(h, r->block[i], r->pinned.squares[i], r->pinned.nonfinite[i]);
}

static int run_magnitudes(struct ps_host *h)
{
    const struct resident *r = h->resident;
    TRY(begin(h));
    TRY(stream_zero(r->stream, r->device.bins, sizeof h->bins, NULL, &h->fault));
    TRY(stream_magnitudes(r->stream, r->device.rows, r->count, device_column(h, 0), r->device.bins,
                          NULL, &h->fault));
    TRY(to_host(h, r->pinned.bins, r->device.bins, sizeof h->bins));
    return finish(h);
}

static void count_magnitudes(struct ps_host *h)
{
    if (run_magnitudes(h) < 0)
        return;
    memcpy(h->bins, h->resident->pinned.bins, sizeof h->bins);
    for (uint32_t b = 0; b < h->block_count; b++) {
        host_works(h);
        if (host_is_frozen(h, b) && tensor_prunable(host_tensor(h, b)))
            magnitude_count(h->bins, column_of(h, 0, b), block_at(h, b)->elems);
    }
}

/* The table changes only around skipped steps and when pruning begins. */
static int choose_updates(struct ps_host *h, const struct record *record)
{
    const struct resident *r = h->resident;
    bool changed = false;
    for (uint32_t i = 0; i < r->count; i++) {
        uint32_t row = r->order[i].row;
        struct kernel_block next = r->pinned.rows[row], *last = &r->pinned.updates[i];
        next.update =
            (uint16_t)host_update(host_tensor(h, r->block[row]), record, !r->pinned.nonfinite[row]);
        changed = changed || last->elems == 0 || last->update != next.update;
        *last = next;
    }
    size_t size_bytes = r->count * sizeof *r->pinned.updates;
    return changed ? to_device(h, r->device.updates, r->pinned.updates, size_bytes) : 0;
}

static int run_optimizer(struct ps_host *h, const struct shard_action *a)
{
    const struct resident *r = h->resident;
    float *slot[CKPT_SLOTS_MAX] = {0};
    for (unsigned k = 0; k < h->slot_count; k++)
        slot[k] = device_column(h, 1 + k);
    TRY(begin(h));
    TRY(choose_updates(h, &a->u.record));
    h->present = ON_DEVICE;
    for (uint32_t first = 0, end = 1; end <= r->count; end++) {
        if (end < r->count && r->order[end].launch == r->order[first].launch)
            continue;
        struct kernel_step step = host_step(h, host_tensor(h, r->block[r->order[first].row]), a);
        TRY(stream_optimize(r->stream, r->device.updates + first, end - first, &step,
                            device_column(h, 0), slot, device_sum(h), NULL, &h->fault));
        first = end;
    }
    return finish(h);
}

static void apply(struct ps_host *h, const struct shard_action *a)
{
    const struct record *r = &a->u.record;
    host_measure(h, r->round, r->cover, r->cover_count, a->name_index); /* usually known */
    run_optimizer(h, a);
}

static const struct numbers_ops numbers_on_device = {measure, count_magnitudes, apply};

/* ---- opening ---- */
static void *carve(uint8_t *memory, size_t *at, size_t size_bytes)
{
    void *piece = memory ? memory + *at : NULL;
    *at += (size_bytes + ALIGN_BYTES - 1) / ALIGN_BYTES * ALIGN_BYTES;
    return piece;
}

/* Returns the bytes before a->floats. memory: NULL to measure only. */
static size_t place_arrays(const struct ps_host *h, void *memory, struct arrays *a)
{
    size_t at = 0;
    a->rows = carve(memory, &at, h->block_count * sizeof *a->rows);
    a->updates = carve(memory, &at, h->block_count * sizeof *a->updates);
    a->squares = carve(memory, &at, h->block_count * sizeof *a->squares);
    a->nonfinite = carve(memory, &at, h->block_count * sizeof *a->nonfinite);
    a->bins = carve(memory, &at, sizeof h->bins);
    a->floats = carve(memory, &at, 0);
    return at;
}

struct ps_device_bytes ps_host_device_bytes(const struct ps_host *h)
{
    size_t tables = place_arrays(h, NULL, &(struct arrays){0});
    uint64_t floats = 0;
    for (uint32_t b = 0; b < h->block_count; b++)
        floats += host_is_frozen(h, b) ? 0 : padded(block_at(h, b)->elems);
    return (struct ps_device_bytes){floats ? tables + bytes_of(floats) * (2 + h->slot_count) : 0,
                                    tables + bytes_of(MIN(floats, PIECE_FLOATS))};
}

static int by_launch(const void *left, const void *right)
{
    const struct member *a = left, *b = right;
    return a->launch != b->launch ? (int)a->launch - (int)b->launch : (int)a->row - (int)b->row;
}

static void add_row(const struct ps_host *h, struct resident *r, uint32_t b)
{
    const struct tensor_desc *t = host_tensor(h, b);
    uint32_t row = r->count++, elems = block_at(h, b)->elems;
    r->block[row] = b;
    r->order[row] = (struct member){t->kind == TENSOR_STATE ? TENSOR_GROUPS_MAX : t->group, row};
    r->pinned.rows[row] =
        (struct kernel_block){.offset = r->floats,
                              .elems = elems,
                              .update = tensor_prunable(t) ? UPDATE_PRUNED : UPDATE_NONE};
    r->floats += padded(elems);
}

int ps_host_use_device(struct ps_host *h, struct memory on_device, void *pinned, struct err *err)
{
    if (!h->config.plan->embedded || h->config.plan->encoding)
        return err_set(err, ERR_USAGE, "a shard with replicas or a codec needs host memory");
    struct resident *r =
        calloc(1, sizeof *r + h->block_count * (sizeof *r->order + sizeof *r->block));
    if (!r)
        return err_set(err, ERR_NO_MEMORY, "no memory for the block table");
    r->stream = on_device.stream;
    r->block = (void *)(r->order + h->block_count);
    place_arrays(h, on_device.pointer, &r->device);
    place_arrays(h, pinned, &r->pinned);
    for (uint32_t b = 0; b < h->block_count; b++)
        if (!host_is_frozen(h, b))
            add_row(h, r, b);
    qsort(r->order, r->count, sizeof *r->order, by_launch);
    h->resident = r;
    h->numbers = &numbers_on_device;
    return 0;
}
