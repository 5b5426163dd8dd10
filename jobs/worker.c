/* A training script as a worker: what the spec says of it, and whether this host can start it. */
#include <errno.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/shell.h"
#include "jobs/check.h"
#include "jobs/keys.h"

#define GRACE_S 600 /* of a script that `run --worker` names */

/* ---- the spec ---- */
static const char **read_list(struct job *job, const struct tree *t, uint32_t *count)
{
    uint32_t n = t && t->kind != TREE_SCALAR ? t->count : 0;
    const char **out = arena_alloc(&job->arena, (n + 1) * sizeof *out, sizeof *out);
    CHECK(out != NULL);
    *count = 0;
    for (uint32_t i = 0; i < n; i++) {
        const struct tree *item = t->item[i];
        if (item->kind != TREE_SCALAR || (t->kind == TREE_MAP && !t->key[i]->text))
            continue;
        if (t->kind == TREE_LIST) {
            out[(*count)++] = item->text;
            continue;
        }
        size_t size = strlen(t->key[i]->text) + strlen(item->text) + 2;
        char *pair = arena_alloc(&job->arena, size, 1);
        CHECK(pair != NULL);
        snprintf(pair, size, "%s=%s", t->key[i]->text, item->text);
        out[(*count)++] = pair;
    }
    return out;
}

/* Else execve fails, when the job has its nodes. */
static void check_lengths(struct job *job, const struct tree *t, const char *path)
{
    for (uint32_t i = 0; t && t->kind != TREE_SCALAR && i < t->count; i++) {
        const char *name = t->kind == TREE_MAP ? t->key[i]->text : NULL, *value = t->item[i]->text;
        size_t bytes = (value ? strlen(value) : 0) + (name ? strlen(name) + 1 : 0);
        if (bytes > ARGUMENT_BYTES_MAX)
            problem_at(job, t->item[i],
                       name ? job_text(job, "%s.%s", path, name) : job_text(job, "%s[%u]", path, i),
                       "put the value into a file, and pass its path",
                       "it has %zu bytes, and Linux passes at most %d to a program", bytes,
                       ARGUMENT_BYTES_MAX);
    }
}

/* An entry that names no path would neither keep a file at home nor end its comparison. */
static void check_local(struct job *job, const struct tree *list)
{
    for (uint32_t i = 0; list && list->kind == TREE_LIST && i < list->count; i++) {
        const char *path = list->item[i]->kind == TREE_SCALAR ? list->item[i]->text : NULL;
        if (path && (!*path || strpbrk(path, "*?[")))
            problem_at(job, list->item[i], job_text(job, "worker.local[%u]", i),
                       "name each file, or the folder that holds them",
                       *path ? "this key takes no pattern with *, ? or [" : "the path is empty");
    }
}

static bool is_word(const struct tree *value, const char *word)
{
    return value && value->kind == TREE_SCALAR && strcmp(value->text, word) == 0;
}

void read_worker(struct job *job, const struct tree *worker)
{
    struct job_worker *w = &job->spec.worker;
    char here[PATH_MAX];
    double seconds;
    if (!worker || worker->kind != TREE_MAP)
        return;
    const struct tree *program = tree_get(worker, "program"), *folder = tree_get(worker, "folder"),
                      *grace = tree_get(worker, "grace");
    w->program = program && program->kind == TREE_SCALAR ? program->text : NULL;
    w->args = read_list(job, tree_get(worker, "args"), &w->arg_count);
    w->env = read_list(job, tree_get(worker, "env"), &w->env_count);
    if (tree_at(worker, "resume_args"))
        w->resume_args = read_list(job, tree_get(worker, "resume_args"), &w->resume_arg_count);
    w->inputs = read_list(job, tree_get(worker, "inputs"), &w->input_count);
    w->local = read_list(job, tree_get(worker, "local"), &w->local_count);
    w->lost = private_lost(&job->secrets);
    w->restarts_always = is_word(tree_get(worker, "restart"), "always");
    w->trusts_command = is_word(tree_get(worker, "exit_code"), "command");
    check_lengths(job, tree_get(worker, "args"), "worker.args");
    check_lengths(job, tree_get(worker, "env"), "worker.env");
    check_local(job, tree_get(worker, "local"));
    w->grace_s = grace && scalar_duration(grace, &seconds) ? (uint32_t)seconds : GRACE_S;
    if (folder && folder->kind == TREE_SCALAR && !tree_is_null(folder))
        w->folder = folder->text;
    else
        w->folder = arena_strdup(&job->arena, getcwd(here, sizeof here) ? here : "/");
    CHECK(w->folder != NULL);
}

