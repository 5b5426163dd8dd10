/* The mode of a registry's folder decides who may read and change its files. So the umask of one
 * member does not lock out a group or a server, and a private folder has only private files. */
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "export/registry/registry_folder.h"

#define READ_AND_SEARCH ((mode_t)(S_IRGRP | S_IXGRP | S_IROTH | S_IXOTH))
#define SEARCH ((mode_t)(S_IXGRP | S_IXOTH))

static mode_t fitted(mode_t rights, const struct stat *st)
{
    return S_ISDIR(st->st_mode) ? rights : rights & ~(SEARCH | S_ISGID);
}

void registry_inherit(const char *root, const char *path)
{
    struct stat top;
    struct stat st;
    if (stat(root, &top) < 0 || stat(path, &st) < 0 || st.st_uid != geteuid())
        return;
    const bool is_sample = strstr(path + strlen(root), "/" VERSION_EVALUATION) != NULL;
    mode_t more = is_sample ? 0 : top.st_mode & READ_AND_SEARCH;
    if (top.st_mode & S_IWGRP)
        more |= S_IRWXG | (top.st_mode & S_ISGID);
    const mode_t of_all = (more & S_IRWXO) << 3U;
    if (more & S_IRWXG & ~of_all && chown(path, (uid_t)-1, top.st_gid) < 0)
        more = (more & S_IRWXO) | of_all; /* the file has another group than the folder */
    if (fitted(more, &st) & ~st.st_mode)
        (void)chmod(path, (st.st_mode & ALLPERMS) | fitted(more, &st));
}

bool registry_is_open(const char *root, const char *path)
{
    struct stat top;
    struct stat st;
    return stat(root, &top) == 0 && stat(path, &st) == 0 &&
           !(fitted(top.st_mode & (S_IROTH | S_IXOTH), &st) & ~st.st_mode);
}

int registry_mkdirs(const char *root, const char *dir, struct err *err)
{
    char part[PATH_MAX];
    for (size_t n = strlen(root) + 1; n <= strlen(dir); n++) {
        if (dir[n] && dir[n] != '/')
            continue;
        (void)snprintf(part, sizeof part, "%.*s", (int)n, dir);
        TRY(fs_mkdirs(&fs_real, part, err));
        registry_inherit(root, part);
    }
    return 0;
}
