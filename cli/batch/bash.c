/* As much of bash's grammar as batch scripts use to start a program. */
#include <ctype.h>
#include <string.h>

#include "lib/base/base.h"
#include "cli/batch/private.h"

const char *bash_value(const struct bash_state *s, const char *name)
{
    for (unsigned i = 0; i < s->variable_count; i++)
        if (strcmp(s->variable[i].name, name) == 0)
            return s->variable[i].value;
    return NULL;
}

void bash_assign(struct bash_state *s, const char *name, const char *value)
{
    unsigned i = 0;
    while (i < s->variable_count && strcmp(s->variable[i].name, name) != 0)
        i++;
    if (i == BATCH_ITEMS_MAX) {
        s->batch->is_too_large = true;
        return;
    }
    s->variable[i].name = name;
    s->variable[i].value = value;
    s->variable_count += i == s->variable_count;
}

size_t bash_name_length(const char *word)
{
    const size_t n = strspn(word, NAME_LETTERS);
    return !isdigit((unsigned char)*word) && word[n + (word[n] == '+')] == '=' ? n : 0;
}

/* ---- one word ---- */
struct word {
    char text[WORD_BYTES];
    size_t length;
    const char *assigns; /* the name of its variable, or NULL */
    bool is_quoted;      /* so it counts even if it is empty */
};

static const char unknown[] = {MARK_UNKNOWN, '\0'};
static const char next[] = {MARK_NEXT, '\0'};

static void add(struct bash_reader *r, struct word *w, char c)
{
    if (w->length + 1 < sizeof w->text)
        w->text[w->length++] = c;
    else
        r->state->batch->is_too_large = true;
}

static char take(struct bash_reader *r)
{
    const char c = *r->at;
    r->line += c == '\n';
    r->at += c != '\0';
    return c;
}

/* Moves behind the `close` that matches an `open` which is already taken. */
static void skip_nested(struct bash_reader *r, char open, char close)
{
    char quote = '\0';
    for (unsigned depth = 1; depth && *r->at;) {
        const char c = take(r);
        if (c == '\\' && quote != '\'')
            take(r);
        else if (c == quote)
            quote = '\0';
        else if (!quote && (c == '\'' || c == '"'))
            quote = c;
        else if (!quote && c == close)
            depth--;
        else if (!quote && c == open)
            depth++;
    }
}

static const char *argument(const struct bash_state *s, const char *name)
{
    const bool wants_all = batch_is_among(name, "@|*");
    const char *all = "";
    for (unsigned i = 0; s->args[i]; i++)
        if (wants_all)
            all = batch_text(s->batch, "%s%s%s", all, i ? next : "", s->args[i]);
        else if (batch_count(name) == i + 1)
            return s->args[i];
    return wants_all ? all : NULL;
}

/* Returns a variable's value, a reference to the user's variable, or `unknown`. NULL: not set. */
static const char *look_up(const struct bash_state *s, const char *name)
{
    const char *value = bash_value(s, name);
    if (value)
        return value;
    if (batch_count(name) || batch_is_among(name, "@|*"))
        return argument(s, name);
    if (!isalpha((unsigned char)*name) || strncmp(name, "SLURM", strlen("SLURM")) == 0 ||
        batch_is_among(name, "RANDOM|HOSTNAME|RANK|LOCAL_RANK|WORLD_SIZE"))
        return unknown;
    return s->batch->environment(name) ? batch_text(s->batch, "%c%s%c", MARK_NAME, name, MARK_END)
                                       : NULL;
}

static const char *take_name(struct bash_reader *r, bool has_braces)
{
    size_t n = isdigit((unsigned char)*r->at) && !has_braces ? 1 : strspn(r->at, NAME_LETTERS);
    if (!n && *r->at && strchr("@*#?$!", *r->at))
        n = 1;
    r->at += n;
    return batch_text(r->state->batch, "%.*s", (int)n, r->at - n);
}

