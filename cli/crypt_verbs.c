/* `viaduct decrypt` and `viaduct rekey`. */
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/security/audit.h"
#include "lib/base/base.h"
#include "lib/base/security/crypt.h"
#include "lib/base/files/trees.h"
#include "cli/cli.h"
#include "cli/rekey_copies.h"
#include "jobs/launch/launch.h"
#include "run/run.h"

/* The folder gets its name when it is whole. */
static int decrypt_folder(const struct crypt_keys *keys, const char *from, const char *to,
                          struct err *err)
{
    char draft[PATH_MAX + 16], outer[PATH_MAX], inner[PATH_MAX];
    int length = (int)strlen(to), rc = 0;
    while (length > 1 && to[length - 1] == '/')
        length--;
    snprintf(draft, sizeof draft, "%.*s.tmp-XXXXXX", length, to);
    if (!realpath(from, outer) || !mkdtemp(draft) || !realpath(draft, inner))
        return err_errno(err, errno, "cannot create %s", to);
    if (strncmp(inner, outer, strlen(outer)) == 0 && inner[strlen(outer)] == '/')
        rc = err_set(err, ERR_USAGE, "%s is inside %s; choose another place", to, from);
    struct janitor janitor = {0};
    if (rc == 0)
        rc = janitor_start(&janitor, draft, err);
    if (rc == 0)
        rc = crypt_folder_decrypt(keys, from, draft, err);
    if (rc == 0 && rename(draft, to) < 0)
        rc = err_errno(err, errno, "cannot create %s", to);
    if (rc < 0)
        tree_remove(draft);
    janitor_finish(&janitor);
    return rc;
}

static int decrypt(const char *from, const char *to, struct err *err)
{
    char record[PATH_MAX + 32];
    struct crypt_keys keys;
    struct stat st;
    if (stat(from, &st) < 0)
        return err_errno(err, errno, "cannot read %s", from);
    bool folder = S_ISDIR(st.st_mode);
    snprintf(record, sizeof record, "%s/" CRYPT_RECORD, from);
    if (access(record, F_OK) == 0)
        return err_set(err, ERR_USAGE,
                       "%s is a whole run; name one of its checkpoints, or a folder in %s/export",
                       from, from);
    if (folder ? !crypt_folder_is_encrypted(from) : !crypt_is_name(from))
        return err_set(err, ERR_USAGE, "%s is not encrypted", from);
    if (crypt_is_name(to) || path_is_url(to))
        return err_set(err, ERR_USAGE, "OUT must be a local path that does not end with .age");
    if (lstat(to, &st) == 0)
        return err_set(err, ERR_CONFLICT, "%s exists; remove it, or choose another name", to);
    TRY(crypt_keys_find(from, &keys, err));
    if (folder)
        return decrypt_folder(&keys, from, to, err);
    umask(077);
    return crypt_file_copy(&keys, from, to, err);
}

int verb_decrypt(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    int rc = args_parse(&a, argc, argv, &err);
    if (rc == 0)
        rc = a.positional_count == 2 ? decrypt(a.positional[0], a.positional[1], &err)
                                     : args_usage(&a, &err);
    if (rc == 0)
        audit_note_export(a.positional[0], a.positional[1], true);
    return rc < 0 ? err_print("decrypt", &err) : 0;
}

static void audit_stores(const char *dir, const struct rekey_copies *copies)
{
    char text[160];
    snprintf(text, sizeof text,
             "encryption.key of %u copies in stores; %u copies still need an old key, and %u "
             "places could not be checked",
             copies->replaced, copies->old, copies->unchecked);
    audit_note(dir, NULL, &(struct audit_entry){.action = AUDIT_CHANGED, .text = text});
}

static int rekey(const struct args *a, struct err *err)
{
    const char *dir = a->positional[0], *key = a->positional[1];
    struct rekey_copies copies = {.changes_stores = args_value(a, "--stores") != NULL,
                                  .skips_sites = args_value(a, "--skip-sites") != NULL,
                                  .registry = args_value(a, "--registry")};
    unsigned count = 0;
    TRY(run_rekey(dir, key, &copies.all_keys, &count, err));
    printf("%s: %u files are now encrypted with %s\n", dir, count, key);
    fflush(stdout);
    TRY(crypt_keys_add(&copies.new_key, key, err));
    rekey_copies(&copies, dir);
    if (copies.replaced && !rundirs_has_joined(dir))
        audit_stores(dir, &copies);
    fprintf(stderr, "not checked: other runs with the old key, your own copies, and registries "
                    "that neither export.registry nor --registry names\n");
    if (!copies.old && !copies.unchecked)
        return 0;
    return err_set(err, ERR_CONFLICT,
                   "keep the old key (see above). Copies that need it: %u; places that could not "
                   "be checked: %u",
                   copies.old, copies.unchecked);
}

int verb_rekey(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    int rc = args_parse(&a, argc, argv, &err);
    if (rc == 0)
        rc = a.positional_count == 2 ? rekey(&a, &err) : args_usage(&a, &err);
    return rc < 0 ? err_print("rekey", &err) : 0;
}
