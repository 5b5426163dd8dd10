/* Works backwards from each call that reads: its arguments are wanted, and so is all that the text
 * assigns to a wanted name. It knows no scopes, and judges a foreign function by its name. */
#include "jobs/loads.h"

#include <ctype.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

enum { DEPTH_MAX = 64, PASSES_MAX = 12, HASH_BITS = 22, PART_BYTES = 16 };

/* Parts of names. */
#define SETTINGS \
    "config|configs|conf|cfg|settings|hparams|params|recipe|template|deepspeed|defaults|overrides"
#define READERS                                                                                  \
    "open|load|loader|read|reader|parse|from|fromfile|glob|rglob|iglob|yaml|compose|exec|execv|" \
    "execvp|system|popen|run|call|import|spec|addsitedir"
#define OUTPUTS "out|output|save|dump|write|writer|result|results"
#define NO_READERS "to|print|remove|unlink|info|debug|warn|warning|error|endswith|startswith"

enum kind { NAME = 'a', STRING = 's', OPERATOR = 'o' }; /* any other token is its own sign */
enum verdict { UNKNOWN, READS, READS_NOT };
enum role { VALUE, READER, RESULT }; /* a function reads its argument, or its result is read */

struct token {
    const char *at;
    uint32_t size, end; /* end: the index of the bracket that closes this one */
    char kind;
    bool has_write_mode; /* among this bracket's own arguments */
};

struct flow {
    struct token *token; /* from index 1, with empty ones before and behind */
    uint32_t count;
    uint8_t *wanted; /* a bit for each hash of a role and a name */
    bool has_grown;
    const char *text;
    bool *found;
    const struct token *function, *class_name; /* the latest ones */
};

/* ---- names ---- */
/* words: joined by `|` */
static bool is_among(const char *words, const char *word)
{
    const size_t n = strlen(word);
    for (const char *at = words; n && (at = strstr(at, word)); at++)
        if ((at == words || at[-1] == '|') && (!at[n] || at[n] == '|'))
            return true;
    return false;
}

/* Underscores, other signs and capitals divide a name into parts. */
static bool has_part(struct token t, const char *parts)
{
    for (uint32_t i = 0; i < t.size;) {
        char part[PART_BYTES] = "";
        for (unsigned n = 0; i < t.size && isalpha((unsigned char)t.at[i]); n++, i++) {
            if (n && isupper((unsigned char)t.at[i]) && islower((unsigned char)t.at[i - 1]))
                break;
            part[MIN(n, PART_BYTES - 2U)] = (char)tolower((unsigned char)t.at[i]);
        }
        if (is_among(parts, part))
            return true;
        i += !*part;
    }
    return false;
}

static bool is(struct token t, const char *words)
{
    char text[PART_BYTES] = "";
    if (!t.size || t.size >= sizeof text)
        return false;
    memcpy(text, t.at, t.size);
    return is_among(words, text);
}

/* `--data-file` and `data_file` are one name. */
static uint32_t hash_of(struct token t, enum role role)
{
    uint64_t hash = role + 1;
    for (uint32_t i = 0; i < t.size; i++)
        if (t.at[i] != '-' && t.at[i] != '_')
            hash = (hash ^ (uint8_t)t.at[i]) * 0x9e3779b97f4a7c15U;
    return (uint32_t)(hash >> (64 - HASH_BITS));
}

static bool is_wanted(const struct flow *f, struct token t, enum role role)
{
    const uint32_t hash = hash_of(t, role);
    return f->wanted[hash / 8] >> hash % 8 & 1;
}

static void want(struct flow *f, struct token t, enum role role)
{
    const uint32_t hash = hash_of(t, role);
    f->has_grown |= !is_wanted(f, t, role);
    f->wanted[hash / 8] |= (uint8_t)(1U << hash % 8);
}

/* Another module may read a value whose name is that of settings. */
static bool is_read(const struct flow *f, struct token t)
{
    return is_wanted(f, t, VALUE) || (has_part(t, SETTINGS) && !has_part(t, OUTPUTS));
}

bool loads_is_output(const char *name, size_t size)
{
    const struct token t = {.at = name, .size = (uint32_t)size};
    return has_part(t, OUTPUTS) && !has_part(t, SETTINGS);
}

/* ---- tokens ---- */
static bool is_letter(char c)
{
    return isalnum((unsigned char)c) || c == '_' || (unsigned char)c >= 0x80;
}

