/* Remembers the joined sites of the last step, and those that were given up. RUN/state/trained-SITE
 * names the `viaduct run` that has last seen the site. That process outlasts a restart of the
 * coordinator and `viaduct apply`, so only a start by a person or a service waits for the site. */
#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/security/access.h"
#include "coordinator/shell/shell.h"

#define TRAINED "trained"
#define GIVEN_UP "given-up"
enum { NAME_BYTES = 48 };

static const char *mark_of(const struct shell *s, const char *kind, unsigned site,
                           char out[PATH_MAX])
{
    (void)snprintf(out, PATH_MAX, "%s/state/%s-%s", s->run.path, kind,
                   s->job.spec.sites[site].name);
    return out;
}

static const char *supervisor(char out[NAME_BYTES])
{
    (void)snprintf(out, NAME_BYTES, "%ld %" PRIu64, (long)getppid(),
                   (uint64_t)process_start_ticks(getppid()));
    return out;
}

/* Whether a site could take the run over. Runs with lanes and recovery runs cannot be taken over. A
 * revoked site has been given up. */
static bool may_take_over(const struct shell *s, unsigned site)
{
    const struct job_spec *spec = &s->job.spec;
    struct access_entry holder = {0};
    (void)access_holder(s->run.path, spec->sites[site].name, &holder, &(struct err)ERR_INIT);
    return spec->mode != MODE_LANES && !spec->recovery.teacher && !holder.revoked;
}

void shell_read_returns(struct shell *s)
{
    char path[PATH_MAX], name[NAME_BYTES];
    for (unsigned i = 0; i < s->job.spec.site_count; i++) {
        void *text = NULL;
        size_t size = 0;
        if (s->job.spec.sites[i].via != VIA_JOIN)
            continue;
        const int rc = fs_read_file(&fs_real, mark_of(s, TRAINED, i, path), NAME_BYTES, &text,
                                    &size, &(struct err)ERR_INIT);
        const bool has_trained = rc != ERR_NOT_FOUND,
                   was_seen = rc == 0 && strcmp(text, supervisor(name)) == 0;
        free(text);
        s->returns.trained |= (uint8_t)(has_trained << i);
        s->returns.awaited |= (uint8_t)((has_trained && !was_seen && may_take_over(s, i)) << i);
        s->returns.given_up |= (uint8_t)((access(mark_of(s, GIVEN_UP, i, path), F_OK) == 0) << i);
    }
    s->config.returns = s->returns;
}

static void set_mark(struct shell *s, const char *kind, unsigned site, bool is_set)
{
    char path[PATH_MAX], name[NAME_BYTES];
    struct err err = ERR_INIT;
    mark_of(s, kind, site, path);
    supervisor(name);
    if (is_set)
        (void)fs_publish_file(&fs_real, path, name, strlen(name), &err);
    else if (unlink(path) < 0 && errno != ENOENT)
        err_errno(&err, errno, "cannot remove %s", path);
    if (err.code)
        log_warn(&s->log, "a resume may not know what has become of site %s: %s",
                 s->job.spec.sites[site].name, err.text);
}

void shell_keep_returns(struct shell *s)
{
    const struct returns was = s->returns, now = core_returns(s->core);
    s->returns = now;
    for (unsigned i = 0; i < s->job.spec.site_count; i++) {
        if (((now.trained ^ was.trained) | (now.awaited ^ was.awaited)) >> i & 1)
            set_mark(s, TRAINED, i, now.trained >> i & 1);
        if ((now.given_up ^ was.given_up) >> i & 1)
            set_mark(s, GIVEN_UP, i, now.given_up >> i & 1);
    }
}
