/* The export before the training, on the machine that will export. The script writes each format
 * with its first weights (python/viaduct/compress/trial.py), into a folder that is removed. */
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/process.h"
#include "lib/base/files/trees.h"
#include "lib/device/device.h"
#include "export/labels.h"
#include "export/stage.h"
#include "jobs/launch/launch.h"

#define SWITCH "VIADUCT_EXPORT_TRIAL"
#define LONGEST_S 600   /* the GPUs wait */
#define NOT_STARTED 125 /* exit code of the child */
#define ANSWER_BYTES_MAX (1u << 20)
#define OUTPUT_BYTES 16384
#define SHOWN_LINES 12

/* ---- whether ---- */
/* A run that exists has had its trial, unless a resume changes the section `export`. */
static bool is_new(const struct job *job, const char *run_dir, bool resume)
{
    char path[PATH_MAX];
    struct err none = ERR_INIT;
    if (!resume)
        return path_in(run_dir, "state/job", path, &none) == 0 && access(path, F_OK) < 0;
    struct job *stored = calloc(1, sizeof *stored);
    CHECK(stored != NULL);
    bool changed = path_in(run_dir, "spec.yaml", path, &none) == 0 &&
                   job_load(stored, path, NULL, 0, false, &none) == 0;
    if (changed && stored->spec.has_export) {
        char *before = job_export_override(stored), *now = job_export_override(job);
        changed = strcmp(before, now) != 0;
        free(before);
        free(now);
    }
    job_fini(stored);
    free(stored);
    return changed;
}

static bool switch_is(const char *word)
{
    const char *wish = getenv(SWITCH);
    return wish && strcmp(wish, word) == 0;
}

/* The export then has other packages and files than this process. */
static bool has_container(const struct job_spec *spec)
{
    for (const struct job_site *site = spec->sites; site < spec->sites + spec->site_count; site++)
        for (unsigned i = 0; site->via == VIA_SLURM && i < site->slurm.srun_count; i++)
            if (strstr(site->slurm.srun[i], "container"))
                return true;
    return false;
}

/* Plain safetensors never fail a run. A student has nothing in common with the script's model,
 * and an own loop tries it in its first step. */
static bool has_script_to_try(const struct job_spec *spec)
{
    return spec->mode != MODE_LANES && spec->worker.program && job_export_needs_script(spec) &&
           (spec->mode == MODE_TORCHRUN || !spec->recovery.student) && !has_container(spec) &&
           !switch_is("off");
}

/* A job that meets its time limit here is not requeued. */
static unsigned longest_s(const struct job_spec *spec)
{
    uint32_t most_s = LONGEST_S;
    for (const struct job_site *site = spec->sites; site < spec->sites + spec->site_count; site++)
        if (site->via == VIA_SLURM && site->slurm.time_s)
            most_s = MIN(most_s, site->slurm.time_s / 10);
    return most_s;
}

/* ---- the script ---- */
static int make_folder(struct stage *s, char top[PATH_MAX], struct err *err)
{
    char made[PATH_MAX];
    if (s->job.spec.encryption.key)
        TRY(crypt_scratch_open_guarded(&s->scratch, err));
    const char *above = *s->scratch.path ? s->scratch.path : getenv("TMPDIR");
    TRY(path_in(above && *above ? above : "/tmp", "viaduct-trial-XXXXXX", made, err));
    if (!mkdtemp(made) || !realpath(made, top)) {
        *top = '\0';
        return err_errno(err, errno, "cannot create a temporary folder; set TMPDIR");
    }
    return path_in(top, ".", s->attempt_dir, err);
}

/* The training must not find what the script writes as a single rank, such as a cache of its data.
 * The scratch lies in `top`, and goes with it. */
static int protect_files(struct job *job, const char *top, struct err *err)
{
    struct scratch scratch;
    char before[PATH_MAX];
    const char *given = getenv("TMPDIR");
    if (job->spec.mode == MODE_TORCHRUN || switch_is("in-place"))
        return 0;
    snprintf(before, sizeof before, "%s", given ? given : "/tmp");
    setenv("TMPDIR", top, 1);
    int rc = scratch_open(&scratch, job, err);
    setenv("TMPDIR", before, 1);
    if (rc == ERR_USAGE) /* its advice is for `rehearse` */
        return err_set(err, rc,
                       "cannot protect the files in %s by an overlay or a copy. Move large data "
                       "out and link to it, or set " SWITCH "=in-place",
                       job->spec.worker.folder);
    return rc;
}

