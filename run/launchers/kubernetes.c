#include "run/launchers/kubernetes.h"

#include <errno.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/console.h"
#include "coordinator/coordinator.h"
#include "jobs/launch/launch.h"

#define ANSWER_MS 60000 /* kubectl may have to renew a login first */
#define OUTPUT_BYTES ((size_t)1 << 20)
#define WORDS_MAX 24
#define PATH_BYTES 800
#define FIRST_PAUSE_MS 1000 /* between two looks at the pods; it doubles */
#define LAST_PAUSE_MS 16000
#define TOLD_MAX 64    /* warnings that are not repeated */
#define WARNINGS_MAX 4 /* of one look: many pods have the same trouble */

struct kubernetes {
    const struct job_site *site;
    char name[KUBERNETES_NAME_BYTES], job[KUBERNETES_NAME_BYTES + 8],
        secret[KUBERNETES_NAME_BYTES + 8];
    /* Options of kubectl, or "". They are fixed at the start, because the user may switch the
     * current context while the run trains. */
    char context[300], space[100];
    char folder[PATH_BYTES - 100]; /* of this module's files */
    char joined_file[PATH_BYTES];
    bool is_kept;  /* the Job is that of an earlier start */
    bool made;     /* the cluster may have objects of this start */
    char *output;  /* of the last kubectl; OUTPUT_BYTES */
    pid_t looking; /* a kubectl in the background, or 0 */
    unsigned looks, told_count;
    uint64_t due_ms, pause_ms; /* due: the next look, or the end of this one */
    uint8_t told[TOLD_MAX][SHA256_BYTES];
};

int kubernetes_check(const struct job_spec *spec, struct err *err)
{
    char path[PATH_MAX];
    for (unsigned i = 0; i < spec->site_count; i++) {
        const struct job_site *site = &spec->sites[i];
        if (site->kubernetes.on && !command_find("kubectl", path, sizeof path))
            return err_set(err, ERR_NOT_FOUND,
                           "site '%s' is `via: kubernetes`, but there is no `kubectl` on the PATH "
                           "of this host; install it, and check that `kubectl get jobs` works",
                           site->name);
        if (site->kubernetes.patch && access(site->kubernetes.patch, R_OK) < 0)
            return err_errno(err, errno, "cannot read kubernetes.patch of site '%s', %s",
                             site->name, site->kubernetes.patch);
    }
    return 0;
}

/* ---- kubectl ---- */
static void command_of(const struct kubernetes *k, const char *const *words,
                       const char *argv[WORDS_MAX])
{
    unsigned n = 0;
    argv[n++] = "kubectl";
    if (k->context[0])
        argv[n++] = k->context;
    if (k->space[0])
        argv[n++] = k->space;
    while (*words && n + 1 < WORDS_MAX)
        argv[n++] = *words++;
    argv[n] = NULL;
}

static char *one_line(char *text)
{
    size_t n = strlen(text);
    while (n > 0 && strchr(" \r\n", text[n - 1]))
        text[--n] = '\0';
    for (char *p = text; (p = strchr(p, '\n'));)
        *p = ' ';
    return text_plain(text);
}

/* Skips the client's own log, which repeats the cause, before a refusal of one or more lines. */
static char *without_log(char *text)
{
    for (char *end; strspn(text, "EWI") == 1 && strspn(text + 1, "0123456789") == 4 &&
                    (end = strchr(text, '\n')) && end[1];)
        text = end + 1;
    return text;
}

static int kubectl(struct kubernetes *k, const char *const *words, struct err *err)
{
    const char *argv[WORDS_MAX];
    command_of(k, words, argv);
    int rc = command_run(argv, PROGRAM_APART, ANSWER_MS, k->output, OUTPUT_BYTES, err);
    if (rc == ERR_FAILED)
        err_set(err, rc, "`kubectl %s` failed: %.600s", words[0], one_line(without_log(k->output)));
    return rc;
}

static const char of_job[] =
    "--output=go-template={{range .items}}<job>{{range $key, $_ := .metadata.labels}}"
    "<label {{$key}}>{{end}}{{range .status.conditions}}<{{.type}}={{.status}}>{{end}}{{end}}";

/* Looks at the Job. *stays: the pods may have changed over to another hub. They cannot tell that to
 * this coordinator, and they have no rights in the cluster. ERR_CONFLICT: the label says so. */
