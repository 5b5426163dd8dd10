/* jansson opens files itself, so its loader gets the rule of lib/base/files/fresh.h here. */
#include <errno.h>
#include <stddef.h>

#include "lib/base/files/fresh.h"

struct json_t;
struct json_error_t;

/* NOLINTBEGIN(*-reserved-identifier,cert-dcl*,*-identifier-naming) */
struct json_t *__real_json_load_file(const char *path, size_t flags, struct json_error_t *error);
struct json_t *__wrap_json_load_file(const char *path, size_t flags, struct json_error_t *error);

struct json_t *__wrap_json_load_file(const char *path, size_t flags, struct json_error_t *error)
{
    for (unsigned attempt = 1;; attempt++) {
        fresh_names(path);
        errno = 0;
        struct json_t *loaded = __real_json_load_file(path, flags, error);
        if (loaded || errno != ESTALE || attempt == FRESH_ATTEMPTS)
            return loaded;
    }
}
/* NOLINTEND(*-reserved-identifier,cert-dcl*,*-identifier-naming) */
