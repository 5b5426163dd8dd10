/* A version of an encrypted run has the run's files NAME.age. Its `sha256` is that of the plain
 * model, and its SHA256SUMS has those of the stored files, so checks and copies need no key. */
#include <dirent.h>
#include <stdlib.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "export/registry/file_list.h"
#include "export/parts.h"
#include "export/registry/registry_folder.h"

bool model_is_encrypted(const char *dir)
{
    bool found = false;
    DIR *d = opendir(dir);
    for (const struct dirent *e; d && !found && (e = readdir(d));)
        found = crypt_is_name(e->d_name);
    if (d)
        closedir(d);
    return found;
}

bool registry_is_encrypted(const char *root, const struct registry_version *v)
{
    char dir[PATH_MAX];
    struct err ignored = ERR_INIT;
    return *v->files_sha256 && version_dir(root, v, dir, &ignored) == 0 && model_is_encrypted(dir);
}

static int file_opens(void *keys, const char *path, struct err *err)
{
    return crypt_is_name(path) ? crypt_file_opens(keys, path, err) : 0;
}

int registry_opens(const char *root, const struct registry_version *v, struct crypt_keys *keys,
                   struct err *err)
{
    char dir[PATH_MAX];
    TRY(version_dir(root, v, dir, err));
    if (access(dir, R_OK | X_OK) < 0)
        return err_set(err, ERR_IO, "cannot read %s", dir);
    return model_is_encrypted(dir) ? crypt_folder_walk(dir, file_opens, keys, err) : 0;
}

/* Collects the keys of the environment, and of the version's run if this user has it here. */
static int keys_of(const struct registry_version *v, struct crypt_keys *keys, struct err *err)
{
    char inside[PATH_MAX];
    struct crypt_keys of_run;
    struct err away = ERR_INIT;
    *keys = (struct crypt_keys){0};
    TRY(crypt_keys_add_environment(keys, err));
    if (path_in(v->run, "export", inside, &away) == 0 &&
        crypt_keys_find(inside, &of_run, &away) == 0)
        for (unsigned i = 0; i < of_run.count; i++)
            if (access(of_run.path[i], R_OK) == 0)
                (void)crypt_keys_add(keys, of_run.path[i], &away);
    return 0;
}

/* Decrypts the version's files into `to`, and verifies the model. to NULL: only tries the keys. */
static int decrypt_files(const char *root, const struct registry_version *v, const char *dir,
                         const char *to, struct file_list *list, struct err *err)
{
    char source[PATH_MAX], target[PATH_MAX];
    struct crypt_keys keys;
    TRY(keys_of(v, &keys, err));
    TRY(file_list_read(list, dir, registry_hides_samples(root, v) ? VERSION_EVALUATION : NULL,
                       err));
    for (unsigned i = 0; i < list->count; i++) {
        TRY(path_in(dir, list->file[i].name, source, err));
        if (!to && crypt_is_name(source))
            return crypt_file_opens(&keys, source, err);
        if (!to)
            continue;
        TRY(path_in(to, list->file[i].name, target, err));
        char *slash = strrchr(target, '/');
        *slash = '\0';
        TRY(fs_mkdirs(&fs_real, target, err));
        *slash = '/';
        TRY(crypt_file_copy(&keys, source, plain_name(target), err));
    }
    return to ? version_verify_model(to, v, err) : 0;
}

int registry_plain(const char *root, const struct registry_version *v, struct registry_plain *out,
                   struct err *err)
{
    char dir[PATH_MAX];
    TRY(version_dir(root, v, dir, err));
    bool encrypted = registry_is_encrypted(root, v);
    if (out && encrypted)
        TRY(crypt_scratch_open_guarded(&out->scratch, err));
    if (out)
        snprintf(out->dir, sizeof out->dir, "%.4000s%s", encrypted ? out->scratch.path : dir,
                 encrypted ? "/model" : "");
    if (!encrypted)
        return 0;
    struct file_list *list = file_list_new();
    int rc = decrypt_files(root, v, dir, out ? out->dir : NULL, list, err);
    free(list);
    return rc < 0 ? err_wrap(err, "version %lld of '%s'", (long long)v->version, v->model) : 0;
}

char *plain_name(char *name)
{
    if (crypt_is_name(name))
        name[strlen(name) - strlen(CRYPT_SUFFIX)] = '\0';
    return name;
}

int model_hash_plain(struct file_list *list, const char *dir, const char *keys_at, struct err *err)
{
    char path[PATH_MAX];
    struct crypt_keys keys;
    TRY(crypt_keys_find(keys_at, &keys, err));
    for (struct listed_file *f = list->file; f < list->file + list->count; f++) {
        uint8_t sha256[SHA256_BYTES];
        uint64_t bytes;
        TRY(path_in(dir, f->name, path, err));
        TRY(crypt_file_sha256(&keys, path, &bytes, sha256, err));
        hex_of(sha256, sizeof sha256, f->sha256);
        f->bytes = (int64_t)bytes;
        plain_name(f->name);
    }
    file_list_sort(list);
    return 0;
}
