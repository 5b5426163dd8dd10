#include "lib/base/breaker.h"

#include <fcntl.h>
#include <stdio.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define FAILURES_MAX 2 /* a single failure may be a dead host */
#define FORGET_S 3600

void breaker_path(const char *run_path, const char *kind, const char *site,
                  char out[BREAKER_PATH_BYTES])
{
    snprintf(out, BREAKER_PATH_BYTES, "%s/state/%s-failures-%s", run_path, kind, site);
}

bool breaker_allows(const char *path, unsigned *failures)
{
    struct stat file;
    *failures = 0;
    /* On NFS, stat alone may report an old size. */
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return true;
    if (fstat(fd, &file) == 0 && time(NULL) - file.st_mtime < FORGET_S)
        *failures = (unsigned)file.st_size;
    close(fd);
    return *failures < FAILURES_MAX;
}

bool breaker_record(const char *path, unsigned failures)
{
    int fd = open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    if (fd < 0)
        return false;
    bool written = pwrite(fd, "\n", 1, failures) == 1;
    return close(fd) == 0 && written;
}

bool breaker_trip(const char *path)
{
    return breaker_record(path, FAILURES_MAX - 1);
}