static int look_at_job(struct kubernetes *k, bool *stays, struct err *err)
{
    char selector[200];
    snprintf(selector, sizeof selector, "--field-selector=metadata.name=%s", k->name);
    TRY(kubectl(k, (const char *[]){"get", "jobs", selector, of_job, NULL}, err));
    if (strstr(k->output, "<label " KUBERNETES_TAKEN ">"))
        return err_set(err, ERR_CONFLICT,
                       "%s has the label " KUBERNETES_TAKEN ", so its pods serve another hub and "
                       "stay. Use the folder of that hub",
                       k->job);
    bool is_over = strstr(k->output, "<Complete=True>") || strstr(k->output, "<Failed=True>") ||
                   strstr(k->output, "<FailureTarget=True>");
    *stays = strstr(k->output, "<job>") && !is_over && access(k->joined_file, F_OK) == 0;
    return 0;
}

/* An empty option is left out. */
#define PASTED(option) (*(option) ? SHELL_WORD(option) : "")

static int refuse_deletion(const struct kubernetes *k, const char *cause, struct err *err)
{
    return err_set(err, ERR_CONFLICT,
                   "the pods of site %s %s. They may have steps that no checkpoint has, or serve "
                   "another hub. If you need neither, remove them with: kubectl %s %s delete %s %s "
                   "--ignore-not-found",
                   k->site->name, cause, PASTED(k->context), k->space, k->job, k->secret);
}

static int refuse_change(const struct kubernetes *k, struct err *err)
{
    return refuse_deletion(k,
                           "still run with an earlier spec or script. Resume without the change, "
                           "`viaduct stop` the run when they train, and then resume with it",
                           err);
}

/* Deletes the Job and the Secret, without waiting for pods, whose scripts may use worker.grace. */
static int delete_objects(struct kubernetes *k, struct err *err)
{
    unlink(k->joined_file);
    return kubectl(
        k,
        (const char *[]){"delete", k->job, k->secret, "--ignore-not-found", "--wait=false", NULL},
        err);
}

/* ---- the start ---- */
static void path_of(const struct kubernetes *k, const char *end, char out[PATH_BYTES])
{
    snprintf(out, PATH_BYTES, "%s/%.64s.%s", k->folder, k->site->name, end);
}

/* Fixes the context and the namespace for later calls. Inside a pod, kubectl has no context. */
static void fix_context(struct kubernetes *k)
{
    const struct job_kubernetes *given = &k->site->kubernetes;
    struct err none = ERR_INIT;
    const char *context = given->context;
    if (!context && kubectl(k, (const char *[]){"config", "current-context", NULL}, &none) == 0)
        context = one_line(k->output);
    if (context && *context)
        snprintf(k->context, sizeof k->context, "--context=%.280s", context);
    if (given->space)
        snprintf(k->space, sizeof k->space, "--namespace=%s", given->space);
}

static int write_job(struct kubernetes *k, const struct job_spec *spec, const char *path,
                     struct err *err)
{
    const char *patch = k->site->kubernetes.patch;
    char *text = NULL;
    size_t size = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    kubernetes_print_job(f, spec, (unsigned)(k->site - spec->sites), k->name);
    CHECK(fclose(f) == 0);
    int rc = fs_publish_secret(&fs_real, path, text, size, err);
    free(text);
    if (rc < 0 || !patch)
        return rc;
    TRY(kubectl(k,
                (const char *[]){"patch", "--local", "--filename", path, "--patch-file", patch,
                                 "--output=json", NULL},
                err));
    return fs_publish_secret(&fs_real, path, k->output, strlen(k->output), err);
}

/* Creates the token's Secret: by a file, because `ps` shows arguments; with `create`, because
 * `apply` would copy the token into an annotation. */
static int create_secret(struct kubernetes *k, const char *token_file, struct err *err)
{
    char path[PATH_BYTES], *text = NULL;
    void *token = NULL;
    size_t size = 0, token_size = 0;
    path_of(k, "secret.json", path);
    TRY(fs_read_file(&fs_real, token_file, OUTPUT_BYTES, &token, &token_size, err));
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    kubernetes_print_secret(f, k->name, token);
    CHECK(fclose(f) == 0);
    int rc = fs_publish_secret(&fs_real, path, text, size, err);
    explicit_bzero(text, size);
    explicit_bzero(token, token_size);
    free(text);
    free(token);
    const char *const words[] = {"create", "--filename", path,
                                 "--output=jsonpath={.metadata.namespace}", NULL};
    if (rc == 0)
        rc = kubectl(k, words, err);
    unlink(path);
    if (rc == 0)
        snprintf(k->space, sizeof k->space, "--namespace=%.63s", one_line(k->output));
    return rc;
}

