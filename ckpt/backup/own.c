/* Which stored copies this directory may delete. A disk image has the run's ID and its branch, but
 * it has no note of what the original has uploaded since. Each note is an empty file. */
#include <fcntl.h>
#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "ckpt/backup/private.h"
#include "lib/base/base.h"

#define NOTES_DIR "%s/state/stored"
enum { PATH_BYTES = PATH_MAX + 64 };

/* Returns the path of a copy's note. copy NULL: the note that this directory has taken over the
 * branch. A `rekey` keeps the name. */
static const char *note_of(const struct sync *s, const struct backup_copy *copy,
                           char out[PATH_BYTES])
{
    char name[STORE_ADDRESS_BYTES + 256];
    const struct backup_copy *c = copy ? copy : &(struct backup_copy){0};
    (void)snprintf(name, sizeof name, "%s %s %" PRIu64 " %s %" PRIu64 " %" PRIu64 " %" PRIu64,
                   s->root, s->run.job, s->run.branch, c->site, c->generation, c->sequence,
                   c->steps);
    const uint64_t seed = xxh64_of(c->id.manifest, sizeof c->id.manifest, 0);
    (void)snprintf(out, PATH_BYTES, NOTES_DIR "/%016" PRIx64, s->run_dir,
                   xxh64_of(name, strlen(name), seed));
    return out;
}

bool own_note(const struct sync *s, const struct backup_copy *copy)
{
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, NOTES_DIR, s->run_dir);
    (void)mkdir(path, S_IRWXU);
    const int fd = open(note_of(s, copy, path), O_WRONLY | O_CREAT | O_CLOEXEC, S_IRUSR | S_IWUSR);
    return fd >= 0 && close(fd) == 0;
}

void own_forget(const struct sync *s, const struct backup_copy *copy)
{
    char path[PATH_BYTES];
    unlink(note_of(s, copy, path));
}

void own_find_foreign(const struct sync *s, struct backup_catalog *c)
{
    char path[PATH_BYTES];
    const bool takes_over = access(note_of(s, NULL, path), F_OK) < 0;
    bool has_all = true;
    for (struct backup_copy *copy = c->copy; copy < c->copy + c->count; copy++) {
        if (takes_over)
            has_all &= own_note(s, copy);
        else
            copy->is_foreign = access(note_of(s, copy, path), F_OK) < 0;
    }
    if (takes_over && has_all)
        (void)own_note(s, NULL);
}
