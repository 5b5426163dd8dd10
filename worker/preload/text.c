/* Compares paths by their text, and reads and writes numbers. No system calls. */
#include <stdckdint.h>
#include "worker/preload/preload.h"

/* How far a path has followed a folder's path. */
struct walk {
    const char *unmatched; /* the rest of the folder's path */
    size_t depth;          /* of the path's names after the common part */
    const char *below;     /* the rest of the path from where it has last entered the folder */
};

static bool is_end(char c)
{
    return c == '\0' || c == '\n';
}

static struct walk walk_along(const char *path, const char *folder)
{
    struct walk w = {folder, 0, NULL};
    for (size_t n = 0; *(path += strspn(path, "/")); path += n) {
        n = strcspn(path, "/");
        if (n == 1 && path[0] == '.')
            continue;
        if (n == 2 && path[0] == '.' && path[1] == '.') {
            if (w.depth) {
                w.depth--;
            } else if (w.unmatched != folder) {
                w.unmatched = memrchr(folder, '/', (size_t)(w.unmatched - folder));
                w.below = NULL;
            }
        } else if (!w.depth && *w.unmatched == '/' && strcspn(w.unmatched + 1, "/\n") == n &&
                   memcmp(w.unmatched + 1, path, n) == 0) {
            w.unmatched += n + 1;
            w.below = is_end(*w.unmatched) ? path + n : NULL;
        } else {
            w.depth++;
        }
    }
    return w;
}

const char *path_below(const char *path, const char *folder)
{
    return *path == '/' ? walk_along(path, folder).below : NULL;
}

bool path_is_above(const char *path, const char *folder)
{
    struct walk w = walk_along(path, folder);
    return *path == '/' && !w.depth && !is_end(*w.unmatched);
}

void path_extend(char *folder, const char *path)
{
    char *end = strcmp(folder, "/") == 0 ? folder : strchr(folder, '\0');
    for (size_t n = 0; *(path += strspn(path, "/")); path += n) {
        n = strcspn(path, "/");
        if (n == 2 && path[0] == '.' && path[1] == '.') {
            if (end != folder)
                end = memrchr(folder, '/', (size_t)(end - folder));
        } else if (n != 1 || path[0] != '.') {
            *end++ = '/';
            end = mempcpy(end, path, n);
        }
    }
    stpcpy(end, end == folder ? "/" : "");
}

uint64_t hash_of(const char *path)
{
    uint64_t hash = 0xcbf29ce484222325;
    for (; *path; path++)
        hash = (hash ^ (unsigned char)*path) * 0x100000001b3;
    return hash;
}

char *put_number(char *out, uint64_t number)
{
    char *end = out + 1;
    for (uint64_t rest = number; rest >= 10; rest /= 10)
        end++;
    *end = '\0';
    for (char *digit = end; digit != out; number /= 10)
        *--digit = (char)('0' + number % 10);
    return end;
}

int64_t parse_size(const char *text)
{
    int64_t size = 0;
    do {
        if (*text < '0' || *text > '9' || ckd_mul(&size, size, 10) ||
            ckd_add(&size, size, *text - '0'))
            return -1;
    } while (*++text);
    return size;
}
