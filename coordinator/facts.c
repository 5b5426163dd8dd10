#include "coordinator/facts.h"

#include <math.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "jobs/jobs.h"

#define TOLERANCE 1e-4 /* of the scale, as in python/viaduct/loop/data/checksums.py */

/* Reads the next `key=value`, and skips other words and those too long. False at the end. */
static bool next_word(const char **text, char key[FACT_BYTES], char value[FACT_BYTES])
{
    while (*(*text += strspn(*text, " "))) {
        const char *word = *text;
        size_t length = strcspn(word, " "), key_length = strcspn(word, " =");
        *text += length;
        if (key_length == 0 || key_length == length || key_length >= FACT_BYTES ||
            length - key_length > FACT_BYTES)
            continue;
        snprintf(key, FACT_BYTES, "%.*s", (int)key_length, word);
        snprintf(value, FACT_BYTES, "%.*s", (int)(length - key_length - 1), word + key_length + 1);
        return true;
    }
    return false;
}

static bool find(const char *facts, const char *key, char value[FACT_BYTES])
{
    char found[FACT_BYTES];
    while (next_word(&facts, found, value))
        if (strcmp(found, key) == 0)
            return true;
    return false;
}

static bool read_floats(const char *text, double *sum, double *scale)
{
    char *end = NULL;
    if (*text != '~')
        return false;
    *sum = strtod(text + 1, &end);
    if (*end != '~')
        return false;
    *scale = strtod(end + 1, &end);
    return !*end;
}

static bool is_same(const char *a, const char *b)
{
    size_t exact = strcspn(a, "~");
    double sum[2], scale[2];
    if (strcmp(a, b) == 0)
        return true;
    return strncmp(a, b, exact) == 0 && read_floats(a + exact, &sum[0], &scale[0]) &&
           read_floats(b + exact, &sum[1], &scale[1]) &&
           fabs(sum[0] - sum[1]) <= TOLERANCE * scale[0] &&
           fabs(scale[0] - scale[1]) <= TOLERANCE * scale[0];
}

bool facts_next_difference(const char *known, const char **told, struct fact_difference *out)
{
    while (next_word(told, out->key, out->told))
        if (find(known, out->key, out->known) && !is_same(out->known, out->told))
            return true;
    return false;
}

bool facts_next_file(const char **told, char name[FACT_BYTES], char checksum[FACT_BYTES])
{
    while (next_word(told, name, checksum)) {
        const char *suffix = strrchr(name, '.');
        if (suffix && (strcmp(suffix, ".py") == 0 || configuration_has_suffix(name)) &&
            !strstr(name, "..") && !strstr(name, "/.") && (*name != '.' || name[1] == '/'))
            return true;
    }
    return false;
}

void facts_file_checksum(const unsigned char *text, size_t size, char out[FACT_BYTES])
{
    uint32_t crc = UINT32_MAX;
    for (size_t i = 0; i < size; i++) {
        if (text[i] == '\n' || text[i] == '\r')
            continue;
        crc ^= text[i];
        for (int bit = 0; bit < 8; bit++)
            crc = (crc >> 1) ^ (crc & 1 ? 0xedb88320U : 0);
    }
    snprintf(out, FACT_BYTES, "%08x", ~crc);
}

bool facts_add(char *known, size_t size, const char *told)
{
    char key[FACT_BYTES], value[FACT_BYTES], old[FACT_BYTES];
    bool added = false;
    while (next_word(&told, key, value)) {
        size_t used = strlen(known);
        if (find(known, key, old) || used + strlen(key) + strlen(value) + 3 > size)
            continue;
        snprintf(known + used, size - used, "%s%s=%s", used ? " " : "", key, value);
        added = true;
    }
    return added;
}
