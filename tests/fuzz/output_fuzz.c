/* The lines of a joined site's output in a message; the names and lines of their files. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/output.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static const char *const starts[] = {"", "joined-a-1.0000", "2027-01-04T12:00:"};
    struct output_line line;
    struct output_segment segment;
    for (struct reader r = reader_over(data, size); output_line_get(&r, &line);)
        CHECK(strlen(line.text) <= OUTPUT_LINE_BYTES && !strpbrk(line.text, "\033\r\n"));
    const char *start = starts[size % ARRAY_LEN(starts)];
    char *text = calloc(strlen(start) + size + 1, 1);
    CHECK(text != NULL);
    memcpy(stpcpy(text, start), data, size);
    if (output_segment_parse(text, &segment))
        CHECK(segment.site[0] && strstr(text, segment.site));
    const char *words = output_stored_text(text);
    CHECK(!words || words <= text + strlen(text));
    free(text);
    return 0;
}
