/* The line that goes on with a run, or brings a site back to one: what is kept for it, and how it
 * reads. */
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/service.h"
#include "lib/report/report.h"
#include "run/managed.h"
#include "run/resume/own_spec.h"
#include "run/rundirs.h"
#include "slurm/slurm.h"
#include "coordinator/coordinator.h"

/* Two lines, words before and after `viaduct run ...`; or a third, which is the whole command. */
static int write_words(const char *dir, const char *text, struct err *err)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/state/resume", dir);
    return fs_publish_file(&fs_real, path, text, strlen(text), err);
}

int rundirs_keep_words(const struct rundir *run, const char *before, const char *after,
                       struct err *err)
{
    char text[PATH_MAX + 400];
    snprintf(text, sizeof text, "%s\n%s\n", before, after);
    return write_words(run->path, text, err);
}

bool rundirs_had_world(const char *dir)
{
    char path[PATH_MAX + 64], before[8] = "";
    snprintf(path, sizeof path, "%s/state/resume", dir);
    FILE *f = fopen(path, "re");
    bool had = f && fgets(before, sizeof before, f) && before[0] != '\n';
    if (f)
        fclose(f);
    return had;
}

static bool is_same_file(const char *path, const struct stat *st)
{
    struct stat found;
    return stat(path, &found) == 0 && found.st_ino == st->st_ino && found.st_dev == st->st_dev &&
           access(path, X_OK) == 0;
}

/* This program as a shell finds it: "viaduct" when PATH leads to it, else where it lies. The
 * command of a wheel, which starts this program, says what it was called by. */
static void own_name(char out[PATH_MAX])
{
    const char *command = getenv("VIADUCT_COMMAND");
    if (command && *command) {
        snprintf(out, PATH_MAX, "%s", command);
        return;
    }
    char path[2 * PATH_MAX], *rest = getenv("PATH") ? strdup(getenv("PATH")) : NULL, *all = rest;
    struct stat own;
    ssize_t n = readlink("/proc/self/exe", out, PATH_MAX - 1);
    out[MAX(n, (ssize_t)0)] = '\0';
    bool known = n > 0 && stat("/proc/self/exe", &own) == 0, found = false;
    for (char *part; known && !found && (part = strsep(&rest, ":"));) {
        snprintf(path, sizeof path, "%s/viaduct", part);
        found = is_same_file(path, &own);
    }
    free(all);
    char *deleted = strstr(out, " (deleted)"); /* it was built anew meanwhile */
    if (deleted)
        *deleted = '\0';
    if (!known || found)
        snprintf(out, PATH_MAX, "viaduct");
}

/* prefers_own: the user's file of the spec. Returns whether the command names that file. */
static bool make_command(const char *dir, bool prefers_own, char *out, size_t size)
{
    char path[PATH_MAX + 64], word[2 * PATH_MAX], spec[2 * PATH_MAX + 64], own[PATH_MAX],
        program[2 * PATH_MAX], before[256] = "", after[PATH_MAX] = "";
    snprintf(path, sizeof path, "%s/state/resume", dir);
    FILE *f = fopen(path, "re");
    out[0] = '\0';
    if (f && fgets(before, sizeof before, f) && fgets(after, sizeof after, f))
        before[strcspn(before, "\n")] = after[strcspn(after, "\n")] = '\0';
    else
        before[0] = after[0] = '\0';
    bool whole = f && fgets(out, (int)size, f);
    out[strcspn(out, "\n")] = '\0';
    if (f)
        fclose(f);
    if (whole)
        return false;
    const bool is_own = prefers_own && own_spec_words(dir, spec, sizeof spec);
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    if (!is_own)
        shell_quote(spec, sizeof spec, path);
    shell_quote(word, sizeof word, dir);
    own_name(own);
    shell_quote(program, sizeof program, own);
    snprintf(out, size, "%s%s%s run %s --resume --dir %s%s%s", before, *before ? " " : "", program,
             spec, word, *after ? " " : "", after);
    return is_own;
}

void rundirs_resume_command(const char *dir, char *out, size_t size)
{
    make_command(dir, false, out, size);
}

int rundirs_keep_command(const char *dir, const char *before, int argc, char **argv,
                         struct err *err)
{
    char own[PATH_MAX], *text = malloc(RESUME_COMMAND_BYTES);
    CHECK(text != NULL);
    own_name(own);
    size_t n = (size_t)snprintf(text, RESUME_COMMAND_BYTES, "%s\n\n%s%s", before, before,
                                *before ? " " : "");
    n += shell_quote(text + n, RESUME_COMMAND_BYTES - n, own);
    for (int i = 0; i < argc && n < RESUME_COMMAND_BYTES; i++) {
        if (strncmp(argv[i], "--external-gang=", 16) == 0 || strncmp(argv[i], "--ranks=", 8) == 0)
            continue; /* between our own processes */
        if (job_override_has_secret(argv[i]))
            continue; /* this line is printed, and the folder has the value */
        n += (size_t)snprintf(text + n, RESUME_COMMAND_BYTES - n, " ");
        n +=
            n < RESUME_COMMAND_BYTES ? shell_quote(text + n, RESUME_COMMAND_BYTES - n, argv[i]) : 0;
    }
    int rc = n + 2 < RESUME_COMMAND_BYTES
                 ? 0
                 : err_set(err, ERR_USAGE, "the command line is longer than %d bytes",
                           RESUME_COMMAND_BYTES);
    if (rc == 0) {
        snprintf(text + n, 2, "\n");
        rc = write_words(dir, text, err);
    }
    free(text);
    return rc;
}