/* ---- this host ---- */
static bool is_python(const char *program)
{
    size_t n = strlen(program);
    return n > 3 && strcmp(program + n - 3, ".py") == 0;
}

static bool names_python(const char *word)
{
    const char *slash = strrchr(word, '/');
    return is_python(word) || strncmp(slash ? slash + 1 : word, "python", 6) == 0;
}

/* The first such command of PATH, by the path that it was found at: a virtual environment knows
 * itself by that. Malloc, or NULL. */
static char *find_command(const struct job_worker *w, const char *name)
{
    const char *path = job_worker_variable(w, "PATH");
    for (const char *at = path ? path : ""; *at;) {
        size_t n = strcspn(at, ":");
        struct stat st;
        char *file = NULL;
        CHECK(asprintf(&file, "%.*s/%s", (int)n, at, name) >= 0);
        if (n && stat(file, &st) == 0 && S_ISREG(st.st_mode) && access(file, X_OK) == 0)
            return file;
        free(file);
        at += n + (at[n] == ':');
    }
    return NULL;
}

/* Whether a rank is a module of Viaduct, whatever the program is. */
static bool starts_module(const struct job_worker *w)
{
    return w->spec && (w->spec->mode == MODE_TORCHRUN || job_recovers_saved(w->spec));
}

bool job_worker_is_python(const struct job_worker *w)
{
    char head[4096];
    if (starts_module(w) || names_python(w->program))
        return true;
    for (uint32_t i = 0; i < w->arg_count; i++)
        if (names_python(w->args[i]))
            return true;
    char *command = strchr(w->program, '/') ? NULL : find_command(w, w->program);
    FILE *f = fopen(command ? command : w->program, "re");
    free(command);
    if (!f)
        return false;
    head[fread(head, 1, sizeof head - 1, f)] = '\0';
    fclose(f);
    return strncmp(head, "#!", 2) == 0 && (strstr(head, "python") || strstr(head, ".py"));
}

const char *job_worker_variable(const struct job_worker *w, const char *name)
{
    size_t n = strlen(name);
    for (uint32_t i = 0; i < w->env_count; i++)
        if (strncmp(w->env[i], name, n) == 0 && w->env[i][n] == '=')
            return w->env[i] + n + 1;
    return getenv(name);
}

int job_worker_python(const struct job_worker *w, char **out, struct err *err)
{
    bool needed = starts_module(w) || is_python(w->program);
    *out = needed ? find_command(w, "python3") : NULL;
    return *out || !needed
               ? 0
               : err_set(err, ERR_NOT_FOUND,
                         "%s needs Python, and there is no python3 on the PATH: activate a virtual "
                         "environment, or apt-get install python3",
                         w->program);
}

static const char *why_not(const char *file, int mode)
{
    struct stat st;
    if (stat(file, &st) < 0)
        return strerror(errno);
    if (!S_ISREG(st.st_mode))
        return S_ISDIR(st.st_mode) ? "it is a folder" : "it is no regular file";
    return access(file, mode) < 0 ? strerror(errno) : NULL;
}

/* For a missing interpreter, execve says that the script itself does not exist. */
static void check_interpreter(struct job *job, const struct tree *t, const char *program)
{
    char line[256] = "";
    FILE *f = fopen(program, "re");
    bool is_script = f && fgets(line, sizeof line, f) && strncmp(line, "#!", 2) == 0;
    if (f)
        fclose(f);
    if (strncmp(line, "\xef\xbb\xbf#!", 5) == 0)
        problem_at(job, t, "worker.program",
                   job_text(job, "sed -i '1s/^[^#]*//' %.200s", SHELL_WORD(program)),
                   "%s begins with a byte order mark, so Linux cannot find its interpreter",
                   program);
    if (!is_script)
        return;
    char *interpreter = line + 2 + strspn(line + 2, " \t");
    bool windows = strstr(line, "\r\n") != NULL;
    interpreter[strcspn(interpreter, " \t\n")] = '\0';
    if (windows)
        problem_at(job, t, "worker.program",
                   job_text(job, "sed -i 's/\\r$//' %.200s", SHELL_WORD(program)),
                   "%s has Windows line ends, so Linux cannot find its interpreter", program);
    else if (*interpreter == '/' && access(interpreter, X_OK) < 0)
        problem_at(job, t, "worker.program", NULL,
                   "the first line of %s names the interpreter %s, which cannot start: %s", program,
                   interpreter, strerror(errno));
}

