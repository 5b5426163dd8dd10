/* Text files as people save them, and tokens. */
#include <stdlib.h>
#include <string.h>

#include "base/base.h"
#include "base/security/token_text.h"
#include "base/text_file.h"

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
    text_file_trim(text, &n);
    CHECK(((char *)text)[n] == '\0' && !text_file_trim(text, &n));
    free(text);
    return 0;
}