/* In the child. Its session has no terminal, and ends as a whole. */
static void become_script(struct stage *s, const char *top, const char *request, pid_t parent)
{
    struct err err = ERR_INIT;
    int nothing = open("/dev/null", O_RDONLY | O_CLOEXEC);
    if (setsid() < 0 || nothing < 0 || dup2(nothing, 0) < 0 || dup2(s->trial_output, 2) < 0)
        _exit(NOT_STARTED);
    dprintf(open("/proc/self/oom_score_adj", O_WRONLY | O_CLOEXEC), "1000");
    if (protect_files(&s->job, top, &err) == 0) {
        if (*s->scratch.path) /* an encrypted run leaves nothing on a disk */
            setenv("TMPDIR", s->scratch.path, 1);
        (void)script_become(s, request, parent, &err);
    }
    fprintf(stderr, "%s\n", err.text);
    _exit(NOT_STARTED);
}

/* *signo: one of `stops` has come. Others may use this machine, so memory must not run out. */
static int await_script(const struct stage *s, pid_t pid, const sigset_t *stops, int *signo,
                        struct process_end *end, struct err *err)
{
    unsigned most_s = longest_s(&s->job.spec);
    uint64_t until_ms = clock_now_ms() + most_s * UINT64_C(1000);
    int rc = 0;
    while (rc == 0 && process_look(pid, end) == PROCESS_RUNS) {
        *signo = sigtimedwait(stops, NULL, &(struct timespec){.tv_nsec = 50000000});
        if (*signo > 0 || clock_now_ms() > until_ms)
            rc = err_set(err, ERR_TEMPORARY, "it takes more than %u s", most_s);
        else if (machine_free_bytes() < s->trial_free_bytes / 10)
            rc = err_set(err, ERR_TEMPORARY, "it needs more memory than this machine has free");
    }
    if (rc < 0) {
        kill(pid, SIGKILL);
        process_wait(pid, end);
    }
    kill(-pid, SIGKILL); /* converters and loaders, which may hold a GPU */
    return rc;
}

/* ERR_JOB: the export would fail. With any other error, the trial cannot tell. */
static int ask_script(struct stage *s, const char *top, const sigset_t *stops, int *signo,
                      struct err *err)
{
    char request[PATH_MAX], answer[PATH_MAX];
    struct process_end end = {0};
    void *text;
    size_t size;
    s->trial_free_bytes = machine_free_bytes();
    TRY(path_in(s->attempt_dir, "request.json", request, err));
    TRY(path_in(s->attempt_dir, "answer.json", answer, err));
    TRY(script_ask(s, request, answer, err));
    pid_t parent = getpid(), pid = process_fork();
    if (pid < 0)
        return err_errno(err, errno, "cannot start the script");
    if (pid == 0)
        become_script(s, top, request, parent);
    TRY(await_script(s, pid, stops, signo, &end, err));
    if (end.code == NOT_STARTED)
        return err_set(err, ERR_TEMPORARY, "the script was not started, for the reason above");
    /* It may need files that only the training makes. */
    if (fs_read_file(&fs_real, answer, ANSWER_BYTES_MAX, &text, &size, err) < 0)
        return err_set(err, ERR_TEMPORARY,
                       "the script ended with exit code %d when it ran on this machine as a "
                       "single rank. The export will start it in the same way",
                       process_exit_code(end));
    int rc = script_answer_decode(text, size, s, err);
    free(text);
    return rc;
}

static void show_output(const struct stage *s)
{
    char text[OUTPUT_BYTES];
    off_t size = lseek(s->trial_output, 0, SEEK_END), from = MAX(size - OUTPUT_BYTES + 1, (off_t)0);
    ssize_t n = pread(s->trial_output, text, sizeof text - 1, from);
    text[MAX(n, (ssize_t)0)] = '\0';
    /* A line that is cut may begin inside a secret. */
    char *first = secrets_mask_text(&s->job.secrets, from ? text + strcspn(text, "\n") : text),
         *at = first + strlen(first), *rest = NULL;
    for (unsigned lines = 0; at > first && lines <= SHOWN_LINES;)
        lines += *--at == '\n';
    for (char *line = strtok_r(at, "\n", &rest); line; line = strtok_r(NULL, "\n", &rest))
        fprintf(stderr, "  | %s\n", text_plain(line));
}

