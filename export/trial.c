/* The export before the training, on the machine that will export. The script writes each format
 * with its first weights (python/viaduct/compress/trial.py), into a folder that is removed. */
#include <errno.h>
#include <libgen.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "base/base.h"
#include "base/process.h"
#include "export/stage.h"

#define SWITCH "VIADUCT_EXPORT_TRIAL"
#define LONGEST_S 600 /* the GPUs wait */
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

/* Plain safetensors never fail a run. A student has nothing in common with the script's model. */
static bool has_script_to_try(const struct job_spec *spec)
{
    const char *wish = getenv(SWITCH);
    return spec->own_loop && job_export_needs_script(spec) && !spec->recovery.student &&
           !(wish && strcmp(wish, "off") == 0);
}

/* ---- the script ---- */
/* Beside the run directory, where there is room for a model. */
static int make_folder(struct stage *s, const char *run_dir, struct err *err)
{
    char above[PATH_MAX], made[PATH_MAX];
    if (s->job.spec.encryption.key) {
        TRY(crypt_scratch_open_guarded(&s->scratch, err));
        return path_in(s->scratch.path, ".", s->attempt_dir, err);
    }
    snprintf(above, sizeof above, "%s", run_dir);
    const char *places[] = {dirname(above), ".", getenv("TMPDIR"), "/tmp"};
    for (unsigned i = 0; i < ARRAY_LEN(places); i++)
        if (places[i] && path_in(places[i], ".viaduct-trial-XXXXXX", made, err) == 0 &&
            mkdtemp(made) && realpath(made, s->attempt_dir))
            return 0;
    return err_errno(err, errno, "cannot create a temporary folder");
}

/* *signo: one of `stops` has come. */
static int await_script(pid_t pid, const sigset_t *stops, int *signo, struct process_end *end,
                        struct err *err)
{
    uint64_t until_ms = clock_now_ms() + LONGEST_S * UINT64_C(1000);
    while (process_look(pid, end) == PROCESS_RUNS) {
        *signo = sigtimedwait(stops, NULL, &(struct timespec){.tv_nsec = 50000000});
        if (*signo > 0 || clock_now_ms() > until_ms) {
            kill(pid, SIGKILL);
            process_wait(pid, end);
            return err_set(err, ERR_TEMPORARY, "it takes more than %d s", LONGEST_S);
        }
    }
    return 0;
}

/* ERR_JOB: the export would fail. With any other error, the trial cannot tell. */
static int ask_script(struct stage *s, const sigset_t *stops, int *signo, struct err *err)
{
    char request[PATH_MAX], answer[PATH_MAX];
    struct process_end end = {0};
    void *text;
    size_t size;
    pid_t pid;
    TRY(path_in(s->attempt_dir, "request.json", request, err));
    TRY(path_in(s->attempt_dir, "answer.json", answer, err));
    TRY(script_ask(s, request, answer, err));
    TRY(script_start(s, request, &pid, err));
    TRY(await_script(pid, stops, signo, &end, err));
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
static int try_script(struct stage *s, const char *run_dir, struct err *err)
{
    const int signals[] = {SIGINT, SIGTERM, SIGHUP};
    sigset_t stops, before;
    int signo = 0;
    sigemptyset(&stops);
    for (unsigned i = 0; i < ARRAY_LEN(signals); i++)
        if (!process_ignores(signals[i]))
            sigaddset(&stops, signals[i]);
    if ((s->trial_output = memfd_create("trial", MFD_CLOEXEC)) < 0)
        return err_errno(err, errno, "cannot keep the script's output");
    int rc = make_folder(s, run_dir, err);
    sigprocmask(SIG_BLOCK, &stops, &before);
    if (rc == 0)
        rc = ask_script(s, &stops, &signo, err);
    if (*s->scratch.path)
        crypt_scratch_close(&s->scratch);
    else if (*s->attempt_dir)
        (void)folder_remove(s->attempt_dir, &(struct err)ERR_INIT);
    sigprocmask(SIG_SETMASK, &before, NULL);
    if (signo > 0)
        raise(signo);
    if (rc < 0)
        show_output(s);
    close(s->trial_output);
    return signo > 0 ? err_set(err, ERR_JOB, "a signal has ended its trial") : rc;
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

static int try_export(struct stage *s, const char *run_dir, struct err *err)
{
    struct err why = ERR_INIT;
    const struct job_spec *spec = &s->job.spec;
    fprintf(stderr, "viaduct run: tries the export before the training\n");
    int rc = try_script(s, run_dir, &why);
    secrets_mask_text(&s->job.secrets, why.text);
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
    if (!has_script_to_try(spec))
        return 0;
    struct stage *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    s->job = *job; /* owns nothing */
    s->is_trial = true;
    s->run = s->attempt_dir;
    s->site = job_home_site(spec);
    int rc = try_export(s, run_dir, err);
    free(s);
    return rc;
}
