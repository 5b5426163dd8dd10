#include "lib/base/patience.h"

#include <stdio.h>
#include <stdlib.h>

#include "lib/base/base.h"

#define VARIABLE "VIADUCT_SILENCE_SECONDS"
#define UNCHANGED "VIADUCT_UNCHANGED_PROGRAM"
#define ALONE "VIADUCT_ALONE_SECONDS"
#define ALONE_MS 600000
#define CROWDED "VIADUCT_CROWDED"
#define CROWDED_OPEN_MS 50000 /* less than a process waits for its coordinator */

static void set_number(const char *variable, uint32_t number)
{
    char text[16];
    snprintf(text, sizeof text, "%u", number);
    CHECK((number ? setenv(variable, text, 1) : unsetenv(variable)) == 0);
}

static uint64_t number_of(const char *variable)
{
    const char *text = getenv(variable);
    uint64_t number = text ? strtoull(text, NULL, 10) : 0;
    return number <= UINT32_MAX ? number : 0;
}

void patience_set(uint32_t seconds)
{
    set_number(VARIABLE, seconds);
}

uint64_t patience_at_least_ms(uint64_t usual_ms)
{
    return MAX(usual_ms, number_of(VARIABLE) * 1000);
}

void patience_set_unchanged_program(bool is_unchanged)
{
    set_number(UNCHANGED, is_unchanged);
}

bool patience_outlasts_pauses(void)
{
    return number_of(UNCHANGED) && !number_of(VARIABLE);
}

void patience_set_alone(uint64_t ms)
{
    set_number(ALONE, (uint32_t)(ms / 1000));
}

uint64_t patience_alone_ms(void)
{
    return number_of(ALONE) ? number_of(ALONE) * 1000 : ALONE_MS;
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
