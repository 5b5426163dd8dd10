/* How a training script is started on this host: its interpreter, and what it is told. */
#include <inttypes.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/jobs.h"
#include "jobs/launch/launch.h"
#include "jobs/launch/variables.h"

/* texts of a command */
enum { LIBRARY, PARALLEL, LOOP, SHRINK, PYTHONPATH, PRELOAD, THREADS, HASH_SEED };

static char *text_of(const char *fmt, ...) __attribute__((format(printf, 1, 2)));
static char *text_of(const char *fmt, ...)
{
    char *out = NULL;
    va_list ap;
    va_start(ap, fmt);
    CHECK(vasprintf(&out, fmt, ap) >= 0);
    va_end(ap);
    return out;
}

/* The first of the places that has the file, seen from the folder of this program. */
static char *find_beside(const char *folder, const char *const *places, const char *file)
{
    for (; *places; places++) {
        char *found = text_of("%s/%s", folder, *places), *whole = text_of("%s%s", found, file);
        bool there = access(whole, R_OK) == 0;
        free(whole);
        if (there)
            return found;
        free(found);
    }
    return NULL;
}

/* A shell script could first run a program whose writes nobody records. */
static void add_preload(const char *own, const struct job_worker *w, struct worker_command *c)
{
    static const char *const places[] = {"build/release/plugins/viaduct-preload.so",
                                         "../lib/viaduct/viaduct-preload.so", NULL};
    if (!w->spec || !launch_compares_reads(w->spec) || !job_worker_is_python(w))
        return;
    char *library = find_beside(own, places, "");
    const char *others = job_worker_variable(w, "LD_PRELOAD");
    if (library && !strpbrk(library, " :$")) /* the variable has no way to quote them */
        c->text[PRELOAD] = text_of("LD_PRELOAD=%s%s%s", others ? others : "",
                                   others && *others ? ":" : "", library);
    free(library);
}

/* What lies beside this program is of the same version. The Python package is alone in its folder:
 * nothing else of that folder gets in front of the user's packages. */
static void add_own_files(const struct job_worker *w, struct worker_command *c)
{
    static const char *const libraries[] = {"libviaduct.so.1",
                                            "libviaduct.so",
                                            "../lib/libviaduct.so.1",
                                            "../lib/x86_64-linux-gnu/libviaduct.so.1",
                                            "../lib/aarch64-linux-gnu/libviaduct.so.1",
                                            "../lib64/libviaduct.so.1",
                                            NULL};
    static const char *const packages[] = {"python", "../lib/viaduct/python", NULL};
    static const char *const hooks[] = {"python/viaduct/torchrun/entry/hook",
                                        "../lib/viaduct/python/viaduct/torchrun/entry/hook",
                                        "../../torchrun/entry/hook", /* in a wheel */
                                        NULL};
    char own[PATH_MAX];
    ssize_t n = readlink("/proc/self/exe", own, sizeof own - 1);
    own[MAX(n, (ssize_t)0)] = '\0';
    char *slash = strrchr(own, '/');
    if (!slash)
        return;
    *slash = '\0';
    char *library = find_beside(own, libraries, ""),
         *package = find_beside(own, packages, "/viaduct/__init__.py");
    const char *path = job_worker_variable(w, "PYTHONPATH");
    c->tell.library = c->text[LIBRARY] = library;
    /* The hook adapts trainers. With `parallel: torchrun`, the parent adds it for the program. */
    bool adapts = w->spec && w->spec->mode != MODE_TORCHRUN && !job_recovers_saved(w->spec);
    char *hook = adapts ? find_beside(own, hooks, "") : NULL;
    if (package || hook)
        c->text[PYTHONPATH] =
            text_of("PYTHONPATH=%s%s%s%s%s", hook ? hook : "", hook && package ? ":" : "",
                    package ? package : "", path && *path ? ":" : "", path ? path : "");
    add_preload(own, w, c);
    free(hook);
    free(package);
}

