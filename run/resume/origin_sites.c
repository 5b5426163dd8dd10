/* `--from` for a new run with a hub. A hub holds no copies, so the checkpoint lies at a site, and
 * the request travels with the run's version (viaduct/torchrun/folder/start/asked_back.py). */
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/versions.h"
#include "jobs/jobs.h"
#include "lib/report/report.h"
#include "run/resume/origin.h"
#include "lib/store/store.h"

#define REQUEST_FILE "state/from-request"

static const char *path_of(const char *run_dir, const char *name, char out[PATH_MAX + 32])
{
    (void)snprintf(out, PATH_MAX + 32, "%s/%s", run_dir, name);
    return out;
}

bool origin_is_at_sites(const struct origin *o, const struct job_spec *spec, bool resume)
{
    return o->given && !resume && spec->mode == MODE_TORCHRUN && job_has_hub(spec) &&
           !store_is_address(o->given);
}

int origin_leave_to_sites(const struct origin *o, const char *run_dir, struct err *err)
{
    char path[PATH_MAX + 32], *text = NULL;
    TRY(fs_mkdirs(&fs_real, path_of(run_dir, "state", path), err));
    CHECK(asprintf(&text, "new %s", o->given) >= 0);
    const int rc =
        fs_publish_file(&fs_real, path_of(run_dir, REQUEST_FILE, path), text, strlen(text), err);
    free(text);
    if (rc == 0)
        (void)fprintf(stderr,
                      "viaduct run: a new run from %s, which the sites look for on their own "
                      "disks when they have joined\n",
                      o->given);
    return rc;
}

bool origin_was_left_to_sites(const char *run_dir)
{
    char path[PATH_MAX + 32];
    return access(path_of(run_dir, REQUEST_FILE, path), F_OK) == 0;
}

int origin_ask_sites(const char *run_dir, struct err *err)
{
    char path[PATH_MAX + 32];
    void *text = NULL;
    size_t size = 0;
    struct metric newest;
    if (!origin_was_left_to_sites(run_dir))
        return 0;
    if (!versions_read(run_dir).now.current && !metrics_newest(run_dir, &newest))
        return err_set(err, ERR_USAGE,
                       "--from cannot reach the sites, because Viaduct can take no snapshot of "
                       "the program. Move other files out of the program's folder, and resume");
    if (access(path_of(run_dir, VERSION_BACK_FILE, path), F_OK) == 0)
        return 0; /* it is asked already, or the run goes back */
    TRY(fs_read_file(&fs_real, path_of(run_dir, REQUEST_FILE, path), 1 << 20, &text, &size, err));
    const int rc = version_write_part(run_dir, PART_BACK, text, size, err);
    free(text);
    return rc;
}
