/* A memfd needs no room in /dev/shm, and goes away with the last process that uses it. */
#include <fcntl.h>
#include <linux/magic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "lib/base/err.h"
#include "lib/net/cells.h"

struct cells_out {
    int fd;
    uint8_t *memory;
    size_t backed_bytes[CELLS]; /* of the largest payload since the cell was emptied */
    bool was_needed[CELLS];
};

struct cells_in {
    atomic_uint holders;
    uint8_t *memory;
};

static atomic_uint files_out, files_in, cells_backed;

static bool count_one(atomic_uint *count, unsigned limit)
{
    if (atomic_fetch_add(count, 1) < limit)
        return true;
    atomic_fetch_sub(count, 1);
    return false;
}

static struct cells_flags *flags_of(uint8_t *memory)
{
    return (struct cells_flags *)memory;
}

static size_t offset_of(unsigned index)
{
    return CELLS_FLAG_BYTES + index * CELL_BYTES;
}

/* Maps a file of cells. A forked child, such as a worker of a data loader, gets no mapping. A core
 * dump would allocate all unused cells. */
static uint8_t *map(int fd, int access)
{
    void *memory = mmap(NULL, CELLS_FILE_BYTES, access, MAP_SHARED, fd, 0);
    if (memory == MAP_FAILED)
        return NULL;
    if (mprotect(memory, CELLS_FLAG_BYTES, PROT_READ | PROT_WRITE) == 0 &&
        madvise(memory, CELLS_FILE_BYTES, MADV_DONTFORK) == 0 &&
        madvise(memory, CELLS_FILE_BYTES, MADV_DONTDUMP) == 0)
        return memory;
    munmap(memory, CELLS_FILE_BYTES);
    return NULL;
}

bool cells_hold(unsigned cell, size_t size)
{
    return cell >= 1 && cell <= CELLS && size <= CELL_BYTES;
}

/* ---- the sender ---- */
/* Makes a sealed file in memory, or returns -1. Each page is allocated before its first use,
 * because a page fault can fail only with SIGBUS. */
static int new_file(void)
{
    struct rlimit limit; /* a file above it would raise SIGXFSZ */
    if (getrlimit(RLIMIT_FSIZE, &limit) != 0 || limit.rlim_cur < CELLS_FILE_BYTES)
        return -1;
    int fd = memfd_create("viaduct-cells", MFD_CLOEXEC | MFD_ALLOW_SEALING);
    if (fd < 0)
        return -1;
    /* A link can do without cells, so the upper half of the descriptors is left to sockets. */
    if (getrlimit(RLIMIT_NOFILE, &limit) == 0 && (rlim_t)fd < limit.rlim_cur / 2 &&
        ftruncate(fd, (off_t)CELLS_FILE_BYTES) == 0 &&
        fallocate(fd, 0, 0, sizeof(struct cells_flags)) == 0 &&
        fcntl(fd, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL) == 0)
        return fd;
    close(fd);
    return -1;
}

struct cells_out *cells_out_new(void)
{
    if (!count_one(&files_out, CELLS_FILES_MAX))
        return NULL;
    struct cells_out *c = calloc(1, sizeof *c);
    int fd = c ? new_file() : -1;
    uint8_t *memory = fd >= 0 ? map(fd, PROT_READ | PROT_WRITE) : NULL;
    if (memory) {
        c->fd = fd;
        c->memory = memory;
        return c;
    }
    if (fd >= 0)
        close(fd);
    free(c);
    atomic_fetch_sub(&files_out, 1);
    return NULL;
}

int cells_out_descriptor(const struct cells_out *c)
{
    return c->fd;
}

static bool is_busy(const struct cells_out *c, unsigned index)
{
    return atomic_load(&flags_of(c->memory)->busy[index]) != 0;
}

static void forget(struct cells_out *c, unsigned index)
{
    c->backed_bytes[index] = 0;
    atomic_fetch_sub(&cells_backed, 1);
}

static bool back(struct cells_out *c, unsigned index, size_t size)
{
    bool is_new = !c->backed_bytes[index];
    if (size <= c->backed_bytes[index])
        return true;
    if (is_new && !count_one(&cells_backed, CELLS_BACKED_MAX))
        return false;
    if (fallocate(c->fd, 0, (off_t)offset_of(index), (off_t)size) == 0)
        c->backed_bytes[index] = size;
    else if (is_new)
        forget(c, index);
    return size <= c->backed_bytes[index];
}