/* Of two variables with one name the first counts. */
static void add_variable(struct worker_command *c, unsigned *count, const char *pair)
{
    size_t n = strcspn(pair, "=") + 1;
    for (unsigned i = 0; i < *count; i++)
        if (strncmp(c->env[i], pair, n) == 0)
            return;
    c->env[(*count)++] = pair;
}

/* What the spec says of it, where its environment does not. */
static void add_variables(const struct job_worker *w, struct worker_command *c)
{
    unsigned n = 0;
    c->env = calloc(w->env_count + 6 + TORCHRUN_VARIABLES_MAX, sizeof *c->env);
    CHECK(c->env != NULL);
    if (w->threads && !job_worker_variable(w, "OMP_NUM_THREADS"))
        c->text[THREADS] = text_of("OMP_NUM_THREADS=%u", w->threads);
    /* The order of a set of strings must be the same at all sites, and after a restart. */
    if (!job_worker_variable(w, "PYTHONHASHSEED"))
        c->text[HASH_SEED] = text_of("PYTHONHASHSEED=%" PRIu32, (uint32_t)w->seed);
    for (unsigned i = PYTHONPATH; i <= HASH_SEED; i++)
        if (c->text[i])
            add_variable(c, &n, c->text[i]);
    for (uint32_t i = 0; i < w->env_count; i++)
        add_variable(c, &n, w->env[i]);
    /* what a killed rank has printed is not lost */
    add_variable(c, &n, "PYTHONUNBUFFERED=1");
    if (!w->spec)
        return;
    c->tell.loop = c->text[LOOP] = launch_settings(w->spec);
    if (job_recovers(w->spec))
        c->tell.shrink = c->text[SHRINK] = job_recovery_json(w->spec, false);
    c->torchrun = c->env + n;
    worker_command_place(c, w,
                         &(struct torchrun_place){.run_id = w->spec->name,
                                                  .ranks = 1,
                                                  .local_ranks = 1,
                                                  .nodes = 1,
                                                  .store = {.host = STORE_LOOPBACK}});
}

int worker_command(const struct job_worker *w, struct worker_command *out, struct err *err)
{
    unsigned n = 0;
    *out = (struct worker_command){
        .folder = w->folder,
        .tell = {.seed = LAUNCH_NUMBER((int64_t)w->seed), .exports = w->exports}};
    TRY(job_worker_is_whole(w, err));
    TRY(job_worker_python(w, &out->program, err));
    if (!out->program && w->spec && !strchr(w->program, '/'))
        out->program = text_of("/usr/bin/env"); /* it searches the script's own PATH */
    out->argv = calloc(w->arg_count + 4, sizeof *out->argv);
    CHECK(out->argv != NULL);
    if (w->spec && w->spec->mode == MODE_TORCHRUN) { /* the parent, which starts the program */
        out->argv[n++] = "-m";
        out->argv[n++] = "viaduct.torchrun";
    } else if (w->spec && job_recovers_saved(w->spec)) { /* it never starts the program */
        out->argv[n++] = "-c";
        out->argv[n++] = PYTHON_MAIN("viaduct.shrink.saved", "main");
    }
    if (out->program)
        out->argv[n++] = w->program;
    else
        out->program = text_of("%s", w->program);
    for (uint32_t i = 0; i < w->arg_count; i++)
        out->argv[n++] = w->args[i];
    if (w->shard * w->tensor > 1)
        out->tell.parallel = out->text[PARALLEL] =
            text_of("shard=%u,tensor=%u", w->shard, w->tensor);
    add_own_files(w, out);
    add_variables(w, out);
    return 0;
}

void worker_command_free(struct worker_command *c)
{
    for (unsigned i = 0; i < ARRAY_LEN(c->text); i++)
        free(c->text[i]);
    free(c->torchrun_text);
    free(c->program);
    free((void *)(uintptr_t)c->argv);
    free((void *)(uintptr_t)c->env);
    *c = (struct worker_command){0};
}
