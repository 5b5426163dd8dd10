/* Warnings about worker.args and worker.resume_args. Released specs must load, so none is an
 * error. No text quotes an argument, which may hold a secret. */
#include <ctype.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"

#define OPTION_LETTERS "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_.-"

struct doubt {
    const char *text, *hint; /* text NULL: there is none */
};

static bool is_one_of(const char *word, const char *const *words)
{
    while (*words && strcmp(word, *words) != 0)
        words++;
    return *words != NULL;
}

/* The character after the name of an option; -1 if the word is no option. */
static int after_option(const char *word)
{
    bool is_option = *word == '-' && isalpha((unsigned char)word[strspn(word, "-")]);
    return is_option ? (unsigned char)word[strspn(word, OPTION_LETTERS)] : -1;
}

static bool touches_next(const struct tree *list, uint32_t i)
{
    const struct tree *t = list->item[i], *next = list->item[i + 1];
    return t->line && t->line == next->line && next->column == t->column + t->length + 1;
}

/* A list without any space, such as [launch,train.py], is only a style. */
static bool is_split_at_comma(const struct tree *list, uint32_t i)
{
    if (i + 1 == list->count || !touches_next(list, i))
        return false;
    const struct tree *t = list->item[i], *next = list->item[i + 1];
    if (!t->plain || !next->plain || after_option(t->text) == '\0' ||
        after_option(next->text) >= 0 || strchr(next->text, '='))
        return false;
    return strchr(t->text, '=') || (i && !touches_next(list, i - 1));
}

static struct doubt doubt_spelling(const struct tree *list, uint32_t i)
{
    static const char *const of_shell[] = {">", ">>", "2>&1", "|", "&", "&&", "\\", NULL};
    const struct tree *t = list->item[i];
    bool may_be_value = i && after_option(list->item[i - 1]->text) == '\0';
    if (is_split_at_comma(list, i))
        return (struct doubt){"the comma ends this argument, so the program gets the rest as "
                              "another one",
                              "put quotes around a value with commas, or a space after the comma"};
    if ((after_option(t->text) == ' ' && (t->plain || !may_be_value)) ||
        (t->plain && strstr(t->text, " --") && (!may_be_value || *t->text == '-')))
        return (struct doubt){"the program gets these words as one argument",
                              "write each word as an item of the list, like [--lr, 3e-4]"};
    if (!may_be_value && is_one_of(t->text, of_shell))
        return (struct doubt){"no shell reads the arguments, so the program gets this word",
                              "remove it; `viaduct logs` prints the program's output"};
    return (struct doubt){0};
}

/* Like Python's realpath, which the run uses: the path need not exist yet. */
static void resolve(const char *base, const char *path, size_t bytes, char out[PATH_MAX])
{
    char whole[2 * PATH_MAX], real[PATH_MAX], *rest = NULL;
    snprintf(whole, sizeof whole, "%s/%.*s", *path == '/' ? "" : base, (int)bytes, path);
    *out = '\0';
    for (char *part = strtok_r(whole, "/", &rest); part; part = strtok_r(NULL, "/", &rest)) {
        char *slash = strrchr(out, '/');
        size_t n = strlen(out);
        if (strcmp(part, "..") == 0)
            *(slash ? slash : out) = '\0';
        else if (strcmp(part, ".") != 0)
            snprintf(out + n, PATH_MAX - n, "/%s", part);
        if (realpath(out, real))
            snprintf(out, PATH_MAX, "%s", real);
    }
}

/* The rule of python/viaduct/torchrun/folder/saves/resume.py. */
static bool begins_with_folder(const struct job_spec *s, const char *path)
{
    enum { DEPTH_MAX = 32 };
    char folder[PATH_MAX], start[PATH_MAX];
    resolve(s->worker.folder, s->checkpoint_folder, strlen(s->checkpoint_folder), folder);
    path += *path == '{';
    for (size_t n = 0, depth = 0; path[n] && path[n] != '*' && depth < DEPTH_MAX; n++) {
        if (path[n] != '/')
            continue;
        depth++;
        resolve(s->worker.folder, path, n, start);
        if (strcmp(start, folder) == 0)
            return true;
    }
    return false;
}

static bool lies_outside(const struct job_spec *s, const char *path)
{
    char folder[PATH_MAX], whole[PATH_MAX];
    resolve(s->worker.folder, s->checkpoint_folder, strlen(s->checkpoint_folder), folder);
    resolve(s->worker.folder, path, strlen(path), whole);
    return strncmp(whole, folder, strlen(folder)) != 0 || whole[strlen(folder)] != '/';
}

static struct doubt doubt_path(const struct job_spec *s, const char *word)
{
    static const char *const of_saves[] = {".pt", ".pth", ".ckpt", NULL};
    static const char numbered[] = "/checkpoint-";
    const char *equals = strchr(word, '='), *path = equals ? equals + 1 : word,
               *suffix = strrchr(path, '.'), *one = strstr(path, numbered);
    if (strchr(word, '*') && !begins_with_folder(s, word) && !begins_with_folder(s, path))
        return (struct doubt){"a * is replaced only in a path that begins with checkpoint.folder, "
                              "so a restarted program gets the * itself",
                              "begin the path with that folder and a slash, like out/checkpoint-*"};
    if (strstr(word, "**/"))
        return (struct doubt){"** matches one level of folders, as * does",
                              "write one * per level, like out/*/checkpoints/*.ckpt"};
    if (strchr(word, '*'))
        return (struct doubt){0};
    if (one && isdigit((unsigned char)one[strlen(numbered)]))
        return (struct doubt){"each restart goes back to this one save, even if there are newer",
                              "write * in place of the number"};
    if (suffix && is_one_of(suffix, of_saves) && strchr(path, '/') && lies_outside(s, path) &&
        lies_outside(s, word))
        return (struct doubt){"this file is outside checkpoint.folder, so no other site gets it",
                              "set checkpoint.folder to the folder in which the program saves"};
    return (struct doubt){0};
}

static void warn_list(struct job *job, const struct tree *root, const char *path, bool resumes)
{
    const struct tree *list = tree_at(root, path);
    for (uint32_t i = 0; list && i < list->count; i++) {
        struct doubt doubt = doubt_spelling(list, i);
        if (!doubt.text && resumes)
            doubt = doubt_path(&job->spec, list->item[i]->text);
        if (doubt.text)
            warning_at(job, list->item[i], job_text(job, "%s[%u]", path, i), doubt.hint,
                       doubt.text);
    }
}

void warn_arguments(struct job *job, const struct tree *root)
{
    warn_list(job, root, "worker.args", false);
    warn_list(job, root, "worker.resume_args", true);
}