static void check_command(struct job *job, const struct tree *t)
{
    const struct job_worker *w = &job->spec.worker;
    char *file = find_command(w, w->program);
    if (file)
        check_interpreter(job, t, file);
    else
        problem_at(
            job, t, "worker.program",
            strchr(w->program, ' ')   ? "put its arguments into worker.args"
            : strchr(w->program, '.') ? "for a module: program: python3, args: [-m, MODULE]"
                                      : "activate its virtual environment, or write its full path",
            "%.200s is no file in the spec's folder, and no command on the PATH", w->program);
    free(file);
}

static void check_parent(struct job *job, const struct tree *t)
{
    char *python = find_command(&job->spec.worker, "python3");
    if (!python)
        problem_at(job, t, "worker.program",
                   "activate a virtual environment, or apt-get install python3",
                   "`parallel: torchrun` needs python3 on the PATH, whatever the program is");
    free(python);
}

void check_worker_mode(struct job *job, const struct tree *worker)
{
    const struct job_spec *s = &job->spec;
    if (s->mode == MODE_LANES && s->worker.program && is_python(s->worker.program))
        problem_at(job, tree_get(worker, "program"), "worker.program",
                   "if it calls viaduct.join(model, optimizer, ...), port it as CHANGELOG.md says; "
                   "--from then continues its stored run",
                   "a Python program needs `parallel: torchrun`, or `parallel: script` if it calls "
                   "viaduct.join");
}

void check_worker_file(struct job *job, const struct tree *worker)
{
    const struct job_worker *w = &job->spec.worker;
    const struct tree *t = tree_get(worker, "program");
    struct err err = ERR_INIT;
    if (!w->program || t->kind != TREE_SCALAR || !*w->program || strstr(w->program, "${"))
        return; /* that is told of already */
    if (job_worker_is_whole(w, &err) < 0)
        problem_at(job, worker, "worker", NULL, "%s", err.text);
    if (job->spec.mode == MODE_TORCHRUN && !is_python(w->program))
        check_parent(job, t);
    if (job->spec.mode != MODE_LANES && !strchr(w->program, '/')) {
        check_command(job, t);
        return;
    }
    const char *why = why_not(w->program, R_OK), *hint = NULL;
    if (why && t->relative)
        hint =
            strchr(t->relative, '/')
                ? "a relative path counts from the spec's folder"
                : "a relative path counts from the spec's folder; a program on the PATH needs its "
                  "full path";
    if (why) {
        problem_at(job, t, "worker.program", hint, "cannot open %s: %s", w->program, why);
    } else if (is_python(w->program)) {
        char *python;
        if (job_worker_python(w, &python, &err) < 0)
            problem_at(job, t, "worker.program", NULL, "%s", err.text);
        free(python);
    } else if (why_not(w->program, X_OK)) {
        problem_at(job, t, "worker.program",
                   job_text(job,
                            "chmod +x %.200s, or name the interpreter: program: "
                            "/usr/bin/INTERPRETER, args: [FILE]",
                            SHELL_WORD(w->program)),
                   "%s is not executable, and its name does not end in .py", w->program);
    } else {
        check_interpreter(job, t, w->program);
    }
}

bool job_worker_of(const struct job_spec *spec, struct job_worker *out)
{
    const char *own = getenv("VIADUCT_WORKER");
    *out = spec->worker;
    if (!out->program && own && *own)
        *out = (struct job_worker){.program = own, .grace_s = GRACE_S};
    out->spec = spec->mode != MODE_LANES ? spec : NULL;
    out->seed = spec->seed;
    out->shard = spec->parallel.shard;
    out->tensor = spec->parallel.tensor;
    return out->program != NULL;
}

const char *job_worker_exports(const struct job_spec *spec, uint32_t site)
{
    static const char *const needs[] = {NULL,
                                        "onnx",
                                        "gguf",
                                        "onnx,gguf",
                                        "compressed-tensors",
                                        "onnx,compressed-tensors",
                                        "gguf,compressed-tensors",
                                        "onnx,gguf,compressed-tensors"};
    uint32_t first = 0;
    while (first < spec->site_count && spec->sites[first].via == VIA_JOIN)
        first++;
    if (site != first || !spec->has_export)
        return NULL;
    return needs[(job_exports_onnx(spec) ? 1 : 0) | (spec->export_to & EXPORT_GGUF ? 2 : 0) |
                 (spec->export_to & EXPORT_COMPRESSED_TENSORS ? 4 : 0)];
}
