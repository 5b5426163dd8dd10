#include "run/live/export_progress.h"

#include <dirent.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"

#define TAIL_BYTES 16384
#define MARK "viaduct export: " /* of python/viaduct/compress/progress.py */

static bool last_line(int fd, time_t since, char *out, size_t size)
{
    char tail[TAIL_BYTES + 1], *found = NULL;
    struct stat file;
    if (fstat(fd, &file) < 0 || file.st_mtime < since)
        return false;
    ssize_t got = pread(fd, tail, TAIL_BYTES, MAX(file.st_size - TAIL_BYTES, (off_t)0));
    tail[MAX(got, (ssize_t)0)] = '\0';
    for (char *at = tail, *end; (at = strstr(at, MARK)) && (end = strchr(at, '\n')); at = end + 1) {
        *end = '\0';
        found = at + strlen(MARK);
    }
    return found && snprintf(out, size, "exporting  %s", text_plain(found)) > 0;
}

bool export_progress(const char *run_dir, time_t since, char *out, size_t size)
{
    char path[PATH_MAX];
    bool found = false;
    snprintf(path, sizeof path, "%s/log", run_dir);
    DIR *logs = opendir(path);
    if (!logs)
        return false;
    for (struct dirent *e; !found && (e = readdir(logs));) {
        int fd = fnmatch("export-*.out", e->d_name, 0) == 0
                     ? openat(dirfd(logs), e->d_name, O_RDONLY | O_CLOEXEC)
                     : -1;
        if (fd >= 0) {
            found = last_line(fd, since, out, size);
            close(fd);
        }
    }
    closedir(logs);
    return found;
}
