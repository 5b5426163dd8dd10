/* Listings hide incoming files, and leave the type of a socket to stat. They never wait. */
#include "preload/preload.h"

#include <dirent.h>
#include <stdlib.h>

typedef int (*entry_filter)(const struct dirent *);
typedef int (*entry_order)(const struct dirent **, const struct dirent **);

/* Viaduct's reads and arrivals can make NFS keep a file under a name of this form. */
#define NFS_PREFIX ".nfs"
#define NFS_NAME_BYTES 28

static bool is_hidden(const char *name)
{
    return strncmp(name, INCOMING_PREFIX, strlen(INCOMING_PREFIX)) == 0 ||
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

static int show_all(struct dirent ***entries, int count)
{
    int shown = 0;
    for (int i = 0; i < count; i++) {
        if (show((*entries)[i]))
            (*entries)[shown++] = (*entries)[i];
        else
            free((*entries)[i]);
    }
    return count < 0 ? count : shown;
}

/* On both architectures, struct dirent64 is struct dirent. */
#define LIST_FAMILY(bits)                                                                    \
    WRAPPER(struct dirent *, readdir##bits, DIR *folder)                                     \
    {                                                                                        \
        struct dirent *entry;                                                                \
        do                                                                                   \
            entry = NEXT(readdir##bits)(folder);                                             \
        while (entry && !show(entry));                                                       \
        return entry;                                                                        \
    }                                                                                        \
    WRAPPER(int, readdir##bits##_r, DIR *folder, struct dirent *room, struct dirent **entry) \
    {                                                                                        \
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
        return show_all(out, NEXT(scandir##bits)(path, out, filter, order));                 \
    }                                                                                        \
    WRAPPER(int, scandirat##bits, int at, const char *path, struct dirent ***out,            \
            entry_filter filter, entry_order order)                                          \
    {                                                                                        \
        OWN(path, -1);                                                                       \
        return show_all(out, NEXT(scandirat##bits)(at, path, out, filter, order));           \
    }

LIST_FAMILY()
LIST_FAMILY(64)

WRAPPER(DIR *, opendir, const char *path)
{
    OWN(path, NULL);
    return NEXT(opendir)(path);
}
