/* The program's entry: finds the verb, or says which one was meant. Help and the man page are
 * printed from the table of verbs. */
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

#include "lib/base/text/console.h"
#include "lib/base/err.h"
#include "lib/base/process.h"
#include "cli/cli.h"
#include "jobs/launch/launch.h"

/* What was printed has arrived, unless the reader of a pipe had enough. */
static int after_print(const char *name, int code)
{
    struct pollfd out = {.fd = STDOUT_FILENO, .events = POLLOUT};
    bool lost = fflush(stdout) != 0 || ferror(stdout),
         gone = poll(&out, 1, 0) == 1 && out.revents & (POLLERR | POLLHUP);
    if (!lost || gone || code != 0)
        return code;
    fprintf(stderr, "viaduct %s: the output could not be written to stdout\n", name);
    return err_exit_code(ERR_IO);
}

/* What we start gets the soft limit that we found, which must not be too low for that. */
static void raise_low_file_limit(void)
{
    const rlim_t usual = 1024; /* select() takes no more */
    struct rlimit files;
    if (getrlimit(RLIMIT_NOFILE, &files) < 0 || files.rlim_cur >= usual)
        return;
    files.rlim_cur = files.rlim_max < usual ? files.rlim_max : usual;
    (void)setrlimit(RLIMIT_NOFILE, &files);
}

int main(int argc, char **argv)
{
    const struct verb *v = argc > 1 ? verb_find(argv[1]) : NULL;
    raise_low_file_limit();
    /* processes of a run inherit its lock, and pass it on */
    process_begin((!v || !v->role) && !launch_variables_read().agent_socket);
    console_open();
    if (argc < 2) {
        cli_print_help(stderr);
        return 2;
    }
    const char *name = argv[1];
    if (strcmp(name, "--help") == 0 || strcmp(name, "-h") == 0) {
        cli_print_help(stdout);
        return after_print("--help", 0);
    }
    if (strcmp(name, "--version") == 0)
        name = argv[1] = "version";
    v = verb_find(name);
    if (!v)
        return cli_unknown_verb(name);
    for (int i = 2; i < argc && !v->role && strcmp(argv[i], "--") != 0; i++)
        if (strcmp(argv[i], "--help") == 0 || strcmp(argv[i], "-h") == 0) {
            struct verb narrow;
            const struct subcommand *s =
                args_subcommand(v, (const char *const *)argv + 1, (unsigned)argc - 1);
            cli_print_verb(verb_narrow(v, s, &narrow), stdout);
            return after_print(name, 0);
        }
    if (!v->role)
        cli_warn_of_idle_arguments(argc - 1, argv + 1);
    int code = v->main(argc - 1, argv + 1);
    return v->role ? code : after_print(name, code);
}
