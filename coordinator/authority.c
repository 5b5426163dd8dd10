/* What the holder of the authority's key does: it issues, signs and revokes. Commands call it as
 * well as the coordinator, so it works on a run that is not active. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/security/audit.h"
#include "lib/base/base.h"
#include "lib/base/security/secrets.h"
#include "coordinator/coordinator.h"

#define PATH_BYTES (PATH_MAX + 200)
#define KEY_DIGITS_MIN 8
#define BY_RUN "viaduct run"

static const char *tls_of(const struct rundir *run, char out[PATH_BYTES])
{
    snprintf(out, PATH_BYTES, "%s/state/tls", run->path);
    return out;
}

/* ---- keys in the run directory ---- */
static int list_key(const struct rundir *run, const char *file, enum role role, struct err *err)
{
    char tls[PATH_BYTES];
    bool scrapes = role == ROLE_VIEWER;
    const struct key_facts key = identity_facts(tls_of(run, tls), file, role);
    if (!key.id[0])
        return err_set(err, ERR_IO, "cannot read the certificate of %s in %s", file, tls);
    return access_store(run->path,
                        access_entry_of(scrapes ? ACCESS_METRICS : file, key.id,
                                        scrapes ? ACCESS_SCRAPER : ACCESS_SITE, BY_RUN),
                        err);
}

static int issue_for_scraper(const struct rundir *run, struct err *err)
{
    char tls[PATH_BYTES], path[PATH_BYTES + 32];
    TRY(identity_issue(tls_of(run, tls), run->job, "scraper", ROLE_VIEWER, err));
    int rc = list_key(run, "scraper", ROLE_VIEWER, err);
    if (rc != ERR_CONFLICT)
        return rc;
    *err = (struct err)ERR_INIT;
    snprintf(path, sizeof path, "%s/viewer-scraper.pem", tls);
    unlink(path); /* its key was revoked */
    TRY(identity_issue(tls, run->job, "scraper", ROLE_VIEWER, err));
    return list_key(run, "scraper", ROLE_VIEWER, err);
}

/* Issues a server's certificate that names the host, and one for Prometheus. */
static int issue_for_metrics(const struct rundir *run, const char *listen, struct err *err)
{
    char host[HOST_BYTES] = "", tls[PATH_BYTES];
    int bracket = *listen == '[';
    snprintf(host, sizeof host, "%.*s", (int)(strrchr(listen, ':') - listen) - (2 * bracket),
             listen + bracket);
    if (host_is_everywhere(host) && gethostname(host, sizeof host - 1) < 0)
        return err_errno(err, errno, "cannot find the name of this machine");
    TRY(identity_issue_web(tls_of(run, tls), host, err));
    return issue_for_scraper(run, err);
}

/* Issues the certificates of a permanent site. A resume may have made a revoked site permanent.
 * Then its keys must be listed, and be new. */
static int issue_for_site(const struct rundir *run, const char *site, struct err *err)
{
    static const enum role roles[] = {ROLE_AGENT, ROLE_WORKER, ROLE_PS, ROLE_EXPORT};
    char tls[PATH_BYTES];
    struct access_entry holder;
    TRY(access_holder(run->path, site, &holder, err));
    if (holder.revoked)
        TRY(access_store(run->path, access_entry_of(site, "", ACCESS_SITE, BY_RUN), err));
    for (unsigned r = 0; r < ARRAY_LEN(roles); r++) {
        TRY(identity_issue(tls_of(run, tls), run->job, site, roles[r], err));
        if (holder.name[0])
            TRY(list_key(run, site, roles[r], err));
    }
    return 0;
}

int authority_issue(const struct rundir *run, const struct job_spec *spec, struct err *err)
{
    char tls[PATH_BYTES];
    TRY(identity_issue(tls_of(run, tls), run->job, "coordinator", ROLE_COORDINATOR, err));
    for (unsigned s = 0; s < spec->site_count; s++)
        if (spec->sites[s].via != VIA_JOIN)
            TRY(issue_for_site(run, spec->sites[s].name, err));
    return spec->metrics && !http_is_loopback(spec->metrics)
               ? issue_for_metrics(run, spec->metrics, err)
               : 0;
}

/* ---- keys of other machines ---- */
int authority_sign(const struct rundir *run, const char *name, struct bytes request,
                   struct pem *out, struct key_facts *key, struct err *err)
{
    char tls[PATH_BYTES];
    return identity_sign(tls_of(run, tls), run->job, name, request, out, key, err);
}

int authority_list_key(const struct rundir *run, const char *name, const char *key, const char *by,
                       struct err *err)
{
    /* The role of a person is in the holder's entry. */
    enum access_role role = access_person(name) ? ACCESS_VIEWER : ACCESS_SITE;
    return access_store(run->path, access_entry_of(name, key, role, by), err);
}