/* Returns the first free cell, from 1 on, or 0. The first cells are probably in the cache, and the
 * last ones can then be trimmed. */
unsigned cells_out_find(struct cells_out *c, size_t size)
{
    CHECK(size > 0 && size <= CELL_BYTES);
    if (!atomic_load(&flags_of(c->memory)->mapped))
        return 0;
    for (unsigned i = 0; i < CELLS; i++)
        if (c->backed_bytes[i] && !is_busy(c, i))
            return back(c, i, size) ? i + 1 : 0;
    for (unsigned i = 0; i < CELLS; i++)
        if (!c->backed_bytes[i])
            return back(c, i, size) ? i + 1 : 0;
    return 0;
}

void cells_out_fill(struct cells_out *c, unsigned cell, const void *payload, size_t size)
{
    CHECK(cells_hold(cell, size) && size <= c->backed_bytes[cell - 1]);
    memcpy(c->memory + offset_of(cell - 1), payload, size);
    c->was_needed[cell - 1] = true;
    atomic_store(&flags_of(c->memory)->busy[cell - 1], 1);
}

/* Gives a cell's memory back. False: the cell keeps it. */
static bool empty(struct cells_out *c, unsigned index)
{
    return !is_busy(c, index) &&
           madvise(c->memory + offset_of(index), CELL_BYTES, MADV_REMOVE) == 0;
}

void cells_out_trim(struct cells_out *c)
{
    for (unsigned i = 0; i < CELLS; i++) {
        if (c->backed_bytes[i] && !c->was_needed[i] && empty(c, i))
            forget(c, i);
        c->was_needed[i] = false;
    }
}

void cells_out_free(struct cells_out *c)
{
    if (!c)
        return;
    for (unsigned i = 0; i < CELLS; i++) {
        if (!c->backed_bytes[i])
            continue;
        empty(c, i); /* the receiver may keep the file for long */
        forget(c, i);
    }
    munmap(c->memory, CELLS_FILE_BYTES);
    close(c->fd);
    free(c);
    atomic_fetch_sub(&files_out, 1);
}

/* ---- the receiver ---- */
/* Whether a peer's file may be mapped. One that shrinks, or that lacks a huge page, would end its
 * reader with SIGBUS. The seals come first: only files in memory have any, and then the size is
 * final. */
static bool is_safe(int fd)
{
    struct stat file;
    struct statfs system;
    int seals = fcntl(fd, F_GET_SEALS);
    return seals >= 0 && seals & F_SEAL_SHRINK && fstat(fd, &file) == 0 &&
           file.st_size == (off_t)CELLS_FILE_BYTES && fstatfs(fd, &system) == 0 &&
           system.f_type == TMPFS_MAGIC;
}

struct cells_in *cells_in_map(int fd)
{
    bool counts = is_safe(fd) && count_one(&files_in, CELLS_FILES_MAX);
    struct cells_in *c = counts ? malloc(sizeof *c) : NULL;
    uint8_t *memory = c ? map(fd, PROT_READ) : NULL;
    close(fd);
    if (memory) {
        atomic_init(&c->holders, 1);
        c->memory = memory;
        atomic_store(&flags_of(memory)->mapped, 1);
        return c;
    }
    free(c);
    if (counts)
        atomic_fetch_sub(&files_in, 1);
    return NULL;
}

static void give_back(void *owner, const uint8_t *data)
{
    struct cells_in *c = owner;
    size_t index = ((size_t)(data - c->memory) - CELLS_FLAG_BYTES) / CELL_BYTES;
    atomic_store(&flags_of(c->memory)->busy[index], 0);
    cells_in_release(c);
}

struct buffer *cells_in_take(struct cells_in *c, unsigned cell, size_t size)
{
    CHECK(cells_hold(cell, size));
    struct buffer *b = buffer_borrow(c->memory + offset_of(cell - 1), size, give_back, c);
    if (b)
        atomic_fetch_add(&c->holders, 1);
    return b;
}

void cells_in_release(struct cells_in *c)
{
    if (!c || atomic_fetch_sub(&c->holders, 1) > 1)
        return;
    munmap(c->memory, CELLS_FILE_BYTES);
    free(c);
    atomic_fetch_sub(&files_in, 1);
}