/* Makes the Job the Secret's owner, so that they go together even if this process is killed. */
static void give_secret_to_job(struct kubernetes *k, const char *uid)
{
    char patch[400];
    struct err why = ERR_INIT;
    snprintf(patch, sizeof patch,
             "--patch={\"metadata\": {\"ownerReferences\": [{\"apiVersion\": \"batch/v1\", "
             "\"kind\": \"Job\", \"name\": \"%s\", \"uid\": \"%.64s\"}]}}",
             k->name, uid);
    if (kubectl(k, (const char *[]){"patch", k->secret, "--type=merge", patch, NULL}, &why) < 0)
        fprintf(stderr, "viaduct run: warning: if this run is killed, its %s stays: %s\n",
                k->secret, why.text);
}

/* Hashes of what pods get only when they are new: the Job, the spec and the script. */
struct given {
    uint8_t sha256[3][SHA256_BYTES];
};

static int hash_given(const char *job_file, const char *run_dir, const struct job_spec *spec,
                      struct given *out, struct err *err)
{
    char spec_file[PATH_BYTES];
    const char *const files[] = {job_file, spec_file};
    snprintf(spec_file, sizeof spec_file, "%s/spec.yaml", run_dir);
    for (unsigned i = 0; i < ARRAY_LEN(files); i++) {
        void *bytes = NULL;
        size_t size = 0;
        TRY(fs_read_file(&fs_real, files[i], OUTPUT_BYTES, &bytes, &size, err));
        sha256_of(bytes, size, out->sha256[i]);
        free(bytes);
    }
    struct worker_files sent;
    TRY(worker_pack(spec, &sent, err));
    sha256_of(sent.code, sent.code_bytes, out->sha256[ARRAY_LEN(files)]);
    worker_files_free(&sent);
    return 0;
}

static int keep_job(struct kubernetes *k, const char *given_file, const struct given *now,
                    struct err *err)
{
    void *before = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    k->made = fs_read_file(&fs_real, given_file, OUTPUT_BYTES, &before, &size, &none) == 0 &&
              size == sizeof *now && memcmp(before, now, size) == 0;
    free(before);
    return k->made ? 0 : refuse_change(k, err);
}

static int submit(struct kubernetes *k, const struct job_spec *spec, const char *run_dir,
                  const char *token_file, struct err *err)
{
    char path[PATH_BYTES], given_file[PATH_BYTES];
    struct given given = {0};
    path_of(k, "given", given_file);
    path_of(k, "job.json", path);
    TRY(fs_mkdirs(&fs_real, k->folder, err));
    fix_context(k);
    TRY(write_job(k, spec, path, err));
    if (spec->mode != MODE_LANES)
        TRY(hash_given(path, run_dir, spec, &given, err));
    TRY(look_at_job(k, &k->is_kept, err));
    if (k->is_kept)
        return keep_job(k, given_file, &given, err);
    TRY(delete_objects(k, err));
    if (spec->mode != MODE_LANES)
        TRY(fs_publish_secret(&fs_real, given_file, &given, sizeof given, err));
    k->made = true;
    TRY(create_secret(k, token_file, err));
    TRY(kubectl(
        k,
        (const char *[]){"create", "--filename", path, "--output=jsonpath={.metadata.uid}", NULL},
        err));
    give_secret_to_job(k, one_line(k->output));
    return 0;
}

static struct kubernetes *open_site(const struct job_spec *spec, unsigned site,
                                    const struct rundir *run)
{
    struct kubernetes *k = calloc(1, sizeof *k);
    CHECK(k != NULL);
    k->output = malloc(OUTPUT_BYTES);
    CHECK(k->output != NULL);
    k->site = &spec->sites[site];
    k->pause_ms = FIRST_PAUSE_MS;
    kubernetes_name(spec, site, run->job, k->name);
    snprintf(k->job, sizeof k->job, "job/%s", k->name);
    snprintf(k->secret, sizeof k->secret, "secret/%s", k->name);
    snprintf(k->folder, sizeof k->folder, "%s/state/kubernetes", run->path);
    snprintf(k->joined_file, sizeof k->joined_file, PODS_JOINED_FILE, run->path, k->site->name);
    return k;
}