/* ---- revocation ---- */
/* Removes a holder's tokens, also those for the recovery run, which a machine gets when it joins,
 * and the copies of its keys that an earlier release has kept. */
static int drop_secrets(const struct rundir *run, const char *name, struct err *err)
{
    static const char *const dirs[] = {".", ENROL_NEXT_DIR, "recovery"};
    static const char *const files[][2] = {{"tokens/", "sha256"}, {"tokens/", "token"},
                                           {"tls/agent-", "key"}, {"tls/worker-", "key"},
                                           {"tls/ps-", "key"},    {"tls/export-", "key"}};
    char home[PATH_MAX], path[PATH_BYTES];
    audit_folder(run->path, home);
    for (unsigned d = 0; d < ARRAY_LEN(dirs); d++)
        for (unsigned f = 0; f < ARRAY_LEN(files); f++) {
            snprintf(path, sizeof path, "%s/%s/state/%s%.64s.%s", home, dirs[d], files[f][0], name,
                     files[f][1]);
            if (unlink(path) == 0)
                TRY(fs_fsync_parent(&fs_real, path, err));
            else if (errno != ENOENT)
                return err_errno(err, errno, "cannot remove %s", path);
        }
    return 0;
}

static int find_key(const struct access *list, const char *key, struct access_entry *out,
                    struct err *err)
{
    unsigned found = 0;
    if (strlen(key) < KEY_DIGITS_MIN)
        return err_set(err, ERR_USAGE,
                       "--key needs at least %d digits of an ID that `viaduct access` lists",
                       KEY_DIGITS_MIN);
    for (unsigned i = 0; i < list->count; i++)
        if (strncmp(list->entry[i].key, key, strlen(key)) == 0 && ++found == 1)
            *out = list->entry[i];
    if (found > 1)
        return err_set(err, ERR_USAGE,
                       "several keys begin with %s; give more digits, or use --site or --user",
                       key);
    return found ? 0
                 : err_set(err, ERR_NOT_FOUND,
                           "the run has no key %s; `viaduct access` lists them. A node's "
                           "key is revoked with its site: use --site",
                           key);
}

static int find_target(const struct access *list, const struct job_spec *spec, const char *name,
                       const char *key, struct access_entry *out, struct err *err)
{
    const struct access_entry *holder = access_find(list, name, "");
    *out = holder ? *holder : access_entry_of(name, "", ACCESS_SITE, "");
    if (!*name)
        TRY(find_key(list, key, out, err));
    for (unsigned s = 0; s < spec->site_count; s++) {
        if (strcmp(spec->sites[s].name, *name ? name : out->name) != 0)
            continue;
        if (spec->sites[s].via == VIA_JOIN)
            return 0;
        return err_set(
            err, ERR_USAGE,
            "site '%s' is not `via: join`: it shares the run directory, and so the "
            "authority's key. To shut it out: stop the run, take away its access to that "
            "directory, remove state/tls, state/tokens and state/next there and in its folder "
            "recovery, and resume without the site. All who joined or logged in then need a "
            "new token and a new --dir",
            out->name);
    }
    if (!*name || (holder && access_person(name)))
        return 0;
    for (unsigned i = 0; i < list->count; i++) /* a site that the spec no longer has */
        if (list->entry[i].role == ACCESS_SITE && strcmp(list->entry[i].name, name) == 0)
            return 0;
    char what[ACCESS_WHAT_BYTES];
    return err_set(err, ERR_NOT_FOUND, "the run has no %s; see `viaduct access`",
                   access_describe(out, what));
}

static bool is_last_key_of_site(const struct access *list, const struct access_entry *e)
{
    unsigned valid = 0;
    for (unsigned i = 0; i < list->count; i++)
        valid += list->entry[i].key[0] && !list->entry[i].revoked &&
                 strcmp(list->entry[i].name, e->name) == 0;
    return e->role == ACCESS_SITE && e->key[0] && !e->revoked && valid == 1;
}

/* Prints what a revoked site may still have: a revocation ends only what the run has issued. */
static void tell_what_it_keeps(const struct rundir *run, const struct job_spec *spec, FILE *out)
{
    char secrets[sizeof run->path + sizeof SECRETS_FILE];
    snprintf(secrets, sizeof secrets, "%s/" SECRETS_FILE, run->path);
    if (spec->encryption.key)
        fprintf(out,
                "the site may still have the encryption key, which also opens new checkpoints;\n"
                "to change the key, stop the run and use `viaduct rekey RUN NEW_KEY`\n");
    if (spec->checkpoint_to_count)
        fprintf(
            out,
            "the site may still have credentials for the stores of checkpoint.to, which read and\n"
            "delete all copies; withdraw those credentials at each store\n");
    if (access(secrets, F_OK) == 0)
        fprintf(out,
                "the site may still have the private values of the spec; replace those secrets\n");
}

