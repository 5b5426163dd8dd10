/* What a joined site of an unchanged program must have itself, as the run has last told it. */
#ifndef VIADUCT_JOBS_NEEDS_H
#define VIADUCT_JOBS_NEEDS_H

#include <stdint.h>

struct err;
struct job_worker;

/* The kinds of the notices that carry it. The first comes first; `step` has the number. */
#define NEEDS_SAVES "needs/saves"
#define NEEDS_INPUT "needs/input"
#define NEEDS_NAME_BYTES 240
#define NEEDS_INPUTS_MAX 200 /* as in worker.inputs */

struct needs {
    uint64_t copy_bytes; /* of the newest copy of checkpoint.folder; 0: not known */
    uint32_t count;
    struct large_input {
        char name[NEEDS_NAME_BYTES];
        uint32_t files; /* as input_count_files() has found them at the run */
    } input[NEEDS_INPUTS_MAX];
};

/* Ignores a notice of another kind. */
void needs_take(struct needs *n, const char *kind, uint64_t number, const char *text);
int needs_write(const struct needs *n, const char *dir, struct err *err);
void needs_read(const char *dir, struct needs *out);      /* empty if the site's folder has none */
bool needs_hold(const struct needs *n, const char *name); /* it is in or below a large input */

/* Follows links, and stops at more than an image holds. */
uint32_t input_count_files(const char *folder, const char *name);
/* Whether the site's worker needs that input, and has at most the files of it that came with the
 * code. of_run: the worker without the site's overrides. */
bool input_is_lacking(const struct large_input *input, const struct job_worker *own,
                      const struct job_worker *of_run);

#endif
