/* Lines and heads of the audit log, and text for the patterns of log.mask. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/security/audit.h"
#include "lib/base/security/patterns.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static struct patterns *patterns;
    char field[AUDIT_TEXT_BYTES], line[AUDIT_LINE_BYTES], *text = calloc(size + 1, 1);
    struct audit_head none = {0}, head = {0};
    CHECK(text != NULL);
    memcpy(text, data, size);
    if (size < AUDIT_LINE_BYTES / 2)
        CHECK(audit_line_follows(&none, line, audit_line_encode(&head, text, line) - 1));
    (void)audit_line_follows(&none, (const char *)data, size);
    (void)audit_head_decode(text, &head);
    audit_line_text(text, "who", field);
    if (!patterns)
        patterns = patterns_open(&(struct secrets){1, &(struct secret){"pattern.a", "\\w+@."}});
    patterns_mask(patterns, (const char *)data, text, size);
    free(text);
    return 0;
}
