#include "cli/init/recipe.h"

#include <limits.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/device/device.h"
#include "jobs/launch/launch.h"

#define ANSWER_MS 20000 /* a Python on a network file system starts slowly */

/* With -m, a file of the user, such as random.py, would be imported in place of Python's own. */
static const char entry[] = "import sys; sys.path[:] = filter(None, sys.path); "
                            "from viaduct.recipes.answers import main; main(*sys.argv[1:])";

/* Asks the program's Python. The arguments and resume arguments of `w` follow `question`. */
static int ask(struct job_worker w, const char *const *question, unsigned count, char *out,
               size_t size, struct err *err)
{
    struct worker_command c;
    w.program = "answers.py"; /* so that a command gets a Python too */
    TRY(worker_command(&w, &c, err));
    const char **argv = calloc(5 + count + w.arg_count + w.resume_arg_count, sizeof *argv);
    CHECK(argv != NULL);
    const char **at = argv;
    *at++ = "env";
    *at++ = c.program;
    *at++ = "-c";
    *at++ = entry;
    for (unsigned i = 0; i < count; i++)
        *at++ = question[i];
    for (uint32_t i = 0; i < w.arg_count; i++)
        *at++ = w.args[i];
    for (uint32_t i = 0; i < w.resume_arg_count; i++)
        *at++ = w.resume_args[i];
    int rc = command_run_with(argv, c.env, PROGRAM_ASKS, ANSWER_MS, out, size, err);
    free(argv);
    worker_command_free(&c);
    return rc;
}

/* Whether no site trains on GPUs. With `gpus: auto`, only a site on this machine shows that. */
static bool trains_on_cpus(const struct job_spec *spec)
{
    struct gpu_list list;
    bool has_gpus = device_list_gpus(&list, &(struct err)ERR_INIT) == 0;
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (s->ranks && s->gpus && (s->gpus != GPUS_AUTO || has_gpus || s->via != VIA_LOCAL))
            return false;
    return true;
}

/* The value of the line "key<tab>value"; NULL for another line. */
static char *value_of(char *line, const char *key)
{
    size_t n = strlen(key);
    return strncmp(line, key, n) == 0 && line[n] == '\t' ? line + n + 1 : NULL;
}

static void add(struct recipe_words *words, const char *word)
{
    if (word && words->count < RECIPE_WORDS_MAX)
        words->item[words->count++] = word;
}

static int ask_about(const struct job_spec *spec, const char *verb, struct recipe *r,
                     struct err *err)
{
    const struct job_worker *w = &spec->worker;
    char ranks[16], every_s[16], resume_count[16] = "", *rest = NULL;
    unsigned all = 0;
    for (uint32_t i = 0; i < spec->site_count; i++)
        all += spec->sites[i].ranks;
    snprintf(ranks, sizeof ranks, "%u", all);
    snprintf(every_s, sizeof every_s, "%u", (unsigned)spec->checkpoint_every_s);
    if (w->resume_args)
        snprintf(resume_count, sizeof resume_count, "%u", w->resume_arg_count);
    const char *device = trains_on_cpus(spec) ? "cpu" : "any",
               *folder = spec->checkpoint_folder ? spec->checkpoint_folder : "";
    const char *const words[] = {verb,    w->folder, ranks,        device,
                                 every_s, folder,    resume_count, w->program};
    memset(r, 0, sizeof *r);
    TRY(ask(*w, words, ARRAY_LEN(words), r->text, sizeof r->text, err));
    for (char *line = strtok_r(r->text, "\n", &rest); line; line = strtok_r(NULL, "\n", &rest)) {
        r->folder = r->folder ? r->folder : value_of(line, "folder");
        r->folder_source = r->folder_source ? r->folder_source : value_of(line, "folder_source");
        r->resumes |= value_of(line, "resumes") != NULL;
        add(&r->more_args, value_of(line, "arg"));
        add(&r->resume_args, value_of(line, "resume_arg"));
        add(&r->lacks, value_of(line, "lack"));
    }
    return 0;
}

void recipe_propose(const struct job_spec *spec, struct recipe *out)
{
    if (ask_about(spec, "propose", out, &(struct err)ERR_INIT) < 0)
        add(&out->lacks, "init could not read how the program saves. It needs python3 on the PATH, "
                         "in version 3.9 or newer");
}

void recipe_warn(const struct job *job)
{
    struct recipe r;
    if (ask_about(&job->spec, "check", &r, &(struct err)ERR_INIT) < 0)
        return; /* the spec may be meant for another machine */
    for (unsigned i = 0; i < r.lacks.count; i++) {
        char line[1024];
        snprintf(line, sizeof line, "%s", r.lacks.item[i]);
        fprintf(stderr, "viaduct validate: warning: %s\n",
                secrets_mask_values(&job->secrets, line));
    }
}

bool recipe_find_module(const char *name, char *path)
{
    char said[2 * PATH_MAX], *rest = NULL;
    const char *const words[] = {"find", name};
    struct err none = ERR_INIT;
    if (ask((struct job_worker){0}, words, ARRAY_LEN(words), said, sizeof said, &none) < 0)
        return false;
    for (char *line = strtok_r(said, "\n", &rest); line; line = strtok_r(NULL, "\n", &rest)) {
        const char *file = value_of(line, "file");
        if (file)
            return snprintf(path, PATH_MAX, "%s", file) < PATH_MAX;
    }
    return false;
}
