/* `viaduct takeover --token`: the new hub keeps the reusable tokens that schedulers have. */
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/token_text.h"
#include "lib/base/rundir/service.h"
#include "lib/base/files/trees.h"
#include "coordinator/coordinator.h"
#include "run/join/join_leader.h"
#include "run/takeover/takeover.h"

enum { PATH_BYTES = PATH_MAX + 200 };

bool takeover_keeps_token(const char *run_dir, const char *site)
{
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, KEPT_TOKEN_FILE, run_dir, site);
    return access(path, F_OK) == 0;
}

/* Stores a token's secret, with which the hub's start makes one that has its own certificates. */
static int keep_secret(const char *run_dir, const struct enrol_token *t, struct err *err)
{
    char path[PATH_BYTES], head[300], hash[SHA256_HEX];
    uint8_t digest[SHA256_BYTES];
    (void)snprintf(path, sizeof path, "%s/state/tokens", run_dir);
    TRY(fs_mkdirs(&fs_real, path, err));
    (void)snprintf(path, sizeof path, "%s/state/tokens/%s.token", run_dir, t->site);
    (void)snprintf(head, sizeof head, TOKEN_WORD " %s %s %u %s\nreusable\n", t->job, t->site,
                   t->index, t->secret);
    TRY(fs_publish_secret(&fs_real, path, head, strlen(head), err));
    sha256_of(t->secret, strlen(t->secret), digest);
    hex_of(digest, sizeof digest, hash);
    (void)snprintf(path, sizeof path, "%s/state/tokens/%s.sha256", run_dir, t->site);
    return fs_publish_secret(&fs_real, path, hash, strlen(hash), err);
}

/* Copies the token, with which this hub can ask for a later one as the site's machines do. */
static int keep_copy(const char *file, const char *run_dir, const char *site, struct err *err)
{
    char path[PATH_BYTES];
    void *text = NULL;
    size_t size = 0;
    (void)snprintf(path, sizeof path, KEPT_TOKEN_FILE, run_dir, "");
    TRY(fs_mkdirs(&fs_real, path, err));
    (void)snprintf(path, sizeof path, KEPT_TOKEN_FILE, run_dir, site);
    TRY(token_text_read(file, &text, &size, err));
    const int rc = fs_publish_secret(&fs_real, path, text, size, err);
    free(text);
    return rc;
}

static int keep_token(const char *file, const char *run_dir, const char *job,
                      const struct job_spec *spec, struct err *err)
{
    char path[PATH_BYTES];
    struct enrol_token token;
    struct access_entry holder;
    unsigned site = 0;
    TRY(enrol_look_at_token(file, &token, err));
    if (strcmp(token.job, job) != 0 || !token.reusable ||
        join_find_site(spec, token.site, &site, err) < 0 ||
        spec->sites[site].token != TOKEN_REUSABLE)
        return err_set(err, ERR_USAGE,
                       "--token: %s is not a reusable token of this run; leave it out", file);
    /* A repeated command must not undo a later `viaduct token`. */
    (void)snprintf(path, sizeof path, "%s/state/job", run_dir);
    if (access(path, F_OK) == 0)
        return takeover_keeps_token(run_dir, token.site)
                   ? 0
                   : err_set(err, ERR_USAGE,
                             "--token: this hub has started without %s; leave it out, and give "
                             "site %s its new token",
                             file, token.site);
    TRY(access_holder(run_dir, token.site, &holder, err));
    if (holder.revoked)
        return err_set(err, ERR_DENIED, "--token: site %s is revoked; leave %s out", token.site,
                       file);
    TRY(keep_copy(file, run_dir, token.site, err));
    (void)fprintf(stderr, "site %s keeps its token, and looks for this hub at %.*s\n", token.site,
                  (int)strcspn(token.address, "/"), token.address);
    (void)snprintf(path, sizeof path, EARLIER_TLS_DIR, run_dir, token.leader);
    if (access(path, F_OK) < 0)
        (void)fprintf(stderr,
                      "viaduct takeover: warning: new machines with %s will not trust this hub, "
                      "because this machine never joined the hub that made that token. Give the "
                      "scheduler of site %s its new token\n",
                      file, token.site);
    return keep_secret(run_dir, &token, err);
}

int takeover_keep_tokens(const char *files, const char *run_dir, const char *job,
                         const struct job_spec *spec, struct err *err)
{
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, "%s/state/job", run_dir);
    if (access(path, F_OK) < 0) { /* a refused command may have named other tokens */
        (void)snprintf(path, sizeof path, KEPT_TOKEN_FILE, run_dir, "");
        tree_remove(path);
        (void)snprintf(path, sizeof path, "%s/state/tokens", run_dir);
        tree_remove(path);
    }
    while (files && *files) {
        const size_t length = strcspn(files, ",");
        (void)snprintf(path, sizeof path, "%.*s", (int)length, files);
        TRY(keep_token(path, run_dir, job, spec, err));
        files += length + (files[length] == ',');
    }
    return 0;
}