/* A string's token leaves out the quotes. One in three quotes is prose, and gets no text. */
static struct token take_string(const char **at, const char *end)
{
    const char *start = *at, quotes[] = {**at, **at, **at};
    const size_t n = end - start >= 3 && memcmp(start, quotes, 3) == 0 ? 3 : 1;
    const char *p = start + n;
    while ((size_t)(end - p) >= n && memcmp(p, quotes, n) != 0 && (n > 1 || *p != '\n'))
        p += *p == '\\' && end - p > 1 ? 2 : 1;
    *at = (size_t)(end - p) < n ? end : p + (*p == '\n' ? 0 : n);
    return (struct token){start + 1, n > 1 ? 0 : (uint32_t)(p - start - 1), .kind = STRING};
}

/* A blank, a comment or the prefix of a string gives the kind 0. */
static struct token take_token(const char **at, const char *end)
{
    struct token t = {.at = *at, .kind = **at};
    if (t.kind == '"' || t.kind == '\'')
        return take_string(at, end);
    ++*at;
    if (is_letter(t.kind)) {
        while (*at < end && is_letter(**at))
            ++*at;
        t.kind = *at < end && (**at == '"' || **at == '\'') ? 0 : NAME;
    } else if (t.kind == '#' || t.kind == '\\') {
        while (*at < end && **at != '\n')
            ++*at;
        *at += t.kind == '\\' && *at < end;
        t.kind = 0;
    } else if (t.kind && strchr("=!<>+/:", t.kind) && *at < end && **at == '=') {
        ++*at;
        t.kind = strchr("+/:", t.kind) ? '=' : OPERATOR;
    } else if (t.kind != '\n' && isspace((unsigned char)t.kind)) {
        t.kind = 0;
    }
    t.size = (uint32_t)(*at - t.at);
    return t;
}

static void split(struct flow *f, const char *at, const char *end)
{
    uint32_t open[DEPTH_MAX], depth = 0;
    for (f->count = 1; at < end;) {
        const struct token t = take_token(&at, end);
        struct token *bracket = depth && depth <= DEPTH_MAX ? &f->token[open[depth - 1]] : NULL;
        if (!t.kind || (t.kind == '\n' && depth))
            continue;
        if (t.kind == STRING && bracket && is(t, "w|wb|wt|w+|wb+|w+b|a|ab|at|x|xb|xt") &&
            (f->token[f->count - 1].kind != '(' || (f->token + f->count)[-3].kind == '.'))
            bracket->has_write_mode = true;
        if (strchr("([{", t.kind) && depth++ < DEPTH_MAX)
            open[depth - 1] = f->count;
        if (strchr(")]}", t.kind) && bracket)
            bracket->end = f->count;
        depth -= depth && strchr(")]}", t.kind);
        f->token[f->count++] = t;
    }
}

/* ---- calls ---- */
/* t: the bracket after the function's name. */
static enum verdict judge_call(const struct flow *f, const struct token *t)
{
    if (t->kind != '(' || t[-1].kind != NAME)
        return UNKNOWN;
    const struct token name = t[-1], owner = t[-2].kind == '.' ? t[-3] : (struct token){0};
    if (is(owner, "subprocess|hydra|gin") || is_wanted(f, name, READER))
        return READS;
    if (has_part(name, OUTPUTS "|" NO_READERS) || (t->has_write_mode && has_part(name, "open")))
        return READS_NOT;
    const bool is_on_path = is(owner, "path") && t[-4].kind == '.' && is(t[-5], "sys");
    if (is(name, "append|extend|insert") && (is_on_path || is_read(f, owner)))
        return READS;
    return has_part(name, READERS "|" SETTINGS) ? READS : UNKNOWN;
}

/* Path("a.json").resolve().read_text() */
static enum verdict judge_chain(const struct flow *f, const struct token *t)
{
    enum verdict verdict = judge_call(f, t);
    for (unsigned n = 0; !verdict && n < DEPTH_MAX && t->end && f->token[t->end + 1].kind == '.';
         n++)
        verdict = judge_call(f, t = &f->token[t->end + 3]);
    return verdict;
}

/* ---- statements ---- */
static bool is_key(const struct token *t)
{
    return t[-1].kind == '[' && t[1].kind == ']' && t[-2].kind && strchr("a)]", t[-2].kind) &&
           !is(t[-2], "in|return|or|else");
}

