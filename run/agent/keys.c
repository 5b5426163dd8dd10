/* Sites read each other's checkpoints, so all must have one key. A joined site may not know that
 * the run has changed it, or has begun to encrypt. */
#include "run/agent/agent_private.h"
#include "lib/base/security/crypt.h"

int keys_check_node(struct agent *a, struct err *err)
{
    struct crypt_keys keys;
    if (!a->job.spec.encryption.key)
        return 0;
    TRY(crypt_keys_find(a->run.path, &keys, err));
    if (!keys.encrypts)
        return err_set(err, ERR_DENIED, "%s/" CRYPT_RECORD " is gone; resume the run", a->run.path);
    keys.count = 1;
    TRY(crypt_keys_check(&keys, err));
    a->hello.features |= keys.id & FEATURE_KEY_BITS;
    return crypt_check_memory(err);
}

bool keys_differ(struct agent *a, const struct msg_hello *coordinator)
{
    uint64_t theirs = coordinator->features & FEATURE_KEY_BITS;
    if (theirs == (a->hello.features & FEATURE_KEY_BITS))
        return false;
    log_error(&a->log, "%s",
              theirs ? "this site does not have the key with which the run encrypts; join with "
                       "encryption.key=FILE, and name earlier keys in encryption.old_keys"
                     : "the run does not encrypt, and this site does; join with "
                       "'encryption={old_keys: [FILE]}'");
    agent_give_up(a, err_exit_code(ERR_DENIED));
    return true;
}