/* Expands ${NAME}, ${NAME[@]} or ${NAME:-default}. A default may begin with one variable. */
static const char *take_braces(struct bash_reader *r, const char **name)
{
    struct batch *b = r->state->batch;
    const char *value = look_up(r->state, *name = take_name(r, true));
    const char *from = r->at;
    skip_nested(r, '{', '}');
    const char *rest = batch_text(b, "%.*s", (int)(r->at - from) - (r->at > from), from);
    if (!*rest || batch_is_among(rest, "[@]|[*]"))
        return value;
    if (strncmp(rest, ":-", 2) != 0 ||
        (!value && isalpha((unsigned char)**name) && r->state->has_unseen))
        return unknown;
    if (value && *value)
        return value;
    struct bash_reader inner = {.state = r->state, .at = rest + 2};
    value = "";
    if (*inner.at == '$') {
        inner.at++;
        value = look_up(r->state, take_name(&inner, false));
    }
    return value && !strpbrk(inner.at, "$`'\"\\~") ? batch_text(b, "%s%s", value, inner.at)
                                                   : unknown;
}

/* Expands what follows a dollar sign, and appends it to the word. */
static void expand(struct bash_reader *r, struct word *w, bool is_quoted)
{
    const char *name = "";
    const char *value = unknown;
    if (*r->at == '(') {
        take(r);
        skip_nested(r, '(', ')');
    } else if (*r->at == '{') {
        take(r);
        value = take_braces(r, &name);
    } else if (*(name = take_name(r, false))) {
        value = look_up(r->state, name);
    } else if (is_quoted || *r->at != '\'') {
        value = "$";
    }
    /* Any other variable may come from a file that the script reads. */
    if (!value)
        value = w->assigns && strcmp(w->assigns, name) == 0 ? "" : unknown;
    w->is_quoted &= *value || strcmp(name, "@") != 0;
    for (; *value; value++)
        add(r, w, !is_quoted && !w->assigns && strchr(" \t\n", *value) ? MARK_NEXT : *value);
}

static void take_escaped(struct bash_reader *r, struct word *w, bool is_quoted)
{
    const char c = take(r);
    if (is_quoted && !strchr("$`\"\\\n", c))
        add(r, w, '\\');
    if (c && c != '\n')
        add(r, w, c);
}

/* Returns whether `c` has a meaning of its own. */
static bool take_special(struct bash_reader *r, struct word *w, char c, bool is_quoted)
{
    if (c == '\\') {
        take_escaped(r, w, is_quoted);
    } else if (r->is_directive || (c != '$' && c != '`')) {
        return false;
    } else if (c == '$') {
        expand(r, w, is_quoted);
    } else {
        skip_nested(r, '\0', '`');
        add(r, w, MARK_UNKNOWN);
    }
    return true;
}

static void take_quoted(struct bash_reader *r, struct word *w, char quote)
{
    w->is_quoted = true;
    for (char c; (c = take(r)) && c != quote;)
        if (quote == '\'' || !take_special(r, w, c, true))
            add(r, w, c);
}

static bool ends_word(const struct bash_reader *r)
{
    return strchr(r->is_directive ? " \t\n#" : " \t\n;&|()<>", *r->at) != NULL;
}

static void take_word(struct bash_reader *r, struct word *w)
{
    const char *begin = r->at + (w->assigns ? strcspn(r->at, "=") + 1 : 0);
    while (!ends_word(r)) {
        const bool is_home = r->at == begin && *r->at == '~' && strchr("/ \n", r->at[1]);
        const char c = take(r);
        if (c == '\'' || c == '"') {
            take_quoted(r, w, c);
        } else if (is_home && !r->is_directive) {
            struct bash_reader home = {.state = r->state, .at = "HOME"};
            expand(&home, w, true);
        } else if (c == '*' && !r->is_directive && !w->assigns) {
            add(r, w, MARK_UNKNOWN);
        } else if (!take_special(r, w, c, false)) {
            add(r, w, c);
        }
    }
}

