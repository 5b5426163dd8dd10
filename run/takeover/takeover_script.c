/* A new hub needs the script for each machine that joins, for a resume and for the export. The
 * folder of the site that took over may be gone by then. */
#include <dirent.h>
#include <errno.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/jobs.h"
#include "run/takeover/takeover.h"

#define DEPTH_MAX 16

/* Returns what follows the folder in a path below it, or NULL. */
static const char *below(const char *path, const char *folder)
{
    const size_t n = strlen(folder);
    return strncmp(path, folder, n) == 0 && path[n] == '/' ? path + n + 1 : NULL;
}

static int path_in(char out[PATH_MAX], const char *folder, const char *name, struct err *err)
{
    if (snprintf(out, PATH_MAX, "%s/%s", folder, name) >= PATH_MAX)
        return err_set(err, ERR_USAGE, "the path %s/%s is too long", folder, name);
    return 0;
}

static int copy_file(const char *from, const char *to, mode_t mode, struct err *err)
{
    void *bytes = NULL;
    size_t size = 0;
    TRY(fs_read_file(&fs_real, from, WORKER_PACK_BYTES, &bytes, &size, err));
    int rc = fs_publish_secret(&fs_real, to, bytes, size, err);
    free(bytes);
    if (rc == 0 && mode & S_IXUSR && chmod(to, S_IRWXU) < 0)
        return err_errno(err, errno, "cannot make %s executable", to);
    return rc;
}

static int link_to(const char *from, const char *to, struct err *err)
{
    char real[PATH_MAX];
    if (realpath(from, real) && symlink(real, to) < 0)
        return err_errno(err, errno, "cannot create %s", to);
    return 0;
}

/* Copies a tree, also what the user has put beside the script. Large files are data, and get only a
 * link. */
static int copy_tree(const char *from, const char *to, unsigned depth, struct err *err)
{
    char old[PATH_MAX], made[PATH_MAX];
    struct stat st;
    if (lstat(from, &st) < 0)
        return errno == ENOENT ? 0 : err_errno(err, errno, "cannot read %s", from);
    unlink(to); /* of a start that was killed */
    if (S_ISREG(st.st_mode) && st.st_size <= (off_t)WORKER_PACK_BYTES && access(from, R_OK) == 0)
        return copy_file(from, to, st.st_mode, err);
    DIR *d = S_ISDIR(st.st_mode) && depth < DEPTH_MAX ? opendir(from) : NULL;
    if (!d)
        return link_to(from, to, err);
    int rc = fs_mkdirs(&fs_real, to, err);
    for (struct dirent *e; rc == 0 && (e = readdir(d));) {
        if (strcmp(e->d_name, ".") == 0 || strcmp(e->d_name, "..") == 0 ||
            strcmp(e->d_name, "__pycache__") == 0)
            continue;
        rc = path_in(old, from, e->d_name, err);
        rc = rc < 0 ? rc : path_in(made, to, e->d_name, err);
        rc = rc < 0 ? rc : copy_tree(old, made, depth + 1, err);
    }
    closedir(d);
    return rc;
}

int takeover_copy_script(struct job *hub, const char *site_dir, const char *run_dir,
                         struct err *err)
{
    char run[PATH_MAX], from[PATH_MAX], to[PATH_MAX], program[PATH_MAX];
    struct job_worker *worker = &hub->spec.worker;
    if (!realpath(run_dir, run))
        return err_errno(err, errno, "cannot resolve %s", run_dir);
    TRY(configuration_check_modules(site_dir, worker->folder, err));
    TRY(path_in(from, site_dir, "script", err));
    const char *name = worker->program ? below(worker->program, from) : NULL;
    if (!name || below(run, site_dir) || strcmp(run, site_dir) == 0)
        return 0;
    TRY(path_in(to, run, "script", err));
    TRY(path_in(program, to, name, err));
    TRY(copy_tree(from, to, 0, err));
    worker->program = arena_strdup(&hub->arena, program);
    CHECK(worker->program != NULL);
    return 0;
}
