/* The text with which a site asks for a checkpoint. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "ckpt/backup/private.h"
#include "lib/base/base.h"

int request_decode(const char *text, struct request *out, struct err *err)
{
    uint64_t *const numbers[] = {&out->generation,   &out->hurry,        &out->oldest.generation,
                                 &out->oldest.round, &out->oldest.steps, &out->held.generation,
                                 &out->held.round,   &out->held.steps};
    for (unsigned i = 0; i < ARRAY_LEN(numbers); i++) {
        size_t digits = strspn(text, "0123456789");
        if (digits == 0 || digits > 19 || text[digits] != ' ')
            return err_set(err, ERR_CORRUPT, "the request for a checkpoint is damaged");
        *numbers[i] = strtoull(text, NULL, 10);
        text += digits + 1;
    }
    (void)snprintf(out->site, sizeof out->site, "%s", text);
    return 0;
}
