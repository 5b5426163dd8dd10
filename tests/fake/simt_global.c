/* Global memory: bounds, alignment and races. Two accesses are concurrent if they come from two
 * blocks, or from two threads of one block in one epoch. They race unless both read, or both are
 * atomic. Blocks run one after another, and so do epochs. So a cell needs only two threads per kind
 * of access to find each race, in any order of the threads. */
#include "tests/fake/simt_global.h"

#include <sys/mman.h>

#define WORD 4u
/* Later threads take the next words, in more places at once than the CPU follows by itself. */
#define AHEAD_WORDS 24

/* A stamp has an epoch and the numbers of two threads, which are equal if only one thread came.
 * Epochs only grow, so a launch need not clear the stamps of earlier launches. */
#define THREAD_BITS 10
#define THREAD_MASK ((1u << THREAD_BITS) - 1)
#define EPOCH_SHIFT (2 * THREAD_BITS)

/* A word has one cell, until a thread accesses a part of it. Then each byte has one. */
struct simt_cell {
    uint64_t stamp[SIMT_WRITE + 1];
};

/* The lowest stamps of the launch, the block and the epoch, and the stamp of this thread. */
struct now {
    uint64_t launch, block, epoch, me;
};

static bool ignore_races;

void simt_ignore_global_races(void)
{
    ignore_races = true;
}

static size_t cells_bytes(size_t words)
{
    return words * (1 + WORD) * sizeof(struct simt_cell);
}

