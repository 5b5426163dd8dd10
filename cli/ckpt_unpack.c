#include "cli/ckpt_unpack.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/audit.h"
#include "lib/base/security/crypt.h"
#include "lib/base/text/size_text.h"
#include "ckpt/ckpt.h"
#include "cli/ckpt_store.h"
#include "export/export.h"

#define MODULE "viaduct.torchrun.folder.unpacking"

struct unpacking {
    char source[PATH_MAX]; /* a copy, or the folder `ckpt` of a run */
    char newest[PATH_MAX];
    char folder[PATH_MAX]; /* checkpoint.folder as the spec has it, or "" */
};

static bool has(const char *dir, const char *name)
{
    char path[PATH_MAX + 32];
    (void)snprintf(path, sizeof path, "%s/%s", dir, name);
    return access(path, F_OK) == 0;
}

static int try_key(void *keys, const char *path, struct err *err)
{
    if (!crypt_is_name(path))
        return 0;
    TRY(crypt_file_opens(keys, path, err));
    return err->code = ERR_ABORTED; /* one file is enough */
}

static int check_key(const char *copy, struct err *err)
{
    struct crypt_keys keys;
    if (!crypt_folder_is_encrypted(copy))
        return 0;
    TRY(crypt_keys_find(copy, &keys, err));
    const int rc = crypt_folder_walk(copy, try_key, &keys, err);
    return rc == ERR_ABORTED ? 0 : rc;
}

static void find_folder(struct unpacking *u)
{
    char path[PATH_MAX + 32];
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    (void)snprintf(path, sizeof path, "%s/../../../spec.yaml", u->newest);
    if (job_load(job, path, NULL, 0, false, &(struct err)ERR_INIT) == 0 &&
        job->spec.checkpoint_folder)
        (void)snprintf(u->folder, sizeof u->folder, "%s", job->spec.checkpoint_folder);
    job_fini(job);
    free(job);
}

static int find_source(const char *given, struct unpacking *u, struct err *err)
{
    struct ckpt_manifest m;
    struct ckpt_found found;
    const bool is_run = !has(given, CKPT_MANIFEST_NAME) && has(given, "ckpt");
    (void)snprintf(u->source, sizeof u->source, "%s%s", given, is_run ? "/ckpt" : "");
    if (store_is_address(given))
        TRY(cli_store_fetch(given, u->source, err));
    TRY(is_run ? ckpt_newest_present(&fs_real, u->source, &found, &m, NULL, NULL, NULL, err)
               : ckpt_open(&fs_real, u->source, &m, err));
    const bool is_folder = ckpt_is_folder(&m);
    ckpt_manifest_fini(&m);
    (void)snprintf(u->newest, sizeof u->newest, "%s", is_run ? found.dir : u->source);
    if (!is_folder)
        return err_set(err, ERR_USAGE,
                       "%s is not from `parallel: torchrun`; use `viaduct ckpt convert`", given);
    find_folder(u);
    return check_key(u->newest, err);
}

/* line: "STEP FILES BYTES COPY" */
static void tell(const struct args *a, const char *line)
{
    char *at = NULL, quoted[2][2 * PATH_MAX];
    const char *target = a->positional[2];
    const unsigned long long step = strtoull(line, &at, 10), files = strtoull(at, &at, 10),
                             bytes = strtoull(at, &at, 10);
    const char *copy = at + (*at == ' ');
    audit_note_export(copy, target, true);
    json_quote(quoted[0], sizeof quoted[0], cli_store_origin(copy));
    json_quote(quoted[1], sizeof quoted[1], target);
    if (args_value(a, "--json"))
        printf("{\"bytes\":%llu,\"checkpoint\":%s,\"dir\":%s,\"files\":%llu,\"step\":%llu}\n",
               bytes, quoted[0], quoted[1], files, step);
    else
        printf("%s: %llu file%s up to step %llu, %s, from %s\n", target, files,
               files == 1 ? "" : "s", step, SIZE_TEXT(bytes), cli_store_origin(copy));
}

int cli_ckpt_unpack(const struct args *a, struct err *err)
{
    static const struct {
        const char *word;
        int code;
    } failures[] = {{"missing ", ERR_NOT_FOUND}, {"damaged ", ERR_CORRUPT}, {"failed ", ERR_IO}};
    char line[PATH_MAX + 100];
    struct unpacking u = {0};
    struct stat st;
    const char *save = args_value(a, "--save");
    if (a->positional_count != 3)
        return args_usage(a, err);
    if (lstat(a->positional[2], &st) == 0)
        return err_set(err, ERR_CONFLICT, "%s exists; name a new folder", a->positional[2]);
    TRY(find_source(a->positional[1], &u, err));
    TRY(registry_python(
        MODULE, (const char *[]){a->positional[2], save ? save : "", u.folder, u.source, NULL},
        line, sizeof line, err));
    for (unsigned i = 0; i < ARRAY_LEN(failures); i++)
        if (strncmp(line, failures[i].word, strlen(failures[i].word)) == 0)
            return err_set(err, failures[i].code, "%s", line + strlen(failures[i].word));
    if (strncmp(line, "done ", 5) != 0)
        return err_set(err, ERR_FAILED, "%s printed: %s", MODULE, line);
    tell(a, line + 5);
    return 0;
}
