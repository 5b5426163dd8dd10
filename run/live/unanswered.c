/* Runs whose processes cannot be asked from here. */
#include <limits.h>
#include <stdio.h>
#include <string.h>

#include "run/locks.h"
#include "run/rundirs.h"

#define BEAT_MS 3000

bool unanswered_elsewhere(const char *dir, struct holder *owner)
{
    struct holder me = holder_self();
    return lease_owner(dir, owner) && strcmp(owner->host, me.host) != 0;
}

bool unanswered_lives(const char *dir, uint64_t *quiet)
{
    struct holder owner, me = holder_self();
    char status[32];
    if (rundirs_lives(dir))
        return true;
    rundirs_status(dir, status, sizeof status);
    if (strcmp(status, "completed") == 0 || !unanswered_elsewhere(dir, &owner) ||
        owner.beat == *quiet)
        return false;
    if (lease_owner_lives(dir, &me, BEAT_MS))
        return true;
    *quiet = owner.beat;
    return false;
}

pid_t unanswered_supervisor(const char *dir)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/state/supervisor", dir);
    return lock_find_holder(path);
}
