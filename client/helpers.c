/* Processes that a rank starts to load its data. For python/viaduct, not for trainers. */
#include <signal.h>
#include <unistd.h>

#include "client/viaduct.h"

VIADUCT_API void viaduct_helper_of(int rank_pid);

/* a signal handler has no other way to know it */
static volatile sig_atomic_t rank;

static void on_signal(int signo, siginfo_t *info, void *context)
{
    (void)context;
    if (signo == SIGTERM && info->si_pid == rank)
        _exit(0);
}

/* Slurm, systemd and terminals signal all processes of a run, and the rank needs this one until the
 * run has saved. So only the rank's SIGTERM ends it. Python's handlers do not see the sender. */
void viaduct_helper_of(int rank_pid)
{
    static const int asking[] = {SIGINT, SIGTERM, SIGHUP};
    const struct sigaction act = {.sa_sigaction = on_signal, .sa_flags = SA_SIGINFO | SA_RESTART};
    rank = rank_pid;
    for (unsigned i = 0; i < sizeof asking / sizeof *asking; i++)
        sigaction(asking[i], &act, NULL);
}
