/* What the loader has found wrong in a spec. */
#ifndef VIADUCT_JOBS_PROBLEMS_H
#define VIADUCT_JOBS_PROBLEMS_H

#include <stdint.h>

enum problem_level { PROBLEM_ERROR, PROBLEM_WARNING };
/* one finding; positions count from 1; 0: no position (an override or the environment) */
struct problem {
    enum problem_level level;
    const char *file;              /* file name, or "command line" */
    uint32_t line, column, length; /* length: characters to underline */
    const char *path;              /* "train.optimizer.lr" */
    /* what is wrong and what is allowed; names both ends of a conflict */
    const char *text;
    const char *hint;        /* "did you mean 'optimizer'?" or NULL */
    const char *source_line; /* the offending line, or what is shown of a long one; NULL */
    /* where in it the problem begins, from 1, and how much of it is there */
    uint32_t caret, shown;
};
#define PROBLEMS_MAX 100
struct problems {
    uint32_t count, errors; /* errors: also those beyond PROBLEMS_MAX */
    /* the first so many are of values by themselves: nothing speaks of those values again */
    uint32_t own;
    struct problem item[PROBLEMS_MAX];
};

#endif
