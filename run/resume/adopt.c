/* A run of which only checkpoints are left: their manifests stand in for what is lost. */
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "ckpt/ckpt.h"
#include "run/rundirs.h"

#define CHECKPOINTS_LOOKED_AT 4096

static bool has_file(const char *dir, const char *name)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/%s", dir, name);
    return access(path, F_OK) == 0;
}

/* Returns the run's checkpoints, the newest first; the caller frees them. */
static struct ckpt_found *list(const char *dir, uint32_t *count)
{
    char path[PATH_MAX + 64];
    struct err none = ERR_INIT;
    struct ckpt_found *found = calloc(CHECKPOINTS_LOOKED_AT, sizeof *found);
    CHECK(found != NULL);
    *count = 0;
    snprintf(path, sizeof path, "%s/ckpt", dir);
    (void)ckpt_list(path, found, CHECKPOINTS_LOOKED_AT, count, &none); /* those that can be found */
    return found;
}

bool rundirs_has_checkpoint(const char *dir)
{
    uint32_t count = 0;
    bool any = false;
    struct ckpt_found *found = list(dir, &count);
    for (uint32_t i = 0; i < count; i++)
        any = any || found[i].published;
    free(found);
    return any;
}

bool rundirs_lost_records(const char *dir)
{
    return !has_file(dir, "state/job") || !has_file(dir, "spec.yaml") ||
           !has_file(dir, "log/decisions.db");
}

bool rundirs_has_joined(const char *dir)
{
    return !has_file(dir, "log/decisions.db") && has_file(dir, "state/tls/ca.pem") &&
           !has_file(dir, "state/tls/ca.key");
}

int rundirs_check_not_joined(const char *dir, struct err *err)
{
    if (!rundirs_has_joined(dir))
        return 0;
    return err_set(err, ERR_CONFLICT,
                   "%s belongs to a machine that joined a run. To resume from its checkpoints, "
                   "copy %s/ckpt into a new directory, and name that one with --dir. If this "
                   "machine still has the run's own directory, rename that first",
                   dir, dir);
}

int rundirs_newest_manifest(const char *dir, struct ckpt_manifest *out, struct err *err)
{
    uint32_t count = 0, newest = 0;
    struct ckpt_found *found = list(dir, &count);
    struct err damage = ERR_INIT;
    bool have = false;
    int rc = 0;
    for (uint32_t i = 0; i < count && rc == 0; i++) {
        struct ckpt_manifest other;
        if (!found[i].published ||
            ckpt_open(&fs_real, found[i].dir, have ? &other : out, &damage) < 0)
            continue;
        if (!have) {
            have = true;
            newest = i;
            continue;
        }
        if (strcmp(other.meta.job_id, out->meta.job_id) != 0)
            rc = err_set(err, ERR_CONFLICT,
                         "%.300s and %.300s are checkpoints of different runs (jobs %s and %s); "
                         "keep only those of the run that you want to resume",
                         found[newest].dir, found[i].dir, out->meta.job_id, other.meta.job_id);
        ckpt_manifest_fini(&other);
    }
    free(found);
    if (have && rc < 0)
        ckpt_manifest_fini(out);
    if (have)
        return rc;
    return err_set(err, ERR_NOT_FOUND,
                   "no checkpoint in %s/ckpt can be read%s%.400s. Restore a copy of that folder, "
                   "or start a new run in another --dir",
                   dir, damage.code ? ": " : "", damage.text);
}
