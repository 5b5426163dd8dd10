#include "jobs/names.h"

#include <ctype.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "jobs/loads.h"

struct span {
    const char *at, *end;
};

struct scan {
    name_visitor *visit;
    void *arg;
    unsigned ways;
    bool awaits_module;   /* the last word was -m */
    bool awaits_output;   /* the last word was an option or a key such as --out */
    bool is_mention;      /* in a string or a command that reads no file */
    bool is_inline;       /* in code that a string holds */
    bool has_own_file;    /* this line has named __file__ */
    bool is_elsewhere;    /* a path is being joined that leads out of the project */
    bool awaits_variable; /* the next string names a variable of the environment */
};

static void scan_python(struct scan *s, struct span t);

static size_t bytes_of(struct span t)
{
    return (size_t)(t.end - t.at);
}

static bool begins(struct span t, const char *start)
{
    return bytes_of(t) >= strlen(start) && memcmp(t.at, start, strlen(start)) == 0;
}

static bool equals(struct span t, const char *text)
{
    return bytes_of(t) == strlen(text) && begins(t, text);
}

static bool has(struct span t, const char *text)
{
    return memmem(t.at, bytes_of(t), text, strlen(text)) != NULL;
}

static bool is_one_of(char c, const char *set)
{
    return c && strchr(set, c);
}

/* Takes letters, digits, underscores and `more` from the front. */
static struct span take_run(struct span *t, const char *more)
{
    const char *start = t->at;
    while (t->at < t->end && (isalnum((unsigned char)*t->at) || *t->at == '_' ||
                              (unsigned char)*t->at >= 0x80 || is_one_of(*t->at, more)))
        t->at++;
    return (struct span){start, t->at};
}

static void skip_line(struct span *t)
{
    while (t->at < t->end && *t->at != '\n')
        t->at++;
}

static void tell(struct scan *s, enum name_kind kind, struct span name)
{
    char text[NAME_BYTES];
    if (!bytes_of(name) || bytes_of(name) >= sizeof text || !*name.at)
        return;
    memcpy(text, name.at, bytes_of(name));
    text[bytes_of(name)] = '\0';
    s->visit(s->arg,
             s->is_mention && kind != NAME_IMPORT && kind != NAME_STARTED ? NAME_MENTION : kind,
             text);
}

/* ---- words ---- */
static void take_word(struct scan *s, struct span word, bool has_star)
{
    const bool is_output = s->awaits_output && has(word, ".");
    tell(s,
         s->awaits_module ? NAME_STARTED
         : is_output      ? NAME_MENTION
         : has_star       ? NAME_PATTERN
                          : NAME_WORD,
         word);
    s->awaits_module = equals(word, "-m") || equals(word, "--module");
    if (equals(word, "--config-path") || equals(word, "--config-dir") ||
        equals(word, "--config-name"))
        s->ways |= USES_HYDRA;
}

/* Follows a shell's commands only so far as to know those that read none of their words. */
static void scan_words(struct scan *s, struct span t, bool is_file)
{
    for (const char *start = t.at; t.at < t.end;) {
        const struct span word = take_run(&t, "./-");
        if (bytes_of(word)) {
            take_word(s, word, begins(t, "*"));
            s->awaits_output = (*word.at == '-' || begins(t, ":") || begins(t, "=")) &&
                               !has(word, ".") && loads_is_output(word.at, bytes_of(word));
            s->is_mention |= is_file && begins(t, " ") &&
                             (equals(word, "echo") || equals(word, "printf") || equals(word, "rm"));
        } else if (is_file && *t.at == '#' && (t.at == start || is_one_of(t.at[-1], " \t\n"))) {
            skip_line(&t);
        } else {
            const char sign = *t.at++;
            s->awaits_output = sign == '>' || (s->awaits_output && sign != '\n');
            s->is_mention &= !(is_file && is_one_of(sign, "\n;&|(`"));
            if (is_one_of(sign, "$%")) /* $ROOT/a.py, %s/a.py */
                take_run(&t, "");
        }
    }
}

static void scan_inline_code(struct scan *s, struct span t)
{
    if (s->is_inline || !(begins(t, "import ") || begins(t, "from ")))
        return;
    s->is_inline = true;
    scan_python(s, t);
    s->is_inline = false;
}

/* The whole text may be a path with blanks. Help and messages name no file that is in use. */
static void scan_string(struct scan *s, struct span t, bool is_argument)
{
    if (has(t, " ") || has(t, "+") || has(t, "="))
        tell(s, NAME_WORD, t);
    if (is_argument || !has(t, " ") || begins(t, "python") || begins(t, "torchrun ") ||
        begins(t, "bash ") || begins(t, "sh ") || begins(t, "{sys.executable}"))
        scan_words(s, t, false);
    scan_inline_code(s, t);
}

/* ---- Python ---- */
static void skip_blanks(struct span *t, bool in_brackets)
{
    while (t->at < t->end) {
        if (begins(*t, "\\\n") || begins(*t, "\\\r\n"))
            t->at += t->at[1] == '\r' ? 3 : 2;
        else if (is_one_of(*t->at, in_brackets ? " \t\f\r\n" : " \t\f"))
            t->at++;
        else if (in_brackets && *t->at == '#')
            skip_line(t);
        else
            return;
    }
}

static bool take_keyword(struct span *t, const char *word, bool in_brackets)
{
    struct span rest = *t;
    skip_blanks(&rest, in_brackets);
    if (!equals(take_run(&rest, ""), word))
        return false;
    *t = rest;
    skip_blanks(t, in_brackets);
    return true;
}