int rundirs_keep_command_of(const char *dir, const char *first, struct err *err)
{
    char real[PATH_MAX], command[RESUME_COMMAND_BYTES], text[RESUME_COMMAND_BYTES + 16];
    rundirs_resume_command(realpath(first, real) ? real : first, command, sizeof command);
    snprintf(text, sizeof text, "%s\n\n%s\n", rundirs_had_world(first) ? "mpirun" : "", command);
    return write_words(dir, text, err);
}

/* A joined site has neither command. */
static void print_way_back(const char *dir, FILE *out)
{
    char command[RESUME_COMMAND_BYTES];
    struct err none = ERR_INIT;
    struct ckpt_found found;
    uint64_t steps;
    rundirs_resume_command(dir, command, sizeof command);
    bool resumes = strstr(command, " --resume ") != NULL;
    if ((resumes || strstr(command, " submit ")) &&
        coordinator_base(dir, &found, &steps, &none) == 0)
        fprintf(out, "or go back to a checkpoint: %s%s --from %llu train.optimizer.lr=SMALLER\n",
                command, resumes ? "" : " --resume", (unsigned long long)steps);
}

static void print_anew(const char *dir, FILE *out)
{
    char path[PATH_MAX + 64], spec[2 * PATH_MAX + 64], own[PATH_MAX], program[2 * PATH_MAX];
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    shell_quote(spec, sizeof spec, path);
    own_name(own);
    shell_quote(program, sizeof program, own);
    struct job *job = calloc(1, sizeof *job);
    struct job_worker script;
    struct err none = ERR_INIT;
    CHECK(job != NULL);
    bool own_program =
        job_load(job, path, NULL, 0, false, &none) == 0 && job_worker_of(&job->spec, &script);
    if (job->spec.recovery.teacher)
        fprintf(out,
                "a resume would fail in the same way; start another recovery run: %s export "
                "FIRST_RUN export.recover.lr=SMALLER\n",
                program);
    else
        fprintf(out,
                "a resume would fail in the same way, because it keeps the learning rate; %sstart "
                "a new "
                "run: %s %s %s --dir ANOTHER%s\n",
                !own_program ? ""
                : job->spec.mode != MODE_LANES || job_worker_is_python(&script)
                    ? "lower it in the script or in worker.args, and "
                    : "lower it in the program, or in train.optimizer.lr if it uses that, and ",
                program, slurm_first_site(&job->spec) < 0 ? "run" : "submit", spec,
                own_program ? "" : " train.optimizer.lr=SMALLER");
    if (!own_program)
        print_way_back(dir, out);
    job_fini(job);
    free(job);
}

bool rundirs_has_hub(const char *dir)
{
    char path[PATH_MAX + 64];
    struct err none = ERR_INIT;
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    bool has = job_load(job, path, NULL, 0, false, &none) == 0 && job_has_hub(&job->spec);
    job_fini(job);
    free(job);
    return has;
}

/* python/viaduct/loop/checkpoint/manager.py writes the file. */
void rundirs_print_repeated(const char *dir, const char *site, uint64_t step, FILE *out)
{
    char path[PATH_MAX + 128], *end = NULL;
    void *text = NULL;
    size_t size = 0;
    snprintf(path, sizeof path, "%s/state/stopped-%s", dir, site);
    if (fs_read_file(&fs_real, path, 64, &text, &size, &(struct err)ERR_INIT) < 0)
        return;
    unsigned long long saved = strtoull(text, &end, 10), reached = strtoull(end, NULL, 10);
    free(text);
    if (reached > saved && (step == saved || step == UINT64_MAX))
        fprintf(out,
                "  a resume repeats %llu step%s: the stop came after step %llu, and saved the seal "
                "of step %llu\n",
                reached - saved, reached - saved == 1 ? "" : "s", reached, saved);
}

