/* Gives a folder's entries the order that they have at the site of rank 0.
 * python/viaduct/torchrun/equal/listings.py answers. That site itself has no such socket. */
#include "worker/preload/preload.h"

#include <stdatomic.h>
#include <sys/mman.h>
#include <sys/socket.h>

#define STREAMS_MAX 1024
#define FIRST_ROOM_BYTES ((size_t)1 << 16)

struct listing {
    DIR *_Atomic stream;
    char *path; /* a scratch: 'R' if it was given as a relative one or else 'r', then the path */
    bool is_loaded;
    char *entries; /* as readdir gave them, and then the pointers of `sorted` */
    size_t room_bytes, count, next;
    struct dirent **sorted;
};

static struct listing listings[STREAMS_MAX];
static atomic_size_t listings_used;

/* ---- the request: a path and the names, each with a terminator. The answer: their places. ---- */

static bool send_all(int connection, const char *data, size_t bytes)
{
    for (long n = 0; bytes; data += n, bytes -= (size_t)n)
        if ((n = TEMP_FAILURE_RETRY(send(connection, data, bytes, MSG_NOSIGNAL))) <= 0)
            return false;
    return true;
}

static bool receive_all(int connection, char *data, size_t bytes)
{
    for (long n = 0; bytes; data += n, bytes -= (size_t)n)
        if ((n = TEMP_FAILURE_RETRY(recv(connection, data, bytes, 0))) <= 0)
            return false;
    return true;
}

static bool send_names(int connection, const char *path, struct dirent **entries, size_t count)
{
    SCRATCH part = scratch_new();
    char *end = part;
    if (!part || !send_all(connection, path, strlen(path) + 1))
        return false;
    for (size_t i = 0; i < count; i++) {
        end = stpcpy(end, entries[i]->d_name) + 1;
        if (i + 1 == count || end - part > PATH_MAX) {
            if (!send_all(connection, part, (size_t)(end - part)))
                return false;
            end = part;
        }
    }
    return shutdown(connection, SHUT_WR) == 0;
}

/* Sorts entries by swaps that each bring one to its place. So even a wrong answer loses none. */
static void move_to_places(struct dirent **entries, uint32_t *places, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        for (uint32_t to; (to = places[i]) < count && places[to] != to;) {
            struct dirent *other = entries[to];
            entries[to] = entries[i];
            entries[i] = other;
            places[i] = places[to];
            places[to] = to;
        }
    }
}

static void sort(const char *path, struct dirent **entries, size_t count)
{
    const size_t bytes = count * sizeof(uint32_t);
    uint32_t *places = count > 1 ? (uint32_t *)map_memory(bytes) : NULL;
    if (!places)
        return;
    const int connection = connect_in(order_folder());
    if (connection >= 0) {
        if (send_names(connection, path, entries, count) &&
            receive_all(connection, (char *)places, bytes))
            move_to_places(entries, places, count);
        close(connection);
    }
    munmap(places, bytes);
}

/* Returns a scratch for a request, or NULL if the folder keeps its order. */
static char *path_to_ask(int at, const char *name)
{
    char *path = order_folder() && is_traced() ? scratch_new() : NULL;
    if (path && absolute_path(at, name, path + 1, SCRATCH_BYTES - 1) && !is_of_machine(path + 1)) {
        *path = *name != '/' && at == AT_FDCWD ? 'R' : 'r';
        return path;
    }
    scratch_free(&path);
    return NULL;
}

void order_scanned(int at, const char *name, struct dirent **entries, size_t count)
{
    const int before = errno;
    SCRATCH path = path_to_ask(at, name);
    if (path)
        sort(path, entries, count);
    errno = before;
}

/* ---- streams ---- */

struct listing *listing_of(DIR *stream)
{
    for (size_t i = 0; stream && i < listings_used; i++)
        if (listings[i].stream == stream)
            return &listings[i];
    return NULL;
}

DIR *listing_begin(DIR *stream, int at, const char *name)
{
    const int before = errno;
    char *path = stream ? path_to_ask(at, name) : NULL;
    for (size_t i = 0; path && i < STREAMS_MAX; i++) {
        DIR *none = NULL;
        if (atomic_compare_exchange_strong(&listings[i].stream, &none, stream)) {
            listings[i].path = path;
            path = NULL;
            for (size_t used = listings_used; used <= i;)
                atomic_compare_exchange_strong(&listings_used, &used, i + 1);
        }
    }
    scratch_free(&path);
    errno = before;
    return stream;
}

void listing_rewind(struct listing *l)
{
    if (l->entries)
        munmap(l->entries, l->room_bytes);
    l->entries = NULL;
    l->room_bytes = l->count = l->next = 0;
    l->is_loaded = false;
}

void listing_end(struct listing *l)
{
    listing_rewind(l);
    scratch_free(&l->path);
    l->stream = NULL;
}

static bool make_room(struct listing *l, size_t bytes)
{
    if (bytes <= l->room_bytes)
        return true;
    const size_t room_bytes = 2 * bytes + FIRST_ROOM_BYTES;
    char *room = l->entries ? mremap(l->entries, l->room_bytes, room_bytes, MREMAP_MAYMOVE)
                            : map_memory(room_bytes);
    if (!room || room == MAP_FAILED)
        return false;
    l->entries = room;
    l->room_bytes = room_bytes;
    return true;
}

static size_t entry_bytes(const struct dirent *entry)
{
    return (offsetof(struct dirent, d_name) + strlen(entry->d_name) + 8) & ~(size_t)7;
}

/* Reads and sorts a whole folder. Returns 0 or the error. */
static int load(struct listing *l, entry_reader read_entry)
{
    size_t bytes = 0, count = 0;
    for (struct dirent *entry; errno = 0, (entry = read_entry(l->stream)); count++) {
        if (!make_room(l, bytes + entry_bytes(entry)))
            return ENOMEM;
        memcpy(l->entries + bytes, entry, entry_bytes(entry));
        bytes += entry_bytes(entry);
    }
    /* Some callers copy a whole struct dirent, also of the last entry. */
    if (errno || !make_room(l, bytes + count * sizeof(void *) + sizeof(struct dirent)))
        return errno;
    l->sorted = (struct dirent **)(l->entries + bytes);
    for (size_t i = 0, at = 0; i < count; at += entry_bytes(l->sorted[i++]))
        l->sorted[i] = (struct dirent *)(l->entries + at);
    sort(l->path, l->sorted, l->count = count);
    return 0;
}

struct dirent *listing_next(struct listing *l, entry_reader read_entry)
{
    if (!l->is_loaded) {
        const int before = errno, error = load(l, read_entry);
        errno = error ? error : before;
        l->is_loaded = true;
    }
    return l->next < l->count ? l->sorted[l->next++] : NULL;
}

size_t *listing_position(struct listing *l)
{
    return &l->next;
}
