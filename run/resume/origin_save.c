/* `--resume --from` for a save of an unchanged program that has no checkpoint of its own. Python
 * makes that checkpoint in a hidden folder, where it stays until the resume is allowed. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "coordinator/coordinator.h"
#include "jobs/launch/launch.h"
#include "run/resume/origin.h"

#define DRAFT ".new-from"
#define MAKING_MS (24ULL * 3600 * 1000) /* it may have to read all saves of the folder */

static const char *first_permanent_site(const struct job_spec *spec)
{
    for (uint32_t i = 0; i < spec->site_count; i++)
        if (spec->sites[i].via != VIA_JOIN && spec->sites[i].ranks)
            return spec->sites[i].name;
    return spec->sites[0].name;
}

static int run_python(const struct origin *o, const char *run_dir, const struct job_spec *spec,
                      const char *draft, struct err *err)
{
    char folder[2 * PATH_MAX], variable[PATH_MAX + 16], real[PATH_MAX], generation[16], out[2000];
    const char *work = spec->worker.folder;
    struct worker_command c;
    struct err why = ERR_INIT;
    if (!realpath(run_dir, real))
        return err_errno(err, errno, "cannot find %s", run_dir);
    snprintf(folder, sizeof folder, "%s/%s",
             *spec->checkpoint_folder == '/' ? ""
             : work                          ? work
                                             : ".",
             spec->checkpoint_folder);
    snprintf(variable, sizeof variable, "VIADUCT_RUN=%s", real);
    snprintf(generation, sizeof generation, "%u", MAX(coordinator_generation(run_dir), 1U));
    TRY(worker_command(&(struct job_worker){.program = "viaduct.py"}, &c, err));
    char *settings = launch_settings(spec);
    const char *const argv[] = {"env",     variable, "PYTHONSAFEPATH=1",
                                c.program, "-m",     "viaduct.torchrun.folder.start.going_back",
                                folder,    o->given, generation,
                                settings,  draft,    NULL};
    int rc = command_run_with(argv, c.env, PROGRAM_ASKS, MAKING_MS, out, sizeof out, &why);
    free(settings);
    worker_command_free(&c);
    if (rc != ERR_FAILED)
        return rc < 0 ? err_set(err, rc, "--from %s: %s", o->given, why.text) : 0;
    for (size_t n = strlen(out); n && out[n - 1] == '\n';)
        out[--n] = '\0';
    const char *before_last = strrchr(out, '\n');
    return err_set(err, ERR_NOT_FOUND, "--from %s: %s", o->given,
                   before_last ? before_last + 1 : out);
}

int origin_make_of_save(struct origin *o, const char *run_dir, const struct job_spec *spec,
                        bool only_looks, struct err *err)
{
    char draft[PATH_MAX + 128];
    snprintf(draft, sizeof draft, "%s/ckpt/%s/" DRAFT, run_dir, first_permanent_site(spec));
    TRY(run_python(o, run_dir, spec, only_looks ? NULL : draft, err));
    o->is_draft = !only_looks;
    return only_looks ? 0 : origin_take(o, draft, err);
}

int origin_publish_draft(const struct origin *o, struct err *err)
{
    char path[PATH_MAX + 32];
    if (!o->is_draft)
        return 0;
    snprintf(path, sizeof path, "%.*s/step-%08llu", (int)(strrchr(o->dir, '/') - o->dir), o->dir,
             (unsigned long long)o->manifest.meta.step);
    if (rename(o->dir, path) < 0)
        return err_errno(err, errno, "cannot move %s to %s", o->dir, path);
    return fs_fsync_parent(&fs_real, path, err);
}
