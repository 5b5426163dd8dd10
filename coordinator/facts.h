/* Facts: what all ranks and all starts of a run should have alike, as words `key=value` with spaces
 * between them. A value EXACT~SUM~SCALE is a checksum of floats, which may differ by rounding.
 * python/viaduct/consistency/facts.py writes them. Pure. */
#ifndef VIADUCT_COORDINATOR_FACTS_H
#define VIADUCT_COORDINATOR_FACTS_H

#include <stddef.h>

#define FACT_BYTES 96

struct fact_difference {
    char key[FACT_BYTES], known[FACT_BYTES], told[FACT_BYTES];
};

/* Finds the next word of *told whose key has another value in `known`, and advances *told. A key
 * that only one side has is no difference. */
bool facts_next_difference(const char *known, const char **told, struct fact_difference *out);
/* Appends the words whose keys `known` lacks, as far as they fit. Returns whether it added any. */
bool facts_add(char *known, size_t size, const char *told);
/* Finds the next fact that names a Python or configuration file below the script's folder. After
 * "./" it lies below the working folder. False at the end. */
bool facts_next_file(const char **told, char name[FACT_BYTES], char checksum[FACT_BYTES]);
/* Writes the CRC-32 without line ends, as script_files() of python/viaduct/consistency/facts.py. */
void facts_file_checksum(const unsigned char *text, size_t size, char out[FACT_BYTES]);

#endif
