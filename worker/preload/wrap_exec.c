/* The calls that start a program. */
#include "worker/preload/preload.h"

#include <spawn.h>

static void close_own(const int *connection)
{
    int before = errno;
    if (*connection >= 0)
        close(*connection);
    errno = before;
}

/* The body of a wrapper. It holds no scratch, which a vfork's child would leave in its parent. */
#define START_BODY(searches, variables, call)                  \
    __attribute__((cleanup(close_own))) const int connection = \
        before_program(path, searches, arguments, variables);  \
    return call

WRAPPER(int, execve, const char *path, char *const *arguments, char *const *variables)
{
    START_BODY(false, variables, NEXT(execve)(path, arguments, variables));
}

WRAPPER(int, execv, const char *path, char *const *arguments)
{
    START_BODY(false, environ, NEXT(execv)(path, arguments));
}

WRAPPER(int, execvpe, const char *path, char *const *arguments, char *const *variables)
{
    START_BODY(true, variables, NEXT(execvpe)(path, arguments, variables));
}

WRAPPER(int, execvp, const char *path, char *const *arguments)
{
    START_BODY(true, environ, NEXT(execvp)(path, arguments));
}

/* Tells the server of a spawned process, in which the caller's actions may close the connection. */
static int spawned(int error, const pid_t *child, pid_t *pid, int connection)
{
    if (!error && pid)
        *pid = *child;
    if (!error && connection >= 0)
        server_send_process(connection, *child);
    return error;
}

#define SPAWN(name, searches)                                                                    \
    WRAPPER(int, name, pid_t *pid, const char *path, const posix_spawn_file_actions_t *actions,  \
            const posix_spawnattr_t *attributes, char *const *arguments, char *const *variables) \
    {                                                                                            \
        pid_t child;                                                                             \
        START_BODY(searches, variables,                                                          \
                   spawned(NEXT(name)(&child, path, actions, attributes, arguments, variables),  \
                           &child, pid, connection));                                            \
    }

SPAWN(posix_spawn, false)
SPAWN(posix_spawnp, true)
