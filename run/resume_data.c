/* What a resume finds out about the data: of built-in models before it changes the run, and of
 * other programs when their ranks join. A refusal leaves the run as it was. */
#include <dirent.h>
#include <errno.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "base/security/audit.h"
#include "base/base.h"
#include "base/security/secrets.h"
#include "data/data.h"
#include "report/report.h"
#include "run/rundirs.h"

#define KEPT "state/before-resume"
#define KEPT_BYTES_MAX ((size_t)64 << 20)

/* False: this host cannot read it. The workers say why, if they cannot either. */
static bool hash_of(const struct job_dataset *files, char out[SHA256_HEX])
{
    struct dataset data;
    struct err none = ERR_INIT;
    if (dataset_open_idx(&data, files->images, files->labels, 0, 0, 0, 0, &none) < 0)
        return false;
    hex_of(data.sha256, SHA256_BYTES, out);
    dataset_close(&data);
    return true;
}

static bool same_files(const struct job_dataset *a, const struct job_dataset *b)
{
    return strcmp(a->images, b->images) == 0 && strcmp(a->labels, b->labels) == 0;
}

int resume_check_data(const char *dir, const struct job_spec *old, const struct job_spec *now,
                      struct err *err)
{
    char was[SHA256_HEX], is[SHA256_HEX], last[PATH_MAX];
    struct job_worker script;
    if (job_worker_of(now, &script))
        return 0;
    report_text(dir, "checkpoint.path", last, sizeof last);
    report_text(dir, "lineage.data_sha256", was, sizeof was);
    if (*last && *was && hash_of(&now->train, is) && strcmp(was, is) != 0)
        return err_set(err, ERR_USAGE,
                       "%.200s and its labels are different training data (sha256 %.12s) than the "
                       "run had (sha256 %.12s); resume with the files that the run had, under any "
                       "path, or start a new run in another --dir",
                       now->train.images, is, was);
    if (old->has_eval && now->has_eval && same_files(&old->eval, &now->eval) &&
        hash_of(&now->eval, is) && rundir_eval_data(dir, is, now->eval.images, false, err) < 0)
        return err->code = err->code == ERR_JOB ? ERR_USAGE : err->code;
    return 0;
}

void resume_forget_facts(const char *dir)
{
    char path[PATH_MAX + NAME_MAX + 64];
    snprintf(path, sizeof path, "%s/state", dir);
    DIR *d = opendir(path);
    if (!d)
        return;
    for (const struct dirent *e = readdir(d); e; e = readdir(d)) {
        snprintf(path, sizeof path, "%s/state/%s", dir, e->d_name);
        if (strncmp(e->d_name, "same-", strlen("same-")) == 0)
            unlink(path);
    }
    closedir(d);
}

/* What says how the run ended, with which spec, and with which data. */
static const char *const kept_files[] = {
    "spec.yaml",        "report.json",      "report.html",      "plan.json",
    SECRETS_FILE,       "state/same-data0", "state/same-data1", "state/same-data2",
    "state/same-data3", "state/same-data4", "state/same-data5", "state/same-data6",
    "state/same-data7", "state/same-data8", "state/same-data9", "state/same-versions",
    AUDIT_SPEC_FILE};

static void paths_of(const char *dir, unsigned i, char own[PATH_MAX + 64], char kept[PATH_MAX + 64])
{
    const char *slash = strrchr(kept_files[i], '/');
    snprintf(own, PATH_MAX + 64, "%s/%s", dir, kept_files[i]);
    snprintf(kept, PATH_MAX + 64, "%s/" KEPT "/%s", dir, slash ? slash + 1 : kept_files[i]);
}

void resume_keep_end(const char *dir)
{
    char own[PATH_MAX + 64], kept[PATH_MAX + 64], status[32];
    report_text(dir, "status", status, sizeof status);
    bool ended = strcmp(status, "completed") == 0 || strcmp(status, "stopped") == 0;
    snprintf(kept, sizeof kept, "%s/" KEPT, dir);
    ended = ended && (mkdir(kept, S_IRWXU) == 0 || errno == EEXIST);
    for (unsigned i = 0; i < ARRAY_LEN(kept_files); i++) {
        struct err none = ERR_INIT;
        void *bytes = NULL;
        size_t size = 0;
        paths_of(dir, i, own, kept);
        unlink(kept);
        /* Without the copy, a refused resume shows as a failed run. That is all. */
        if (ended && fs_read_file(&fs_real, own, KEPT_BYTES_MAX, &bytes, &size, &none) == 0)
            (void)(strchr(kept_files[i], '/') ? fs_publish_secret : fs_publish_file)(
                &fs_real, kept, bytes, size, &none);
        free(bytes);
    }
}

bool resume_settle_end(const char *dir, bool refused)
{
    char own[PATH_MAX + 64], kept[PATH_MAX + 64], folder[PATH_MAX + 64], was[PATH_MAX],
        is[PATH_MAX];
    bool restored = false;
    snprintf(folder, sizeof folder, "%s/" KEPT, dir);
    report_text(folder, "checkpoint.path", was, sizeof was);
    report_text(dir, "checkpoint.path", is, sizeof is);
    /* A run that has saved other steps since is not what it was. The site's name may differ. */
    refused = refused && strrchr(was, '/') && strrchr(is, '/') &&
              strcmp(strrchr(was, '/'), strrchr(is, '/')) == 0;
    for (unsigned i = 0; i < ARRAY_LEN(kept_files); i++) {
        paths_of(dir, i, own, kept);
        if (refused && rename(kept, own) == 0)
            restored = true;
        unlink(kept);
    }
    rmdir(folder);
    return restored;
}
