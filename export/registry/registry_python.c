/* The registry's work that needs Python: a module of the package, as a program of its own. */
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/process.h"
#include "export/registry/registry.h"
#include "jobs/jobs.h"
#include "jobs/launch/launch.h"

#define WORDS_MAX 40
#define OUTPUT_MAX ((size_t)1 << 20)

int registry_python_exec(const char *module, const char *const *words, struct err *err)
{
    struct worker_command c;
    const char *argv[WORDS_MAX + 4] = {NULL, "-m", module};
    /* The Python and the package that a training script would get. */
    if (worker_command(&(struct job_worker){.program = "viaduct.py"}, &c, err) < 0)
        return err_set(err, ERR_NOT_FOUND,
                       "this needs Python, and there is no python3 on the PATH; activate a virtual "
                       "environment, or apt-get install python3");
    argv[0] = c.program;
    for (unsigned i = 0; words[i]; i++) {
        CHECK(i < WORDS_MAX);
        argv[i + 3] = words[i];
    }
    process_before_exec(false);
    for (unsigned i = 0; c.env[i]; i++)
        putenv((char *)(uintptr_t)c.env[i]); /* NOLINT(performance-no-int-to-ptr) */
    setenv("PYTHONSAFEPATH", "1", 1);        /* the current folder has no modules of ours */
    fflush(NULL);
    execv(c.program, (char *const *)(uintptr_t)argv); /* NOLINT(performance-no-int-to-ptr) */
    return err_errno(err, errno, "cannot start %s", c.program);
}

static void last_line(char *output, size_t size, char *line, size_t line_size)
{
    while (size && output[size - 1] == '\n')
        output[--size] = '\0';
    const char *end = strrchr(output, '\n');
    snprintf(line, line_size, "%s", end ? end + 1 : output);
}

int registry_python(const char *module, const char *const *words, char *line, size_t line_size,
                    struct err *err)
{
    struct process_end end = {0};
    struct err why = ERR_INIT;
    void *output = NULL;
    size_t size = 0;
    int ends[2];
    if (pipe2(ends, O_CLOEXEC) < 0)
        return err_errno(err, errno, "cannot create a pipe");
    fflush(NULL);
    pid_t pid = process_fork();
    if (pid == 0) {
        prctl(PR_SET_PDEATHSIG, SIGTERM);
        if (dup2(ends[1], STDOUT_FILENO) == STDOUT_FILENO)
            registry_python_exec(module, words, &why);
        (void)fprintf(stderr, "viaduct models: %s\n", why.text);
        _exit(127);
    }
    int rc = pid < 0 ? err_errno(err, errno, "cannot start Python") : 0;
    close(ends[1]);
    if (rc == 0)
        rc = fs_read_stream(ends[0], module, OUTPUT_MAX, &output, &size, err);
    close(ends[0]);
    if (pid > 0)
        process_wait(pid, &end);
    if (!output)
        return rc;
    last_line(output, size, line, line_size);
    free(output);
    return *line ? 0
                 : err_set(err, ERR_FAILED, "python3 -m %s ended with exit code %d (see above)",
                           module, process_exit_code(end));
}
