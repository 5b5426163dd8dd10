/* What a resume finds out about the data: of built-in models before it changes the run, and of
 * other programs when their ranks join. A refusal leaves the run as it was. */
#include <dirent.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "worker/data/data.h"
#include "lib/report/report.h"
#include "run/rundirs.h"

/* Hashes the data set. False: this host cannot read it. The workers say why, if they fail too. */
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
