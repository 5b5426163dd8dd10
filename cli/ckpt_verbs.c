/* `viaduct ckpt ls|show|verify|convert|merge`. */
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "lib/base/security/audit.h"
#include "lib/base/base.h"
#include "ckpt/ckpt.h"
#include "cli/ckpt_merge.h"
#include "cli/ckpt_store.h"
#include "cli/ckpt_unpack.h"
#include "cli/cli.h"
#include "cli/rehearsal/drill.h"
#include "export/export.h"
#include "lib/base/text/size_text.h"
#include "lib/report/report.h"

#define LIST_MAX 4096

static bool is_file(const char *dir, const char *name)
{
    char path[PATH_MAX];
    struct stat st;
    return snprintf(path, sizeof path, "%s/%s", dir, name) < (int)sizeof path &&
           stat(path, &st) == 0;
}

static int list_of(const char *run, struct ckpt_found **out, uint32_t *count, struct err *err)
{
    char root[PATH_MAX];
    snprintf(root, sizeof root, "%s%s", run, is_file(run, "ckpt") ? "/ckpt" : "");
    *out = calloc(LIST_MAX, sizeof **out);
    if (!*out)
        return err_set(err, ERR_NO_MEMORY, "no memory for the list");
    int rc = ckpt_list(root, *out, LIST_MAX, count, err);
    if (rc < 0)
        free(*out);
    return rc;
}

/* A folder's name has the version, which with local steps is less. */
static uint64_t steps_of(const struct ckpt_found *f)
{
    struct ckpt_manifest m;
    struct err none = ERR_INIT;
    if (!f->published || ckpt_open(&fs_real, f->dir, &m, &none) < 0)
        return f->step;
    uint64_t steps = m.meta.trained_steps;
    ckpt_manifest_fini(&m);
    return steps;
}

static bool has_nan(const struct ckpt_found *f)
{
    struct ckpt_manifest m;
    struct summary summary;
    if (!f->published || ckpt_open(&fs_real, f->dir, &m, &(struct err)ERR_INIT) < 0)
        return false;
    summary_read(m.meta.script_json, &summary);
    ckpt_manifest_fini(&m);
    return summary.has_nan;
}

static bool is_hub(const char *run)
{
    char file[PATH_MAX + 16];
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    snprintf(file, sizeof file, "%s/spec.yaml", run);
    bool hub = job_load(job, file, NULL, 0, false, &(struct err)ERR_INIT) == 0 &&
               job_has_hub(&job->spec) && !rundirs_has_joined(run);
    job_fini(job);
    free(job);
    return hub;
}

static void tell_of_hub(const char *run)
{
    fprintf(stderr,
            "viaduct ckpt: %s is a hub, which gets only the last checkpoint. The others are in "
            "each site's --dir, and in the stores of checkpoint.to\n",
            run);
    live_print_checkpoint(run, stderr);
}

static int ls(const char *run, bool json, struct err *err)
{
    struct ckpt_found *found;
    uint32_t count;
    if (remote_is_login(run))
        TRY(cli_check_authority(run, err));
    TRY(list_of(run, &found, &count, err));
    if (json)
        printf("[");
    else if (count)
        printf("%-16s %10s  %-10s %s\n", "SITE", "STEP", "STATE", "PATH");
    for (uint32_t i = 0; i < count; i++) {
        const struct ckpt_found *f = &found[i];
        char quoted[2200];
        json_quote(quoted, sizeof quoted, f->dir);
        if (json)
            printf("%s{\"site\":\"%s\",\"step\":%llu,\"generation\":%u,\"published\":%s%s%s,"
                   "\"path\":%s}",
                   i ? "," : "", f->site, (unsigned long long)steps_of(f), f->generation,
                   f->published ? "true" : "false", ckpt_is_kept(f->dir) ? ",\"kept\":true" : "",
                   has_nan(f) ? ",\"nan\":true" : "", quoted);
        else
            printf("%-16s %10llu  %-10s %s\n", f->site, (unsigned long long)steps_of(f),
                   !f->published          ? "unfinished"
                   : has_nan(f)           ? "NaN"
                   : ckpt_is_kept(f->dir) ? "kept"
                                          : "published",
                   f->dir);
    }
    if (json)
        printf("]\n");
    if (is_hub(run))
        tell_of_hub(run);
    else if (!count && !json)
        fprintf(stderr, "viaduct ckpt: %s has no checkpoint yet\n", run);
    free(found);
    return 0;
}

