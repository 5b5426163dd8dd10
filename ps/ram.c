/* Two places in a shared-memory segment: while one is written the other stays whole, so a process
 * may die at any moment.
 *
 * Restarted workers never continue from the last version of a phase. Its checkpoint is written only
 * when that version is made, so the run would wait for it forever. */
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/shm.h"
#include "ps/ps.h"

#define RAM_MAGIC 0x4d415244564d4155ull /* changes with struct ram_head, and with what it means */
#define PIECE ((uint64_t)16 << 20)      /* floats that are copied or summed without a pause */
#define RAM_DATA_AT 4096

struct ram_head {
    uint64_t magic, layout_hash, floats;
    /* version + 1; sum: xxh3 of the other members and of the floats, piece by piece */
    struct {
        uint64_t version, sum;
        uint32_t generation, whole;
        struct ckpt_past past;
    } place[2];
};

struct ps_ram {
    struct ram_head *head;
    size_t bytes;
    uint64_t floats;
    void (*works)(void *arg);
    void *arg;
};

static size_t bytes_of(uint64_t floats)
{
    return RAM_DATA_AT + 2 * floats * sizeof(float);
}

static float *data_of(const struct ps_ram *r, unsigned place)
{
    return (float *)((uint8_t *)r->head + RAM_DATA_AT) + place * r->floats;
}

static void pause_for(const struct ps_ram *r)
{
    if (r->works)
        r->works(r->arg);
}

/* The file grows only by reservation, so one of the right size is complete. A full disk might
 * refuse to reserve it again. Returns 0 or an errno. */
static int resize(const struct ps_ram *r, int fd)
{
    struct stat st;
    if (fstat(fd, &st) < 0)
        return errno;
    return (size_t)st.st_size < r->bytes ? shm_reserve(fd, r->bytes, r->works, r->arg)
                                         : shm_shrink(fd, r->bytes, r->works, r->arg);
}

