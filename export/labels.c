#include "export/labels.h"

#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/text/text_file.h"

#define ONE_PER_LINE "write one name per line"

/* Drops the quotes of a spreadsheet's cell, in place. False: the line is more than one cell. */
static bool unquote(char *line)
{
    char *to = line;
    const char *from = line + 1;
    for (; *from && (*from != '"' || from[1] == '"'); from += *from == '"' ? 2 : 1)
        *to++ = *from;
    const bool is_whole = strcmp(from, "\"") == 0;
    *to = '\0';
    return is_whole;
}

/* A blank follows the comma of a name such as "tench, Tinca tinca". */
static bool has_columns(const char *line)
{
    for (const char *at = line; *line != '"' && (at = strpbrk(at, ",;")); at++)
        if (at[1] != ' ')
            return true;
    return false;
}

static bool ends_with_separator(const char *line)
{
    return *line && strchr(",;", line[strlen(line) - 1]);
}

static int read_name(char *line, size_t number, struct err *err)
{
    const bool is_cell = *line == '"' ? unquote(line) : !ends_with_separator(line);
    if (!is_cell || strchr(line, '\t'))
        return err_set(err, ERR_USAGE, "line %zu has several columns or an open quote; %s", number,
                       ONE_PER_LINE);
    if (!*line)
        return err_set(err, ERR_USAGE, "line %zu is empty; remove it, or name its class", number);
    char *plain = strdup(line);
    CHECK(plain != NULL);
    const bool is_plain = strcmp(text_plain(plain), line) == 0;
    free(plain);
    return is_plain ? 0
                    : err_set(err, ERR_USAGE,
                              "line %zu, '%.60s', has a control character or is not UTF-8; save "
                              "the file as plain text in UTF-8",
                              number, line);
}

/* In "1 dog", "0 cat", the numbers say another class than the lines do. Without a 0, they may be
 * a part of the names, as in "5 stars". */
static int check_order(const char *names, size_t count, struct err *err)
{
    bool has_zero = false, is_ordered = true;
    for (size_t i = 0; i < count; i++, names = strchr(names, '\n') + 1) {
        const size_t digits = strspn(names, "0123456789"), index = strtoull(names, NULL, 10);
        if (!digits || !strchr(" :,;", names[digits]) || index >= count)
            return 0;
        has_zero |= index == 0;
        is_ordered &= index == i;
    }
    return has_zero && !is_ordered
               ? err_set(err, ERR_USAGE,
                         "its lines begin with numbers in another order, but the first line names "
                         "class 0; sort the lines, and remove the numbers")
               : 0;
}

static int check_count(const char *names, size_t count, int64_t classes, struct err *err)
{
    if (classes <= 0 || count == (size_t)classes)
        return 0;
    const int first_bytes = (int)MIN(strcspn(names, "\n"), (size_t)60);
    return count == (size_t)classes + 1
               ? err_set(err, ERR_USAGE,
                         "it has %zu lines, but the model has %lld classes; if '%.*s' is a title, "
                         "remove that line",
                         count, (long long)classes, first_bytes, names)
               : err_set(err, ERR_USAGE, "it has %zu line%s, but the model has %lld classes; %s",
                         count, count == 1 ? "" : "s", (long long)classes, ONE_PER_LINE);
}

/* `names` has room for the text and one more line feed. */
static int read_names(char *text, char *names, int64_t classes, struct err *err)
{
    size_t count = 0, with_columns = 0;
    char *end = names;
    for (char *line; (line = strsep(&text, "\n"));) {
        with_columns += has_columns(line);
        TRY(read_name(line, ++count, err));
        end = stpcpy(stpcpy(end, line), "\n");
    }
    if (with_columns == count)
        return err_set(err, ERR_USAGE,
                       "each line has a comma or a semicolon, as in a table; %s, and put a name "
                       "with these signs in double quotes",
                       ONE_PER_LINE);
    TRY(check_order(names, count, err));
    return check_count(names, count, classes, err);
}

int labels_decode(void **text, size_t *size, int64_t classes, struct err *err)
{
    text_file_decode(text, size);
    char *lines = *text;
    if (strlen(lines) != *size)
        return err_set(err, ERR_USAGE, "it is no text; save the file as plain text in UTF-8");
    text_file_trim(lines, size);
    while (*size && lines[*size - 1] == '\n')
        lines[--*size] = '\0';
    if (!*size)
        return err_set(err, ERR_USAGE, "it is empty; " ONE_PER_LINE ", or remove the key");
    char *names = calloc(*size + 2, 1);
    CHECK(names != NULL);
    const int rc = read_names(lines, names, classes, err);
    free(lines);
    *text = names;
    *size = strlen(names);
    return rc;
}

int labels_read(const char *path, int64_t classes, char **names, struct err *err)
{
    void *text = NULL;
    size_t size = 0;
    TRY(fs_read_file(&fs_real, path, LABELS_BYTES_MAX, &text, &size, err));
    const int rc = labels_decode(&text, &size, classes, err);
    if (rc == 0)
        *names = text;
    else
        free(text);
    return rc;
}

int64_t labels_classes(const struct served *s)
{
    if (!s->signature || !*s->signature)
        return s->classes;
    const char *at = serving_first_output_end(s->signature);
    while (at && at > s->signature && at[-1] != ',' && at[-1] != '[')
        at--;
    return at ? MAX(strtoll(at, NULL, 10), 0LL) : 0;
}
