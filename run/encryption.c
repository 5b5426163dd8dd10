/* A start checks the keys against all that it could read or prune, before it changes a file. */
#include "run/encryption.h"

#include <pwd.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"

int encryption_check(const char *dir, const struct job_spec *spec, bool resume, struct err *err)
{
    char probe[PATH_MAX + 32];
    struct crypt_keys keys;
    TRY(job_check_keys(spec, err));
    TRY(job_keys(spec, &keys, err));
    if (!resume)
        return 0;
    snprintf(probe, sizeof probe, "%s/" ENCRYPTION_PROBE, dir);
    int rc = rekey_check(dir, &keys, err);
    /* A hub has no checkpoint that would show a wrong key. */
    if (rc == 0 && access(probe, F_OK) == 0 && crypt_file_opens(&keys, probe, err) == ERR_DENIED)
        rc = ERR_DENIED;
    if (rc == ERR_DENIED && keys.count == 0)
        return err_set(
            err, rc,
            "%s is encrypted, and the spec has no key; add encryption.key=FILE. To go on "
            "without encryption, add 'encryption={old_keys: [FILE]}'",
            dir);
    return rc;
}

int encryption_check_origin(const char *checkpoint, const struct ckpt_manifest *m,
                            const struct job_spec *spec, struct err *err)
{
    struct crypt_keys keys;
    TRY(job_keys(spec, &keys, err));
    int rc = ckpt_check_key(checkpoint, m, &keys, err);
    if (rc == ERR_DENIED && keys.count == 0)
        return err_set(err, rc,
                       "--from: %s is encrypted, and the spec has no key; add encryption.key=FILE",
                       checkpoint);
    return rc;
}

int encryption_record(const char *dir, const struct job_spec *spec, struct err *err)
{
    char state[PATH_MAX + 32];
    struct crypt_keys keys;
    TRY(job_keys(spec, &keys, err));
    snprintf(state, sizeof state, "%s/state", dir);
    if (keys.count) {
        TRY(fs_mkdirs(&fs_real, state, err));
        TRY(fs_make_private(state, NULL, err));
    }
    return crypt_keys_record(&keys, dir, err);
}

/* Whether a logout may delete the key. systemd names each login in XDG_SESSION_ID. After the last
 * one, it deletes the user's files in these folders, unless the user lingers. It spares the shared
 * memory of root. */
static bool logout_may_delete(const char *key)
{
    char path[PATH_MAX], linger[PATH_MAX];
    struct stat st;
    if (!getenv("XDG_SESSION_ID") || !realpath(key, path) || stat(path, &st) < 0)
        return false;
    if (strncmp(path, "/run/user/", 10) != 0 && (strncmp(path, "/dev/shm/", 9) != 0 || !st.st_uid))
        return false;
    const struct passwd *owner = getpwuid(st.st_uid);
    if (!owner)
        return true;
    (void)snprintf(linger, sizeof linger, "/var/lib/systemd/linger/%s", owner->pw_name);
    return access(linger, F_OK) < 0;
}

static int begin(const char *dir, const struct job_spec *spec, struct crypt_keys *keys,
                 struct err *err)
{
    unsigned count = 0;
    TRY(job_keys(spec, keys, err));
    TRY(encryption_record(dir, spec, err));
    if (keys->encrypts)
        TRY(rekey_plain_files(dir, keys, &count, err));
    if (count)
        fprintf(stderr, "viaduct: encrypted %u plain files of earlier starts in %s\n", count, dir);
    if (keys->encrypts && logout_may_delete(keys->path[0]))
        fprintf(stderr,
                "viaduct: warning: a logout may delete the key %s, and the next checkpoint would "
                "then fail; run `loginctl enable-linger`, or keep the key in /run/viaduct-keys\n",
                keys->path[0]);
    if (keys->count && !keys->encrypts)
        fprintf(stderr, "viaduct: warning: the spec has no encryption.key, so new checkpoints and "
                        "models are not encrypted\n");
    return 0;
}

int encryption_begin(const char *dir, const struct job_spec *spec, struct err *err)
{
    char probe[PATH_MAX + 32], record[PATH_MAX + 32];
    struct crypt_keys keys;
    TRY(begin(dir, spec, &keys, err));
    snprintf(probe, sizeof probe, "%s/" ENCRYPTION_PROBE, dir);
    snprintf(record, sizeof record, "%s/" CRYPT_RECORD, dir);
    if (keys.encrypts)
        return crypt_file_copy(&keys, record, probe, err);
    unlink(probe);
    return 0;
}

int encryption_join(const char *dir, const struct job_spec *spec, bool first, struct err *err)
{
    const char *key = spec->encryption.key;
    struct crypt_keys keys;
    struct stat of_key, of_dir;
    struct err why = ERR_INIT;
    if (job_check_keys(spec, &why) < 0)
        return err_set(
            err, why.code,
            "%s. The run sends no keys. Put them on this machine, best into a tmpfs, and "
            "repeat the command with encryption.key=FILE%s",
            why.text, spec->encryption.old_count ? " 'encryption.old_keys=[FILE]'" : "");
    if (!first)
        return 0;
    TRY(encryption_check(dir, spec, true, err));
    if (key && !crypt_is_in_memory(key) && stat(key, &of_key) == 0 && stat(dir, &of_dir) == 0 &&
        of_key.st_dev == of_dir.st_dev)
        fprintf(stderr,
                "viaduct: warning: the key %s is on the same disk as the checkpoints that it "
                "protects; on a rented machine, keep it in a tmpfs\n",
                key);
    return begin(dir, spec, &keys, err);
}
