/* Gives each site of an unchanged program a scratch of its own. An overlay lives in the namespace
 * of its maker, so each scratch has a process, whose namespace the site's ranks enter. */
#include <errno.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "cli/rehearsal/rehearse.h"
#include "jobs/jobs.h"
#include "jobs/launch/launch.h"

/* Finds the real path of checkpoint.folder, whose last parts need not exist. */
static int find_saves(const struct job_spec *spec, char out[PATH_MAX], struct err *err)
{
    char whole[2 * PATH_MAX], next[3 * PATH_MAX], *rest = whole;
    const char *folder = spec->checkpoint_folder;
    struct stat st;
    snprintf(whole, sizeof whole, "%s/%s", *folder == '/' ? "" : spec->worker.folder, folder);
    snprintf(out, PATH_MAX, "/");
    for (const char *part; (part = strsep(&rest, "/"));) {
        snprintf(next, sizeof next, "%s/%s", out[1] ? out : "", part);
        if (!*part || strcmp(part, ".") == 0 || realpath(next, out))
            continue;
        if (errno != ENOENT || lstat(next, &st) == 0 || strcmp(part, "..") == 0 ||
            strlen(next) >= PATH_MAX)
            return err_set(err, ERR_USAGE, "checkpoint.folder leads nowhere at %.300s", next);
        memcpy(out, next, strlen(next) + 1);
    }
    return 0;
}

static void append_path(const char *real, void *list)
{
    json_array_append_new(list, json_string(real));
}

static json_t *describe(const struct scratch *s, const struct job *job, const char *saves)
{
    json_t *folders = json_array(), *named = json_array();
    scratch_each_named(&job->spec.worker, append_path, named);
    for (unsigned i = 0; i < s->kept.count; i++)
        append_path(s->kept.path[i], folders);
    return json_pack("{sisssossso}", "pid", getpid(), "copy", s->overlaid ? "" : s->place,
                     "folders", folders, "saves", saves, "named", named);
}

/* Holds a scratch open in a child until `link` closes. Its signals stay blocked, so it removes the
 * scratch however the command ends. */
static void hold(const struct job *job, const char *saves, int link)
{
    struct scratch s;
    struct err err = ERR_INIT;
    char byte;
    int rc = scratch_open_with_saves(&s, job, saves, &err);
    json_t *answer = rc < 0 ? json_pack("{ss}", "error", err.text) : describe(&s, job, saves);
    json_dumpfd(answer, link, 0);
    shutdown(link, SHUT_WR);
    while (read(link, &byte, 1) > 0)
        continue;
    scratch_close(&s);
    _exit(0);
}

int folder_view_open(struct folder_view *v, const struct job *job, json_t *described,
                     struct err *err)
{
    char saves[PATH_MAX] = "";
    int ends[2];
    *v = (struct folder_view){.link = -1};
    if (job->spec.checkpoint_folder)
        TRY(find_saves(&job->spec, saves, err));
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) < 0)
        return err_errno(err, errno, "cannot create a socket");
    *v = (struct folder_view){process_fork(), ends[0]};
    if (v->holder == 0) {
        close(ends[0]);
        hold(job, saves, ends[1]);
    }
    close(ends[1]);
    json_t *answer = json_loadfd(v->link, 0, NULL);
    int rc = json_object_get(answer, "pid")
                 ? json_array_append(described, answer)
                 : err_set(err, ERR_USAGE, "%s",
                           text_or(answer, "error", "cannot protect the program's folders"));
    json_decref(answer);
    return rc;
}

void folder_view_close(const struct folder_view *v)
{
    struct process_end end;
    if (v->link >= 0)
        close(v->link);
    if (v->holder > 0)
        process_wait(v->holder, &end);
}
