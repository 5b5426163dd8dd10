#include "cli/init/init_batch.h"

#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "lib/base/base.h"
#include "lib/base/text/text_file.h"
#include "cli/init/init_program.h"

#define FILE_BYTES_MAX ((size_t)4 * BATCH_BYTES_MAX)

static const char *environment(const char *name)
{
    return getenv(name);
}

/* Returns the text of a batch script, which the caller frees. NULL: the file is none. */
static char *read_script(const char *file)
{
    struct stat st;
    void *text;
    size_t size;
    const char *suffix = strrchr(file, '.');
    if ((suffix && strcmp(suffix, ".py") == 0) || stat(file, &st) < 0 || !S_ISREG(st.st_mode) ||
        fs_read_file(&fs_real, file, FILE_BYTES_MAX, &text, &size, &(struct err)ERR_INIT) < 0)
        return NULL;
    text_file_decode(&text, &size);
    if (batch_is_script(text))
        return text;
    free(text);
    return NULL;
}

/* Refuses a script that works in another folder. The paths of the script count from its folder, and
 * those of the spec from the working folder. */
static int check_folder(struct batch *b, struct err *err)
{
    char here[PATH_MAX];
    char there[PATH_MAX];
    if (!b->folder || !realpath(".", here))
        return 0;
    const bool exists = realpath(b->folder, there) != NULL;
    const size_t length = strlen(b->folder);
    const char *end = here + strlen(here) - MIN(length, strlen(here));
    if (exists && strcmp(here, there) != 0)
        return err_set(err, ERR_USAGE, "it works in %s; run init in that folder", there);
    if (!exists && strcmp(end, b->folder) != 0)
        batch_note(b, b->launch_line,
                   "the folder %s, which is not here: the job works where you submit it",
                   b->folder);
    return 0;
}

/* Drops the variables that seem secret, because people commit and send specs. */
static void leave_out_secrets(struct batch *b)
{
    char override[4096];
    for (struct batch_item *item = b->item; item < b->item + b->item_count; item++) {
        if (item->place != BATCH_ENV || !item->value)
            continue;
        const char *value = batch_written(b, item->value);
        (void)snprintf(override, sizeof override, "worker.env.%s=%s", item->name, value);
        if (strncmp(value, "${", 2) == 0 || !job_override_has_secret(override))
            continue;
        batch_note(b, item->line, "%s: it seems secret, so export it before `viaduct submit`",
                   item->name);
        item->value = NULL;
    }
}

static int take_script(struct init_batch *b, const char *text, char *const *args, struct err *err)
{
    struct batch *batch = &b->batch;
    TRY(batch_read(batch, text, args, err));
    if (!batch->launch_line)
        return err_set(err, ERR_USAGE,
                       "it has no command with srun, torchrun, accelerate or python; name the "
                       "program itself, with --via slurm");
    if (!batch_is_known(batch->word[0]))
        return err_set(err, ERR_USAGE,
                       "only the job knows the program of line %u; write its path into a copy of "
                       "the script",
                       batch->launch_line);
    TRY(check_folder(batch, err));
    leave_out_secrets(batch);
    b->program = batch_expanded(batch, batch->word[0]);
    for (unsigned i = 1; i < batch->word_count; i++) {
        b->args[i - 1] = strdup(batch_expanded(batch, batch->word[i]));
        CHECK(b->args[i - 1] != NULL);
    }
    return 0;
}

int init_batch_open(const char *file, char *const *args, struct init_batch **out, struct err *err)
{
    char *text = read_script(file);
    *out = NULL;
    if (!text)
        return 0;
    struct init_batch *b = *out = calloc(1, sizeof *b);
    CHECK(b != NULL);
    b->file = file;
    b->batch.environment = environment;
    const int rc = take_script(b, text, args, err);
    free(text);
    return rc < 0 ? err_wrap(err, "the batch script %s", file) : 0;
}

void init_batch_close(struct init_batch *b)
{
    if (!b)
        return;
    for (char **arg = b->args; *arg; arg++)
        free(*arg);
    batch_fini(&b->batch);
    free(b);
}

char *init_batch_site(struct init_batch *b)
{
    char *text = NULL;
    size_t size = 0;
    FILE *out = open_memstream(&text, &size);
    CHECK(out != NULL);
    (void)fprintf(out, "    nodes: %u\n    ranks: %u\n", b->batch.nodes, b->batch.ranks);
    init_print_items(out, &b->batch, BATCH_SITE, "", "    ");
    init_print_items(out, &b->batch, BATCH_SLURM, "    slurm:\n", "      ");
    CHECK(fclose(out) == 0);
    return text;
}

static bool is_about(const struct problem *p, const struct batch_item *item)
{
    static const char *const prefixes[] = {
        [BATCH_SITE] = "sites[0].", [BATCH_SLURM] = "sites[0].slurm.", [BATCH_ENV] = "worker.env."};
    const size_t length = strlen(prefixes[item->place]);
    return item->value && p->path && strncmp(p->path, prefixes[item->place], length) == 0 &&
           strcmp(p->path + length, item->name) == 0;
}

bool init_batch_yield(struct init_batch *b, const struct problems *problems)
{
    struct batch *batch = &b->batch;
    for (const struct problem *p = problems->item; p < problems->item + problems->count; p++)
        for (struct batch_item *item = batch->item; item < batch->item + batch->item_count; item++)
            if (p->level == PROBLEM_ERROR && is_about(p, item)) {
                batch_note(batch, item->line, "%s%s: %s", item->place == BATCH_ENV ? "" : "--",
                           item->name, p->text);
                item->value = NULL;
                return true;
            }
    return false;
}

void init_batch_print_notes(const struct init_batch *b)
{
    const struct batch *batch = &b->batch;
    (void)fprintf(stderr,
                  "took %u rank%s on %u node%s from the batch script %s, and the program from its "
                  "line %u.\n",
                  batch->ranks, batch->ranks == 1 ? "" : "s", batch->nodes,
                  batch->nodes == 1 ? "" : "s", b->file, batch->launch_line);
    if (batch->note_count)
        (void)fputs("\nNot taken over:\n", stderr);
    for (unsigned i = 0; i < batch->note_count; i++)
        (void)fprintf(stderr, "  line %u: %s\n", batch->note[i].line, batch->note[i].text);
    if (batch->note_count)
        (void)fputs("\n", stderr);
}
