/* People, keys, certificates and revocations. */
#include "lib/base/security/access.h"

#include <dirent.h>
#include <string.h>
#include <time.h>

#include "run/audit/findings.h"
#include "lib/net/net.h"

#define SHORT_LIFE_S ((int64_t)30 * 86400)

static const char *day_of(int64_t unix_s, char out[32])
{
    struct tm tm = {0};
    gmtime_r(&(time_t){unix_s}, &tm);
    strftime(out, 32, "%Y-%m-%d", &tm);
    return out;
}

static void tell_holders(struct audit *a, const struct access *list)
{
    char what[ACCESS_WHAT_BYTES], day[32];
    for (unsigned i = 0; i < list->count; i++) {
        const struct access_entry *e = &list->entry[i];
        access_describe(e, what);
        day_of((int64_t)e->changed_s, day);
        if (e->revoked)
            finding_add(a, FINDING_NOTE, "The %s was revoked on %s.", what, day);
        else if (*e->key)
            finding_add(a, FINDING_NOTE, "The %s is admitted.", what);
        else if (access_person(e->name))
            finding_add(a, FINDING_NOTE, "The %s has had the role %s since %s.", what,
                        access_role_word(e->role), day);
    }
}

/* Whether the entry grants access to `what`, which is as access_describe gives it. */
static bool grants(const struct logged *e, const char *what)
{
    const char *text = e->field[LOGGED_TEXT];
    if (!logged_is(e, AUDIT_GRANTED))
        return false;
    if (strncmp(what, "site ", 5) == 0)
        return strcmp(e->field[LOGGED_SITE], what + 5) == 0 && strcmp(text, AUDIT_READMITTED) == 0;
    return strncmp(text, what, strlen(what)) == 0 && text[strlen(what)] == ' ';
}

/* Checks that a logged revocation holds. A list from a backup, or a deleted one, would undo it. */
static void check_revocation(struct audit *a, const struct access *list, unsigned index)
{
    char listed[ACCESS_WHAT_BYTES];
    const char *what = a->entry[index].field[LOGGED_TEXT];
    for (unsigned i = index + 1; i < a->entry_count; i++)
        if (grants(&a->entry[i], what))
            return;
    for (unsigned i = 0; i < list->count; i++)
        if (list->entry[i].revoked && strcmp(access_describe(&list->entry[i], listed), what) == 0) {
            finding_add(a, FINDING_PASSED, "The logged revocation of %s still holds.", what);
            return;
        }
    finding_add(
        a, FINDING_ATTENTION,
        "The logged revocation of %s is missing from the list of access. Repeat `viaduct revoke`.",
        what);
}

static void check_certificate(struct audit *a, const char *kind, const char *name, enum role role)
{
    char folder[PATH_BYTES], day[32];
    int64_t until_s = identity_facts(audit_path(a, "state/tls", folder), name, role).until_s,
            now_s = time(NULL);
    day_of(until_s, day);
    if (!until_s)
        finding_add(a, FINDING_UNCHECKED, "This folder has no readable certificate of %s %s.", kind,
                    name);
    else if (until_s < now_s)
        finding_add(
            a, FINDING_NOTE,
            "The certificate of %s %s expired on %s. Its key can renew it, unless it is revoked.",
            kind, name, day);
    else if (until_s > now_s + SHORT_LIFE_S)
        finding_add(a, FINDING_ATTENTION,
                    "The certificate of %s %s is valid for more than 30 days, until %s.", kind,
                    name, day);
    else
        finding_add(a, FINDING_PASSED, "The certificate of %s %s is short-lived. It expires on %s.",
                    kind, name, day);
}

static bool is_reusable(const struct job_spec *spec, const char *name, size_t length)
{
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (strlen(s->name) == length && strncmp(s->name, name, length) == 0)
            return s->token == TOKEN_REUSABLE;
    return false;
}

static void tell_tokens(struct audit *a)
{
    char folder[PATH_BYTES];
    DIR *d = opendir(audit_path(a, "state/tokens", folder));
    if (!d)
        return;
    for (const struct dirent *e; (e = readdir(d));) {
        const char *suffix = strrchr(e->d_name, '.');
        if (suffix && strcmp(suffix, ".sha256") == 0)
            finding_add(a, FINDING_NOTE,
                        is_reusable(a->spec, e->d_name, (size_t)(suffix - e->d_name))
                            ? "The token for %.*s is reusable. Anyone with a copy can become that "
                              "site while it has no machine."
                            : "A token for %.*s is unused. Anyone with a copy can use it once.",
                        (int)(suffix - e->d_name), e->d_name);
    }
    closedir(d);
}

void audit_check_access(struct audit *a)
{
    struct access list = {0};
    struct err why = ERR_INIT;
    finding_add(a, FINDING_NOTE, "Anyone who can write this folder controls the %s.",
                a->is_joined ? "site" : "run");
    if (a->spec->mode == MODE_TORCHRUN)
        finding_add(
            a, job_training_sites(a->spec) > 1 ? FINDING_ATTENTION : FINDING_NOTE,
            "Each site that trains can run code at the others (parallel: torchrun), because the "
            "program's objects and checkpoints are Python pickles. A hub never runs their code.");
    if (access_read(a->run.path, &list, &why) < 0)
        finding_add(a, FINDING_ATTENTION, "The list of access cannot be read: %s.", why.text);
    if (a->is_joined)
        finding_add(a, FINDING_UNCHECKED, "Only the coordinator has the current list of access.");
    else
        tell_holders(a, &list);
    for (unsigned i = 0; i < a->entry_count; i++)
        if (logged_is(&a->entry[i], AUDIT_REVOKED))
            check_revocation(a, &list, i);
    access_free(&list);
    check_certificate(a, "the", "coordinator", ROLE_COORDINATOR);
    for (unsigned i = 0; i < a->spec->site_count; i++)
        check_certificate(a, "site", a->spec->sites[i].name, ROLE_AGENT);
    tell_tokens(a);
}
