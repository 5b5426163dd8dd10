/* The section `encryption`. A spec has only paths: checkpoints and joined sites get it in plain. */
#include <string.h>

#include "lib/base/security/crypt.h"
#include "jobs/check.h"

static void check_is_path(struct job *job, const struct tree *t, const char *path)
{
    if (t && t->text && strstr(t->text, "AGE-SECRET-KEY-"))
        problem_at(job, NULL, path, "write the key into a file, and give its path",
                   "this is the key itself, which a spec must not contain");
}

void check_encryption(struct job *job, const struct tree *root)
{
    const struct tree *section = tree_at(root, "encryption"),
                      *old = tree_at(root, "encryption.old_keys");
    check_is_path(job, tree_at(root, "encryption.key"), "encryption.key");
    for (uint32_t i = 0; old && i < old->count; i++)
        check_is_path(job, old->item[i], "encryption.old_keys");
    if (section && !job->problems.errors && !job->spec.encryption.key &&
        !job->spec.encryption.old_count)
        problem_at(job, section, "encryption", "`age-keygen -o FILE` makes one",
                   "it names no key, so nothing would be encrypted; add key: FILE");
}

int job_keys(const struct job_spec *spec, struct crypt_keys *out, struct err *err)
{
    *out = (struct crypt_keys){.encrypts = spec->encryption.key != NULL};
    if (out->encrypts)
        TRY(crypt_keys_add(out, spec->encryption.key, err));
    for (uint32_t i = 0; i < spec->encryption.old_count; i++)
        TRY(crypt_keys_add(out, spec->encryption.old[i], err));
    return 0;
}

int job_check_keys(const struct job_spec *spec, struct err *err)
{
    struct crypt_keys keys;
    return job_keys(spec, &keys, err) < 0 || crypt_keys_check(&keys, err) < 0
               ? err_wrap(err, "encryption")
               : 0;
}
