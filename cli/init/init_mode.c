#include "cli/init/init_mode.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/text_file.h"

#define FILES_MAX 200
#define SOURCE_BYTES (4u << 20)
#define NAME_LETTERS "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_"

static const char *const frameworks[] = {
    "transformers",      "trl", "sentence_transformers", "llamafactory", "lightning",
    "pytorch_lightning", NULL};
static const char *const trainers[] = {"Trainer(",      "Trainer)", "trainer.fit(",
                                       "LightningCLI(", "run_exp(", NULL};
/* These show a framework's trainer, even inside a class of the program that is called Trainer. */
static const char *const settings[] = {"TrainingArguments(", "SFTConfig(", "L.Trainer(", NULL};
/* An adapter refuses these, or they would count one site only. */
static const char *const unfit[] = {"deepspeed",
                                    "fsdp",
                                    "GRPO",
                                    "RLOOTrainer",
                                    "PPOTrainer",
                                    "OnlineDPO",
                                    "sync_batchnorm",
                                    "SyncBatchNorm",
                                    "sync_grads",
                                    "gather_across_devices",
                                    "world_size",
                                    "num_processes",
                                    "trainer.num_devices",
                                    "get_rank(",
                                    "all_reduce(",
                                    "dist.all_gather",
                                    "distributed.all_gather",
                                    "distributed.nn",
                                    "DistributedDataParallel(",
                                    "accelerator.backward(",
                                    "Fabric(",
                                    "Tuner(",
                                    "ModelParallel",
                                    "StochasticWeightAveraging",
                                    "reload_dataloaders_every_n_epochs",
                                    "hyperparameter_search",
                                    "auto_find_batch_size",
                                    NULL};
static const char *const distributed[] = {"torch.distributed",  "torch import distributed",
                                          "ignite.distributed", "DistributedDataParallel",
                                          "init_process_group", "init_distributed",
                                          "LOCAL_RANK",         "deepspeed",
                                          "Accelerator(",       "Fabric(",
                                          "torchtitan",         "speechbrain",
                                          "mmengine",           NULL};
/* These work with `parallel: torchrun` too. */
static const char *const questions[] = {"viaduct.mesh(", "viaduct.rank(", "viaduct.world_size(",
                                        NULL};

struct reading {
    char *file[FILES_MAX]; /* real paths, the program first */
    unsigned count;
    const char *root; /* a file beside which absolute imports are found */
    bool imports_viaduct, asks_viaduct, calls_viaduct, own_trainer, has_loop;
    bool has_launcher; /* its configuration may choose DeepSpeed or FSDP */
    const char *framework, *trainer, *settings, *unfit, *distributed; /* the first word found */
};

static void add_file(struct reading *r, const char *path)
{
    char *real = r->count < FILES_MAX ? realpath(path, NULL) : NULL;
    for (unsigned i = 0; real && i < r->count; i++)
        if (strcmp(r->file[i], real) == 0) {
            free(real);
            return;
        }
    if (real)
        r->file[r->count++] = real;
}

static bool is_of(const char *module, const char *package)
{
    size_t n = strlen(package);
    return strncmp(module, package, n) == 0 && (!module[n] || module[n] == '.');
}

static void note_import(struct reading *r, const char *importer, const char *module)
{
    char stem[2 * PATH_MAX], path[2 * PATH_MAX + 16];
    const char *beside = *module == '.' ? importer : r->root;
    int folder = (int)(strrchr(beside, '/') - beside);
    r->imports_viaduct |= is_of(module, "viaduct");
    for (const char *const *name = frameworks; *name && !r->framework; name++)
        r->framework = is_of(module, *name) ? *name : NULL;
    snprintf(stem, sizeof stem, "%.*s/%s.", folder, beside, module);
    for (char *dot = strchr(stem + folder, '.'); dot; dot = strchr(dot, '.')) {
        *dot = '\0';
        snprintf(path, sizeof path, "%s.py", stem);
        add_file(r, path);
        snprintf(path, sizeof path, "%s/__init__.py", stem);
        add_file(r, path);
        *dot = '/';
    }
}

