/* Both files are lists of 64-bit numbers, the newest first. */
#include "lib/base/rundir/visit.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

#define OWN_FILE "%s/state/visit"
#define LIST_DIR "%s/state/visits"
#define LIST_FILE LIST_DIR "/%.80s"
enum { VISITS_MAX = 1024, PATH_BYTES = PATH_MAX + 100 };

struct visits {
    uint64_t number[VISITS_MAX];
    size_t count;
};

static int read_list(const char *path, struct visits *out, struct err *err)
{
    void *bytes = NULL;
    size_t size = 0;
    struct err why = ERR_INIT;
    out->count = 0;
    if (fs_read_file(&fs_real, path, sizeof out->number, &bytes, &size, &why) < 0)
        return why.code == ERR_NOT_FOUND ? 0 : err_set(err, why.code, "%s", why.text);
    memcpy(out->number, bytes, size);
    out->count = size / sizeof *out->number;
    free(bytes);
    return 0;
}

int visit_begin(const char *dir, bool in_slurm, struct err *err)
{
    char path[PATH_BYTES];
    uint64_t visit = 0;
    random_bytes(&visit, sizeof visit);
    visit = visit << 1 | (in_slurm ? VISIT_IN_SLURM : 0);
    snprintf(path, sizeof path, OWN_FILE, dir);
    return fs_publish_secret(&fs_real, path, &visit, sizeof visit, err);
}

uint64_t visit_read(const char *dir)
{
    char path[PATH_BYTES];
    struct visits own;
    snprintf(path, sizeof path, OWN_FILE, dir);
    return read_list(path, &own, &(struct err)ERR_INIT) == 0 && own.count ? own.number[0] : 0;
}

int visit_find(const char *run_dir, const char *key, uint64_t visit, enum visit_age *out,
               struct err *err)
{
    char path[PATH_BYTES];
    struct visits list;
    snprintf(path, sizeof path, LIST_FILE, run_dir, key);
    *out = VISIT_UNKNOWN;
    TRY(read_list(path, &list, err));
    for (size_t i = 0; i < list.count; i++)
        if (list.number[i] == visit)
            *out = i ? VISIT_OLDER : VISIT_NEWEST;
    return 0;
}

int visit_newest(const char *run_dir, const char *key, uint64_t *out, struct err *err)
{
    char path[PATH_BYTES];
    struct visits list;
    snprintf(path, sizeof path, LIST_FILE, run_dir, key);
    TRY(read_list(path, &list, err));
    *out = list.count ? list.number[0] : 0;
    return 0;
}

int visit_add(const char *run_dir, const char *key, uint64_t visit, struct err *err)
{
    char path[PATH_BYTES];
    struct visits list;
    snprintf(path, sizeof path, LIST_DIR, run_dir);
    TRY(fs_mkdirs(&fs_real, path, err));
    snprintf(path, sizeof path, LIST_FILE, run_dir, key);
    TRY(read_list(path, &list, err));
    const size_t kept_bytes = MIN(list.count, (size_t)VISITS_MAX - 2) * sizeof visit;
    memmove(list.number + 1, list.number, kept_bytes);
    list.number[0] = visit;
    return fs_publish_secret(&fs_real, path, list.number, kept_bytes + sizeof visit, err);
}