static void show_position(const char *dir, const struct ckpt_manifest *m)
{
    if (m->meta.script_json) {
        printf("%s\n  step %llu, %s", dir, (unsigned long long)m->meta.step,
               ckpt_is_folder(m) ? "a copy of checkpoint.folder" : "of a script with its own loop");
        return;
    }
    printf("%s\n"
           "  step %llu, epoch %u, next sample %llu of %llu, phase %s\n"
           "  optimizer %s",
           dir, (unsigned long long)m->meta.trained_steps, m->meta.pass + 1,
           (unsigned long long)m->meta.position, (unsigned long long)m->meta.samples_per_pass,
           m->meta.phase, m->meta.optimizer);
    for (uint32_t s = 0; s < m->meta.slot_count; s++)
        printf("%s%s", s ? ", " : " with ", m->meta.slot_name[s]);
}

static void show_text(const char *dir, const struct ckpt_manifest *m)
{
    const struct layout *l = &m->layout;
    show_position(dir, m);
    char sources[4096];
    text_shorten(sources, sizeof sources, m->meta.merged_json ? m->meta.merged_json : "");
    if (*sources)
        printf("\n  without training state; the average of %s", sources);
    printf("\n  %u tensors in %u blocks, %u parts\n", l->tensor_count, l->block_count,
           m->part_count);
    for (uint32_t t = 0; t < l->tensor_count + m->empty_count; t++) {
        bool stored = t < l->tensor_count;
        const struct tensor_desc *d = stored ? &l->tensors[t] : &m->empty[t - l->tensor_count];
        bool as_bytes = stored && m->meta.script_json && ckpt_own_item_bytes(d->type);
        printf("  %-9s %-32s [", d->kind == TENSOR_PARAMETER ? "parameter" : "state", d->name);
        for (uint32_t k = 0; k < d->dim_count - as_bytes; k++)
            printf("%s%llu", k ? ", " : "", (unsigned long long)d->dims[k]);
        printf("]");
        if (d->type != TENSOR_FP32)
            printf(" %s", tensor_type_name((enum tensor_type)d->type));
        if (d->alias)
            printf(", the same as %s", l->tensors[d->alias - 1].name);
        printf("\n");
    }
    for (uint32_t p = 0; p < m->part_count; p++) {
        char hex[SHA256_HEX];
        hex_of(m->part[p].sha256, SHA256_BYTES, hex);
        printf("  part %02u  %10llu bytes  sha256 %s\n", m->part[p].index,
               (unsigned long long)m->part[p].size_bytes, hex);
    }
    for (uint32_t f = 0; f < m->file_count; f++) {
        char hex[SHA256_HEX];
        hex_of(m->file[f].sha256, SHA256_BYTES, hex);
        printf("  file     %10llu bytes  sha256 %s  %s\n",
               (unsigned long long)m->file[f].size_bytes, hex, m->file[f].name);
    }
    if (crypt_folder_is_encrypted(dir))
        printf("  It is encrypted with age. Sizes and hashes are those of the plain files.\n");
    if (ckpt_is_folder(m)) {
        printf("  To get the program's files: viaduct ckpt unpack %s FOLDER\n", SHELL_WORD(dir));
        return;
    }
    printf("  model.h5 contains no weights: it reads them from the part files. Always copy the "
           "whole folder.\n"
           "  To write all weights into one file: viaduct ckpt convert %s model.safetensors\n",
           SHELL_WORD(dir));
}