static void skip_blanks(struct bash_reader *r)
{
    for (;;) {
        r->at += strspn(r->at, " \t");
        if (*r->at == '#')
            r->at += strcspn(r->at, "\n");
        if (strncmp(r->at, "\\\n", 2) != 0)
            return;
        r->at++;
        take(r);
    }
}

/* Appends the elements of NAME=(...) to the word. */
static void take_array(struct bash_reader *r, struct word *w)
{
    w->assigns = NULL;
    for (take(r), skip_blanks(r); *r->at && *r->at != ')'; skip_blanks(r)) {
        if (ends_word(r)) {
            take(r);
            continue;
        }
        add(r, w, MARK_NEXT);
        take_word(r, w);
    }
    take(r);
}

/* ---- one command ---- */
static void add_word(struct bash_reader *r, struct bash_command *c, const char *text, size_t n)
{
    if (c->count < BATCH_WORDS_MAX)
        c->word[c->count++] = batch_text(r->state->batch, "%.*s", (int)n, text);
    else
        r->state->batch->is_too_large = true;
}

static bool may_assign(const struct bash_reader *r, const struct bash_command *c)
{
    const char *last = c->count ? c->word[c->count - 1] : "export";
    return !r->is_directive && bash_name_length(r->at) &&
           (batch_is_among(last, "export|declare|local|readonly|then|else|do|{") ||
            (bash_name_length(last) &&
             (bash_name_length(c->word[0]) || strcmp(c->word[0], "export") == 0)));
}

static void take_words(struct bash_reader *r, struct bash_command *c)
{
    struct word w = {0};
    const bool assigns = may_assign(r, c);
    if (assigns)
        w.assigns = batch_text(r->state->batch, "%.*s", (int)bash_name_length(r->at), r->at);
    take_word(r, &w);
    if (assigns && *r->at == '(')
        take_array(r, &w);
    if (batch_count(w.text) && (*r->at == '>' || *r->at == '<')) /* as in 2>&1 */
        return;
    if (assigns || (w.is_quoted && !w.length)) {
        add_word(r, c, w.text, w.length);
        return;
    }
    for (const char *at = w.text; *(at += strspn(at, next)); at += strcspn(at, next))
        add_word(r, c, at, strcspn(at, next));
}

static void take_redirection(struct bash_reader *r, struct bash_command *c)
{
    struct word target = {0};
    const bool is_document = strspn(r->at, "<") == 2;
    r->at += strspn(r->at, is_document ? "<-" : "<>&|");
    skip_blanks(r);
    take_word(r, &target);
    if (is_document)
        r->document_end = batch_text(r->state->batch, "%s", target.text);
    c->redirects = true;
}

static void skip_document(struct bash_reader *r)
{
    while (r->document_end && *r->at) {
        r->at += strspn(r->at, "\t");
        const size_t n = strcspn(r->at, "\n");
        if (n == strlen(r->document_end) && strncmp(r->at, r->document_end, n) == 0)
            r->document_end = NULL;
        r->at += n;
        take(r);
    }
}

bool bash_next(struct bash_reader *r, struct bash_command *c)
{
    c->count = 0;
    c->redirects = false;
    for (skip_blanks(r); *r->at && !r->state->batch->is_too_large; skip_blanks(r)) {
        if (!c->count) {
            c->line = r->line;
            c->is_chained = r->is_chained;
        }
        if (!ends_word(r)) {
            take_words(r, c);
        } else if (*r->at == '<' || *r->at == '>' || strncmp(r->at, "&>", 2) == 0) {
            take_redirection(r, c);
        } else {
            const char end = take(r);
            const bool chains = (end == '&' || end == '|') && *r->at == end;
            r->at += chains;
            if (end == '\n')
                skip_document(r);
            if (c->count || chains)
                r->is_chained = chains;
            if (c->count)
                break;
        }
    }
    return c->count > 0 && !r->state->batch->is_too_large;
}
