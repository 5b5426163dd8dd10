/* Each CUDA thread is a coroutine. In one pass, the threads of a warp run in order until each stops
 * at a shuffle, a barrier or its end. They must all stop at the same place. A warp makes passes
 * until it reaches a barrier, and then the next warp runs. */
#include "tests/fake/simt.h"

#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

#include "tests/fake/simt_global.h"

#define WARP 32u
#define THREADS_MAX 1024u
#define SHARED_BYTES (48u << 10)
#define ARRAYS_MAX 16
#define PAGE_BYTES 4096u
#define STACK_BYTES (17 * PAGE_BYTES) /* the lowest page is a guard */

enum stop_kind { AT_START, AT_SHUFFLE, AT_BARRIER, AT_END };
struct stop {
    enum stop_kind kind;
    unsigned line;
};

/* The memory of one running launch. Later launches reuse it. */
struct runner {
    char stack[THREADS_MAX][STACK_BYTES];
    char shared[SHARED_BYTES];
    struct simt_shadow shadow[SHARED_BYTES];
    struct simt_array array[ARRAYS_MAX];
    size_t arrays, shared_bytes;
    struct simt_index index[THREADS_MAX];
    void *saved[THREADS_MAX], *scheduler; /* stack pointers */
    /* Two sets: a thread offers its next value before later threads have read the last one. */
    uint64_t offered[2][WARP];
    unsigned threads, guarded, warp_end, passes;
    struct stop from, to; /* of the running pass */
    uint64_t epoch;
    struct simt_history history;
    const struct simt_kernel *kernel;
    const void *params;
    char fault[200];
    struct runner *next;
};

__thread struct simt_state simt;
static __thread struct runner *running;
static struct simt_kernel *kernels;
static struct runner *idle;
static pthread_mutex_t idle_lock = PTHREAD_MUTEX_INITIALIZER;

void simt_register(struct simt_kernel *k)
{
    k->next = kernels;
    kernels = k;
}

const struct simt_kernel *simt_find(const char *name)
{
    const struct simt_kernel *k = kernels;
    while (k && strcmp(k->name, name) != 0)
        k = k->next;
    return k;
}

/* ---- coroutines (x86-64). swapcontext would make a system call per switch. ---- */
#define SAVED_REGISTERS 6
void simt_switch(void **save, void *resume);
__asm__(".pushsection .text\n"
        "simt_switch:\n"
        "push %rbp; push %rbx; push %r12; push %r13; push %r14; push %r15\n"
        "mov %rsp, (%rdi); mov %rsi, %rsp\n"
        "pop %r15; pop %r14; pop %r13; pop %r12; pop %rbx; pop %rbp\n"
        "ret\n"
        ".popsection");

void simt_fault(const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(running->fault, sizeof running->fault, format, arguments);
    va_end(arguments);
    simt_switch(&running->saved[simt.number], running->scheduler);
    abort();
}

static inline bool diverge(struct runner *r, struct stop mine, struct stop others)
{
    static const char *const name[] = {"start", "shuffle", "barrier", "end"};
    if (mine.kind == others.kind && mine.line == others.line)
        return false;
    snprintf(r->fault, sizeof r->fault,
             "divergence: this thread is at the %s (line %u), others are at the %s (line %u)",
             name[mine.kind], mine.line, name[others.kind], others.line);
    return true;
}

static void thread_main(void);

static inline void select_thread(const struct runner *r, unsigned number)
{
    simt.number = number;
    simt.thread = r->index[number];
}

static inline void resume(struct runner *r, unsigned number, void **save)
{
    select_thread(r, number);
    if (r->from.kind == AT_START) {
        /* The offset spreads the stacks over the sets of the cache. */
        uintptr_t *top = (uintptr_t *)(r->stack[number] + STACK_BYTES - number % 16 * 256);
        top[-1] = 0;
        top[-2] = (uintptr_t)thread_main;
        r->saved[number] = top - 2 - SAVED_REGISTERS;
    }
    simt_switch(save, r->saved[number]);
}

static inline void stop_at(struct runner *r, struct stop stop)
{
    unsigned me = simt.number;
    if (me % WARP == 0)
        r->to = stop;
    if (diverge(r, stop, r->to) || me + 1 == r->warp_end)
        simt_switch(&r->saved[me], r->scheduler);
    else if (stop.kind == AT_END && r->from.kind == AT_START)
        select_thread(r, me + 1); /* threads that never wait share one stack */
    else
        resume(r, me + 1, &r->saved[me]);
}

static void thread_main(void)
{
    for (struct runner *r = running;;) {
        r->kernel->thread(r->params);
        stop_at(r, (struct stop){AT_END, 0});
    }
}

/* ---- calls of kernels ---- */
void simt_barrier(unsigned line)
{
    stop_at(running, (struct stop){AT_BARRIER, line});
}

