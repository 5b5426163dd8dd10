#include "lib/base/rundir/heard.h"

#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"

#define HEARD_FILE "%s/state/run-status"
#define HEARD_BYTES_MAX 65536

void heard_write(const char *dir, const struct heard *h)
{
    char path[PATH_MAX + 32], made[PATH_MAX + 32];
    snprintf(path, sizeof path, HEARD_FILE, dir);
    snprintf(made, sizeof made, HEARD_FILE ".new", dir);
    int fd = open(made, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    bool whole =
        fd >= 0 && dprintf(fd, "%lld %d\n%s", (long long)h->at_s, h->connected, h->json) > 0;
    /* On a full disk, the old file would look like a lost coordinator. */
    if (fd < 0 || close(fd) < 0 || !whole || rename(made, path) < 0)
        unlink(path);
}

bool heard_parse(const char *text, struct heard *out)
{
    char *end = NULL;
    int64_t at_s = strtoll(text, &end, 10);
    bool connected = strtol(end, &end, 10) == 1;
    *out = (struct heard){0};
    if (at_s > 0 && *end == '\n')
        *out = (struct heard){.at_s = at_s, .connected = connected, .json = strdup(end + 1)};
    return out->json != NULL;
}

bool heard_read(const char *dir, struct heard *out)
{
    char path[PATH_MAX + 32];
    struct stat st = {0};
    void *text = NULL;
    size_t size = 0;
    *out = (struct heard){0};
    snprintf(path, sizeof path, HEARD_FILE, dir);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return false;
    int rc = fs_read_stream(fd, path, HEARD_BYTES_MAX, &text, &size, &(struct err)ERR_INIT);
    (void)fstat(fd, &st);
    close(fd);
    if (rc < 0)
        return false;
    if (heard_parse(text, out))
        out->file_s = st.st_mtime;
    free(text);
    return out->json != NULL;
}

void heard_remove(const char *dir)
{
    char path[PATH_MAX + 32];
    snprintf(path, sizeof path, HEARD_FILE, dir);
    unlink(path);
}
