/* `viaduct models open`: a version's plain files, for as long as another program needs them. */
#include <signal.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/console.h"
#include "cli/models/models.h"

static void end_input(int signo)
{
    (void)signo;
    close(STDIN_FILENO);
}

int models_open(const struct models_command *c, struct err *err)
{
    const int signals[] = {SIGINT, SIGTERM, SIGHUP, SIGPIPE};
    struct registry_plain plain = {0};
    struct registry_version v;
    int64_t version;
    char ignored[256];
    TRY(models_integer("version", c->a->positional[2], 1, &version, err));
    TRY(registry_candidate(c->r, c->a->positional[1], version, &v, err));
    sigset_t ends, before; /* a signal must not leave plain files behind */
    sigemptyset(&ends);
    for (unsigned i = 0; i < ARRAY_LEN(signals); i++) {
        sigaddset(&ends, signals[i]);
        sigaction(signals[i], &(struct sigaction){.sa_handler = end_input}, NULL);
    }
    sigprocmask(SIG_BLOCK, &ends, &before);
    int rc = registry_plain(c->root, &v, &plain, err);
    sigprocmask(SIG_SETMASK, &before, NULL);
    if (rc == 0)
        console_path(plain.dir);
    if (rc == 0 && fflush(stdout) == 0 && !ferror(stdout))
        while (read(STDIN_FILENO, ignored, sizeof ignored) > 0)
            ;
    crypt_scratch_close(&plain.scratch);
    return rc;
}