/* Notes the modules in `import a, b.c` or `from a import b, c`. Other words find no file. */
static void note_imports(struct reading *r, const char *file, char *line)
{
    static const char between[] = " \t\r,;()";
    char module[512], *rest = NULL;
    const char *word = strtok_r(line, between, &rest), *package = "";
    if (word && strcmp(word, "from") == 0) {
        package = strtok_r(NULL, between, &rest);
        word = strtok_r(NULL, between, &rest);
    }
    if (!word || !package || strcmp(word, "import") != 0)
        return;
    for (; word; word = strtok_r(NULL, between, &rest)) {
        snprintf(module, sizeof module, "%.250s%s%.250s", package, *package ? "." : "", word);
        note_import(r, file, module);
    }
}

static void note_first(const char *line, const char *const *words, const char **found)
{
    for (; *words && !*found; words++)
        *found = strcasestr(line, *words) ? *words : NULL;
}

static void note_calls(struct reading *r, const char *line)
{
    r->imports_viaduct |= strstr(line, "viaduct.join(") != NULL;
    r->calls_viaduct |= strstr(line, "from viaduct") || strstr(line, "viaduct as ");
    for (const char *at = line; (at = strstr(at, "viaduct.")); at++) {
        const char *const *word = questions;
        while (*word && strncmp(at, *word, strlen(*word)) != 0)
            word++;
        *(*word ? &r->asks_viaduct : &r->calls_viaduct) = true;
    }
}

/* Whether it is like `class Trainer:` or `class BaseTrainer(ABC):`, which no adapter knows. */
static bool defines_own_trainer(const char *line)
{
    if (strncmp(line, "class ", 6) != 0 || !strchr(line, ':'))
        return false;
    const char *bases = line + 6 + strspn(line + 6, NAME_LETTERS), *word = strstr(line, "Trainer");
    return word && word + strlen("Trainer") == bases && !strstr(bases, "Trainer") &&
           !strstr(bases, "LightningModule");
}

static void read_source(struct reading *r, const char *file, struct init_mode *mode)
{
    void *text;
    size_t size;
    char *rest = NULL;
    if (fs_read_file(&fs_real, file, SOURCE_BYTES, &text, &size, &(struct err)ERR_INIT) < 0)
        return;
    text_file_decode(&text, &size);
    for (char *line = strtok_r(text, "\r\n", &rest); line; line = strtok_r(NULL, "\r\n", &rest)) {
        line[strcspn(line, "#")] = '\0';
        const char *option = strstr(line, "--resume");
        if (option && !*mode->resume_option)
            snprintf(mode->resume_option, sizeof mode->resume_option, "%.*s",
                     (int)strspn(option, NAME_LETTERS "-"), option);
        note_calls(r, line);
        r->has_loop |= strstr(line, ".backward(") != NULL;
        r->own_trainer |= defines_own_trainer(line);
        note_first(line, trainers, &r->trainer);
        note_first(line, settings, &r->settings);
        note_first(line, unfit, &r->unfit);
        note_first(line, distributed, &r->distributed);
        note_imports(r, file, line);
    }
    free(text);
}

static void decide(const struct reading *r, bool is_command, struct init_mode *m)
{
    bool trainer =
        !r->has_launcher && r->framework && r->trainer && (!r->own_trainer || r->settings);
    m->calls_viaduct = r->imports_viaduct && (r->calls_viaduct || !r->asks_viaduct);
    bool is_unchanged = trainer ? r->unfit != NULL : r->distributed || is_command || !r->has_loop;
    m->mode = is_unchanged && !m->calls_viaduct ? MODE_TORCHRUN : MODE_SCRIPT;
    if (m->calls_viaduct)
        snprintf(m->why, sizeof m->why, "it imports Viaduct");
    else if (trainer && r->unfit)
        snprintf(m->why, sizeof m->why,
                 "it builds a trainer, but also has `%.*s`, which needs one torch.distributed "
                 "world over all sites",
                 (int)strcspn(r->unfit, "("), r->unfit);
    else if (trainer)
        snprintf(m->why, sizeof m->why,
                 "it builds a trainer of %s. Viaduct adapts that without a changed line, and "
                 "restarts it exactly. For DeepSpeed or FSDP 1, set `parallel: torchrun`",
                 r->framework);
    else if (r->distributed)
        snprintf(
            m->why, sizeof m->why,
            "it has `%.*s` and does not call viaduct.join. It runs unchanged, as under torchrun",
            (int)strcspn(r->distributed, "("), r->distributed);
    else if (is_command)
        snprintf(m->why, sizeof m->why,
                 "it is a command. If it builds a trainer of "
                 "Hugging Face or Lightning with DDP, `parallel: script` restarts it exactly");
    else if (!r->has_loop)
        snprintf(m->why, sizeof m->why,
                 "it does not call viaduct.join, and seems to leave the training to a library. "
                 "That library must support torchrun, or each rank trains a model of its own");
    else
        snprintf(m->why, sizeof m->why,
                 "it shows neither torch.distributed nor a trainer, so it must call viaduct.join. "
                 "If it does run under torchrun, set `parallel: torchrun` instead");
}

