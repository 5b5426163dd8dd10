/* Starts the relay of the sites with `via: ssh`, asks its package a question, and waits for it. */
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/home.h"
#include "jobs/launch/launch.h"
#include "lib/report/report.h"
#include "run/launchers/machines.h"

#define LOG_FILE "%s/log/relay.out"
enum { LOOK_NS = 100000000, ANSWER_BYTES = 1 << 30 };

/* Runs the package's command with the first Python on the PATH, and waits for it.
 * question: may hold secrets, so it travels in a variable; or NULL. */
static int call_python(const char *const words[2], const char *question, struct err *err)
{
    char program[PATH_MAX], *variable = NULL;
    const char *env[3] = {0};
    const struct job_worker python = {.program = "viaduct.py"};
    struct worker_command c;
    struct process_end end = {.code = 1};
    pid_t pid = 0;
    if (worker_command(&python, &c, err) < 0)
        return err_set(err, ERR_NOT_FOUND, "`via: ssh` needs python3 on the PATH");
    program[MAX(readlink("/proc/self/exe", program, sizeof program - 1), (ssize_t)0)] = '\0';
    CHECK(asprintf(&variable, "VIADUCT_QUESTION=%s", question ? question : "") >= 0);
    env[0] = variable;
    for (unsigned i = 0; c.env[i]; i++)
        if (strncmp(c.env[i], "PYTHONPATH=", strlen("PYTHONPATH=")) == 0)
            env[1] = c.env[i];
    const char *const argv[] = {
        "-c", PYTHON_MAIN("viaduct.machines.command", "main"), program, words[0], words[1], NULL};
    (void)fflush(NULL);
    int rc = launch_local(
        &(struct launch){
            .program = c.program, .argv = argv, .env = env, .keep_fd = -1, .kind = PROGRAM_APART},
        &pid, err);
    if (rc == 0)
        process_wait(pid, &end);
    free(variable);
    worker_command_free(&c);
    return rc == 0 && process_exit_code(end) != 0
               ? err_set(err, ERR_FAILED, "the part for `via: ssh` has failed; see above")
               : rc;
}

int machines_ask(const struct job_spec *spec, const char *verb, const char *site, char **answer,
                 struct err *err)
{
    char path[] = "/tmp/viaduct-answer-XXXXXX";
    const int fd = mkostemp(path, O_CLOEXEC);
    if (fd < 0)
        return err_errno(err, errno, "cannot create a file in /tmp");
    close(fd);
    json_t *question = machines_describe(spec);
    json_object_set_new(question, "site", site ? json_string(site) : json_null());
    char *text = json_dumps(question, 0);
    json_decref(question);
    int rc = call_python((const char *[]){verb, path}, text, err);
    if (rc == 0)
        rc = fs_read_file(&fs_real, path, ANSWER_BYTES, (void **)answer, &(size_t){0}, err);
    unlink(path);
    free(text);
    return rc;
}

int machines_check(const char *dir, const struct job_spec *spec, bool reaches_hosts,
                   struct err *err)
{
    char *answer = NULL;
    if (!job_has_ssh_site(spec))
        return 0;
    TRY(machines_check_given(dir, spec, err));
    if (!reaches_hosts)
        return 0;
    TRY(machines_ask(spec, "check", NULL, &answer, err));
    json_t *findings = json_loads(answer, 0, NULL);
    unsigned faults = 0;
    for (size_t i = 0; i < json_array_size(findings); i++) {
        const json_t *f = json_array_get(findings, i);
        const char *fix = json_string_value(json_object_get(f, "fix"));
        if (fix && ++faults)
            (void)fprintf(stderr, "site %s: %s; %s\n",
                          json_string_value(json_object_get(f, "site")),
                          json_string_value(json_object_get(f, "found")), fix);
    }
    json_decref(findings);
    free(answer);
    return faults ? err_set(err, ERR_JOB, "a machine cannot take part; nothing was started") : 0;
}

/* ---- the background process ---- */
bool machines_relay_lives(const char *dir)
{
    char path[MACHINES_PATH_BYTES];
    (void)snprintf(path, sizeof path, MACHINES_DIR "/lock", dir);
    const int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return false;
    const bool lives = flock(fd, LOCK_SH | LOCK_NB) < 0 && errno == EWOULDBLOCK;
    close(fd);
    return lives;
}

