/* Processes on this host: fork and exec. */
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "lib/base/log.h"
#include "lib/base/process.h"
#include "lib/base/process_status.h"
#include "jobs/launch/launch.h"

/* argv[0] and what->argv; malloc. */
static char **whole_argv(const struct launch *what)
{
    unsigned n = 0, count = 0;
    while (what->argv[count])
        count++;
    char **argv = calloc(count + 2, sizeof *argv);
    CHECK(argv != NULL);
    argv[n++] = (char *)(uintptr_t)(what->program ? what->program : "viaduct");
    for (unsigned i = 0; i < count; i++)
        argv[n++] = (char *)(uintptr_t)what->argv[i];
    return argv;
}

/* What it gets as its environment: two lists of `more` and ours. The caller frees both. */
static char **whole_env(const struct launch *what, char ***told,
                        char interface[INTERFACE_VARIABLE_BYTES])
{
    unsigned n = 0, count = 0;
    *told = launch_variables_write(&what->tell);
    for (char **t = *told; *t; t++)
        count++;
    for (const char *const *t = what->env; t && *t; t++)
        count++;
    const char **more = calloc(count + 2, sizeof *more);
    CHECK(more != NULL);
    for (char **t = *told; *t; t++)
        more[n++] = *t;
    for (const char *const *t = what->env; t && *t; t++)
        more[n++] = *t;
    if (nccl_interface_variable(what, interface))
        more[n++] = interface;
    char **env = environment_for(what->kind, more);
    free(more);
    return env;
}

static void child(const struct launch *what, const char *program, char **argv, char **env,
                  const cpu_set_t *cores, int report_fd)
{
    process_before_exec(!what->program);
    if (what->own_session)
        setsid();
    if (what->dies_with_us)
        prctl(PR_SET_PDEATHSIG, SIGKILL);
    int in = open("/dev/null", O_RDONLY | O_CLOEXEC);
    int out = what->output_path
                  ? open(what->output_path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644)
                  : -1;
    bool ready = in >= 0 && dup2(in, STDIN_FILENO) >= 0 &&
                 (!what->output_path ||
                  (out >= 0 && dup2(out, STDOUT_FILENO) >= 0 && dup2(out, STDERR_FILENO) >= 0));
    if (ready && what->keep_fd >= 0)
        ready = fcntl(what->keep_fd, F_SETFD, 0) == 0;
    if (cores && CPU_COUNT(cores)) /* else it runs where we do */
        (void)!sched_setaffinity(0, sizeof *cores, cores);
    if (ready && (!what->folder || chdir(what->folder) == 0))
        execve(program, argv, env);
    int why = errno;
    (void)!write(report_fd, &why, sizeof why);
    _exit(127);
}

static int check_folder(const struct launch *what, struct err *err)
{
    return !what->folder || access(what->folder, X_OK) == 0
               ? 0
               : err_errno(err, errno, "cannot start %s in the folder %s", what->program,
                           what->folder);
}

int launch_here(const struct launch *what, struct err *err)
{
    TRY(check_folder(what, err));
    char interface[INTERFACE_VARIABLE_BYTES];
    char **told, **argv = whole_argv(what), **env = whole_env(what, &told, interface);
    process_before_exec(false);
    if (!what->folder || chdir(what->folder) == 0)
        execve(what->program, argv, env);
    int why = errno;
    free(argv);
    free(env);
    free(told);
    return err_errno(err, why, "cannot start %s", what->program);
}

int launch_local(const struct launch *what, pid_t *pid, struct err *err)
{
    char program[PATH_MAX];
    TRY(check_folder(what, err));
    ssize_t n = readlink("/proc/self/exe", program, sizeof program - 1);
    if (n < 0)
        return err_errno(err, errno, "cannot find the path of the viaduct program");
    program[n] = '\0';
    /* built anew or upgraded meanwhile: what started this process is still there under this name */
    if (access(program, X_OK) < 0)
        snprintf(program, sizeof program, "/proc/self/exe");
    if (what->program)
        snprintf(program, sizeof program, "%s", what->program);
    int report[2];
    if (pipe2(report, O_CLOEXEC) < 0)
        return err_errno(err, errno, "cannot start %s", program);
    cpu_set_t cores;
    bool widen = what->unbound && mpi_cores_of_launcher(&cores);
    char interface[INTERFACE_VARIABLE_BYTES];
    char **told, **argv = whole_argv(what), **env = whole_env(what, &told, interface);
    pid_t made = process_fork();
    int no = errno;
    if (made == 0)
        child(what, program, argv, env, widen ? &cores : what->cores, report[1]);
    free(argv);
    free(env);
    free(told);
    if (made < 0) {
        close(report[0]);
        close(report[1]);
        return err_errno(err, no, "cannot start %s", program);
    }
    close(report[1]);
    int why = 0;
    ssize_t got;
    while ((got = read(report[0], &why, sizeof why)) < 0 && errno == EINTR)
        ;
    close(report[0]);
    if (got == (ssize_t)sizeof why) { /* else end of file: exec went through */
        struct process_end end;
        process_wait(made, &end);
        return err_errno(err, why, "cannot start %s", program);
    }
    *pid = made;
    return 0;
}

pid_t process_parent(pid_t pid, char name[32])
{
    const struct process_status status = process_status_of(pid);
    if (status.state)
        memcpy(name, status.name, sizeof status.name);
    return status.parent;
}

void last_line_of(const char *path, char *out, size_t size)
{
    char tail[32768]; /* must reach the start of the line, and some errors of PyTorch are long */
    out[0] = '\0';
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return;
    off_t end = lseek(fd, 0, SEEK_END);
    off_t at = end > (off_t)sizeof tail - 1 ? end - (off_t)sizeof tail + 1 : 0;
    ssize_t n = pread(fd, tail, sizeof tail - 1, at);
    close(fd);
    if (n <= 0)
        return;
    while (n > 0 && (tail[n - 1] == '\n' || tail[n - 1] == ' '))
        n--;
    tail[n] = '\0';
    char *line = strrchr(tail, '\n'), *words;
    /* srun repeats the exit code after the line that has the cause. */
    if (line && strncmp(line, "\nsrun: error: ", 14) == 0 &&
        strstr(line, "Exited with exit code")) {
        *line = '\0';
        line = strrchr(tail, '\n');
    }
    line = line ? line + 1 : tail;
    /* "viaduct: worker: ...": who asks knows whose words these are */
    if (strncmp(line, "viaduct: ", 9) == 0 && (words = strstr(line + 9, ": ")))
        line = words + 2;
    text_shorten(out, size, line);
}
