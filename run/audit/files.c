/* What the modes of a run's files allow to other users of the machine. */
#include <string.h>

#include "run/audit/walk.h"

struct exposure {
    struct tally writable, secret, readable;
};

static void look(void *arg, const struct visit *v)
{
    struct exposure *x = arg;
    mode_t allowed = v->st->st_mode & v->reach;
    if (allowed & (S_IWGRP | S_IWOTH))
        tally_add(&x->writable, v->name);
    bool is_secret = strstr(v->name, "/" SECRETS_FILE) || strstr(v->name, "/state/tokens/") ||
                     (strstr(v->name, "/state/tls/") && strstr(v->name, ".key"));
    if (S_ISREG(v->st->st_mode) && allowed & (S_IRGRP | S_IROTH))
        tally_add(is_secret ? &x->secret : &x->readable, v->name);
}

static void tell(struct audit *a, const struct tally *t, const char *what)
{
    if (t->count)
        finding_add(a, FINDING_ATTENTION, "%s: %u, such as %s. Close the folder with `chmod 700`.",
                    what, t->count, t->example);
}

static void check_key(struct audit *a, const char *path)
{
    struct stat st;
    if (stat(path, &st) < 0)
        finding_add(a, FINDING_UNCHECKED, "The encryption key %s was not found on this machine.",
                    path);
    else if (st.st_mode & (S_IRWXG | S_IRWXO))
        finding_add(a, FINDING_ATTENTION,
                    "Other users may open the encryption key %s. Close it with `chmod 600`.", path);
    else
        finding_add(a, FINDING_PASSED, "Only its owner may open the encryption key %s.", path);
}

void audit_check_files(struct audit *a)
{
    struct exposure x = {0};
    bool whole = audit_walk(a, a->run.path, look, &x);
    tell(a, &x.writable, "Files and folders that other users may change");
    tell(a, &x.secret, "Keys, tokens and secrets that other users may read");
    tell(a, &x.readable, "Files that other users may read");
    if (a->spec->encryption.key)
        check_key(a, a->spec->encryption.key);
    for (unsigned i = 0; i < a->spec->encryption.old_count; i++)
        check_key(a, a->spec->encryption.old[i]);
    if (whole && !x.writable.count && !x.secret.count && !x.readable.count)
        finding_add(a, FINDING_PASSED,
                    "By their modes, only the owner and the machine's administrators can open the "
                    "files of the run directory.");
    finding_add(a, FINDING_UNCHECKED,
                "The folders above the run, and the access lists of a file server, may allow more "
                "or less.");
}