struct init_mode init_mode_of(const char *program, enum init_program kind, char *const *args)
{
    struct reading r = {0};
    struct init_mode mode = {0};
    add_file(&r, program);
    r.root = kind == INIT_MODULE ? "./" : r.file[0];
    for (; *args; args++) {
        const char *suffix = strrchr(*args, '.');
        if (**args == '-')
            note_first(*args, unfit, &r.unfit);
        if (kind == INIT_COMMAND && r.root && suffix && strcmp(suffix, ".py") == 0) {
            add_file(&r, *args);
            r.has_launcher = true;
        }
    }
    for (unsigned i = 0; i < r.count; i++)
        read_source(&r, r.file[i], &mode);
    decide(&r, kind == INIT_COMMAND, &mode);
    for (unsigned i = 0; i < r.count; i++)
        free(r.file[i]);
    return mode;
}

void init_mode_follow(struct init_mode *mode, const struct recipe *recipe)
{
    if (mode->mode == MODE_TORCHRUN || !recipe->resumes || recipe->lacks.count)
        return;
    mode->mode = MODE_TORCHRUN;
    snprintf(mode->why, sizeof mode->why,
             "it builds a trainer that resumes from its own saves. With `parallel: script`, "
             "Viaduct would adapt the trainer, and restart it from memory");
}

void init_mode_keep_unchanged(struct init_mode *mode, const char *why)
{
    if (mode->calls_viaduct)
        return;
    mode->mode = MODE_TORCHRUN;
    snprintf(mode->why, sizeof mode->why, "%s", why);
}

static void print_words(const char *title, const struct recipe_words *words)
{
    fputs(title, stderr);
    for (unsigned i = 0; i < words->count; i++)
        fprintf(stderr, " %s", words->item[i]);
    fputs("\n", stderr);
}

void init_print_mode(const struct init_mode *mode, const struct recipe *recipe, bool has_args)
{
    fprintf(stderr, "chose `parallel: %s` for the program, because %s.\n",
            mode->mode == MODE_TORCHRUN ? "torchrun" : "script", mode->why);
    if (recipe->lacks.count)
        fputs(mode->mode == MODE_TORCHRUN ? "\nBefore you start:\n"
                                          : "\nOnly if you change to `parallel: torchrun`:\n",
              stderr);
    for (unsigned i = 0; i < recipe->lacks.count; i++)
        fprintf(stderr, "  - %s.\n", recipe->lacks.item[i]);
    if (mode->mode != MODE_TORCHRUN)
        return;
    if (recipe->more_args.count)
        print_words("\nAdded to worker.args:", &recipe->more_args);
    if (recipe->resumes) {
        fprintf(stderr, "\nA restart continues from the program's last save in %s.\n",
                recipe->folder);
        return;
    }
    if (recipe->folder_source)
        fprintf(stderr, "\nTook checkpoint.folder from %s: %s\n", recipe->folder_source,
                recipe->folder);
    fprintf(stderr,
            "\nThe first failure ends the run, until you complete the spec:\n%s%s"
            "  worker.resume_args  the arguments that make it resume%s%s\n"
            "`viaduct rehearse` sees where the program saves, and prints the lines to add.\n",
            has_args ? "" : "  worker.args         the program's arguments, as under torchrun\n",
            recipe->folder ? "" : "  checkpoint.folder   the folder in which it saves\n",
            *mode->resume_option ? "; it has the option " : "", mode->resume_option);
}

bool init_find_command(const char *name, char *path)
{
    for (const char *at = getenv("PATH"); at && *at && !strchr(name, '/');) {
        char head[3] = "";
        size_t n = strcspn(at, ":");
        bool fits = snprintf(path, PATH_MAX, "%.*s/%s", (int)n, at, name) < PATH_MAX;
        FILE *file = fits && access(path, X_OK) == 0 ? fopen(path, "re") : NULL;
        if (file) {
            head[fread(head, 1, sizeof head - 1, file)] = '\0';
            fclose(file);
            return strncmp(head, "#!", 2) == 0;
        }
        at += n + (at[n] == ':');
    }
    return false;
}
