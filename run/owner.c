/* Which `viaduct run` has a run directory: taking it, keeping it, and seeing that another one has
 * it. */
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"
#include "run/locks.h"
#include "run/rundirs.h"

/* one whose mpirun world died needs this long to see it and end */
#define SUPERVISOR_MS 30000
/* of a visiting site, that lost its world or was told to leave */
#define VISITOR_MS 8000
/* children of a dead `viaduct run` end within 10 s by themselves */
#define LEFTOVER_MS 12000
#define KILLED_MS 3000
#define WATCH_MS 6000 /* an owner beats each second */
#define SETTLE_MS 500
#define ANSWER_MS 5000
#define STOP_TOLD_MS 1500
#define MISSED_MAX 2 /* a network file system may not show a file for a moment */
#define BEAT_MS 900  /* asked each second, and not always on time */

static int in_use(const char *dir, struct err *err)
{
    struct holder owner;
    char text[200];
    if (lease_owner(dir, &owner) && owner.job) {
        holder_text(&owner, text, sizeof text);
        return err_set(err, ERR_CONFLICT,
                       "%s is in use by %s; stop it first (viaduct stop %s, or scancel %llu), or "
                       "choose another --dir",
                       dir, text, SHELL_WORD(dir), (unsigned long long)owner.job);
    }
    return err_set(err, ERR_CONFLICT,
                   "%s is in use by another `viaduct run`; stop it first (viaduct stop %s)", dir,
                   SHELL_WORD(dir));
}

/* Another `viaduct run` holds it: one that was superseded ends when it is told, one that lost its
 * world ends by itself. */
static int wait_for_supervisor(const struct opened_run *o, const char *dir, struct err *err)
{
    struct holder owner;
    bool known = lease_owner(dir, &owner);
    if (known && holder_outranks(&owner, &o->me))
        return in_use(dir, err);
    if (known && holder_supersedes(&o->me, &owner))
        TRY(lease_claim(dir, &o->me, err));
    fprintf(stderr,
            "viaduct run: another `viaduct run` uses %s; waiting up to %d s until it ends\n", dir,
            SUPERVISOR_MS / 1000);
    return lock_within(o->supervisor_fd, SUPERVISOR_MS) == LOCK_TAKEN ? 0 : in_use(dir, err);
}

/* Where locks work, a free one tells that an owner in this place is dead. */
static bool owner_lives(const struct opened_run *o, const char *dir)
{
    struct holder owner;
    if (!o->lockless && lease_owner(dir, &owner) && holder_same_place(&owner, &o->me))
        return false;
    return lease_owner_lives(dir, &o->me, WATCH_MS);
}

/* The lock was free, or there is none. On some file systems that says nothing about other hosts or
 * containers, or nothing at all. */
static int check_owner(const struct opened_run *o, const char *dir, struct err *err)
{
    struct holder owner;
    bool here = lease_owner_lives_here(dir, &o->me), claimed = false;
    if (lease_owner(dir, &owner) && holder_supersedes(&o->me, &owner)) {
        TRY(lease_claim(dir, &o->me, err));
        claimed = true;
    }
    uint64_t patience = here && !claimed ? WATCH_MS : SUPERVISOR_MS;
    for (uint64_t until = clock_now_ms() + patience; owner_lives(o, dir);
         nanosleep(&(struct timespec){0, 50000000}, NULL))
        if (clock_now_ms() >= until || holder_outranks(&owner, &o->me))
            return in_use(dir, err);
    return 0;
}

/* The second lock, which every process of the run inherits. */
static int take_run_lock(struct opened_run *o, const char *dir, uint64_t leftover_ms,
                         struct err *err)
{
    /* no close-on-exec: children keep the run locked */
    TRY(lock_open(dir, "lock", 0, &o->lock_fd, err));
    enum lock_result r = lock_within(o->lock_fd, leftover_ms);
    if (r == LOCK_TAKEN && !o->lockless)
        return 0;
    if (r != LOCK_HELD && lock_wait_for_heirs(o->lock_fd, leftover_ms))
        return 0;
    if (leftover_ms == 0)
        return in_use(dir, err);
    lock_end_heirs(o->lock_fd, false);
    r = lock_within(o->lock_fd, KILLED_MS);
    return r == LOCK_HELD || (r == LOCK_NONE && lock_any_heir(o->lock_fd)) ? in_use(dir, err) : 0;
}

int rundirs_take(struct opened_run *o, const char *dir, bool resume, struct err *err)
{
    TRY(lock_open(dir, "supervisor", O_CLOEXEC, &o->supervisor_fd, err));
    enum lock_result r = lock_within(o->supervisor_fd, resume ? 1000 : 0);
    if (r == LOCK_HELD)
        TRY(resume ? wait_for_supervisor(o, dir, err) : in_use(dir, err));
    o->lockless = r == LOCK_NONE || !lock_excludes(dir, "supervisor");
    TRY(check_owner(o, dir, err));
    return take_run_lock(o, dir, resume ? LEFTOVER_MS : 0, err);
}

/* Two starts of one moment, and no lock between them: the one whose record stays has the run. */
int rundirs_settle(const struct opened_run *o, const char *dir, struct err *err)
{
    if (!o->lockless && !fs_is_networked(dir)) /* another host may have local locks */
        return 0;
    nanosleep(&(struct timespec){0, SETTLE_MS * 1000000l}, NULL);
    return lease_is_lost(dir, &o->me) ? in_use(dir, err) : 0;
}

