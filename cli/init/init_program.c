#include "cli/init/init_program.h"

#include <stdlib.h>
#include <string.h>
#include <strings.h>

#include "lib/base/base.h"

#define PLAIN "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_./+-=*"

/* Prints a YAML scalar, quoted if necessary. dollar: is put before each dollar sign. */
static void print_scalar(FILE *out, const char *word, const char *dollar)
{
    if (*word && *word != '*' && !word[strspn(word, PLAIN)] && strcmp(word, "-") != 0 &&
        strcasecmp(word, "null") != 0) {
        fputs(word, out);
        return;
    }
    size_t size = 6 * strlen(word) + 16;
    char *quoted = malloc(size);
    CHECK(quoted != NULL);
    json_quote(quoted, size, word);
    for (const char *at = quoted; *at; at++)
        fprintf(out, "%s%c", *at == '$' ? dollar : "", *at);
    free(quoted);
}

/* Prints the word so that the loader gives it back unchanged, and replaces no variable in it. */
static void print_word(FILE *out, const char *word)
{
    print_scalar(out, word, "$");
}

void init_print_items(FILE *out, struct batch *batch, enum batch_place place, const char *head,
                      const char *indent)
{
    for (const struct batch_item *item = batch->item; item < batch->item + batch->item_count;
         item++) {
        if (item->place != place || !item->value)
            continue;
        fprintf(out, "%s%s%s: ", head, indent, item->name);
        print_scalar(out, batch_written(batch, item->value), "");
        fputs("\n", out);
        head = "";
    }
}

static void print_item(FILE *out, unsigned index, const char *word)
{
    fputs(index ? ", " : "", out);
    print_word(out, word);
}

static void print_args(FILE *out, const struct job_init *w, char *const *args,
                       const struct recipe_words *more, struct batch *batch)
{
    unsigned count = 0;
    fputs("args: [", out);
    if (w->module) {
        print_item(out, count++, "-m");
        print_item(out, count++, w->script);
    }
    for (unsigned i = 0; args[i]; i++) {
        fputs(count++ ? ", " : "", out);
        if (batch)
            print_scalar(out, batch_written(batch, batch->word[i + 1]), "");
        else
            print_word(out, args[i]);
    }
    for (unsigned i = 0; more && i < more->count; i++)
        print_item(out, count++, more->item[i]);
    fputs("]", out);
}

/* Prints resume_args and `checkpoint`. A guessed option would fail only at the first restart, so it
 * is a comment. So is a folder that no argument names, unless a store needs it at once. */
static void print_saves(FILE *out, const struct job_init *w, const struct recipe *r)
{
    if (r->resumes) {
        fputs("  resume_args: [", out);
        for (unsigned i = 0; i < r->resume_args.count; i++)
            print_item(out, i, r->resume_args.item[i]);
        fprintf(out, "]    # %s\n",
                r->resume_args.count ? "added once it has saved" : "it resumes by itself");
    } else {
        fputs("  # resume_args: [--resume, out/last.pt]    # added once it has saved; [] if it "
              "resumes by itself\n",
              out);
    }
    if (r->folder || w->store) {
        fputs("checkpoint:\n  folder: ", out);
        print_word(out, r->folder ? r->folder : "out");
    } else {
        fputs("# checkpoint: {folder: out}", out);
    }
    fprintf(out, "    # %swhere the program saves; all sites get a copy\n",
            r->folder ? "" : "change it to ");
    if (w->store) {
        fputs("  to: [", out);
        print_word(out, w->store);
        fputs("]\n", out);
    }
}

void init_print_program(FILE *out, const struct job_init *what, char *const *args,
                        const struct recipe *recipe, struct batch *batch)
{
    const bool has_lines = what->mode == MODE_TORCHRUN || batch;
    fprintf(out, "viaduct: v1\nname: %s\n%sworker:%sprogram: ", what->name,
            what->mode == MODE_TORCHRUN
                ? "parallel: torchrun    # the unchanged program; its ranks span all sites\n"
                : "",
            has_lines ? "\n  " : " {");
    print_word(out, what->module ? "python3" : what->script);
    if (has_lines) {
        fputs("\n  ", out);
        print_args(out, what, args, what->mode == MODE_TORCHRUN ? &recipe->more_args : NULL, batch);
        fputs("\n", out);
        if (batch)
            init_print_items(out, batch, BATCH_ENV, "  env:\n", "    ");
        if (what->ssh)
            fputs("  # inputs: [data, models/base]    # data and models that the host gets\n", out);
        if (what->mode == MODE_TORCHRUN)
            print_saves(out, what, recipe);
    } else if (what->module || *args) {
        fputs(", ", out);
        print_args(out, what, args, NULL, NULL);
        fputs("}    # also env: {NAME: value}\n", out);
    } else {
        fputs("}    # also args: [--depth, 4], env: {NAME: value}\n", out);
    }
}
