/* Finds the strings of a Python text that lead to a call which reads a file or starts a program.
 * Any bytes are valid input. No I/O. */
#ifndef VIADUCT_JOBS_LOADS_H
#define VIADUCT_JOBS_LOADS_H

#include <stddef.h>

/* Returns a flag for each byte, which is set at the opening quote of such a string; malloc. */
bool *loads_find(const char *text, size_t size);
/* Whether an option or a key of that name, such as `--output`, names a file that is written. */
bool loads_is_output(const char *name, size_t size);

#endif
