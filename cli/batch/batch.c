#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "cli/batch/private.h"

#define ARENA_BYTES (16U << 20)
#define COUNT_MAX 1000000

static char *text_of(struct batch *b, const char *format, va_list values)
    __attribute__((format(printf, 2, 0)));
static char *text_of(struct batch *b, const char *format, va_list values)
{
    static char none[1];
    char text[WORD_BYTES];
    const int length = vsnprintf(text, sizeof text, format, values);
    char *kept = length >= 0 && length < WORD_BYTES ? arena_strdup(&b->arena, text) : NULL;
    b->is_too_large |= !kept;
    return kept ? kept : none;
}

char *batch_text(struct batch *b, const char *format, ...)
{
    va_list values;
    va_start(values, format);
    char *text = text_of(b, format, values);
    va_end(values);
    return text;
}

void batch_note(struct batch *b, unsigned line, const char *format, ...)
{
    if (b->note_count == BATCH_ITEMS_MAX) {
        b->is_too_large = true;
        return;
    }
    unsigned at = b->note_count++;
    for (; at > 0 && b->note[at - 1].line > line; at--)
        b->note[at] = b->note[at - 1];
    va_list values;
    va_start(values, format);
    b->note[at] = (struct batch_note){line, text_of(b, format, values)};
    va_end(values);
}

void batch_put(struct batch *b, enum batch_place place, const char *name, const char *value,
               unsigned line)
{
    unsigned i = 0;
    while (i < b->item_count && (b->item[i].place != place || strcmp(b->item[i].name, name) != 0))
        i++;
    if (i == BATCH_ITEMS_MAX) {
        b->is_too_large = true;
        return;
    }
    b->item[i] = (struct batch_item){place, name, value, line};
    b->item_count += i == b->item_count;
}

unsigned batch_count(const char *word)
{
    if (!word || word[strspn(word, "0123456789")])
        return 0;
    const unsigned long count = strtoul(word, NULL, 10);
    return count <= COUNT_MAX ? (unsigned)count : 0;
}

bool batch_is_among(const char *word, const char *choices)
{
    const size_t length = strlen(word);
    for (const char *at = choices; *at;) {
        const size_t n = strcspn(at, "|");
        if (n == length && strncmp(at, word, n) == 0)
            return true;
        at += n + (at[n] == '|');
    }
    return false;
}

bool batch_is_known(const char *word)
{
    return !strchr(word, MARK_UNKNOWN);
}

static void print_variable(struct batch *b, const char *name, bool for_spec, FILE *out)
{
    const char *value = b->environment(name);
    if (for_spec)
        (void)fprintf(out, "${%s}", name);
    else
        (void)fputs(value ? value : "", out);
}

static const char *resolve(struct batch *b, const char *word, bool for_spec)
{
    static const char end[] = {MARK_END, '\0'};
    char *text = NULL;
    size_t size = 0;
    FILE *out = open_memstream(&text, &size);
    CHECK(out != NULL);
    for (const char *at = word; *at; at++) {
        if (*at == MARK_UNKNOWN) {
            (void)fputs(BATCH_UNKNOWN, out);
        } else if (*at == MARK_NAME) {
            const size_t length = strcspn(at + 1, end);
            print_variable(b, batch_text(b, "%.*s", (int)length, at + 1), for_spec, out);
            at += length;
        } else if (*at != MARK_END) {
            (void)fprintf(out, "%s%c", *at == '$' && for_spec ? "$" : "",
                          *at == MARK_NEXT ? ' ' : *at);
        }
    }
    CHECK(fclose(out) == 0);
    const char *kept = batch_text(b, "%s", text);
    free(text);
    return kept;
}

const char *batch_written(struct batch *b, const char *word)
{
    return resolve(b, word, true);
}

const char *batch_expanded(struct batch *b, const char *word)
{
    return resolve(b, word, false);
}

bool batch_is_script(const char *text)
{
    return strncmp(text, "#SBATCH", strlen("#SBATCH")) == 0 || strstr(text, "\n#SBATCH");
}

/* Copies the text without the line ends of Windows, and without bytes that would pass for marks. */
static const char *clean_copy(struct batch *b, const char *text)
{
    char *copy = arena_alloc(&b->arena, strlen(text) + 1, 1);
    CHECK(copy != NULL);
    for (char *to = copy; *text; text++)
        if (*text >= MARK_UNKNOWN && *text <= MARK_NEXT)
            *to++ = MARK_UNKNOWN;
        else if (*text != '\r' || (text[1] && text[1] != '\n'))
            *to++ = *text;
    return copy;
}

int batch_read(struct batch *b, const char *text, char *const *args, struct err *err)
{
    b->is_too_large = strlen(text) > BATCH_BYTES_MAX;
    TRY(arena_init(&b->arena, ARENA_BYTES, err));
    if (!b->is_too_large) {
        struct bash_state state = {.batch = b, .args = args};
        struct resources resources = {0};
        text = clean_copy(b, text);
        sbatch_read(&state, text, &resources);
        bash_follow(&state, text, &resources);
        sbatch_finish(b, &resources);
    }
    return b->is_too_large
               ? err_set(err, ERR_USAGE,
                         "it has too many commands, or too long ones; shorten a copy to "
                         "the #SBATCH lines and the command that trains")
               : 0;
}

void batch_fini(struct batch *b)
{
    arena_fini(&b->arena);
}