/* A signal ends this process only after the folder is gone. */
static int try_script(struct stage *s, struct err *err)
{
    const int signals[] = {SIGINT, SIGTERM, SIGHUP, SIGUSR1};
    char top[PATH_MAX] = "";
    sigset_t stops, before;
    int signo = 0;
    sigemptyset(&stops);
    for (unsigned i = 0; i < ARRAY_LEN(signals); i++)
        if (!process_ignores(signals[i]))
            sigaddset(&stops, signals[i]);
    if (launch_variables_read().mpi_world) /* its rank 0 asks so, and we ignore that until later */
        sigaddset(&stops, SIGINT);
    if ((s->trial_output = memfd_create("trial", MFD_CLOEXEC)) < 0)
        return err_errno(err, errno, "cannot keep the script's output");
    int rc = make_folder(s, top, err);
    sigprocmask(SIG_BLOCK, &stops, &before);
    if (rc == 0)
        rc = ask_script(s, top, &stops, &signo, err);
    if (*top)
        tree_remove(top);
    if (*s->scratch.path)
        crypt_scratch_close(&s->scratch);
    sigprocmask(SIG_SETMASK, &before, NULL);
    if (signo > 0)
        raise(signo);
    if (rc < 0)
        show_output(s);
    close(s->trial_output);
    s->trial_stopped = signo > 0;
    return rc;
}

/* ---- the registry ---- */
/* signature NULL: it is not known. A registry that does not open gets its warning elsewhere. */
static int check_registry(const struct job_spec *spec, const char *signature, struct err *err)
{
    struct registry *r;
    if (!spec->registry || registry_open(spec->registry, false, &r, &(struct err)ERR_INIT) < 0)
        return 0;
    int rc = registry_would_take(r, spec->registry_model, signature, err);
    registry_close(r);
    return rc < 0 ? err_wrap(err, "export.registry would refuse the trained model") : 0;
}

int export_check_labels(const struct job_spec *spec, const char *signature, struct err *err)
{
    char *names = NULL;
    const struct served served = {.classes = spec->worker.program ? 0 : spec->model.classes,
                                  .signature = signature};
    if (!spec->serve_labels || access(spec->serve_labels, R_OK) < 0)
        return 0; /* the program may still write it */
    if (labels_read(spec->serve_labels, labels_classes(&served), &names, err) < 0)
        return err_wrap(err, "cannot use serve.labels, %s", spec->serve_labels);
    free(names);
    return 0;
}

static int try_export(struct stage *s, struct err *err)
{
    struct err why = ERR_INIT;
    const struct job_spec *spec = &s->job.spec;
    fprintf(stderr, "viaduct run: tries the export before the training\n");
    int rc = try_script(s, &why);
    secrets_mask_text(&s->job.secrets, why.text);
    if (s->trial_stopped)
        return err_set(err, ERR_TEMPORARY, "a signal has ended the trial of the export");
    if (rc == ERR_JOB)
        return err_set(err, ERR_JOB,
                       "the export would fail, so the training has not begun: %s. To train "
                       "anyway, set " SWITCH "=off",
                       why.text);
    if (rc < 0)
        fprintf(stderr,
                "viaduct run: warning: the export may fail after the training, because its trial "
                "did not end: %s\n",
                why.text);
    TRY(export_check_labels(spec, s->script.signature, err));
    bool is_known = *s->script.signature || !job_exports_onnx(spec);
    return rc == 0 && is_known ? check_registry(spec, s->script.signature, err) : 0;
}

int export_trial(const struct job *job, const char *run_dir, bool resume, struct err *err)
{
    const struct job_spec *spec = &job->spec;
    if (!spec->has_export || spec->recovery.teacher || !is_new(job, run_dir, resume))
        return 0;
    TRY(check_registry(spec, NULL, err));
    if (spec->registry && spec->serve_labels && access(spec->serve_labels, R_OK) < 0)
        fprintf(stderr,
                "viaduct run: warning: cannot read serve.labels, %s. Without that file, the export "
                "will fail to register the model\n",
                spec->serve_labels);
    TRY(export_check_labels(spec, NULL, err));
    if (!has_script_to_try(spec))
        return 0;
    struct stage *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    s->job = *job; /* owns nothing */
    s->is_trial = true;
    s->run = s->attempt_dir;
    s->site = job_home_site(spec);
    int rc = try_export(s, err);
    free(s);
    return rc;
}