static int check_replaceable(struct kubernetes *k, struct err *err)
{
    bool stays = false;
    fix_context(k);
    TRY(look_at_job(k, &stays, err));
    return stays ? refuse_change(k, err) : 0;
}

int kubernetes_check_change(const char *dir, const struct job_spec *spec, const char *changes,
                            struct err *err)
{
    struct rundir run;
    struct err none = ERR_INIT;
    int rc = 0;
    if (!changes || rundir_look(&run, dir, &none) < 0)
        return 0;
    for (unsigned i = 0; rc == 0 && i < spec->site_count; i++) {
        struct kubernetes *k = spec->sites[i].kubernetes.on ? open_site(spec, i, &run) : NULL;
        if (k && access(k->joined_file, F_OK) == 0)
            rc = check_replaceable(k, err);
        kubernetes_close(k, false);
    }
    if (rc == ERR_CONFLICT)
        console_list(stderr, "viaduct run: the spec has changed:\n", changes);
    return rc;
}

int kubernetes_submit(struct kubernetes **out, const struct job_spec *spec, unsigned site,
                      const struct rundir *run, const char *token_file, struct err *err)
{
    struct kubernetes *k = *out = open_site(spec, site, run);
    if (submit(k, spec, run->path, token_file, err) < 0)
        return err_wrap(err, "site '%s' was not submitted to Kubernetes", k->site->name);
    fprintf(stderr,
            "site %s: %s %u pod%s with %u GPUs each; watch with: kubectl %s%s%s get pods -l "
            "job-name=%s\n",
            k->site->name, k->is_kept ? "kept its" : "submitted", k->site->nodes,
            k->site->nodes == 1 ? "" : "s", job_required_gpus(k->site), PASTED(k->context),
            k->context[0] ? " " : "", k->space, k->name);
    return 0;
}

/* ---- while the run trains ---- */
/* Each trouble is a record that begins with this character. */
#define MARK '\x1e'
#define RECORD "{{\"\\x1e\"}}"
static const char of_pods[] =
    "--output=go-template={{range .items}}{{$name := .metadata.name}}"
    "{{range .status.conditions}}"
    "{{if and (eq .type \"Failed\") (eq .status \"True\")}}" RECORD
    "its Job has failed, and only a stop and a resume submit it again: {{.message}}"
    "{{else if and (eq .type \"PodScheduled\") (eq .status \"False\")}}" RECORD
    "a pod waits for a node: {{.message}}{{end}}{{end}}"
    "{{range .status.containerStatuses}}"
    "{{with .state.waiting}}{{if .message}}" RECORD
    "a pod cannot start: {{.reason}}: {{.message}}{{end}}{{end}}"
    "{{with .state.terminated}}{{$code := print .exitCode}}"
    "{{if and (ne $code \"0\") (ne $code \"143\")}}" RECORD
    "pod {{$name}} ended with code {{$code}}{{with .reason}} ({{.}}){{end}}"
    "{{with .message}}: {{.}}{{end}}{{end}}{{end}}{{end}}{{end}}";
/* A quota or an admission rule refuses pods only after the Job was accepted. Each attempt has an
 * event with another name of a pod, so one is enough. */
static const char of_events[] =
    "--output=go-template={{with .items}}" RECORD "Kubernetes refused a pod: "
    "{{(index . 0).message}}{{end}}";

static void begin_look(struct kubernetes *k, const char *path)
{
    char program[PATH_MAX], selector[200];
    const char *argv[WORDS_MAX];
    struct err ignored = ERR_INIT;
    bool events = k->looks++ % 2;
    snprintf(selector, sizeof selector,
             events ? "--field-selector=reason=FailedCreate,involvedObject.name=%s"
                    : "--selector=" KUBERNETES_LABEL "=%s",
             k->name);
    command_of(k,
               (const char *[]){"get", events ? "events" : "jobs,pods", selector,
                                events ? of_events : of_pods, NULL},
               argv);
    unlink(path);
    struct launch what = {.program = program,
                          .argv = argv + 1,
                          .output_path = path,
                          .keep_fd = -1,
                          .own_session = true,
                          .dies_with_us = true,
                          .kind = PROGRAM_APART};
    if (!command_find("kubectl", program, sizeof program) ||
        launch_local(&what, &k->looking, &ignored) < 0)
        k->looking = 0;
}

