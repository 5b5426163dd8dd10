/* Look-ups in the table of keys. */
#include <string.h>

#include "jobs/keys.h"

const struct key *key_find(const char *path)
{
    for (const struct key *k = keys; k->path; k++)
        if (k->path[0] == path[0] && strcmp(k->path, path) == 0)
            return k;
    return NULL;
}

const char *key_last(const struct key *k)
{
    const char *dot = strrchr(k->path, '.');
    return dot ? dot + 1 : k->path;
}

const struct key *key_chooser(const struct key *k)
{
    size_t above = (size_t)(key_last(k) - k->path);
    const struct key *first = keys;
    while (first->type != KEY_ENUM || (size_t)(key_last(first) - first->path) != above ||
           strncmp(first->path, k->path, above) != 0)
        first++;
    return first;
}

unsigned key_children(const char *path, const struct key **out, unsigned max)
{
    unsigned n = 0;
    size_t length = strlen(path);
    for (const struct key *k = keys; k->path && n < max; k++) {
        const char *rest = k->path;
        if (length) {
            if (k->path[0] != path[0] || strncmp(k->path, path, length) != 0 ||
                k->path[length] != '.')
                continue;
            rest += length + 1;
        }
        if (!strchr(rest, '.') && !strstr(rest, "[]"))
            out[n++] = k;
    }
    return n;
}
