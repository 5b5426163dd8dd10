#include "collectives/segment.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <pthread.h>
#include <sched.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/rundir/shm.h"
#include "collectives/transport.h"
#include "lib/base/patience.h"

#define MAGIC 0x6c6c6f6361697600ull
/* about the time a wake takes; more would fight for the cores when ranks outnumber them */
#define SPINS 200
#define PAGE 4096u

static size_t pages(size_t n)
{
    return (n + PAGE - 1) / PAGE * PAGE;
}

/* ---- the end ---- */
static void give_up(struct segment_head *h)
{
    atomic_store(&h->aborted, 1);
    syscall(SYS_futex, &h->phase, FUTEX_WAKE, INT32_MAX, NULL, NULL, 0);
}

static const struct segment_reason *first_reason(const struct segment *s)
{
    unsigned told = atomic_load(&s->head->told);
    return told ? &s->head->reason[told - 1] : NULL;
}

void segment_abort(struct segment *s, const char *why, bool blames)
{
    static pthread_mutex_t own_reason = PTHREAD_MUTEX_INITIALIZER; /* a rank has several threads */
    struct segment_reason *mine = &s->head->reason[s->rank];
    unsigned untold = 0;
    pthread_mutex_lock(&own_reason);
    if (why && !first_reason(s)) {
        snprintf(mine->why, sizeof mine->why, "%s", why);
        mine->blames = blames;
        atomic_compare_exchange_strong(&s->head->told, &untold, s->rank + 1);
    }
    pthread_mutex_unlock(&own_reason);
    give_up(s->head);
}

bool segment_aborted(const struct segment *s)
{
    return atomic_load(&s->head->aborted);
}

bool segment_blames(const struct segment *s)
{
    const struct segment_reason *reason = first_reason(s);
    return reason && reason->blames;
}

int segment_given_up(const struct segment *s, struct err *err)
{
    const struct segment_reason *reason = first_reason(s);
    if (reason)
        return err_set(err, ERR_ABORTED, "%s", reason->why);
    return err_set(
        err, ERR_ABORTED,
        "the ranks of segment %s were stopped, because a rank died or exceeded the time limit",
        s->name);
}

void coll_abort_segment(const char *segment)
{
    int fd = shm_file(segment, O_RDWR);
    if (fd < 0)
        return;
    struct stat st;
    struct segment_head *h = fstat(fd, &st) == 0 && (size_t)st.st_size >= sizeof *h
                                 ? mmap(NULL, sizeof *h, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0)
                                 : MAP_FAILED;
    close(fd);
    if (h != MAP_FAILED) {
        give_up(h);
        munmap(h, sizeof *h);
    }
    shm_remove(segment);
}

static void rank_text(const struct segment *s, unsigned rank, char out[256])
{
    if (s->name_rank)
        s->name_rank(s->arg, rank, out);
    else
        snprintf(out, 256, "rank %u", rank);
}

static struct flock lock_of(unsigned rank)
{
    return (struct flock){.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = rank, .l_len = 1};
}

static void find_dead(struct segment *s)
{
    char who[256], why[SEGMENT_WHY_BYTES];
    uint64_t others = s->fd < 0 ? 0 : atomic_load(&s->head->locking) & ~(1ull << s->rank);
    for (; others; others &= others - 1) {
        unsigned r = (unsigned)__builtin_ctzll(others);
        struct flock lock = lock_of(r);
        if (fcntl(s->fd, F_OFD_GETLK, &lock) < 0 || lock.l_type != F_UNLCK ||
            !(atomic_load(&s->head->locking) >> r & 1))
            continue;
        rank_text(s, r, who);
        snprintf(why, sizeof why, "%.200s: its process died", who);
        segment_abort(s, why, true);
    }
}

int segment_watch(struct segment *s, struct err *err)
{
    find_dead(s);
    return segment_aborted(s) ? segment_given_up(s, err) : 0;
}

