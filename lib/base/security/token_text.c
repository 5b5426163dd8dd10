#include "lib/base/security/token_text.h"

#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "lib/base/base.h"
#include "lib/base/text/text_file.h"

#define DASHES "-----"
enum { FIRST_LINE_WORDS = 5, PEM_COLUMNS = 64, DASH_COUNT = sizeof DASHES - 1 };

/* Moves *at to the next word before `end`. Returns its length, or 0. */
static size_t next_word(const char **at, const char *end)
{
    size_t n = 0;
    while (*at < end && text_file_blank_bytes(*at))
        *at += text_file_blank_bytes(*at);
    while (*at + n < end && !text_file_blank_bytes(*at + n))
        n++;
    return n;
}

static bool begins_line(const char *word, size_t n)
{
    static const char *const names[] = {"address", "leader", "readmits", "reusable"};
    for (unsigned i = 0; i < ARRAY_LEN(names); i++)
        if (strlen(names[i]) == n && memcmp(word, names[i], n) == 0)
            return true;
    return false;
}

/* Writes a token's head with its lines restored. A terminal may have broken a line's last word. */
static char *put_head(char *out, const char *at, const char *end)
{
    unsigned count = 0;
    bool after_name = false;
    for (size_t n; (n = next_word(&at, end)); at += n, count++) {
        bool is_name = count >= FIRST_LINE_WORDS && begins_line(at, n);
        if (is_name)
            *out++ = '\n';
        else if (after_name || (count && count < FIRST_LINE_WORDS))
            *out++ = ' ';
        out = mempcpy(out, at, n);
        after_name = is_name;
    }
    return stpcpy(out, "\n");
}

static char *put_label(char *out, const char *at, const char *end)
{
    for (size_t n; (n = next_word(&at, end)); at += n)
        out = stpcpy(mempcpy(out, at, n), at + n < end ? " " : "\n");
    return out;
}

static char *put_base64(char *out, const char *at, const char *end)
{
    size_t count = 0;
    for (size_t n; (n = next_word(&at, end));)
        while (n--) {
            *out++ = *at++;
            if (++count % PEM_COLUMNS == 0)
                *out++ = '\n';
        }
    return stpcpy(out, count % PEM_COLUMNS ? "\n" : "");
}

static const char *after_label(const char *label)
{
    const char *dashes = label ? strstr(label + DASH_COUNT, DASHES) : NULL;
    return dashes ? dashes + DASH_COUNT : NULL;
}

char *token_text_restore(const char *text)
{
    char *whole = calloc(strlen(text) + 1, 2);
    CHECK(whole != NULL);
    const char *head = strstr(text, TOKEN_WORD);
    if (!head)
        return whole;
    const char *begin = strstr(head, DASHES "BEGIN");
    char *out = put_head(whole, head, begin ? begin : head + strlen(head));
    while (begin) {
        const char *body = after_label(begin), *end = body ? strstr(body, DASHES "END") : NULL,
                   *rest = after_label(end);
        if (!rest)
            break;
        out = put_label(out, begin, body);
        out = put_base64(out, body, end);
        out = put_label(out, end, rest);
        begin = strstr(rest, DASHES "BEGIN");
    }
    return whole;
}

static int read_part(const char *path, bool second, void **text, size_t *size, struct err *err)
{
    struct stat st;
    void *saved = NULL;
    size_t saved_size = 0;
    if (stat(path, &st) == 0 && S_ISFIFO(st.st_mode))
        return err_set(err, ERR_USAGE, "%s is a pipe; save the token in a file", path);
    TRY(fs_read_file(&fs_real, path, TOKEN_FILE_BYTES_MAX, &saved, &saved_size, err));
    text_file_decode(&saved, &saved_size);
    /* A store for secrets may print it as a JSON string. */
    for (char *at = saved; (at = strchr(at, '\\')); at++)
        if (at[1] == 'n' || at[1] == 'r')
            at[0] = at[1] = ' ';
    const char *head = strstr(saved, TOKEN_WORD);
    head = head && second ? strstr(head + 1, TOKEN_WORD) : head;
    *text = token_text_restore(head ? head : "");
    *size = strlen(*text);
    explicit_bzero(saved, saved_size);
    free(saved);
    return 0;
}

int token_text_read(const char *path, void **text, size_t *size, struct err *err)
{
    return read_part(path, false, text, size, err);
}

char *token_text_read_second(const char *path)
{
    void *text = NULL;
    size_t size = 0;
    if (read_part(path, true, &text, &size, &(struct err)ERR_INIT) == 0 && size &&
        strstr(text, "\nreusable"))
        return text;
    free(text);
    return NULL;
}