static int show(const char *dir, bool json, struct err *err)
{
    struct ckpt_manifest m;
    if (!is_file(dir, "manifest.json") && is_file(dir, "ckpt"))
        return err_set(err, ERR_NOT_FOUND,
                       "%s is a run, not a checkpoint; `viaduct ckpt ls %s` lists its checkpoints",
                       dir, SHELL_WORD(dir));
    TRY(store_is_address(dir) ? cli_store_manifest(dir, &m, err)
                              : ckpt_open(&fs_real, dir, &m, err));
    int rc = 0;
    if (json) {
        char *text;
        size_t size;
        rc = ckpt_manifest_encode(&m, &text, &size, err);
        if (rc == 0) {
            printf("%.*s", (int)size, text);
            free(text);
        }
    } else {
        show_text(dir, &m);
    }
    ckpt_manifest_fini(&m);
    return rc;
}

static int verify_key(const char *dir, const struct ckpt_manifest *m, struct err *err)
{
    struct crypt_keys keys;
    if (!crypt_folder_is_encrypted(dir))
        return 0;
    TRY(crypt_keys_find(dir, &keys, err));
    if (keys.count)
        return ckpt_verify_plain(dir, m, &keys, err);
    fprintf(stderr, "viaduct ckpt: the checkpoint is encrypted, and its key was not tried; for "
                    "that, set " CRYPT_VARIABLE "=FILE\n");
    return 0;
}

/* With --json: one object a line, also for a damaged one. */
static int verify_one(const char *dir, bool json, struct err *err)
{
    struct ckpt_manifest m;
    char path[2100], error[2000];
    uint64_t step = 0;
    int rc = ckpt_open(&fs_real, dir, &m, err);
    if (rc == 0) {
        step = m.meta.trained_steps;
        rc = ckpt_verify(&fs_real, dir, &m, err);
        if (rc == 0)
            rc = ckpt_verify_model(&fs_real, dir, &m, err);
        if (rc == 0)
            rc = verify_key(dir, &m, err);
        if (rc == 0 && !json && m.meta.script_json)
            printf("%s: step %llu, %u parts, %u files of state and model.h5 are valid\n", dir,
                   (unsigned long long)step, m.part_count, m.file_count);
        else if (rc == 0 && !json)
            printf("%s: step %llu, %u parts and model.h5 are valid\n", dir,
                   (unsigned long long)step, m.part_count);
        ckpt_manifest_fini(&m);
    }
    if (!json)
        return rc;
    json_quote(path, sizeof path, dir);
    json_quote(error, sizeof error, rc < 0 ? err->text : "");
    printf("{\"dir\":%s,\"step\":%llu,\"verified\":%s,\"error\":%s}\n", path,
           (unsigned long long)step, rc < 0 ? "false" : "true", rc < 0 ? error : "null");
    return rc;
}

static int verify(const char *path, bool json, struct err *err)
{
    if (is_file(path, "manifest.json") || !is_file(path, "ckpt"))
        return verify_one(path, json, err);
    struct ckpt_found *found;
    uint32_t count, whole = 0;
    TRY(list_of(path, &found, &count, err));
    int worst = 0;
    for (uint32_t i = 0; i < count; i++) {
        struct err why = ERR_INIT;
        if (!found[i].published)
            continue;
        whole++;
        if (verify_one(found[i].dir, json, &why) < 0) {
            fprintf(stderr, "viaduct ckpt verify: %s\n", why.text);
            worst = worst && why.code == ERR_DENIED ? worst : why.code;
        }
    }
    free(found);
    if (!whole)
        return err_set(err, ERR_NOT_FOUND, "%s contains no published checkpoint", path);
    if (worst == ERR_DENIED)
        return err_set(err, worst, "%s has checkpoints that cannot be opened (see above)", path);
    return worst ? err_set(err, worst,
                           "%s has damaged checkpoints (see above); the others are valid", path)
                 : 0;
}

/* ---- convert ---- */
static void passed_over(void *arg, const char *text)
{
    (void)arg;
    fprintf(stderr, "viaduct ckpt: skipped: %s\n", text);
}

