/* metrics.jsonl as a bounded number of points, and the caches that spare reading it all again. */
#ifndef VIADUCT_REPORT_CURVES_H
#define VIADUCT_REPORT_CURVES_H

#include "lib/report/report.h"

#define POINTS 800 /* of a curve: more steps share one */
#define EPOCHS_SHOWN 40

struct curve_mean {
    double sum;
    uint64_t count;
};
/* Of the file up to some line. */
struct so_far {
    long end;         /* offset */
    uint64_t end_sum; /* cache_sum there */
    uint64_t lines, epochs, names;
    struct metric_sums sums;
    uint64_t loss_step; /* of the newest line with a loss; 0: none */
    double loss;
};
/* It stands for some lines, with the range of what it hides. */
struct point {
    struct so_far so_far;
    uint64_t step, epoch, samples;
    double seconds_from, seconds; /* of the line before the first, of the last */
    struct curve_mean loss, lr, accuracy, part[METRIC_PARTS], part_max[METRIC_PARTS];
    double loss_min, loss_max, accuracy_min, accuracy_max;
    struct curve_mean value[METRIC_VALUES_MAX]; /* the trainer's own, as curves.name has them */
};
struct curves {
    uint64_t version; /* of this layout, in the cache */
    uint64_t width;   /* lines of each point but the last; a power of two */
    uint64_t epoch_step[EPOCHS_SHOWN];
    char name[METRIC_VALUES_MAX][METRIC_NAME_BYTES];
    unsigned count;
    struct point point[POINTS];
};
/* Reads a run's curves, which the caller frees. keep: the cache gets what was read. */
struct curves *curves_read(const char *run_dir, bool keep);
static inline struct so_far curves_so_far(const struct curves *c)
{
    return c->count ? c->point[c->count - 1].so_far : (struct so_far){0};
}

/* ---- cache.c: files in RUN/state that may be missing, old or torn ---- */
void *cache_read(const char *run_dir, const char *name, size_t *size); /* malloc; NULL: none */
void cache_write(const char *run_dir, const char *name, const void *bytes, size_t size);
/* Hashes the bytes before `end`. Lines have their times, so it tells a line that was replaced. */
uint64_t cache_sum(FILE *f, long end);
bool cache_fits(FILE *f, long end, uint64_t sum);

#endif
