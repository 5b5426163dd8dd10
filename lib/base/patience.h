/* coordinator.silence_seconds for code that cannot read the spec. Each deadline for a process, a
 * host or a GPU that does not answer is at least that long. */
#ifndef VIADUCT_BASE_PATIENCE_H
#define VIADUCT_BASE_PATIENCE_H

#include <stdint.h>

#define PATIENCE_ADVICE "if it is only slow, raise coordinator.silence_seconds"

/* Sets the patience for this process and all that it starts, through the environment. Call it
 * before any thread starts. 0: the spec has no such key. */
void patience_set(uint32_t seconds);
/* Returns usual_ms, or the key's value if that is more. */
uint64_t patience_at_least_ms(uint64_t usual_ms);

/* Sets whether the program is unchanged, like patience_set. Without that key, its processes then
 * outlast a pause of the link: only the coordinator and their agent end them
 * (core/core_torchrun_pauses.c). */
void patience_set_unchanged_program(bool is_unchanged);
bool patience_outlasts_pauses(void);
/* After a pause or a restart, their connections may take so long to open: a NAT keeps the port of
 * a closed connection for two minutes, and may have no other. */
#define PATIENCE_RETURN_MS 180000

/* Sets how long a site waits for a coordinator that is away. Like patience_set; 0: the default. */
void patience_set_alone(uint64_t ms);
uint64_t patience_alone_ms(void);

/* Sets whether the site is large, like patience_set. Its ranks then dial all at once, and one
 * thread answers them in turn. If they gave up as early as usual, it would work only for those who
 * have left. */
void patience_set_crowded(bool crowded);
bool patience_is_crowded(void);
uint64_t patience_to_open_ms(uint64_t usual_ms);

#endif