static void tell_import(struct scan *s, struct span from, struct span name)
{
    char text[NAME_BYTES];
    if (bytes_of(from) + bytes_of(name) + 1 >= sizeof text)
        return;
    const bool needs_dot = bytes_of(from) && bytes_of(name) && from.end[-1] != '.';
    const int n = snprintf(text, sizeof text, "%.*s%s%.*s", (int)bytes_of(from), from.at,
                           needs_dot ? "." : "", (int)bytes_of(name), name.at);
    const struct span whole = {text, text + n};
    if (equals(whole, "hydra") || begins(whole, "hydra."))
        s->ways |= USES_HYDRA;
    tell(s, NAME_IMPORT, whole);
}

/* What follows the keyword `import`. */
static void scan_import_list(struct scan *s, struct span *t, struct span from)
{
    skip_blanks(t, false);
    const bool in_brackets = begins(*t, "(");
    t->at += in_brackets;
    for (;; t->at++) {
        skip_blanks(t, in_brackets);
        tell_import(s, from, take_run(t, "."));
        if (take_keyword(t, "as", in_brackets))
            take_run(t, "");
        skip_blanks(t, in_brackets);
        if (!begins(*t, ","))
            return;
    }
}

static void scan_identifier(struct scan *s, struct span *t, struct span word)
{
    s->has_own_file |= has(word, "__file__");
    s->is_elsewhere = has(word, "Path.home");
    s->awaits_variable = equals(word, "environ") || begins(word, "environ.") ||
                         begins(word, "os.environ") || has(word, "getenv");
    if (equals(word, "import")) {
        scan_import_list(s, t, (struct span){t->at, t->at});
    } else if (equals(word, "from")) {
        skip_blanks(t, false);
        const struct span from = take_run(t, ".");
        if (take_keyword(t, "import", false))
            scan_import_list(s, t, from);
    } else if (has(word, "sys.path") || has(word, "addsitedir")) {
        s->ways |= EXTENDS_PATH;
    } else if (has(word, "import_module") || has(word, "__import__") || has(word, "run_module") ||
               has(word, "from_file_location") || has(word, "iter_modules") ||
               has(word, "walk_packages") || has(word, "find_spec")) {
        s->ways |= IMPORTS_BY_NAME;
    }
}

static bool is_hidden(struct span t)
{
    return bytes_of(t) > 1 && *t.at == '.' && isalpha((unsigned char)t.at[1]);
}

/* join("~", ".docker", "config.json") does not name the project's config.json. */
static void scan_literal(struct scan *s, struct span t)
{
    const bool is_variable = s->awaits_variable;
    s->awaits_variable = false;
    if (is_variable) {
        s->is_elsewhere = equals(t, "HOME");
        return;
    }
    if (s->has_own_file && is_hidden(t))
        tell(s, NAME_OWN_SUFFIX, t);
    s->is_elsewhere |= begins(t, "~");
    if (!s->is_elsewhere || is_hidden(t))
        scan_string(s, t, false);
    s->is_elsewhere |= is_hidden(t);
}

/* Commas, slashes and brackets join the parts of a path, within one line. */
static void scan_sign(struct scan *s, char sign)
{
    s->is_elsewhere &= is_one_of(sign, " \t,/+()]");
    s->awaits_variable &= is_one_of(sign, "([ ");
    s->has_own_file &= !is_one_of(sign, "\n;");
}

/* A string in three quotes is prose. */
static void scan_quoted(struct scan *s, struct span *t)
{
    char quote[4] = {*t->at, *t->at, *t->at, '\0'};
    const bool is_long = begins(*t, quote);
    quote[is_long ? 3 : 1] = '\0';
    t->at += strlen(quote);
    const char *start = t->at;
    while (t->at < t->end && !begins(*t, quote) && (is_long || *t->at != '\n'))
        t->at += *t->at == '\\' && bytes_of(*t) > 1 ? 2 : 1;
    if (!is_long)
        scan_literal(s, (struct span){start, t->at});
    t->at += begins(*t, quote) ? strlen(quote) : 0;
}

static void scan_python(struct scan *s, struct span t)
{
    t.at += begins(t, "\xef\xbb\xbf") ? 3 : 0;
    const char *start = t.at;
    bool *is_read = loads_find(start, bytes_of(t));
    while (t.at < t.end) {
        s->is_mention = !is_read[t.at - start], s->awaits_output = false;
        const struct span word = take_run(&t, "");
        if (bytes_of(word) && !equals(word, "from")) /* `from.a import b` is valid */
            take_run(&t, ".");
        if (bytes_of(word))
            scan_identifier(s, &t, (struct span){word.at, t.at});
        else if (*t.at == '#')
            skip_line(&t);
        else if (is_one_of(*t.at, "\"'"))
            scan_quoted(s, &t);
        else
            scan_sign(s, *t.at++);
    }
    s->is_mention = false;
    free(is_read);
}

unsigned names_scan(enum text_kind kind, const char *text, size_t size, name_visitor *visit,
                    void *arg)
{
    struct scan s = {.visit = visit, .arg = arg};
    const struct span all = {text, text + size};
    if (kind == TEXT_SHELL || kind == TEXT_SETTINGS)
        scan_words(&s, all, true);
    s.awaits_module = false;
    if (kind == TEXT_SHELL || kind == TEXT_PYTHON)
        scan_python(&s, all);
    for (size_t at = 0, n = 0; kind == TEXT_ARGUMENTS && at < size; at += n + 1) {
        n = strnlen(text + at, size - at);
        scan_string(&s, (struct span){text + at, text + at + n}, true);
    }
    return s.ways;
}
