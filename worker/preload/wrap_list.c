/* Listings hide incoming files, and leave the type of a socket to stat. They never wait for
 * a file. */
#include "worker/preload/looks.h"
#include "worker/preload/preload.h"

#include <stdlib.h>

typedef int (*entry_filter)(const struct dirent *);
typedef int (*entry_order)(const struct dirent **, const struct dirent **);

/* Viaduct's reads and arrivals can make NFS keep a file under a name of this form. */
#define NFS_PREFIX ".nfs"
#define NFS_NAME_BYTES 28
#define SIGN_PREFIX ".viaduct-run-" /* python/viaduct/torchrun/folder/exchange/neighbours.py */

static bool is_hidden(const char *name)
{
    return strncmp(name, INCOMING_PREFIX, strlen(INCOMING_PREFIX)) == 0 ||
           strncmp(name, SIGN_PREFIX, strlen(SIGN_PREFIX)) == 0 ||
           (strncmp(name, NFS_PREFIX, strlen(NFS_PREFIX)) == 0 && strlen(name) == NFS_NAME_BYTES &&
            is_cached());
}

/* Corrects an entry. False: the program must not see it. */
static bool show(struct dirent *entry)
{
    if (entry->d_type == DT_SOCK && server_folder())
        entry->d_type = DT_UNKNOWN;
    return !is_hidden(entry->d_name) || !server_folder();
}

static int show_all(struct dirent ***entries, int count, int at, const char *path, bool is_sorted)
{
    int shown = 0;
    if (note_miss(count, at, path) < 0)
        return count;
    for (int i = 0; i < count; i++) {
        if (show((*entries)[i]))
            (*entries)[shown++] = (*entries)[i];
        else
            free((*entries)[i]);
    }
    if (!is_sorted)
        order_scanned(at, path, *entries, (size_t)shown);
    return shown;
}

static struct dirent *next_shown(DIR *folder, entry_reader read_entry)
{
    struct listing *listing = listing_of(folder);
    struct dirent *entry;
    do
        entry = listing ? listing_next(listing, read_entry) : read_entry(folder);
    while (entry && !show(entry));
    return entry;
}

static int copy_next(DIR *folder, entry_reader read_entry, struct dirent *room,
                     struct dirent **entry)
{
    const int before = errno;
    errno = 0;
    const struct dirent *next = next_shown(folder, read_entry);
    const int error = next ? 0 : errno;
    *entry = next ? memcpy(room, next, offsetof(struct dirent, d_name) + strlen(next->d_name) + 1)
                  : NULL;
    errno = before;
    return error;
}

/* On both architectures, struct dirent64 is struct dirent. */
#define LIST_FAMILY(bits)                                                                    \
    WRAPPER(struct dirent *, readdir##bits, DIR *folder)                                     \
    {                                                                                        \
        return next_shown(folder, NEXT(readdir##bits));                                      \
    }                                                                                        \
    WRAPPER(int, readdir##bits##_r, DIR *folder, struct dirent *room, struct dirent **entry) \
    {                                                                                        \
        if (listing_of(folder))                                                              \
            return copy_next(folder, NEXT(readdir##bits), room, entry);                      \
        int error;                                                                           \
        do                                                                                   \
            error = NEXT(readdir##bits##_r)(folder, room, entry);                            \
        while (!error && *entry && !show(*entry));                                           \
        return error;                                                                        \
    }                                                                                        \
    WRAPPER(int, scandir##bits, const char *path, struct dirent ***out, entry_filter filter, \
            entry_order order)                                                               \
    {                                                                                        \
        OWN(path, -1);                                                                       \
        return show_all(out, NEXT(scandir##bits)(path, out, filter, order), AT_FDCWD, path,  \
                        order);                                                              \
    }                                                                                        \
    WRAPPER(int, scandirat##bits, int at, const char *path, struct dirent ***out,            \
            entry_filter filter, entry_order order)                                          \
    {                                                                                        \
        OWN(path, -1);                                                                       \
        LOOK_AT(at, path);                                                                   \
        return show_all(out, NEXT(scandirat##bits)(at, path, out, filter, order), at, path,  \
                        order);                                                              \
    }

LIST_FAMILY()
LIST_FAMILY(64)

WRAPPER(DIR *, opendir, const char *path)
{
    OWN(path, NULL);
    DIR *folder = NEXT(opendir)(path);
    note_miss(folder ? 0 : -1, AT_FDCWD, path);
    return listing_begin(folder, AT_FDCWD, path);
}

WRAPPER(DIR *, fdopendir, int fd)
{
    LOOK_AT(fd, ".");
    return listing_begin(NEXT(fdopendir)(fd), fd, ".");
}

WRAPPER(int, closedir, DIR *folder)
{
    struct listing *listing = listing_of(folder);
    if (listing)
        listing_end(listing);
    return NEXT(closedir)(folder);
}

WRAPPER(void, rewinddir, DIR *folder)
{
    struct listing *listing = listing_of(folder);
    if (listing)
        listing_rewind(listing);
    NEXT(rewinddir)(folder);
}

WRAPPER(long, telldir, DIR *folder)
{
    struct listing *listing = listing_of(folder);
    return listing ? (long)*listing_position(listing) : NEXT(telldir)(folder);
}

WRAPPER(void, seekdir, DIR *folder, long position)
{
    struct listing *listing = listing_of(folder);
    if (listing)
        *listing_position(listing) = (size_t)position;
    else
        NEXT(seekdir)(folder, position);
}
