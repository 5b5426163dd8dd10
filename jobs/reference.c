/* The table of keys as text: what a value may be, in words. */
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/keys.h"

static void limits(char *out, size_t size, const char *what, const struct key *k)
{
    char least[NUMBER_TEXT_BYTES], most[NUMBER_TEXT_BYTES];
    number_text(least, k->min);
    number_text(most, k->max);
    if (k->min == k->max)
        snprintf(out, size, "%s", least);
    else if (k->max >= 1e6)
        snprintf(out, size, k->exclusive_min ? "%s above %s" : "%s, at least %s", what, least);
    else
        snprintf(out, size, k->exclusive_min ? "%s above %s, at most %s" : "%s from %s to %s", what,
                 least, most);
}

/* "a|b|c" as "a, b or c". */
static void choices(char *out, size_t size, const char *words)
{
    size_t n = 0;
    while (*words && n < size) {
        size_t length = strcspn(words, "|");
        const char *rest = words + length;
        n += (size_t)snprintf(out + n, size - n, "%.*s%s", (int)length, words,
                              !*rest                  ? ""
                              : strchr(rest + 1, '|') ? ", "
                                                      : " or ");
        words = rest + (*rest == '|');
    }
}

static void takes(char *out, size_t size, const struct key *k)
{
    size_t used =
        k->modes[0] ? (size_t)snprintf(out, size, "%s, %s, ", k->modes[0], k->modes[1]) : 0;
    used += k->word ? (size_t)snprintf(out + used, size - used, "%s or ", k->word) : 0;
    out += used;
    size -= used;
    switch (k->type) {
    case KEY_MAP: snprintf(out, size, "a map"); break;
    case KEY_LIST: snprintf(out, size, "a list of %.0f to %.0f", k->min, k->max); break;
    case KEY_NAME: snprintf(out, size, "a name: lowercase letters, digits, dashes"); break;
    case KEY_ADDRESS: snprintf(out, size, "HOST:PORT"); break;
    case KEY_PATH: snprintf(out, size, "a file"); break;
    case KEY_INT: limits(out, size, "an integer", k); break;
    case KEY_NUMBER: limits(out, size, "a number", k); break;
    case KEY_BOOL: snprintf(out, size, "true or false"); break;
    case KEY_ENUM:
        choices(out, size, k->choices ? k->choices : "");
        if (k->file_at)
            snprintf(out + strlen(out), size - strlen(out), ", or FILE.py");
        break;
    case KEY_STEPS: limits(out, size, "a duration like 30m, or steps like `200 steps`", k); break;
    case KEY_INTS:
        snprintf(out, size,
                 k->min < k->max ? "a list of %.0f to %.0f integers" : "a list of %.0f integers",
                 k->min, k->max);
        break;
    case KEY_WORD:
    case KEY_TEXT: snprintf(out, size, "text"); break;
    case KEY_VARIABLES: snprintf(out, size, "a map of names to texts"); break;
    case KEY_DURATION: snprintf(out, size, "a duration, like 90m, 12h, 2d or D-HH:MM:SS"); break;
    }
}

/* The loader knows such a key only to refuse it with a clear message. */
static bool is_reserved(const struct key *k)
{
    return k->later && strcmp(k->later, "*") == 0;
}

/* An optional key with one value offers no choice. Specs and stored runs may still have it. */
static bool has_one_value(const struct key *k)
{
    return k->type == KEY_ENUM && k->fallback && !k->file_at &&
           strcmp(k->choices, k->fallback) == 0;
}

bool job_key(unsigned index, struct job_key *out)
{
    const struct key *k = keys;
    while (k->path && (is_reserved(k) || has_one_value(k) || index--))
        k++;
    if (!k->path)
        return false;
    *out = (struct job_key){.path = k->path,
                            .doc = k->doc,
                            .fallback = k->fallback,
                            .choices = k->choices,
                            .refused = k->refused,
                            .required = k->required && !k->instead,
                            .map = k->type == KEY_MAP,
                            .file = k->type == KEY_PATH,
                            .yes_no = k->type == KEY_BOOL};
    takes(out->takes, sizeof out->takes, k);
    size_t length = strlen(out->takes);
    if (k->required && k->instead)
        snprintf(out->takes + length, sizeof out->takes - length, "; required without `%s`",
                 k->instead);
    return true;
}
