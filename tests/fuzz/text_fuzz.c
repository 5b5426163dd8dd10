/* Text files as people save them, tokens, a joined site's status, and a program's output. */
#include <stdlib.h>
#include <string.h>

#include "base/base.h"
#include "base/heard.h"
#include "base/security/token_text.h"
#include "base/text_file.h"
#include "base/rows.h"

static void check_row(void *arg, const char *text)
{
    (void)arg;
    CHECK(strlen(text) < ROW_BYTES && !strpbrk(text, "\033\r\n\a\b"));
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
    struct rows rows = {.finished = check_row};
    for (int i = 0; i < 3; i++) {
        rows_feed(&rows, (const char *)data, size);
        CHECK(rows.top <= rows.cursor && rows.cursor <= rows.last && rows.last < ROWS_MAX);
        rows_finish(&rows, i > 0);
    }
    return 0;
}