static bool is_news(struct kubernetes *k, const char *text)
{
    uint8_t digest[SHA256_BYTES];
    sha256_of(text, strlen(text), digest);
    for (unsigned i = 0; i < MIN(k->told_count, (unsigned)TOLD_MAX); i++)
        if (memcmp(k->told[i], digest, sizeof digest) == 0)
            return false;
    memcpy(k->told[k->told_count++ % TOLD_MAX], digest, sizeof digest);
    return true;
}

/* Logs a warning. A long one loses its middle, because the end of a pod's log has the cause. */
static void warn(const struct kubernetes *k, const char *text, struct live *live, struct log *log)
{
    size_t n = strlen(text), head = 120, tail = 500;
    live_clear(live);
    if (n <= head + tail)
        log_warn(log, "site %s: %s", k->site->name, text);
    else
        log_warn(log, "site %s: %.*s ... %s", k->site->name, (int)head, text, text + n - tail);
}

static void tell_troubles(struct kubernetes *k, const char *path, bool failed, struct live *live,
                          struct log *log)
{
    void *bytes = NULL;
    size_t size = 0;
    struct err ignored = ERR_INIT;
    if (failed && is_news(k, "")) {
        live_clear(live);
        last_line_of(path, k->output, 400);
        log_warn(log, "site %s: cannot watch its pods: %s", k->site->name, k->output);
    }
    if (failed || fs_read_file(&fs_real, path, 4 * OUTPUT_BYTES, &bytes, &size, &ignored) < 0)
        return;
    char *rest = strchr(bytes, MARK); /* warnings of kubectl may stand before it */
    for (unsigned seen = 0; rest && seen < WARNINGS_MAX;) {
        char *text = one_line(strsep(&rest, (const char[]){MARK, '\0'}));
        if (!*text || !is_news(k, text))
            continue;
        warn(k, text, live, log);
        seen++;
    }
    free(bytes);
}

void kubernetes_watch(struct kubernetes *k, struct live *live, struct log *log)
{
    char path[PATH_BYTES];
    struct process_end end = {.code = 1};
    uint64_t now_ms = clock_now_ms();
    if (!k)
        return;
    path_of(k, "troubles", path);
    if (k->looking && process_look(k->looking, &end) != PROCESS_RUNS) {
        k->looking = 0;
        k->due_ms = now_ms + k->pause_ms;
        k->pause_ms = MIN(2 * k->pause_ms, (uint64_t)LAST_PAUSE_MS);
        tell_troubles(k, path, end.code != 0, live, log);
    } else if (now_ms >= k->due_ms && k->looking) {
        kill(-k->looking, SIGKILL);
    } else if (now_ms >= k->due_ms) {
        k->due_ms = now_ms + ANSWER_MS;
        begin_look(k, path);
    }
}

bool kubernetes_is_child(const struct kubernetes *k, pid_t pid)
{
    return k && k->looking == pid;
}

/* ---- the end ---- */
static int end_job(struct kubernetes *k, struct err *err)
{
    bool stays = false;
    TRY(look_at_job(k, &stays, err));
    return stays ? refuse_deletion(k, "missed this end, and stay", err) : delete_objects(k, err);
}

void kubernetes_close(struct kubernetes *k, bool deletes)
{
    struct err why = ERR_INIT;
    struct process_end end;
    if (!k)
        return;
    if (k->looking) {
        kill(-k->looking, SIGKILL);
        process_wait(k->looking, &end);
    }
    int rc = deletes && k->made ? end_job(k, &why) : 0;
    if (rc == ERR_CONFLICT)
        fprintf(stderr, "viaduct run: warning: %s\n", why.text);
    else if (rc < 0)
        fprintf(stderr,
                "viaduct run: warning: site %s may still have pods: %s. Remove them with: kubectl "
                "%s %s delete %s %s\n",
                k->site->name, why.text, PASTED(k->context), k->space, k->job, k->secret);
    free(k->output);
    free(k);
}
