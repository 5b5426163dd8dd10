#include "jobs/variables.h"

#include <ctype.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

size_t variables_name_length(const char *text)
{
    size_t n = 0;
    while (text[n] == '_' || (n ? isalnum : isalpha)((unsigned char)text[n]))
        n++;
    return n;
}

static bool is_among(const char *text, size_t length, const char *const *words, size_t count)
{
    for (size_t i = 0; i < count; i++)
        if (strlen(words[i]) == length && strncmp(text, words[i], length) == 0)
            return true;
    return false;
}

static bool is_shell(const char *word)
{
    static const char *const shells[] = {"sh",  "bash", "dash", "ash", "zsh",
                                         "ksh", "csh",  "tcsh", "fish"};
    const char *name = strrchr(word, '/') ? strrchr(word, '/') + 1 : word;
    return is_among(name, strlen(name), shells, ARRAY_LEN(shells));
}

static const char *word_of(const struct tree *t)
{
    return t && t->kind == TREE_SCALAR ? t->text : "";
}

/* The first word after a shell's options is a command if one of them is -c, and else a file. */
const struct tree *variables_shell_command(const struct tree *program, const struct tree *list)
{
    bool in_options = is_shell(word_of(program)), has_c = false;
    for (uint32_t i = 0; i < list->count; i++) {
        const char *word = word_of(list->item[i]);
        if (!in_options || (*word != '-' && *word != '+')) {
            if (has_c)
                return list->item[i];
            in_options = is_shell(word);
        } else if (word[1] != '-') {
            has_c = has_c || strchr(word, 'c');
            i += strpbrk(word, "oO") != NULL; /* -o pipefail */
        }
    }
    return NULL;
}

bool variables_is_of_rank(const char *text)
{
    static const char *const names[] = {"RANK",
                                        "LOCAL_RANK",
                                        "ROLE_RANK",
                                        "GROUP_RANK",
                                        "NODE_RANK",
                                        "WORLD_SIZE",
                                        "LOCAL_WORLD_SIZE",
                                        "ROLE_WORLD_SIZE",
                                        "GROUP_WORLD_SIZE",
                                        "MASTER_ADDR",
                                        "MASTER_PORT",
                                        "SLURM_PROCID",
                                        "SLURM_LOCALID",
                                        "SLURM_NODEID",
                                        "VIADUCT_SITE",
                                        "VIADUCT_RANK",
                                        "CUDA_VISIBLE_DEVICES"};
    return is_among(text, variables_name_length(text), names, ARRAY_LEN(names));
}

#define SEPARATORS ";&|()\n"

/* Quotes, $(...) and ${...} belong to their word. */
static const char *end_of_word(const char *p)
{
    char quote = 0;
    for (unsigned depth = 0; *p && (quote || depth || !strchr(SEPARATORS " \t", *p)); p++) {
        if (*p == '\\' && quote != '\'' && p[1]) {
            p++;
        } else if (quote) {
            if (*p == quote)
                quote = 0;
        } else if (strchr("'\"`", *p)) {
            quote = *p;
        } else if (strchr("$=", *p) && p[1] && strchr("({", p[1])) {
            depth++;
            p++;
        } else if (depth) {
            depth += *p == '(';
            depth -= *p == ')' || *p == '}';
        }
    }
    return p;
}

/* A=1 before a program holds only for that program, and behind it is an argument. In A=${A}, the
 * shell has not assigned A yet. */
bool variables_is_assigned(const char *command, const char *use)
{
    static const char *const leading[] = {"if",    "then", "elif", "else", "while",
                                          "until", "do",   "{",    "!",    "\\\n"},
                             *const setting[] = {"export",  "local", "declare", "readonly",
                                                 "typeset", "for",   "read"};
    enum { BEFORE_PROGRAM, NAMES, ARGUMENTS } part = BEFORE_PROGRAM;
    const size_t length = variables_name_length(use);
    bool is_set = false;
    for (const char *word = command, *end; length && word < use; word = end) {
        end = *word == '#' ? word + strcspn(word, "\n") : end_of_word(word);
        const size_t size = (size_t)(end - word), name = variables_name_length(word);
        const bool is_it = name == length && strncmp(word, use, length) == 0;
        if (size == 0) {
            if (is_set && strchr(SEPARATORS, *word))
                return true;
            part = strchr(SEPARATORS, *word) ? BEFORE_PROGRAM : part;
            end++;
        } else if (part == ARGUMENTS || *word == '#') {
            continue;
        } else if (part == NAMES) {
            is_set = is_set || (is_it && (word[name] == '=' || name == size));
            part = size == 2 && strncmp(word, "in", 2) == 0 ? ARGUMENTS : NAMES;
        } else if (name && word[name] == '=') {
            is_set = is_set || is_it;
        } else if (!is_among(word, size, leading, ARRAY_LEN(leading))) {
            part = is_among(word, size, setting, ARRAY_LEN(setting)) ? NAMES : ARGUMENTS;
            is_set = false;
        }
    }
    return false;
}

void variables_refuse_bare(struct job *job, const struct tree *t, const char *path,
                           const char *text)
{
    const char *name =
        job_text(job, "%.*s", (int)MIN(variables_name_length(text), (size_t)127), text);
    if (variables_is_of_rank(name))
        problem_at(job, t, path, NULL,
                   "%s is set only when a rank starts, and no shell reads this value. Let the "
                   "program read the variable, or start it with `program: bash` and `args: [-c, "
                   "COMMAND]`; for a dollar sign write $$",
                   name);
    else /* an unknown name may be the rest of a password */
        problem_at(job, t, path, NULL,
                   "a variable needs braces, and quotes around the whole value, as in \"${%s}/a\"; "
                   "for a dollar sign write $$",
                   getenv(name) ? name : "NAME");
}