int authority_revoke(const struct rundir *run, const struct job_spec *spec,
                     const struct msg_command *m, const char *by, FILE *out, struct err *err)
{
    char what[ACCESS_WHAT_BYTES];
    struct access list;
    struct access_entry was;
    TRY(access_read(run->path, &list, err));
    int rc = find_target(&list, spec, m->name, m->key, &was, err);
    /* Else a resume or a takeover would wait for that machine, and make a token for it. */
    if (rc == 0 && is_last_key_of_site(&list, &was)) {
        fprintf(out, "%s is the site's only valid key\n", access_describe(&was, what));
        was.key[0] = '\0';
    }
    access_free(&list);
    TRY(rc);
    if (was.revoked) {
        fprintf(out, "%s was already revoked, by %s\n", access_describe(&was, what), was.by);
        if (access_was_replaced(&was))
            fprintf(out,
                    "that machine may still have the site's reusable token; to end that too: "
                    "viaduct revoke RUN --site %s\n",
                    was.name);
        return 0;
    }
    struct access_entry e = access_entry_of(was.name, was.key, was.role, by);
    e.revoked = true;
    TRY(drop_secrets(run, e.name, err));
    TRY(access_store(run->path, e, err));
    audit_note(run->path, NULL,
               &(struct audit_entry){.action = AUDIT_REVOKED,
                                     .who = by,
                                     .site = e.role == ACCESS_SITE ? e.name : NULL,
                                     .text = access_describe(&e, what)});
    fprintf(out, "revoked %s\n", what);
    const struct job_site *site = NULL; /* stays NULL if the spec no longer has it */
    for (uint32_t i = 0; e.role == ACCESS_SITE && i < spec->site_count; i++)
        site = strcmp(spec->sites[i].name, e.name) == 0 ? &spec->sites[i] : site;
    if (site && site->nodes > 1)
        fprintf(out, "a new token admits every node that can read the site's folder\n");
    if (e.role == ACCESS_SITE)
        tell_what_it_keeps(run, spec, out);
    if (site && e.key[0] && job_starts_recovery(spec))
        fprintf(out, "another machine of this site needs a new token for the recovery run\n");
    if (site && job_has_hub(spec))
        fprintf(out,
                "if no other site and no store has the newest checkpoint, the run waits for it\n"
                "  to go on without those steps: viaduct drain RUN --site %s --give-up\n"
                "  to admit the site again:      viaduct token RUN --site %s\n",
                e.name, e.name);
    if (e.role != ACCESS_SCRAPER)
        return 0;
    TRY(issue_for_scraper(run, err));
    fprintf(out, "state/tls/viewer-scraper.pem and .key of the run are new\n");
    return 0;
}

/* ---- the list, for people ---- */
static void print_entry(const struct access *list, const struct access_entry *e, bool json,
                        FILE *out)
{
    char when[32], by[ACCESS_BY_BYTES];
    struct tm tm;
    const char *person = access_person(e->name), *name = person ? person : e->name;
    const struct access_entry *holder = access_find(list, e->name, "");
    const char *role = access_role_word(holder ? holder->role : e->role);
    const char *state = e->revoked ? "revoked" : "valid";
    (void)strftime(when, sizeof when, "%FT%TZ", gmtime_r(&(time_t){(time_t)e->changed_s}, &tm));
    snprintf(by, sizeof by, "%s", e->by);
    for (char *c = by; (c = strpbrk(c, "\"\\"));)
        *c = '/';
    if (json)
        fprintf(out,
                "%s{\"name\": \"%s\", \"role\": \"%s\", \"key\": \"%s\", \"state\": \"%s\", "
                "\"since\": \"%s\", \"by\": \"%s\"}",
                e == list->entry ? "" : ", ", name, role, e->key, state, when, by);
    else
        fprintf(out, "%-16s %-8s %-32s %-7s %-20s %s\n", name, role, e->key[0] ? e->key : "-",
                state, when, by);
}

void authority_print(const struct access *list, bool json, FILE *out)
{
    if (json)
        fprintf(out, "{\"access\": [");
    else
        fprintf(out, "%-16s %-8s %-32s %-7s %-20s BY\n", "NAME", "ROLE", "KEY", "STATE", "SINCE");
    for (unsigned i = 0; i < list->count; i++)
        print_entry(list, &list->entry[i], json, out);
    if (json)
        fprintf(out, "]}\n");
}
