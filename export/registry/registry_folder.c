#include "export/registry/registry_folder.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"
#include "export/registry/file_list.h"
#include "export/labels.h"
#include "export/parts.h"
#include "export/registry/registry_db.h"

#define SUMS VERSION_OWN "/SHA256SUMS"
#define SUMS_MAX ((size_t)FILE_LIST_MAX * sizeof(struct listed_file))
#define INCOMING "incoming-"
#define ABANDONED_S 86400 /* where no lock shows that the owner lives */

/* ---- the model's files ---- */
/* Lists the model's own files. An ONNX file's folder may hold the weights in other formats too. */
static int list_model(const char *dir, const struct registry_version *v, struct file_list *list,
                      struct err *err)
{
    unsigned kept = 0;
    TRY(file_list_read(list, dir, VERSION_OWN, err));
    for (unsigned i = 0; i < list->count; i++) {
        struct listed_file file = list->file[i];
        const char *name = plain_name(file.name);
        if (!registry_is_onnx(v) || strcmp(name, "model.onnx") == 0 ||
            strcmp(name, "model.onnx.data") == 0 ||
            strncmp(name, "extras/", strlen("extras/")) == 0)
            list->file[kept++] = list->file[i];
    }
    list->count = kept;
    return 0;
}

static int identify(const struct version_source *from, struct registry_version *v,
                    struct file_list *list, struct err *err)
{
    const char *main_sha256 = NULL;
    TRY(list_model(from->model, v, list, err));
    TRY(model_is_encrypted(from->model) ? model_hash_plain(list, from->model, from->model, err)
                                        : file_list_hash(list, from->model, err));
    v->bytes = 0;
    for (unsigned i = 0; i < list->count; i++) {
        v->bytes += list->file[i].bytes;
        if (strcmp(list->file[i].name, from->main_file) == 0)
            main_sha256 = list->file[i].sha256;
    }
    if (!main_sha256)
        return err_set(err, ERR_NOT_FOUND, "%s/%s is missing; export the model again", from->model,
                       from->main_file);
    if (*from->main_sha256 && strcmp(main_sha256, from->main_sha256) != 0)
        return err_set(err, ERR_CORRUPT,
                       "%s/%s is damaged: its sha256 is %.12s..., exported was %.12s...",
                       from->model, from->main_file, main_sha256, from->main_sha256);
    file_list_sha256(list, NULL, v->sha256);
    return 0;
}

int version_identify(const struct version_source *from, struct registry_version *v, struct err *err)
{
    struct file_list *list = file_list_new();
    int rc = identify(from, v, list, err);
    free(list);
    return rc;
}

/* Makes a hard link. It copies instead where there are none, or where the store's file is closed to
 * servers and belongs to another user. */
static int link_file(const char *root, const char *from, const char *to, struct err *err)
{
    if (link(from, to) == 0) {
        registry_inherit(root, to);
        if (registry_is_open(root, to))
            return 0;
        unlink(to);
    }
    return file_copy(from, to, err);
}

static int transfer(const char *root, const struct file_list *list, const char *from,
                    const char *to, bool links, struct err *err)
{
    char source[PATH_MAX], target[PATH_MAX], folder[PATH_MAX];
    for (unsigned i = 0; i < list->count; i++) {
        TRY(path_in(from, list->file[i].name, source, err));
        TRY(path_in(to, list->file[i].name, target, err));
        snprintf(folder, sizeof folder, "%.*s", (int)(strrchr(target, '/') - target), target);
        TRY(registry_mkdirs(root, folder, err));
        TRY(links ? link_file(root, source, target, err) : file_copy(source, target, err));
        TRY(fs_fsync_dir(&fs_real, folder, err));
        TRY(fs_fsync_parent(&fs_real, folder, err));
    }
    return 0;
}

int version_dir(const char *root, const struct registry_version *v, char out[PATH_MAX],
                struct err *err)
{
    char below[REGISTRY_NAME_MAX + 40];
    snprintf(below, sizeof below, "store/%s/%lld", v->model, (long long)v->version);
    return path_in(root, below, out, err);
}