/* ---- waiting ---- */
static void give_up_waiting(struct segment *s, unsigned phase, uint64_t timeout_ms)
{
    struct segment_head *h = s->head;
    char who[256], why[SEGMENT_WHY_BYTES];
    unsigned r = 0, came = (unsigned)__builtin_popcountll(atomic_load(&h->here));
    while (r < LANES_MAX &&
           (!(atomic_load(&h->here) >> r & 1) || atomic_load(&h->at[r]) == phase + 1))
        r++;
    if (r < LANES_MAX)
        rank_text(s, r, who);
    if (r < LANES_MAX)
        snprintf(why, sizeof why, "%.200s: exceeded the time limit of %llu ms", who,
                 (unsigned long long)timeout_ms);
    else
        snprintf(why, sizeof why,
                 "only %u of %u ranks of this host started within %llu ms; " PATIENCE_ADVICE, came,
                 h->members, (unsigned long long)timeout_ms);
    segment_abort(s, why, r < LANES_MAX);
}

static void spin_hint(void)
{
#if defined(__x86_64__)
    __builtin_ia32_pause();
#elif defined(__aarch64__)
    __asm__ volatile("yield");
#endif
}

int segment_barrier(struct segment *s, uint64_t timeout_ms, struct err *err)
{
    struct segment_head *h = s->head;
    unsigned phase = atomic_load(&h->phase);
    atomic_store(&h->at[s->rank], phase + 1);
    if (atomic_fetch_add(&h->arrived, 1) + 1 == h->members) {
        atomic_store(&h->arrived, 0);
        atomic_fetch_add(&h->phase, 1);
        syscall(SYS_futex, &h->phase, FUTEX_WAKE, INT32_MAX, NULL, NULL, 0);
        return segment_aborted(s) ? segment_watch(s, err) : 0;
    }
    for (int i = 0; i < SPINS && atomic_load(&h->phase) == phase; i++)
        spin_hint();
    uint64_t until = coll_deadline(timeout_ms);
    while (atomic_load(&h->phase) == phase && !segment_aborted(s)) {
        struct timespec look = {0, SEGMENT_LOOK_MS * 1000000};
        syscall(SYS_futex, &h->phase, FUTEX_WAIT, phase, &look, NULL, 0);
        if (atomic_load(&h->phase) == phase)
            find_dead(s);
        if (clock_now_ms() > until && atomic_load(&h->phase) == phase)
            give_up_waiting(s, phase, timeout_ms);
    }
    return segment_aborted(s) ? segment_watch(s, err) : 0;
}

/* ---- opening ---- */
/* A slower rank may still map the gang's previous segment, whose memory this one needs. Returns 0
 * or an errno. */
static int reserve(int fd, size_t size_bytes)
{
    enum { LEAST_MS = 3000, BYTES_PER_MS = 1000000 };
    uint64_t until = clock_now_ms() + patience_at_least_ms(LEAST_MS) + size_bytes / BYTES_PER_MS;
    int why;
    while ((why = shm_reserve(fd, size_bytes, NULL, NULL)) == ENOSPC && clock_now_ms() < until)
        nanosleep(&(struct timespec){0, SEGMENT_LOOK_MS * 1000000}, NULL);
    return why;
}

