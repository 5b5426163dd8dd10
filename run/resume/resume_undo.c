/* Only a script can find some reasons to refuse a resume, and by then the run has a new spec and
 * may have gone back. So each resume keeps what it replaces, and a refusal puts that back. Events,
 * logs and the audit log keep the attempt. */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/audit.h"
#include "lib/base/security/secrets.h"
#include "lib/base/text/shell.h"
#include "lib/base/files/trees.h"
#include "lib/base/rundir/versions.h"
#include "coordinator/coordinator.h"
#include "lib/report/report.h"
#include "run/resume/origin.h"
#include "run/rundirs.h"

#define KEPT "state/before-resume"
#define BOARD "tb"

/* What says how the run ended, with which spec, and with which data. */
static const char *const end_files[] = {
    "spec.yaml",           "report.json",      "report.html",      "plan.json",
    "export/result.json",  SECRETS_FILE,       "state/same-data0", "state/same-data1",
    "state/same-data2",    "state/same-data3", "state/same-data4", "state/same-data5",
    "state/same-data6",    "state/same-data7", "state/same-data8", "state/same-data9",
    "state/same-versions", AUDIT_SPEC_FILE,    "state/resume",     "state/same-script",
    "state/attempt",       VERSIONS_FILE,      VERSION_BACK_FILE,  NULL};
/* What going back cuts, or makes void. */
static const char *const history_files[] = {"log/decisions.db-shm", "log/decisions.db-wal",
                                            "log/decisions.db",     "metrics.jsonl",
                                            "state/went-back",      NULL};

static const char *path_of(char out[PATH_MAX], const char *folder, const char *name)
{
    CHECK(snprintf(out, PATH_MAX, "%s/%s", folder, name) < PATH_MAX);
    return out;
}

/* Copies a file with its mode and its time. A file that does not exist has no copy. */
static bool copy_file(const char *from, const char *to)
{
    char bytes[1 << 16];
    struct stat st;
    int in = open(from, O_RDONLY | O_CLOEXEC);
    if (in < 0)
        return errno == ENOENT;
    int out = fstat(in, &st) < 0
                  ? -1
                  : open(to, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, st.st_mode & 0777);
    bool done = out >= 0;
    for (ssize_t n; done && (n = read(in, bytes, sizeof bytes)) != 0;)
        done = n > 0 && write(out, bytes, (size_t)n) == n;
    if (out >= 0) {
        (void)futimens(out, (struct timespec[]){st.st_atim, st.st_mtim});
        done = done && fsync(out) == 0;
        close(out);
    }
    close(in);
    return done;
}

static bool put_back(const char *own, const char *kept)
{
    if (access(kept, F_OK) < 0)
        return errno == ENOENT && (unlink(own) == 0 || errno == ENOENT);
    return rename(kept, own) == 0 || copy_file(kept, own); /* log/ may be a mount */
}

typedef bool file_action(const char *own, const char *kept);

static bool for_files(const char *dir, const char *const *names, file_action *act)
{
    char own[PATH_MAX], folder[PATH_MAX], kept[PATH_MAX];
    bool done = true;
    path_of(folder, dir, KEPT);
    for (; *names; names++) {
        const char *slash = strrchr(*names, '/');
        done = act(path_of(own, dir, *names), path_of(kept, folder, slash ? slash + 1 : *names)) &&
               done;
    }
    return done;
}

static bool for_board_files(const char *dir, file_action *act)
{
    char name[PATH_MAX];
    struct dirent **list = NULL;
    bool done = true;
    int count = scandir(path_of(name, dir, BOARD), &list, NULL, NULL);
    for (int i = 0; i < count; i++) {
        const char *const names[] = {path_of(name, BOARD, list[i]->d_name), NULL};
        const char *suffix = strrchr(name, '.');
        if (suffix && strcmp(suffix, ".viaduct") == 0)
            done = for_files(dir, names, act) && done;
        free(list[i]);
    }
    free((void *)list);
    return done;
}

static bool for_all_files(const struct resume_undo *u, const char *dir, file_action *act)
{
    return (!u->goes_back || (for_files(dir, history_files, act) && for_board_files(dir, act))) &&
           for_files(dir, end_files, act);
}

static void drop_copies(const char *dir)
{
    char folder[PATH_MAX];
    tree_remove(path_of(folder, dir, KEPT));
}