int version_link_model(const char *root, const struct registry_version *v, const char *to,
                       struct err *err)
{
    char dir[PATH_MAX];
    TRY(version_dir(root, v, dir, err));
    struct file_list *list = file_list_new();
    int rc = list_model(dir, v, list, err);
    if (rc == 0 && !list->count)
        rc = err_set(err, ERR_CORRUPT, "%s has no model", dir);
    if (rc == 0)
        rc = transfer(root, list, dir, to, true, err);
    free(list);
    return rc;
}

/* ---- verifying ---- */
static int check_model(const char *dir, const struct file_list *list,
                       const struct registry_version *v, struct err *err)
{
    char sha256[SHA256_HEX];
    file_list_sha256(list, VERSION_OWN, sha256);
    if (strcmp(sha256, v->sha256) == 0)
        return 0;
    return err_set(err, ERR_CORRUPT,
                   "%s%s is damaged: its sha256 is %.12s..., registered was %.12s...", dir,
                   registry_is_onnx(v) && list->count < 2 ? "/model.onnx" : "", sha256, v->sha256);
}

int version_verify_model(const char *dir, const struct registry_version *v, struct err *err)
{
    struct file_list *list = file_list_new();
    int rc = list_model(dir, v, list, err);
    if (rc == 0)
        rc = file_list_hash(list, dir, err);
    if (rc == 0)
        rc = check_model(dir, list, v, err);
    free(list);
    return rc;
}

/* Reports the first difference between two sorted texts of sha256sum. */
static int compare_sums(const char *dir, const char *want, const char *have, struct err *err)
{
    const size_t name_at = SHA256_HEX + 1;
    size_t n;
    while (*want && strncmp(want, have, n = strcspn(want, "\n") + 1) == 0)
        want += n, have += n;
    if (!*want && !*have)
        return 0;
    char wanted[FILE_NAME_BYTES] = "", found[FILE_NAME_BYTES] = "";
    if (*want)
        snprintf(wanted, sizeof wanted, "%.*s", (int)strcspn(want + name_at, "\n"), want + name_at);
    if (*have)
        snprintf(found, sizeof found, "%.*s", (int)strcspn(have + name_at, "\n"), have + name_at);
    int order = !*want ? 1 : !*have ? -1 : strcmp(wanted, found);
    if (order == 0)
        return err_set(err, ERR_CORRUPT,
                       "%s/%s is damaged: its sha256 is %.12s..., registered was %.12s...", dir,
                       wanted, have, want);
    return err_set(err, ERR_CORRUPT, "%s/%s %s", dir, order < 0 ? wanted : found,
                   order < 0 ? "is missing" : "does not belong to the version");
}

static void text_sha256(const char *text, size_t size, char out[SHA256_HEX])
{
    uint8_t sha256[SHA256_BYTES];
    sha256_of(text, size, sha256);
    hex_of(sha256, sizeof sha256, out);
}

static void drop_sums_of_samples(char *sums)
{
    for (char *line = sums, *next; *line;) {
        next = strchr(line, '\n') + 1;
        if (strncmp(line + SHA256_HEX + 1, VERSION_EVALUATION "/", sizeof VERSION_EVALUATION) == 0)
            memmove(line, next, strlen(next) + 1);
        else
            line = next;
    }
}

/* Whether each line has room for a hash and a name. A copy brings both the list and its hash. */
static bool has_form_of_sums(const char *line)
{
    for (size_t n; *line; line += n + 1)
        if ((n = strcspn(line, "\n")) <= SHA256_HEX + 1 || !line[n])
            return false;
    return true;
}

static int verify_all(const char *dir, const struct registry_version *v, bool with_samples,
                      struct file_list *list, struct err *err)
{
    char path[PATH_MAX], sha256[SHA256_HEX];
    struct page have = {0};
    void *want;
    size_t size;
    TRY(file_list_read(list, dir, with_samples ? NULL : VERSION_EVALUATION, err));
    TRY(file_list_hash(list, dir, err));
    TRY(path_in(dir, SUMS, path, err));
    TRY(fs_read_file(&fs_real, path, SUMS_MAX, &want, &size, err));
    text_sha256(want, size, sha256);
    file_list_print(list, SUMS, &have);
    bool is_registered = strcmp(sha256, v->files_sha256) == 0 && has_form_of_sums(want);
    if (is_registered && !with_samples)
        drop_sums_of_samples(want);
    int rc = is_registered ? compare_sums(dir, want, have.at, err)
                           : err_set(err, ERR_CORRUPT, "%s is damaged", path);
    page_free(&have);
    free(want);
    return rc < 0 || model_is_encrypted(dir) ? rc : check_model(dir, list, v, err);
}