static int map(struct segment *s, const struct segment_shape *shape, struct err *err)
{
    size_t arena = pages(shape->elems * sizeof(float));
    s->size_bytes = pages(sizeof(struct segment_head)) + arena * (1 + shape->arenas);
    int fd = shm_file(s->name, O_RDWR | O_CREAT);
    if (fd < 0)
        return err_errno(err, errno, "cannot open shared memory %s", s->name);
    /* Everybody asks for the same size; shm_reserve finds out now whether the memory is there, not
     * at the first touch. */
    int rc = ftruncate(fd, (off_t)s->size_bytes) < 0 ? errno : reserve(fd, s->size_bytes);
    if (rc == 0) {
        s->memory = mmap(NULL, s->size_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
        rc = s->memory == MAP_FAILED ? errno : 0;
    }
    struct flock lock = lock_of(shape->rank);
    s->fd = rc == 0 && shape->watched && fcntl(fd, F_OFD_SETLK, &lock) == 0 ? fd : -1;
    if (s->fd < 0)
        close(fd);
    if (rc != 0) {
        s->memory = NULL;
        shm_remove(s->name);
        return err_set(err, ERR_NO_MEMORY,
                       "cannot allocate shared memory (%zu bytes in %s): %s; make it larger (mount "
                       "-o remount,size=1G /dev/shm; for a container --shm-size=1g)",
                       s->size_bytes, shm_dir(), errno_text(rc));
    }
    madvise(s->memory, s->size_bytes, MADV_HUGEPAGE);
    s->head = (struct segment_head *)(void *)s->memory;
    s->weights = (float *)(void *)(s->memory + pages(sizeof(struct segment_head)));
    s->stride = arena / sizeof(float);
    s->lane = s->weights + s->stride;
    s->arenas = shape->arenas;
    return 0;
}

/* Whoever comes first writes the shape; the others must find theirs. */
static int agree(struct segment *s, const struct segment_shape *shape, uint64_t timeout_ms,
                 struct err *err)
{
    struct segment_head *h = s->head;
    uint64_t none = 0;
    atomic_fetch_add(&h->users, 1);
    if (s->fd >= 0)
        atomic_fetch_or(&h->locking, 1ull << shape->rank);
    atomic_fetch_or(&h->here, 1ull << shape->rank);
    if (__atomic_compare_exchange_n(&h->magic, &none, MAGIC ^ 1, false, __ATOMIC_ACQ_REL,
                                    __ATOMIC_ACQUIRE)) {
        h->elems = shape->elems;
        h->members = shape->members;
        h->lanes = shape->lanes;
        h->arenas = shape->arenas;
        __atomic_store_n(&h->magic, MAGIC, __ATOMIC_RELEASE);
    }
    for (uint64_t until = clock_now_ms() + timeout_ms;
         __atomic_load_n(&h->magic, __ATOMIC_ACQUIRE) != MAGIC;) {
        if (clock_now_ms() > until)
            return err_set(err, ERR_ABORTED,
                           "the rank that creates shared memory %s did not finish", s->name);
        sched_yield();
    }
    if (h->elems != shape->elems || h->members != shape->members || h->lanes != shape->lanes ||
        h->arenas != shape->arenas)
        return err_set(err, ERR_CONFLICT,
                       "shared memory %s is for %u ranks, %u lanes, %u concurrent gradients and "
                       "%llu elements, but this rank has %u, %u, %u and %llu",
                       s->name, h->members, h->lanes, h->arenas, (unsigned long long)h->elems,
                       shape->members, shape->lanes, shape->arenas,
                       (unsigned long long)shape->elems);
    return segment_barrier(s, timeout_ms, err);
}

int segment_open(struct segment *s, const char *name, const struct segment_shape *shape,
                 uint64_t timeout_ms, struct err *err)
{
    *s = (struct segment){
        .members = shape->members, .rank = shape->rank, .name_rank = s->name_rank, .arg = s->arg};
    snprintf(s->name, sizeof s->name, "%s", name);
    TRY(map(s, shape, err));
    return agree(s, shape, timeout_ms, err);
}

void segment_close(struct segment *s)
{
    if (!s->memory)
        return;
    atomic_fetch_and(&s->head->locking, ~(1ull << s->rank));
    if (s->fd >= 0)
        close(s->fd);
    if (atomic_fetch_sub(&s->head->users, 1) == 1)
        shm_remove(s->name);
    munmap(s->memory, s->size_bytes);
    s->memory = NULL;
}
