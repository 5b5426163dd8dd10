#include "base/patience.h"

#include <stdio.h>
#include <stdlib.h>

#include "base/base.h"

#define VARIABLE "VIADUCT_SILENCE_SECONDS"
#define CROWDED "VIADUCT_CROWDED"
#define CROWDED_OPEN_MS 50000 /* less than a process waits for its coordinator */

void patience_set(uint32_t seconds)
{
    char text[16];
    snprintf(text, sizeof text, "%u", seconds);
    CHECK((seconds ? setenv(VARIABLE, text, 1) : unsetenv(VARIABLE)) == 0);
}

uint64_t patience_at_least_ms(uint64_t usual_ms)
{
    const char *text = getenv(VARIABLE);
    uint64_t seconds = text ? strtoull(text, NULL, 10) : 0;
    return seconds <= UINT32_MAX ? MAX(usual_ms, seconds * 1000) : usual_ms;
}

void patience_set_crowded(bool crowded)
{
    CHECK((crowded ? setenv(CROWDED, "1", 1) : unsetenv(CROWDED)) == 0);
}

bool patience_is_crowded(void)
{
    return getenv(CROWDED) != NULL;
}

uint64_t patience_to_open_ms(uint64_t usual_ms)
{
    return patience_is_crowded() ? CROWDED_OPEN_MS : usual_ms;
}