/* Whether what follows becomes the value of a name that is read. */
static bool begins_value(const struct flow *f, const struct token *t)
{
    if (t->kind == NAME && is(*t, "return|yield"))
        return is_wanted(f, *f->function, RESULT);
    const bool is_first = !t[-1].kind || strchr("\n;({,", t[-1].kind);
    return (t[1].kind == '=' || (t[1].kind == ':' && is_first) ||
            (t[1].kind == ']' && t[2].kind == '=') || is(t[-1], "for")) &&
           is_read(f, *t);
}

static void take_string_read(struct flow *f, const struct token *t)
{
    if (is_key(t)) {
        want(f, *t, VALUE);
        return;
    }
    f->found[t->at - 1 - f->text] = true;
    bool is_in_braces = false;
    for (const char *at = t->at, *end = at + t->size; at < end; at++) {
        struct token name = {.at = at};
        while (at + 1 < end && is_letter(*at))
            at++, name.size++;
        if (is_in_braces && name.size && *at != '.')
            want(f, name, VALUE);
        is_in_braces = *at == '{' || (is_in_braces && *at != '}');
    }
}

/* ROOT.joinpath("a.json").read_text() reads ROOT, but os.path.join("a.json") reads no `path`. */
static bool is_owner_read(const struct flow *f, const struct token *t, bool reads)
{
    if (t[1].kind != '.' || t[3].kind != '(' || is(*t, "self") || is(t[-2], "os"))
        return false;
    const enum verdict verdict = judge_chain(f, t + 3);
    return verdict ? verdict == READS : reads;
}

static void take_name(struct flow *f, const struct token *t, bool reads)
{
    if (is(t[-1], "def"))
        f->function = is(*t, "__init__") ? f->class_name : t;
    else if (is(t[-1], "class"))
        f->class_name = t;
    else if (is_owner_read(f, t, reads) || (reads && t[1].kind != '.' && t[1].kind != '='))
        want(f, *t, t[1].kind == '(' ? RESULT : VALUE);
}

/* Follows the tokens inside one bracket, or those of the whole text. */
static void follow(struct flow *f, uint32_t first, uint32_t end, bool all_read)
{
    const bool is_signature = first > 3 && is(f->token[first - 3], "def");
    bool reads = all_read;
    for (uint32_t i = first; i < end; i++) {
        const struct token *t = &f->token[i];
        if (t->end) {
            const enum verdict verdict = is(t[-2], "def") ? UNKNOWN : judge_chain(f, t);
            follow(f, i + 1, t->end, verdict ? verdict == READS : reads);
            i = t->end;
        } else if (t->kind == '\n' || t->kind == ';' || (t->kind == ',' && first > 1)) {
            reads = all_read;
        } else if (t->kind == NAME || t->kind == STRING) {
            const bool is_option = t->kind == STRING && t->size > 2 && *t->at == '-';
            if (t->kind == NAME)
                take_name(f, t, reads);
            else if (reads && t[-1].kind != OPERATOR && t[1].kind != OPERATOR)
                take_string_read(f, t);
            if (is_signature && strchr("(,", t[-1].kind) && is_wanted(f, *t, VALUE))
                want(f, *f->function, READER);
            all_read |= is_option && first > 1 && is_read(f, *t); /* add_argument("--config" */
            reads |= all_read || begins_value(f, t);
        }
    }
}

bool *loads_find(const char *text, size_t size)
{
    enum { MARGIN = 5 }; /* of empty tokens at each end */
    struct token *tokens = calloc(size + 1 + 2 * (size_t)MARGIN, sizeof *tokens);
    struct flow f = {.wanted = calloc(1, 1U << HASH_BITS >> 3),
                     .has_grown = true,
                     .text = text,
                     .found = calloc(size + 1, sizeof(bool))};
    CHECK(tokens && f.wanted && f.found && size < UINT32_MAX - MARGIN);
    f.token = tokens + MARGIN;
    split(&f, text, text + size);
    for (unsigned pass = 0; pass < PASSES_MAX && f.has_grown; pass++) {
        f.has_grown = false, f.function = f.class_name = tokens;
        follow(&f, 1, f.count, false);
    }
    free(tokens);
    free(f.wanted);
    return f.found;
}