/* Returns 0, or an errno after it has removed the file. */
static int map(struct ps_ram *r, const char *name)
{
    int fd = shm_file(name, O_RDWR | O_CREAT), why = fd < 0 ? errno : resize(r, fd);
    if (why == 0) {
        r->head = mmap(NULL, r->bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
        why = r->head == MAP_FAILED ? errno : 0;
    }
    if (why != 0)
        shm_remove(name);
    if (why != 0 && fd >= 0)
        (void)shm_shrink(fd, 0, r->works, r->arg); /* close would free it all in one call */
    if (fd >= 0)
        close(fd);
    return why;
}

int ps_ram_open(const char *name, uint64_t layout_hash, uint64_t floats, void (*works)(void *arg),
                void *arg, struct ps_ram **out, struct err *err)
{
    struct ps_ram *r = calloc(1, sizeof *r);
    if (!r)
        return err_set(err, ERR_NO_MEMORY, "no memory for a shared-memory segment");
    *r = (struct ps_ram){.bytes = bytes_of(floats), .floats = floats, .works = works, .arg = arg};
    int why = map(r, name);
    if (why != 0) {
        free(r);
        return err_errno(err, why, "cannot create the segment %s of %zu bytes in %s", name,
                         bytes_of(floats), shm_dir());
    }
    if (r->head->magic != RAM_MAGIC || r->head->layout_hash != layout_hash ||
        r->head->floats != floats)
        *r->head =
            (struct ram_head){.magic = RAM_MAGIC, .layout_hash = layout_hash, .floats = floats};
    *out = r;
    return 0;
}

void ps_ram_close(struct ps_ram *r)
{
    if (!r)
        return;
    munmap(r->head, r->bytes);
    free(r);
}

void ps_ram_peek(const char *name, uint64_t layout_hash, uint64_t version[2],
                 uint32_t generation[2])
{
    struct ram_head h;
    version[0] = version[1] = 0;
    generation[0] = generation[1] = 0;
    int fd = shm_file(name, O_RDWR);
    if (fd < 0)
        return;
    /* A process that died while it made the segment has left a file of any size. */
    bool fits = pread(fd, &h, sizeof h, 0) == (ssize_t)sizeof h && h.magic == RAM_MAGIC &&
                h.layout_hash == layout_hash;
    close(fd);
    for (unsigned i = 0; fits && i < 2; i++)
        if (h.place[i].whole) {
            version[i] = h.place[i].version;
            generation[i] = h.place[i].generation;
        }
}

static uint64_t sum_of(const struct ps_ram *r, unsigned place)
{
    const struct ram_head *h = r->head;
    uint64_t sum = xxh64_of(&h->place[place].past, sizeof h->place[place].past,
                            h->place[place].version ^ (uint64_t)h->place[place].generation << 32);
    for (uint64_t at = 0; at < r->floats; at += PIECE) {
        sum = xxh64_of(data_of(r, place) + at, MIN(r->floats - at, PIECE) * sizeof(float), sum);
        pause_for(r);
    }
    return sum;
}

unsigned ps_ram_drop_damaged(const char *name)
{
    struct stat st;
    struct ps_ram r = {.head = MAP_FAILED};
    unsigned dropped = 0;
    int fd = shm_file(name, O_RDWR);
    if (fd < 0)
        return 0;
    if (fstat(fd, &st) == 0 && (size_t)st.st_size >= sizeof *r.head) {
        r.bytes = (size_t)st.st_size;
        r.head = mmap(NULL, r.bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    }
    close(fd);
    if (r.head == MAP_FAILED)
        return 0;
    r.floats = r.head->floats;
    bool fits = r.floats <= r.bytes && bytes_of(r.floats) == r.bytes;
    for (unsigned i = 0; i < 2 && r.head->magic == RAM_MAGIC; i++)
        if (r.head->place[i].whole && (!fits || r.head->place[i].sum != sum_of(&r, i))) {
            r.head->place[i].whole = 0;
            dropped++;
        }
    munmap(r.head, r.bytes);
    return dropped;
}

static void copy(const struct ps_ram *r, float *to, const float *from, uint64_t count)
{
    for (uint64_t at = 0; at < count; at += PIECE) {
        memcpy(to + at, from + at, MIN(count - at, PIECE) * sizeof(float));
        pause_for(r);
    }
}

/* By generation first: after a rollback what is of higher versions is void, and must not outlive
 * the new generation's. */
static unsigned older_place(const struct ram_head *h)
{
    if (!h->place[0].whole || !h->place[1].whole)
        return h->place[0].whole;
    if (h->place[0].generation != h->place[1].generation)
        return h->place[1].generation < h->place[0].generation;
    return h->place[1].version < h->place[0].version;
}

void ps_ram_save(struct ps_ram *r, uint64_t version, uint32_t generation, struct ckpt_past past,
                 const float *weights, uint64_t weight_count, const float *slots,
                 uint64_t slot_count)
{
    struct ram_head *h = r->head;
    unsigned i = older_place(h);
    if (weight_count + slot_count != r->floats)
        return;
    __atomic_store_n(&h->place[i].whole, 0, __ATOMIC_SEQ_CST);
    copy(r, data_of(r, i), weights, weight_count);
    copy(r, data_of(r, i) + weight_count, slots, slot_count);
    h->place[i].version = version + 1;
    h->place[i].generation = generation;
    h->place[i].past = past;
    h->place[i].sum = sum_of(r, i);
    __atomic_store_n(&h->place[i].whole, 1, __ATOMIC_SEQ_CST);
}

bool ps_ram_load(const struct ps_ram *r, uint64_t version, uint32_t generation,
                 struct ckpt_past *past, float *weights, uint64_t weight_count, float *slots,
                 uint64_t slot_count)
{
    const struct ram_head *h = r->head;
    for (unsigned i = 0; i < 2; i++) {
        bool fits = h->place[i].whole && h->place[i].version == version + 1 &&
                    h->place[i].generation == generation && weight_count + slot_count == r->floats;
        if (!fits || h->place[i].sum != sum_of(r, i))
            continue;
        copy(r, weights, data_of(r, i), weight_count);
        copy(r, slots, data_of(r, i) + weight_count, slot_count);
        *past = h->place[i].past;
        return true;
    }
    return false;
}