/* Starts the relay, but not as a child of a supervisor, which ends its orphans with each start. */
static int start_relay(const char *verb, const char *dir, struct err *err)
{
    int adopts = 0;
    prctl(PR_GET_CHILD_SUBREAPER, &adopts);
    prctl(PR_SET_CHILD_SUBREAPER, 0);
    const int rc = call_python((const char *[]){verb, dir}, NULL, err);
    prctl(PR_SET_CHILD_SUBREAPER, adopts);
    return rc;
}

int machines_start_relay(const char *dir, struct err *err)
{
    return start_relay("start", dir, err);
}

long machines_log_end(const char *dir)
{
    char path[MACHINES_PATH_BYTES];
    (void)snprintf(path, sizeof path, LOG_FILE, dir);
    FILE *f = fopen(path, "re");
    const long end = f && fseek(f, 0, SEEK_END) == 0 ? ftell(f) : 0;
    if (f)
        (void)fclose(f);
    return end;
}

void machines_follow(const char *dir, long *offset, void (*show)(void *arg, const char *line),
                     void *arg)
{
    char path[MACHINES_PATH_BYTES], *line = NULL;
    size_t room = 0;
    (void)snprintf(path, sizeof path, LOG_FILE, dir);
    FILE *f = fopen(path, "re");
    if (!f)
        return;
    const bool is_placed = fseek(f, *offset, SEEK_SET) == 0;
    for (ssize_t n; is_placed && (n = getline(&line, &room, f)) > 0 && line[n - 1] == '\n';) {
        *offset += n;
        line[n - 1] = '\0';
        show(arg, line);
    }
    free(line);
    (void)fclose(f);
}

static void print_line(void *arg, const char *line)
{
    (void)arg;
    (void)fprintf(stderr, "%s\n", line);
}

static bool is_used(const char *dir)
{
    char path[MACHINES_PATH_BYTES];
    (void)snprintf(path, sizeof path, MACHINES_DIR "/start.json", dir);
    return access(path, F_OK) == 0 && !home_is_copy(dir);
}

int machines_end(const char *dir, bool waits, long shown, struct err *err)
{
    char path[MACHINES_PATH_BYTES];
    if (!is_used(dir))
        return 0;
    shown = shown < 0 ? machines_log_end(dir) : shown;
    (void)snprintf(path, sizeof path, MACHINES_DIR "/ended", dir);
    TRY(fs_write_file(&fs_real, path, "", 0, err));
    if (!waits)
        return 0;
    if (!machines_relay_lives(dir) && machines_unreleased(dir, NULL) > 0)
        TRY(machines_start_relay(dir, err));
    for (bool lives = true; lives && access(path, F_OK) == 0;) { /* a resume may come first */
        lives = machines_relay_lives(dir);
        machines_follow(dir, &shown, print_line, NULL);
        nanosleep(&(struct timespec){0, lives ? LOOK_NS : 0}, NULL);
    }
    report_refresh(dir); /* for the time in which the machines were held */
    const unsigned count = access(path, F_OK) == 0 ? machines_unreleased(dir, NULL) : 0;
    return count ? err_set(err, ERR_TEMPORARY,
                           "%u machine%s not released, and may cost money. To try again: viaduct "
                           "stop %s",
                           count, count == 1 ? " is" : "s are", SHELL_WORD(dir))
                 : 0;
}

int machines_resume_relay(const char *dir, struct err *err)
{
    char path[MACHINES_PATH_BYTES];
    (void)snprintf(path, sizeof path, MACHINES_DIR "/start.json", dir);
    return access(path, F_OK) == 0 ? start_relay("resume", dir, err) : 0;
}

int machines_expect_job(const char *dir, const struct job_spec *spec, struct err *err)
{
    if (!job_has_ssh_site(spec) && !is_used(dir))
        return 0;
    TRY(machines_record(dir, spec, NULL, err));
    return machines_announce(dir, spec, true, err);
}

void machines_forget_job(const char *dir, const struct job_spec *spec)
{
    char path[MACHINES_PATH_BYTES];
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++) {
        (void)snprintf(path, sizeof path, MACHINES_DIR "/%s.given", dir, s->name);
        unlink(path);
    }
    (void)snprintf(path, sizeof path, MACHINES_DIR "/start.json", dir);
    for (unsigned level = 0; level < 3 && remove(path) == 0; level++)
        *strrchr(path, '/') = '\0';
}
