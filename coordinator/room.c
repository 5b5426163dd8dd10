#include "coordinator/room.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <unistd.h>

#define ROOM_BYTES 65536

static void room_path(const struct shell *s, char out[700])
{
    (void)snprintf(out, 700, "%s/state/room", s->run.path);
}

void room_give_up(const struct shell *s)
{
    char path[700];
    room_path(s, path);
    if (s->run.path[0] && !s->superseded)
        unlink(path);
}

/* Reserves disk space for the last words, and only those are lost without it. The file is opened
 * for reading, too: where there is no fallocate, glibc reads what is there. */
void room_keep(struct shell *s)
{
    char path[700];
    room_path(s, path);
    int fd = open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0600),
        why = fd < 0 ? errno : fs_reserve(fd, ROOM_BYTES);
    if (fd >= 0)
        close(fd);
    if (why)
        log_warn(&s->log,
                 "cannot reserve space for %s (%s); if the disk becomes full, the final report may "
                 "be lost",
                 path, strerror(why));
}
