#include "run/lease.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"
#include "lib/base/rundir/home.h"
#include "slurm/slurm.h"

/* an owner beats each second; network file systems show it late */
#define SILENT_S 60
#define REPLACE_NS 50000000

static void read_place(char out[64])
{
    char boot[40] = "", space[40] = "";
    FILE *f = fopen("/proc/sys/kernel/random/boot_id", "re");
    bool good = f && fscanf(f, "%36s", boot) == 1;
    if (f)
        fclose(f);
    ssize_t n = readlink("/proc/self/ns/pid", space, sizeof space - 1);
    snprintf(out, 64, "%s%s", good && n > 0 ? boot : "",
             good && n > 0 ? space + strcspn(space, "[") : "");
}

struct holder holder_self(void)
{
    struct holder h = {.pid = (long)getpid(), .born = process_start_ticks(getpid())};
    uint8_t id[8];
    random_bytes(id, sizeof id);
    hex_of(id, sizeof id, h.id);
    read_place(h.place);
    if (!h.born)
        h.place[0] = '\0';
    struct slurm_environment e = slurm_environment_read();
    h.job = e.job;
    h.restart = e.restart;
    snprintf(h.host, sizeof h.host, "%s", e.node);
    return h;
}

static int write_holder(const char *run_dir, const char *name, const struct holder *h,
                        struct err *err)
{
    char path[PATH_MAX], temporary[PATH_MAX + 40], text[400];
    int n = snprintf(text, sizeof text, "%s %ld %llu %u %llu %s %s %llu\n", h->host, h->pid,
                     (unsigned long long)h->job, h->restart, (unsigned long long)h->beat,
                     *h->id ? h->id : "-", *h->place ? h->place : "-", (unsigned long long)h->born);
    snprintf(path, sizeof path, "%s/state/%s", run_dir, name);
    snprintf(temporary, sizeof temporary, "%s.%ld", path, h->pid);
    int fd = open(temporary, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    bool ok = fd >= 0 && write(fd, text, (size_t)n) == n;
    int why = errno;
    if (fd >= 0)
        close(fd);
    if (!ok || rename(temporary, path) < 0)
        return err_errno(err, ok ? errno : why, "cannot write %s", path);
    return 0;
}

static bool read_holder(const char *run_dir, const char *name, struct holder *out)
{
    char path[PATH_MAX];
    void *bytes = NULL;
    size_t size = 0;
    struct err err = ERR_INIT;
    unsigned long long job, beat, born = 0;
    *out = (struct holder){0};
    snprintf(path, sizeof path, "%s/state/%s", run_dir, name);
    if (fs_read_file(&fs_real, path, 512, &bytes, &size, &err) < 0)
        return false;
    /* A copy that was made during a run names the original's owner. */
    bool good = !home_is_copy(run_dir) &&
                sscanf(bytes, "%63s %ld %llu %u %llu %19s %63s %llu", out->host, &out->pid, &job,
                       &out->restart, &beat, out->id, out->place, &born) >= 5;
    free(bytes);
    if (good) {
        out->job = job;
        out->beat = beat;
        out->born = born;
        if (strcmp(out->id, "-") == 0)
            out->id[0] = '\0';
        if (strcmp(out->place, "-") == 0)
            out->place[0] = '\0';
    }
    return good;
}

int lease_beat(const char *run_dir, struct holder *me, struct err *err)
{
    me->beat++;
    return write_holder(run_dir, "owner", me, err);
}

void lease_give_back(const char *run_dir)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/state/owner", run_dir);
    unlink(path);
}

/* If the owner's host has the record open, NFS replaces it in two steps, and it is missing between
 * them. */
bool lease_owner(const char *run_dir, struct holder *out)
{
    if (read_holder(run_dir, "owner", out))
        return true;
    if (!fs_is_networked(run_dir))
        return false;
    nanosleep(&(struct timespec){0, REPLACE_NS}, NULL);
    return read_holder(run_dir, "owner", out);
}
int lease_claim(const char *run_dir, const struct holder *me, struct err *err)
{
    return write_holder(run_dir, "claim", me, err);
}