/* Only the pages that launches touch cost memory. */
static bool reserve(struct simt_history *h, size_t words, size_t blocks)
{
    if (words <= h->words && blocks <= h->blocks)
        return true;
    if (h->cells)
        munmap(h->cells, cells_bytes(h->words) + h->blocks * sizeof *h->first_epoch);
    words = words > h->words ? 2 * words : h->words;
    blocks = blocks > h->blocks ? 2 * blocks : h->blocks;
    void *p = mmap(NULL, cells_bytes(words) + blocks * sizeof *h->first_epoch,
                   PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    bool ok = p != MAP_FAILED;
    if (ok) /* page faults would cost more than the checks */
        madvise(p, words * sizeof(struct simt_cell), MADV_HUGEPAGE);
    h->cells = ok ? p : NULL;
    h->first_epoch = ok ? (uint64_t *)((char *)p + cells_bytes(words)) : NULL;
    h->words = ok ? words : 0;
    h->blocks = ok ? blocks : 0;
    return ok;
}

bool simt_begin_launch(struct simt_history *h, const struct simt_pointer pointer[KERNEL_ARGUMENTS],
                       uint64_t epoch)
{
    size_t words = 0;
    for (unsigned i = 0; i < KERNEL_ARGUMENTS; i++) {
        const struct simt_pointer *p = &pointer[i];
        size_t size_bytes = (uintptr_t)p->end - (uintptr_t)p->begin;
        unsigned alias = size_bytes ? 0 : i;
        while (pointer[alias].begin != p->begin)
            alias++;
        h->argument[i] = (struct simt_argument){(uintptr_t)p->at, (uintptr_t)p->begin, size_bytes,
                                                alias < i ? h->argument[alias].first_word : words};
        words += alias < i ? 0 : (size_bytes + WORD - 1) / WORD;
    }
    h->launch_epoch = epoch;
    h->begun = 0;
    simt.history = h;
    simt.argument = h->argument;
    return reserve(h, ignore_races ? 0 : words,
                   (size_t)simt.grid_size.x * simt.grid_size.y * simt.grid_size.z);
}

void simt_begin_block(struct simt_history *h)
{
    h->first_epoch[h->begun++] = simt.first_epoch;
}

static __attribute__((noreturn, cold)) void report(const struct simt_argument *a, size_t byte,
                                                   enum simt_access mine, enum simt_access theirs,
                                                   uint64_t stamp)
{
    static const char *const name[] = {"read", "atomic", "write"};
    const struct simt_history *h = simt.history;
    struct simt_index grid = simt.grid_size;
    size_t turn = h->begun - 1;
    while (h->first_epoch[turn] > stamp >> EPOCH_SHIFT)
        turn--;
    size_t block = (size_t)grid.x * grid.y * grid.z - 1 - turn; /* the last block runs first */
    unsigned thread = stamp & THREAD_MASK;
    if (thread == simt.number)
        thread = stamp >> THREAD_BITS & THREAD_MASK;
    simt_fault("race: its %s at byte %ld of argument %td, and the %s of block (%zu, %zu, %zu), "
               "thread %u",
               name[mine], (long)(a->begin + byte - a->at), a - h->argument, name[theirs],
               block % grid.x, block / grid.x % grid.y, block / grid.x / grid.y, thread);
}

#define INLINE static inline __attribute__((always_inline))

INLINE bool concurrent(uint64_t stamp, struct now now)
{
    return stamp >= now.launch && (stamp < now.block || (stamp >= now.epoch && stamp != now.me));
}

INLINE void visit(struct simt_cell *c, const struct simt_argument *a, size_t byte,
                  enum simt_access mine, struct now now)
{
#pragma GCC unroll 3
    for (enum simt_access theirs = SIMT_READ; theirs <= SIMT_WRITE; theirs++)
        if ((theirs != mine || mine == SIMT_WRITE) && concurrent(c->stamp[theirs], now))
            report(a, byte, mine, theirs, c->stamp[theirs]);
    /* The stamp of another block stays, because no barrier can order it. */
    uint64_t *stamp = &c->stamp[mine];
    if (!concurrent(*stamp, now))
        *stamp = now.me;
    else if (*stamp >= now.epoch && (*stamp & THREAD_MASK) != simt.number)
        *stamp = now.epoch | simt.number << THREAD_BITS | (*stamp & THREAD_MASK);
}

INLINE void *access_bytes(const struct simt_argument *a, uintptr_t at, size_t size_bytes,
                          size_t alignment, enum simt_access mine)
{
    size_t byte = at - a->begin, end = byte + size_bytes;
    if (byte >= a->size_bytes || end > a->size_bytes)
        simt_fault("out of bounds: byte %ld of an allocation of %zu", (long)byte, a->size_bytes);
    if (at & (alignment - 1))
        simt_fault("misaligned access of %zu bytes", size_bytes);
    if (ignore_races)
        return (void *)at;
    const struct simt_history *h = simt.history;
    const struct now now = {h->launch_epoch << EPOCH_SHIFT, simt.first_epoch << EPOCH_SHIFT,
                            simt.epoch << EPOCH_SHIFT,
                            simt.epoch << EPOCH_SHIFT | simt.number << THREAD_BITS | simt.number};
    const uint64_t split = now.launch; /* no thread runs in that epoch */
    while (byte < end) {
        size_t word = a->first_word + byte / WORD;
        struct simt_cell *whole = &h->cells[word];
        __builtin_prefetch(whole + AHEAD_WORDS, 1);
        if (whole->stamp[SIMT_WRITE] != split && byte % WORD == 0 && end - byte >= WORD) {
            visit(whole, a, byte, mine, now);
            byte += WORD;
            continue;
        }
        struct simt_cell *part = &h->cells[h->words + word * WORD];
        for (unsigned i = 0; whole->stamp[SIMT_WRITE] != split && i < WORD; i++)
            part[i] = *whole;
        whole->stamp[SIMT_WRITE] = split;
        visit(&part[byte % WORD], a, byte, mine, now);
        byte++;
    }
    return (void *)at;
}

const void *simt_read(const struct simt_argument *a, uintptr_t at, size_t size_bytes,
                      size_t alignment)
{
    return access_bytes(a, at, size_bytes, alignment, SIMT_READ);
}

void *simt_write(const struct simt_argument *a, uintptr_t at, size_t size_bytes, size_t alignment)
{
    return access_bytes(a, at, size_bytes, alignment, SIMT_WRITE);
}

void *simt_atomic(const struct simt_argument *a, uintptr_t at, size_t size_bytes)
{
    return access_bytes(a, at, size_bytes, size_bytes, SIMT_ATOMIC);
}