int rundirs_lock_visit(struct opened_run *o, const char *dir, struct err *err)
{
    *o = (struct opened_run){.supervisor_fd = -1, .lock_fd = -1, .me = holder_self()};
    TRY(lock_open(dir, "supervisor", O_CLOEXEC, &o->supervisor_fd, err));
    enum lock_result r = lock_within(o->supervisor_fd, VISITOR_MS);
    o->lockless = r == LOCK_NONE || (r == LOCK_TAKEN && !lock_excludes(dir, "supervisor"));
    if (r == LOCK_HELD || owner_lives(o, dir))
        return err_set(err, ERR_CONFLICT,
                       "%s is in use: this site is already running; stop it first, or choose "
                       "another --dir and another token",
                       dir);
    TRY(take_run_lock(o, dir, LEFTOVER_MS, err));
    TRY(lease_beat(dir, &o->me, err));
    return rundirs_settle(o, dir, err);
}

void rundirs_give_back(struct opened_run *o)
{
    if (o->lock_fd >= 0)
        close(o->lock_fd);
    if (o->supervisor_fd >= 0)
        close(o->supervisor_fd);
    o->lock_fd = o->supervisor_fd = -1;
    shm_let_go(&o->shm);
}

static bool coordinator_answers(const char *dir)
{
    struct err none = ERR_INIT;
    struct rundir run;
    char *json = NULL;
    bool answers =
        rundir_look(&run, dir, &none) == 0 && live_ask(&run, ANSWER_MS, &json, &none) == 0;
    free(json);
    return answers;
}

/* `kill PID; viaduct run --resume` is quicker than the signal's way to the run's record. */
static bool stops_soon(const char *dir, const struct holder *me)
{
    char who[200];
    uint64_t until = clock_now_ms() + STOP_TOLD_MS;
    while (clock_now_ms() < until) {
        if (!lease_owner_lives_here(dir, me) || rundir_stop_asked(dir, who))
            return true;
        nanosleep(&(struct timespec){0, 50000000}, NULL);
    }
    return false;
}

/* A resume waits for a run that is about to end: it was told to stop, its coordinator is gone, or
 * its MPI world may be. It does not wait for a run that trains. */
int rundirs_check_idle(const char *dir, bool resume, const struct holder *me, struct err *err)
{
    struct holder owner;
    char who[200];
    pid_t suspended = lease_suspended_owner(dir);
    if (suspended) {
        lease_suspended_text(suspended, who, sizeof who);
        return err_set(err, ERR_CONFLICT, "%s is in use: %s", dir, who);
    }
    if (!lease_owner_lives_here(dir, me) || rundir_stop_asked(dir, who))
        return 0;
    if (lease_owner(dir, &owner) && owner.job)
        return resume ? 0 : in_use(dir, err);
    if (resume && (rundirs_had_world(dir) || !coordinator_answers(dir) || stops_soon(dir, me)))
        return 0;
    return err_set(
        err, ERR_CONFLICT,
        "%s is training now; watch it with `viaduct top %s`, or stop it with `viaduct stop %s`",
        dir, SHELL_WORD(dir), SHELL_WORD(dir));
}

/* Processes of the run may make folders in its place again, but never its identity. */
int rundirs_check_there(const char *dir, struct err *err)
{
    char path[PATH_MAX + 64];
    struct stat st;
    snprintf(path, sizeof path, "%s/state/job", dir);
    if (stat(path, &st) == 0 || (errno != ENOENT && errno != ENOTDIR && errno != ESTALE))
        return 0;
    return err_set(
        err, ERR_JOB,
        "the run directory %s is missing: it was deleted or moved during the run; resume "
        "in its new place, or start a new run",
        dir);
}

int rundirs_beat(struct opened_run *o, const char *dir, struct err *err)
{
    char text[200];
    struct holder owner;
    if (!o->me.pid || clock_now_ms() < o->beaten_ms + BEAT_MS)
        return 0;
    o->beaten_ms = clock_now_ms();
    struct err gone = ERR_INIT;
    o->missed = rundirs_check_there(dir, &gone) < 0 ? o->missed + 1 : 0;
    if (o->missed >= MISSED_MAX) {
        *err = gone;
        return err->code;
    }
    if (o->missed)
        return 0;
    if (!*o->me.id || !lease_is_lost(dir, &o->me) || !lease_owner(dir, &owner))
        return lease_beat(dir, &o->me, err) < 0 ? ERR_IO : 0;
    holder_text(&owner, text, sizeof text);
    return err_set(err, ERR_CONFLICT, "%s has taken over %s, so this start ends", text, dir);
}

bool rundirs_is_lost(const struct opened_run *o)
{
    return lease_is_lost(o->run.path, &o->me);
}

void rundirs_end_all(const struct opened_run *o)
{
    lock_end_heirs(o->lock_fd, rundirs_is_lost(o));
}

bool rundirs_lives(const char *dir)
{
    char path[PATH_MAX + 64];
    struct holder me = holder_self();
    snprintf(path, sizeof path, "%s/state/lock", dir);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return false;
    enum lock_result r = lock_try(fd, LOCK_SH);
    bool lives =
        r == LOCK_HELD || lease_owner_lives_here(dir, &me) || (r == LOCK_NONE && lock_any_heir(fd));
    close(fd);
    return lives;
}

int rundirs_hold(const char *dir, int *lock, struct err *err)
{
    struct holder me = holder_self();
    TRY(lock_open(dir, "lock", O_CLOEXEC, lock, err));
    enum lock_result r = lock_within(*lock, 0);
    if (r != LOCK_HELD && !lease_owner_lives(dir, &me, WATCH_MS) &&
        !(r == LOCK_NONE && lock_any_heir(*lock)))
        return 0;
    close(*lock);
    return err_set(err, ERR_CONFLICT,
                   "%s is running; stop it first (viaduct stop %s), or use --out DIR", dir,
                   SHELL_WORD(dir));
}

void rundirs_let_go(int lock)
{
    close(lock);
}