void holder_text(const struct holder *h, char *out, size_t size)
{
    if (h->job)
        snprintf(out, size, "Slurm job %llu (start %u) on node %s, process %ld",
                 (unsigned long long)h->job, h->restart, h->host, h->pid);
    else
        snprintf(out, size, "process %ld on host %s", h->pid, h->host);
}

bool holder_supersedes(const struct holder *later, const struct holder *earlier)
{
    return later->job != 0 && later->job == earlier->job && later->restart > earlier->restart;
}

bool holder_outranks(const struct holder *owner, const struct holder *me)
{
    return owner->job != 0 && owner->job == me->job && owner->restart >= me->restart;
}

bool lease_is_claimed(const char *run_dir, const struct holder *me)
{
    struct holder claim;
    return me->job != 0 && read_holder(run_dir, "claim", &claim) && holder_supersedes(&claim, me);
}

bool lease_is_lost(const char *run_dir, const struct holder *me)
{
    struct holder owner;
    return lease_owner(run_dir, &owner) && *owner.id && strcmp(owner.id, me->id) != 0;
}

bool holder_same_place(const struct holder *a, const struct holder *b)
{
    return *a->place && strcmp(a->place, b->place) == 0;
}

static bool process_lives(const struct holder *h)
{
    return h->born && process_start_ticks((pid_t)h->pid) == h->born;
}

bool lease_owner_lives_here(const char *run_dir, const struct holder *me)
{
    struct holder owner;
    return lease_owner(run_dir, &owner) && holder_same_place(&owner, me) &&
           strcmp(owner.id, me->id) != 0 && process_lives(&owner);
}

pid_t lease_suspended_owner(const char *run_dir)
{
    struct holder owner, me = holder_self();
    bool here =
        lease_owner(run_dir, &owner) && holder_same_place(&owner, &me) && process_lives(&owner);
    return here && process_is_suspended((pid_t)owner.pid) ? (pid_t)owner.pid : 0;
}

void lease_suspended_text(pid_t owner, char *out, size_t size)
{
    snprintf(out, size,
             "`viaduct run` (process %d) is suspended: `fg` in its terminal, or `kill -CONT %d`, "
             "continues it",
             (int)owner, (int)owner);
}

/* Seconds since the owner's last beat, by the clock of the file system: hosts disagree about the
 * time. Writing there also makes a network file system look again. */
static long silence_of_owner(const char *run_dir, const struct holder *me)
{
    char path[PATH_MAX], mine[PATH_MAX + 40];
    struct stat owner = {0}, now = {0};
    snprintf(path, sizeof path, "%s/state/owner", run_dir);
    snprintf(mine, sizeof mine, "%s.look-%s", path, me->id);
    int fd = open(mine, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    bool good =
        fd >= 0 && write(fd, "x", 1) == 1 && fstat(fd, &now) == 0 && stat(path, &owner) == 0;
    if (fd >= 0)
        close(fd);
    unlink(mine);
    return good ? (long)(now.st_mtime - owner.st_mtime) : 0;
}

bool lease_owner_lives(const char *run_dir, const struct holder *me, uint64_t watch_ms)
{
    struct holder first, now;
    if (!lease_owner(run_dir, &first) || (*first.id && strcmp(first.id, me->id) == 0))
        return false;
    if (holder_same_place(&first, me))
        return process_lives(&first);
    if (!*first.place && strcmp(first.host, me->host) == 0)
        return false; /* of an earlier version: on one host the lock has said it */
    for (uint64_t until = clock_now_ms() + watch_ms;
         clock_now_ms() < until && silence_of_owner(run_dir, me) < SILENT_S;
         nanosleep(&(struct timespec){0, 100000000}, NULL))
        if (lease_owner(run_dir, &now) && (now.beat != first.beat || now.pid != first.pid))
            return true;
    return false;
}