int cli_open_verified(const char *path, char dir[PATH_MAX], struct ckpt_manifest *m,
                      struct err *err)
{
    char root[PATH_MAX];
    struct ckpt_found found;
    if (store_is_address(path)) {
        TRY(cli_store_fetch(path, dir, err));
        return ckpt_open(&fs_real, dir, m, err);
    }
    if (is_file(path, "manifest.json") || !is_file(path, "ckpt")) {
        TRY(ckpt_open(&fs_real, path, m, err));
        int rc = ckpt_verify(&fs_real, path, m, err);
        if (rc < 0)
            ckpt_manifest_fini(m);
        snprintf(dir, PATH_MAX, "%s", path);
        return rc;
    }
    snprintf(root, sizeof root, "%s/ckpt", path);
    TRY(ckpt_newest(&fs_real, root, &found, m, NULL, passed_over, NULL, err));
    snprintf(dir, PATH_MAX, "%s", found.dir);
    return 0;
}

static int convert(const struct args *a, bool json, struct err *err)
{
    struct ckpt_manifest m;
    struct conversion how;
    struct converted done;
    char dir[PATH_MAX], file[PATH_MAX + 16], quoted[2 * PATH_MAX], from[2 * PATH_MAX];
    TRY(conversion_parse(a->positional[2], args_value(a, "--dtype"), args_value(a, "--split"), &how,
                         err));
    TRY(cli_open_verified(a->positional[1], dir, &m, err));
    int rc = checkpoint_convert(dir, &m, &how, &done, err);
    unsigned long long step = m.meta.trained_steps, bytes = done.bytes;
    ckpt_manifest_fini(&m);
    if (rc < 0)
        return rc;
    snprintf(file, sizeof file, "%s%s", how.out, done.files > 1 ? ".index.json" : "");
    audit_note_export(dir, file, true);
    json_quote(quoted, sizeof quoted, file);
    json_quote(from, sizeof from, cli_store_origin(dir));
    if (json)
        printf("{\"bytes\":%llu,\"checkpoint\":%s,\"file\":%s,\"files\":%u,\"step\":%llu,"
               "\"tensors\":%u}\n",
               bytes, from, quoted, done.files, step, done.tensors);
    else
        printf("%s: step %llu, %u tensors, %s%s\n", file, step, done.tensors, SIZE_TEXT(bytes),
               done.files > 1 ? ", in several files" : "");
    return 0;
}

/* A damaged checkpoint, and what helps. */
static void advise(struct err *err)
{
    struct err why = *err;
    if (why.code == ERR_CORRUPT)
        err_set(err, why.code,
                "%s; use the copy of another site or an earlier step (viaduct ckpt ls RUN). A "
                "resume does that automatically",
                why.text);
}

int verb_ckpt(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    int rc = args_parse(&a, argc, argv, &err);
    const char *noun = a.positional_count ? a.positional[0] : "";
    if (rc == 0 && strcmp(noun, "drill") == 0)
        return cli_ckpt_drill(&a);
    bool json = args_value(&a, "--json") != NULL;
    if (rc == 0 && cli_ckpt_is_of_store(&a))
        return cli_ckpt_store(&a, &err) < 0 ? err_print("ckpt", &err) : 0;
    if (rc == 0 && strcmp(noun, "merge") == 0)
        rc = cli_ckpt_merge(&a, &err);
    else if (rc == 0 && strcmp(noun, "unpack") == 0)
        rc = cli_ckpt_unpack(&a, &err);
    else if (rc == 0 && a.positional_count != (strcmp(noun, "convert") == 0 ? 3 : 2))
        rc = args_usage(&a, &err);
    else if (rc == 0 && strcmp(noun, "ls") == 0)
        rc = ls(a.positional[1], json, &err);
    else if (rc == 0 && strcmp(noun, "show") == 0)
        rc = show(a.positional[1], json, &err);
    else if (rc == 0 && strcmp(noun, "verify") == 0)
        rc = verify(a.positional[1], json, &err);
    else if (rc == 0 && strcmp(noun, "convert") == 0)
        rc = convert(&a, json, &err);
    else if (rc == 0)
        rc = args_usage(&a, &err);
    advise(&err);
    if (rc == ERR_NOT_FOUND && a.positional_count > 1 && is_hub(a.positional[1]))
        tell_of_hub(a.positional[1]);
    return rc < 0 ? err_print("ckpt", &err) : 0;
}
