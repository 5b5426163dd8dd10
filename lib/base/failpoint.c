#include "lib/base/failpoint.h"

#include <fcntl.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"

static const char *const names[FAILPOINTS] = {
    "worker-join",
    "worker-lanes",
    "worker-reduce",
    "worker-contribute",
    "worker-pull",
    "worker-gather",
    "worker-step",
    "worker-snapshot",
    "ps-join",
    "ps-store",
    "ps-prepared",
    "ps-apply",
    "ps-publish",
    "ps-copy",
    "ps-snapshot",
    "ps-part",
    "coordinator-start",
    "coordinator-append",
    "coordinator-commit",
    "coordinator-view",
    "coordinator-checkpoint",
    "agent-start",
    "agent-launch",
    "agent-manifest",
    "agent-publish",
    "agent-export",
    "export-start",
    "export-write",
    "export-rename",
    "registry-stored",
    "registry-verified",
    "registry-moved",
    "registry-render",
    "version-propose",
    "version-check",
    "version-agree",
    "version-pause",
    "version-end",
    "version-follow",
    "version-begin",
    "version-place",
    "version-judge",
    "version-judged",
};

/* The one process-wide state of the program: a failpoint must be reachable from any depth without a
 * parameter in every signature, and it changes nothing unless a test asks for it. */
enum { EXIT = -1, SLOW = -2, BUSY = -3, HANG = -4, GATE = -5 };
enum { BUSY_MS = 6000 };
/* signo: or one of the above */
struct armed {
    int signo;
    unsigned at;
    atomic_uint passes;
    char token[512];
};
static struct armed armed[FAILPOINTS];
static atomic_bool any_armed;

const char *failpoint_name(enum failpoint f)
{
    return names[f];
}

static const char *arm(const char *state_dir, char *entry)
{
    char *action = strchr(entry, ':');
    if (!action)
        return "VIADUCT_FAILPOINT: an entry is name:action[:n]";
    *action++ = '\0';
    char *count = strchr(action, ':');
    if (count)
        *count++ = '\0';
    for (unsigned f = 0; f < FAILPOINTS; f++) {
        if (strcmp(names[f], entry) != 0)
            continue;
        struct armed *a = &armed[f];
        a->signo = strcmp(action, "kill") == 0   ? SIGKILL
                   : strcmp(action, "stop") == 0 ? SIGSTOP
                   : strcmp(action, "exit") == 0 ? EXIT
                   : strcmp(action, "slow") == 0 ? SLOW
                   : strcmp(action, "busy") == 0 ? BUSY
                   : strcmp(action, "hang") == 0 ? HANG
                   : strcmp(action, "gate") == 0 ? GATE
                                                 : 0;
        a->at = count ? (unsigned)strtoul(count, NULL, 10) : 1;
        snprintf(a->token, sizeof a->token, "%s/failpoint-%s-%s-%u", state_dir, entry, action,
                 a->at);
        return a->signo
                   ? NULL
                   : "VIADUCT_FAILPOINT: the action is kill, stop, exit, slow, busy, hang or gate";
    }
    return "VIADUCT_FAILPOINT: unknown name; `viaduct doctor --json` lists them";
}

const char *failpoint_init(const char *state_dir)
{
    const char *text = getenv("VIADUCT_FAILPOINT");
    if (!text || !*text)
        return NULL;
    char copy[2048], *rest = copy;
    snprintf(copy, sizeof copy, "%s", text);
    for (char *entry; (entry = strsep(&rest, ","));) {
        const char *wrong = arm(state_dir, entry);
        if (wrong)
            return wrong;
    }
    atomic_store(&any_armed, true);
    return NULL;
}

/* With pauses, so that a test costs little CPU time. */
static void be_busy(void)
{
    for (uint64_t until = clock_now_ms() + BUSY_MS; clock_now_ms() < until;) {
        for (uint64_t pause_ms = clock_now_ms() + 10; clock_now_ms() < pause_ms;)
            ;
        nanosleep(&(struct timespec){0, 90000000}, NULL);
    }
}

static void wait_at_gate(const char *token)
{
    struct stat st;
    int fd = open(token, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (fd < 0)
        return;
    dprintf(fd, "%d\n", (int)getpid());
    close(fd);
    while (stat(token, &st) == 0 && st.st_size > 0)
        nanosleep(&(struct timespec){0, 10000000}, NULL);
}

void failpoint_init_below(const char *dir)
{
    char state_dir[400];
    snprintf(state_dir, sizeof state_dir, "%s/state", dir);
    (void)failpoint_init(state_dir);
}

void failpoint(enum failpoint f)
{
    if (!atomic_load_explicit(&any_armed, memory_order_relaxed))
        return;
    struct armed *a = &armed[f];
    if (a->signo == GATE) {
        wait_at_gate(a->token);
        return;
    }
    if (a->signo == SLOW) {
        if (access(a->token, F_OK) != 0)
            nanosleep(&(struct timespec){a->at / 1000, (long)(a->at % 1000) * 1000000}, NULL);
        return;
    }
    if (!a->signo || atomic_fetch_add(&a->passes, 1) + 1 != a->at)
        return;
    int fd = open(a->token, O_CREAT | O_EXCL | O_WRONLY | O_CLOEXEC, 0600);
    if (fd < 0)
        return; /* fired before, in this run */
    dprintf(fd, "%d\n", (int)getpid());
    close(fd);
    if (a->signo == EXIT)
        _exit(1);
    while (a->signo == HANG)
        pause();
    if (a->signo == BUSY)
        be_busy();
    else
        kill(getpid(), a->signo);
}
