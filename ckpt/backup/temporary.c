/* Temporary folders. They may hold gigabytes, so a child removes each when its owner ends. */
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "ckpt/backup/private.h"
#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"

int backup_temporary_open(struct backup_temporary *t, const char *parent, struct err *err)
{
    t->janitor.pid = 0;
    /* With this prefix, a run directory still counts as empty. */
    (void)snprintf(t->path, sizeof t->path, "%s/" FS_PROBE_PREFIX "store-XXXXXX", parent);
    if (!mkdtemp(t->path))
        return err_errno(err, errno, "cannot create a temporary folder in %s", parent);
    int rc = janitor_start(&t->janitor, t->path, err);
    if (rc < 0)
        rmdir(t->path);
    return rc;
}

void backup_temporary_close(struct backup_temporary *t)
{
    janitor_finish(&t->janitor);
}
