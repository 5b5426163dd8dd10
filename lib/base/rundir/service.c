#include "lib/base/rundir/service.h"

#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/rundir.h"

static bool has_mark(const char *run_dir, const char *name)
{
    char path[PATH_MAX];
    (void)snprintf(path, sizeof path, "%s/state/%s", run_dir, name);
    return access(path, F_OK) == 0;
}

static int set_mark(const char *run_dir, const char *name, bool wanted, struct err *err)
{
    char path[PATH_MAX];
    (void)snprintf(path, sizeof path, "%s/state/%s", run_dir, name);
    if (has_mark(run_dir, name) == wanted)
        return 0;
    if (wanted)
        return fs_publish_file(&fs_real, path, "", 0, err);
    return unlink(path) == 0 ? fs_fsync_parent(&fs_real, path, err)
                             : err_errno(err, errno, "cannot remove %s", path);
}

int service_set_managed(const char *run_dir, bool managed, struct err *err)
{
    return set_mark(run_dir, "managed", managed, err);
}

bool service_is_managed(const char *run_dir)
{
    return has_mark(run_dir, "managed");
}

int service_set_held(const char *run_dir, bool held, struct err *err)
{
    return set_mark(run_dir, "held", held, err);
}

bool service_is_held(const char *run_dir)
{
    char who[200];
    return has_mark(run_dir, "held") ||
           (rundir_stop_asked(run_dir, who) && strncmp(who, STOP_OF, strlen(STOP_OF)) == 0);
}

bool service_returns(const char *run_dir)
{
    return service_is_managed(run_dir) && !service_is_held(run_dir);
}

void service_token_proof(const char *secret, const char *key_id, char out[SHA256_HEX])
{
    char text[200];
    uint8_t digest[SHA256_BYTES];
    (void)snprintf(text, sizeof text, "%.64s knows %.100s", key_id, secret);
    sha256_of(text, strlen(text), digest);
    hex_of(digest, sizeof digest, out);
}