const uint64_t *simt_exchange(unsigned mask, uint64_t value, unsigned line)
{
    struct runner *r = running;
    uint64_t *offered = r->offered[r->passes % 2];
    if (mask != ~0u || r->warp_end % WARP)
        simt_fault("the shuffle in line %u needs a whole warp", line);
    offered[simt.number % WARP] = value;
    stop_at(r, (struct stop){AT_SHUFFLE, line});
    return offered;
}

const struct simt_array *simt_shared(const char *name, size_t count, size_t element_bytes)
{
    struct runner *r = running;
    for (size_t i = 0; i < r->arrays; i++)
        if (r->array[i].name == name)
            return &r->array[i];
    size_t at = r->shared_bytes;
    r->shared_bytes += (count * element_bytes + 15) / 16 * 16;
    if (r->arrays == ARRAYS_MAX || r->shared_bytes > SHARED_BYTES)
        simt_fault("too much shared memory at %s", name);
    r->array[r->arrays] = (struct simt_array){name, r->shared + at, r->shadow + at, count};
    return &r->array[r->arrays++];
}

/* ---- the scheduler ---- */
static bool run_warp(struct runner *r, unsigned first, struct stop from)
{
    r->warp_end = first + WARP < r->threads ? first + WARP : r->threads;
    r->to = from;
    do {
        r->from = r->to;
        r->passes++;
        resume(r, first, &r->scheduler);
    } while (!r->fault[0] && r->to.kind == AT_SHUFFLE);
    return !r->fault[0];
}

static bool run_block(struct runner *r)
{
    simt.first_epoch = r->epoch + 1;
    simt_begin_block(&r->history);
    for (struct stop from = {AT_START, 0}; from.kind != AT_END; from = r->to) {
        simt.epoch = ++r->epoch;
        for (unsigned first = 0; first < r->threads; first += WARP) {
            struct stop before = r->to;
            if (!run_warp(r, first, from) || (first > 0 && diverge(r, r->to, before)))
                return false;
        }
    }
    return true;
}

/* A GPU promises no order of blocks. The reverse order exposes a kernel that expects one. */
static bool run_grid(struct runner *r)
{
    for (simt.block.z = simt.grid_size.z; simt.block.z-- > 0;)
        for (simt.block.y = simt.grid_size.y; simt.block.y-- > 0;)
            for (simt.block.x = simt.grid_size.x; simt.block.x-- > 0;)
                if (!run_block(r))
                    return false;
    return true;
}

static struct runner *take_runner(const unsigned block[3])
{
    pthread_mutex_lock(&idle_lock);
    struct runner *r = idle;
    idle = r ? r->next : NULL;
    pthread_mutex_unlock(&idle_lock);
    if (!r)
        r = mmap(NULL, sizeof *r, PROT_READ | PROT_WRITE,
                 MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (r == MAP_FAILED)
        return NULL;
    r->arrays = r->shared_bytes = r->threads = 0;
    r->fault[0] = 0;
    for (unsigned z = 0; z < block[2]; z++)
        for (unsigned y = 0; y < block[1]; y++)
            for (unsigned x = 0; x < block[0]; x++)
                r->index[r->threads++] = (struct simt_index){x, y, z};
    while (r->guarded < r->threads)
        mprotect(r->stack[r->guarded++], PAGE_BYTES, PROT_NONE);
    return r;
}

static bool within_limits(const unsigned grid[3], const unsigned block[3])
{
    static const unsigned grid_max[] = {INT32_MAX, 65535, 65535}, block_max[] = {1024, 1024, 64};
    for (int i = 0; i < 3; i++)
        if (!grid[i] || grid[i] > grid_max[i] || !block[i] || block[i] > block_max[i])
            return false;
    return block[0] * block[1] * block[2] <= THREADS_MAX;
}

bool simt_run(const struct simt_kernel *k, const unsigned grid[3], const unsigned block[3],
              const struct simt_pointer pointer[KERNEL_ARGUMENTS], const void *params, char *why,
              size_t why_size)
{
    bool valid = within_limits(grid, block);
    struct runner *r = running = valid ? take_runner(block) : NULL;
    if (!r) {
        snprintf(why, why_size, "%s: %s", k->name,
                 valid ? "no memory for stacks" : "the grid or block is outside CUDA's limits");
        return false;
    }
    r->kernel = k;
    r->params = params;
    simt = (struct simt_state){.block_size = {block[0], block[1], block[2]},
                               .grid_size = {grid[0], grid[1], grid[2]}};
    if (!simt_begin_launch(&r->history, pointer, ++r->epoch))
        snprintf(r->fault, sizeof r->fault, "no memory for the history of accesses");
    bool ok = !r->fault[0] && run_grid(r);
    if (!ok)
        snprintf(why, why_size, "%s, block (%u, %u, %u), thread %u: %s", k->name, simt.block.x,
                 simt.block.y, simt.block.z, simt.number, r->fault);
    pthread_mutex_lock(&idle_lock);
    r->next = idle;
    idle = r;
    pthread_mutex_unlock(&idle_lock);
    return ok;
}