/* *step: of the newest copy without NaN, or else of such a save. 0: this folder knows none. */
static bool ends_with_nan(const char *dir, uint64_t *step)
{
    enum { COPIES_MAX = 4096 };
    char root[PATH_MAX + 8], warning[200];
    uint32_t count = 0;
    struct ckpt_found *all = calloc(COPIES_MAX, sizeof *all);
    CHECK(all != NULL);
    snprintf(root, sizeof root, "%s/ckpt", dir);
    (void)ckpt_list(root, all, COPIES_MAX, &count, &(struct err)ERR_INIT);
    bool has_nan = false, has_copy = false, has_finite = false;
    *step = 0;
    for (const struct ckpt_found *f = all; f < all + count && !has_finite; f++) {
        struct ckpt_manifest m;
        struct summary summary;
        if (!f->published || ckpt_superseded(f, all, count) ||
            ckpt_open(&fs_real, f->dir, &m, &(struct err)ERR_INIT) < 0)
            continue;
        summary_read(m.meta.script_json, &summary);
        has_copy = true;
        has_finite = !summary.has_nan;
        has_nan = has_nan || summary.has_nan;
        *step = has_finite ? m.meta.trained_steps : MAX(*step, summary.finite_step);
        ckpt_manifest_fini(&m);
    }
    free(all);
    report_text(dir, "checkpoint.doubt", warning, sizeof warning); /* all that a hub knows */
    return has_copy ? has_nan : strstr(warning, "weights_not_finite") != NULL;
}

static bool add_way_back(const char *dir, char *out, size_t size)
{
    char from[24] = "STEP";
    uint64_t step;
    if (rundirs_has_joined(dir) || !ends_with_nan(dir, &step))
        return false;
    if (step)
        snprintf(from, sizeof from, "%llu", (unsigned long long)step);
    const size_t n = strlen(out);
    snprintf(out + n, size - n, "%s --from %s", strstr(out, " --resume") ? "" : " --resume", from);
    return true;
}

bool rundirs_advise_resume(const char *dir, char *out, size_t size)
{
    rundirs_resume_command(dir, out, size);
    return add_way_back(dir, out, size);
}

bool rundirs_lacks_only_export(const char *dir)
{
    uint64_t step;
    /* A hub may lack the Python of the program. */
    return report_failed_in_export(dir) && !rundirs_has_hub(dir) && !ends_with_nan(dir, &step);
}

static void print_export(const char *dir, FILE *out)
{
    char own[PATH_MAX], program[2 * PATH_MAX], word[2 * PATH_MAX];
    own_name(own);
    shell_quote(program, sizeof program, own);
    shell_quote(word, sizeof word, dir);
    fprintf(out,
            "export again with: %s export %s\n"
            "  the training is complete; to change a key, add export.KEY=VALUE\n",
            program, word);
}

static void print_resume(const char *dir, bool needs_fix, FILE *out)
{
    if (rundirs_diverged(dir)) {
        print_anew(dir, out);
        return;
    }
    if (service_is_managed(dir)) {
        managed_print_next(dir, out);
        return;
    }
    if (rundirs_lacks_only_export(dir)) {
        print_export(dir, out);
        return;
    }
    char command[RESUME_COMMAND_BYTES];
    struct err err = ERR_INIT;
    struct ckpt_found found;
    const bool names_own = make_command(dir, needs_fix, command, sizeof command);
    const bool goes_back = add_way_back(dir, command, sizeof command);
    fprintf(out, "resume with: %s\n", command);
    if (needs_fix && !names_own)
        fprintf(out, "  that command reads the run's copy of the spec; if you correct your own "
                     "spec, name that file instead\n");
    if (goes_back) {
        fprintf(out,
                "  the newest checkpoint has NaN, so remove the cause and go back to a step "
                "without NaN; `viaduct ckpt ls` lists the steps%s\n",
                rundirs_has_hub(dir) ? " at each site. Then repeat each `viaduct join`" : "");
        return;
    }
    if (rundirs_has_hub(dir)) {
        fprintf(out, "  it continues from the checkpoints of its sites; repeat each `viaduct join` "
                     "with its newest token and the same --dir\n");
        return;
    }
    uint64_t steps;
    int rc = coordinator_base(dir, &found, &steps, &err);
    struct store_status store;
    for (unsigned i = 0; store_status_read(dir, i, &store); i++)
        if (store.has_copy && (rc < 0 || store.step > steps)) {
            fprintf(out, "  it continues from the newest valid checkpoint here or in %s\n",
                    store.address);
            return;
        }
    if (rc == 0)
        fprintf(out,
                "  it continues after step %llu, from ckpt/%s/step-%08llu, if that checkpoint is "
                "valid\n",
                (unsigned long long)steps, found.site, (unsigned long long)found.step);
    else if (rc == ERR_NOT_FOUND)
        fprintf(out, "  it starts at step 1, because no checkpoint was saved\n");
    else
        fprintf(out, "  it cannot start yet: %s\n", err.text);
    if (rc == 0)
        rundirs_print_repeated(dir, found.site, steps, out);
}

void rundirs_print_resume(const char *dir, FILE *out)
{
    print_resume(dir, false, out);
}

void rundirs_print_resume_after_fix(const char *dir, FILE *out)
{
    print_resume(dir, true, out);
}