int version_verify(const char *root, const struct registry_version *v, struct err *err)
{
    char dir[PATH_MAX];
    TRY(version_dir(root, v, dir, err));
    return version_verify_folder(
        dir, v, !registry_hides_samples(root, v) && !samples_are_absent(root, v), err);
}

int version_verify_folder(const char *dir, const struct registry_version *v, bool with_samples,
                          struct err *err)
{
    struct file_list *list = file_list_new();
    int rc = *v->files_sha256 ? verify_all(dir, v, with_samples, list, err)
                              : version_verify_model(dir, v, err);
    free(list);
    if (rc == ERR_NOT_FOUND)
        err->code = rc = ERR_CORRUPT;
    return rc;
}

/* ---- into the store ---- */
static bool is_abandoned(const char *dir)
{
    char lock[PATH_MAX + 8];
    struct stat st;
    snprintf(lock, sizeof lock, "%s/lock", dir);
    int fd = open(lock, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return errno == ENOENT;
    const bool is_free = flock(fd, LOCK_SH | LOCK_NB) == 0,
               is_held = !is_free && errno == EWOULDBLOCK;
    bool abandoned = (is_free && !fs_locks_are_local(fd)) ||
                     (!is_held && fstat(fd, &st) == 0 && time(NULL) - st.st_mtime > ABANDONED_S);
    close(fd);
    return abandoned;
}

static void sweep(const char *root)
{
    char dir[PATH_MAX];
    struct err ignored = ERR_INIT; /* it only takes room */
    DIR *d = opendir(root);
    for (const struct dirent *e; d && (e = readdir(d));)
        if (strncmp(e->d_name, INCOMING, strlen(INCOMING)) == 0 &&
            path_in(root, e->d_name, dir, &ignored) == 0 && is_abandoned(dir))
            folder_remove(dir, &ignored);
    if (d)
        closedir(d);
}

int incoming_open(const char *root, struct incoming *in, struct err *err)
{
    char name[32], lock[PATH_MAX];
    uint32_t own;
    sweep(root);
    random_bytes(&own, sizeof own);
    snprintf(name, sizeof name, INCOMING "%08x", own);
    *in = (struct incoming){.lock_fd = -1, .files = file_list_new()};
    TRY(path_in(root, name, in->dir, err));
    TRY(registry_mkdirs(root, in->dir, err));
    TRY(path_in(in->dir, "lock", lock, err));
    in->lock_fd = open(lock, O_RDWR | O_CREAT | O_CLOEXEC, 0644);
    if (in->lock_fd < 0)
        return err_errno(err, errno, "cannot create %s", lock);
    registry_inherit(root, lock);
    flock(in->lock_fd, LOCK_EX | LOCK_NB);
    return 0;
}

void incoming_close(struct incoming *in)
{
    struct err ignored = ERR_INIT; /* the next one sweeps it */
    if (!in->files)
        return;
    if (in->lock_fd >= 0)
        close(in->lock_fd);
    folder_remove(in->dir, &ignored);
    free(in->files);
    in->files = NULL;
}

static int check_labels(const char *path, const struct registry_version *v, struct err *err)
{
    char *names = NULL;
    const struct served served = {.classes = v->classes, .signature = v->signature};
    TRY(labels_read(path, labels_classes(&served), &names, err));
    free(names);
    return 0;
}

int incoming_fill(const char *root, struct incoming *in, const struct version_source *from,
                  const struct registry_version *v, struct err *err)
{
    char copy[PATH_MAX], to[PATH_MAX];
    TRY(path_in(in->dir, INCOMING_COPY, copy, err));
    TRY(list_model(from->model, v, in->files, err));
    TRY(transfer(root, in->files, from->model, copy, false, err));
    bool encrypted = model_is_encrypted(copy);
    if (encrypted) {
        TRY(model_hash_plain(in->files, copy, from->model, err));
        TRY(check_model(from->model, in->files, v, err));
    }
    if (*from->evaluation) {
        TRY(path_in(copy, VERSION_EVALUATION, to, err));
        TRY(file_list_read(in->files, from->evaluation, NULL, err));
        TRY(samples_copy(root, in->files, from->evaluation, to, err));
    }
    if (*from->labels) {
        TRY(path_in(copy, VERSION_OWN, to, err));
        TRY(registry_mkdirs(root, to, err));
        TRY(path_in(copy, VERSION_OWN "/labels.txt", to, err));
        if (file_copy(from->labels, to, err) < 0)
            return err_wrap(err, "serve.labels");
        if (!*v->files_sha256 && check_labels(to, v, err) < 0) /* a repair keeps what was there */
            return err_wrap(err, "cannot use serve.labels, %s", from->labels);
    }
    if (*from->lineage) {
        TRY(path_in(copy, VERSION_OWN, to, err));
        TRY(registry_mkdirs(root, to, err));
        TRY(path_in(copy, VERSION_OWN "/lineage.json", to, err));
        TRY(file_copy(from->lineage, to, err));
    }
    TRY(file_list_read(in->files, copy, NULL, err));
    TRY(file_list_hash(in->files, copy, err));
    return encrypted ? 0 : check_model(from->model, in->files, v, err);
}

/* Writes version.json and SHA256SUMS, with which a folder explains itself, also as a copy. */
static int describe(const char *root, const char *copy, struct file_list *files,
                    const struct registry_version *v, char sha256[SHA256_HEX], struct err *err)
{
    char own[PATH_MAX];
    struct page row = {0}, sums = {0};
    TRY(path_in(copy, VERSION_OWN, own, err));
    TRY(registry_mkdirs(root, own, err));
    page_add(&row, "{");
    row_json(version_fields, VERSION_FIELDS_IN_FILE, v, &row);
    page_add(&row, "}\n");
    TRY(page_publish(&row, own, "version.json", err));
    TRY(file_list_add(files, copy, VERSION_OWN "/version.json", err));
    file_list_print(files, NULL, &sums);
    text_sha256(sums.at, sums.used, sha256);
    return page_publish(&sums, own, "SHA256SUMS", err);
}

int incoming_publish(const char *root, struct incoming *in, struct registry_version *v,
                     bool repairs, struct err *err)
{
    char copy[PATH_MAX], sha256[SHA256_HEX] = "";
    TRY(path_in(in->dir, INCOMING_COPY, copy, err));
    if (!repairs || *v->files_sha256)
        TRY(describe(root, copy, in->files, v, sha256, err));
    if (repairs && strcmp(sha256, v->files_sha256) != 0)
        return err_set(err, ERR_CONFLICT,
                       "version %lld is damaged or lacks its samples, and the run has another "
                       "evaluation, other labels or another encryption now; restore "
                       "%s/store/%s/%lld from a backup, or with `viaduct models sync --repair%s`",
                       (long long)v->version, root, v->model, (long long)v->version,
                       REGISTRY_OPTION(root));
    memcpy(v->files_sha256, sha256, SHA256_HEX);
    return incoming_place(root, in, v, err);
}

int incoming_place(const char *root, struct incoming *in, const struct registry_version *v,
                   struct err *err)
{
    char copy[PATH_MAX], named[PATH_MAX], store[PATH_MAX], of_model[PATH_MAX], number[24];
    snprintf(number, sizeof number, "%lld", (long long)v->version);
    TRY(path_in(in->dir, INCOMING_COPY, copy, err));
    TRY(path_in(in->dir, number, named, err));
    TRY(path_in(root, "store", store, err));
    TRY(path_in(store, v->model, of_model, err));
    TRY(registry_mkdirs(root, of_model, err));
    TRY(fs_fsync_parent(&fs_real, store, err));
    TRY(fs_fsync_parent(&fs_real, of_model, err));
    if (rename(copy, named) < 0)
        return err_errno(err, errno, "cannot rename %s", copy);
    return attempt_publish(of_model, in->dir, number, err);
}
