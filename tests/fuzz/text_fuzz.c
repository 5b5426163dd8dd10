/* Text files as people save them, labels, tokens, a joined site's status, and output. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/rundir/heard.h"
#include "lib/base/text/plain.h"
#include "lib/base/security/token_text.h"
#include "lib/base/text/text_file.h"
#include "lib/base/text/rows.h"
#include "export/labels.h"

static void check_row(void *arg, const char *text)
{
    (void)arg;
    CHECK(strlen(text) < ROW_BYTES && !strpbrk(text, "\033\r\n\a\b"));
}

/* A stream shows each line as text_plain() does, wherever the writes end. */
static void check_stream(const uint8_t *data, size_t size)
{
    struct plain_filter filter = {0};
    char *line = strndup((const char *)data, size), *shown = malloc(size + PLAIN_OUT_BYTES);
    CHECK(line != NULL && shown != NULL);
    size_t used = 0;
    line[strcspn(line, "\n")] = '\0';
    for (const char *at = line; *at; at++)
        used += plain_filter_put(&filter, *at, shown + used);
    used += plain_filter_put(&filter, '\n', shown + used);
    CHECK(used == strlen(line) + 1 && memcmp(shown, text_plain(line), used - 1) == 0);
    free(line);
    free(shown);
}

static void check_labels(const uint8_t *data, size_t size)
{
    void *text = calloc(size + 1, 1);
    CHECK(text != NULL);
    memcpy(text, data, size);
    if (labels_decode(&text, &size, (int64_t)(size % 4), &(struct err)ERR_INIT) == 0)
        CHECK(size > 1 && !strpbrk(text, "\033\r\t") && !strstr(text, "\n\n"));
    free(text);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static const char *const starts[] = {"", "\xff\xfe", (TOKEN_WORD " -----BEGIN A-----")};
    const char *start = starts[size % ARRAY_LEN(starts)];
    size_t n = strlen(start) + size;
    void *text = calloc(n + 1, 1);
    CHECK(text != NULL);
    memcpy(stpcpy(text, start), data, size);
    text_file_decode(&text, &n);
    free(token_text_restore(text));
    struct heard heard;
    if (heard_parse(text, &heard))
        CHECK(heard.at_s > 0 && strlen(heard.json) < n);
    free(heard.json);
    text_file_trim(text, &n);
    CHECK(((char *)text)[n] == '\0' && !text_file_trim(text, &n));
    free(text);
    check_stream(data, size);
    check_labels(data, size);
    struct rows rows = {.finished = check_row};
    for (int i = 0; i < 3; i++) {
        rows_feed(&rows, (const char *)data, size);
        CHECK(rows.top <= rows.cursor && rows.cursor <= rows.last && rows.last < ROWS_MAX);
        rows_finish(&rows, i > 0);
    }
    return 0;
}
