#include "cli/init_program.h"

#include <stdlib.h>
#include <string.h>
#include <strings.h>

#include "base/base.h"

#define PLAIN "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_./+-=*"

/* So that the loader gives the same word back, and replaces no variable in it. */
static void print_word(FILE *out, const char *word)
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
        fprintf(out, "%s%c", *at == '$' ? "$" : "", *at);
    free(quoted);
}

static void print_item(FILE *out, unsigned index, const char *word)
{
    fputs(index ? ", " : "", out);
    print_word(out, word);
}

static void print_args(FILE *out, const struct job_init *w, char *const *args,
                       const struct recipe_words *more)
{
    unsigned count = 0;
    fputs("args: [", out);
    if (w->module) {
        print_item(out, count++, "-m");
        print_item(out, count++, w->script);
    }
    for (; *args; args++)
        print_item(out, count++, *args);
    for (unsigned i = 0; more && i < more->count; i++)
        print_item(out, count++, more->item[i]);
    fputs("]", out);
}

/* A guessed option would fail only at the first restart, so it is a comment. So is a folder that
 * no argument names, unless a store needs it at once. */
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
                        const struct recipe *recipe)
{
    fprintf(out, "viaduct: v1\nname: %s\n%sprogram: ", what->name,
            what->torchrun ? "parallel: torchrun    # the unchanged program; its ranks span all "
                             "sites\nworker:\n  "
                           : "worker: {");
    print_word(out, what->module ? "python3" : what->script);
    if (what->torchrun) {
        fputs("\n  ", out);
        print_args(out, what, args, &recipe->more_args);
        fputs("\n", out);
        print_saves(out, what, recipe);
    } else if (what->module || *args) {
        fputs(", ", out);
        print_args(out, what, args, NULL);
        fputs("}    # also env: {NAME: value}\n", out);
    } else {
        fputs("}    # also args: [--depth, 4], env: {NAME: value}\n", out);
    }
}
