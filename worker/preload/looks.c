/* Reports to the keeper that the program looks into the folder, while names wait for their
 * contents. */
#include "worker/preload/looks.h"

#include "worker/preload/preload.h"

/* Returns a scratch with the real path of a name, or of the nearest folder above it that exists. */
static char *nearest(int at, const char *path)
{
    SCRATCH rest = strnlen(path, PATH_MAX) < PATH_MAX ? scratch_new() : NULL;
    if (!rest)
        return NULL;
    char *real;
    stpcpy(stpcpy(rest, *path == '/' ? "" : "./"), path);
    while (!(real = resolved((struct name){at, rest, 0})) && strchr(rest, '/'))
        *strrchr(rest, '/') = '\0';
    return real;
}

void before_look(int at, const char *path)
{
    const int before = errno;
    SCRATCH real =
        path && *path && board_has(HOLDS_NAMES) && folder_paths() ? nearest(at, path) : NULL;
    struct stat found;
    if (real && *real == '/' && raw_stat(AT_FDCWD, real, &found, 0) == 0) {
        stpcpy(strchr(real, '\0'), "/"); /* the folder itself counts too */
        if (path_in_folder(real))
            server_ask("touch", found.st_ino, false, real, SCRATCH_BYTES);
    }
    errno = before;
}