void resume_keep(struct resume_undo *u, const char *dir, const struct ckpt_meta *from)
{
    char folder[PATH_MAX], status[32];
    rundirs_status(dir, status, sizeof status);
    *u = (struct resume_undo){
        .goes_back = from != NULL,
        .ended_well = strcmp(status, "completed") == 0 || strcmp(status, "stopped") == 0,
        .generation = from ? coordinator_generation(dir) : 0,
        .step = from ? from->trained_steps : report_checkpoint_step(dir)};
    struct stat events;
    if (stat(path_of(folder, dir, "events.jsonl"), &events) == 0)
        u->events_bytes = events.st_size;
    origin_next_aside(dir, u->aside);
    drop_copies(dir);
    /* Without the copies, a refused resume shows as a failed run, and nothing is lost. */
    u->is_kept = (from || (u->step && (u->ended_well || strcmp(status, "failed") == 0))) &&
                 mkdir(path_of(folder, dir, KEPT), S_IRWXU) == 0 &&
                 for_all_files(u, dir, copy_file);
}

static bool some_site_failed(const struct resume_undo *u, const char *dir)
{
    char line[PATH_MAX];
    bool found = false;
    FILE *events = fopen(path_of(line, dir, "events.jsonl"), "re");
    if (!events)
        return false;
    if (fseek(events, u->events_bytes, SEEK_SET) == 0)
        while (!found && fgets(line, sizeof line, events))
            found = strstr(line, "\"site failed\"") != NULL;
    (void)fclose(events);
    return found;
}

/* Whether the script has failed. A hub only sends such a site away, and waits for it until the user
 * stops the run. */
static bool script_failed(const struct resume_undo *u, const char *dir, const struct job_spec *spec,
                          int code)
{
    char error[TEXT_LIMIT], status[32];
    report_text(dir, "error", error, sizeof error);
    rundirs_status(dir, status, sizeof status);
    if (strcmp(status, "stopped") == 0)
        return job_has_hub(spec) && some_site_failed(u, dir);
    return code == err_exit_code(ERR_JOB) &&
           (spec->mode == MODE_TORCHRUN || strncmp(error, "worker ", strlen("worker ")) == 0);
}

bool resume_was_refused(const struct resume_undo *u, const char *dir, const struct job_spec *spec,
                        int code)
{
    struct metric newest;
    if (!u->is_kept || report_checkpoint_step(dir) != u->step)
        return false;
    if (code == err_exit_code(ERR_USAGE))
        return true;
    /* A wrong argument, say. */
    return spec->mode != MODE_LANES && (u->ended_well || u->goes_back) &&
           script_failed(u, dir, spec, code) &&
           !(metrics_newest(dir, &newest) && newest.step > u->step);
}

/* Uploads a new branch, because the stores have taken the earlier checkpoint for the newest. */
static void update_stores(const char *dir, const struct job_spec *spec)
{
    struct err why = ERR_INIT;
    uint64_t steps = 0;
    bool done = backup_begin_branch(dir, &why) == 0;
    for (uint32_t i = 0; i < spec->checkpoint_to_count; i++)
        done = backup_upload(dir, spec, spec->checkpoint_to[i], &steps, &why) == 0 && done;
    if (!done)
        fprintf(stderr,
                "viaduct run: warning: a store may offer the earlier step as the newest (%s); "
                "correct that with: viaduct ckpt upload %s\n",
                why.text, SHELL_WORD(dir));
}

static int undo(const struct resume_undo *u, const char *dir, const struct job_spec *spec,
                struct err *err)
{
    char folder[PATH_MAX];
    if (access(path_of(folder, dir, KEPT), F_OK) < 0) /* each file would count as new */
        return err_errno(err, errno, "cannot read %s/" KEPT, dir);
    if (u->goes_back)
        TRY(origin_put_back(dir, u->aside, u->generation, err));
    if (!for_all_files(u, dir, put_back))
        return err_errno(err, errno, "cannot move the files of %s/" KEPT " back", dir);
    origin_drop_aside(dir, u->aside);
    if (u->goes_back)
        update_stores(dir, spec);
    if (spec->mode == MODE_TORCHRUN && spec->checkpoint_folder)
        fprintf(stderr,
                "viaduct run: warning: the folder %s stays as this attempt has left it%s. A resume "
                "and the export take the run's newest copy. To get that copy's files: viaduct "
                "ckpt unpack RUN NEW_FOLDER\n",
                spec->checkpoint_folder, u->goes_back ? ", with the earlier step" : "");
    /* They may have taken the spec that was refused. */
    for (uint32_t i = 1; u->outdates_sites && i < spec->site_count; i++)
        if (!versions_has_mark(dir, MARK_FOLLOWS, spec->sites[i].name))
            TRY(enrol_outdate(dir, spec->sites[i].name, err));
    return 0;
}

bool resume_settle(struct resume_undo *u, const char *dir, const struct job_spec *spec,
                   bool refused)
{
    struct err why = ERR_INIT;
    bool undoes = u->is_kept && refused;
    u->is_kept = false;
    if (undoes && undo(u, dir, spec, &why) < 0) {
        fprintf(stderr, "viaduct run: warning: the refused resume has changed the run: %s\n",
                why.text);
        return false;
    }
    drop_copies(dir);
    return undoes;
}
