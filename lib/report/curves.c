/* Curves of metrics.jsonl. When all points are taken, each two become one. A point knows where its
 * lines end, so after a cut of the file only the lines of one point are read again. */
#include "lib/report/curves.h"

#include <limits.h>
#include <math.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

#define CACHE "page-curves"
#define VERSION (1000000 + sizeof(struct point))
#define HEAD_BYTES offsetof(struct curves, point)

/* ---- points ---- */
static struct curve_mean mean_of_one(double v)
{
    return isfinite(v) ? (struct curve_mean){v, 1} : (struct curve_mean){0};
}

static void mean_join(struct curve_mean *m, struct curve_mean more)
{
    m->sum += more.sum;
    m->count += more.count;
}

static void point_join(struct point *p, const struct point *next)
{
    p->so_far = next->so_far;
    p->step = next->step;
    p->epoch = next->epoch;
    p->samples += next->samples;
    p->seconds = next->seconds;
    mean_join(&p->loss, next->loss);
    mean_join(&p->lr, next->lr);
    mean_join(&p->accuracy, next->accuracy);
    p->loss_min = fmin(p->loss_min, next->loss_min);
    p->loss_max = fmax(p->loss_max, next->loss_max);
    p->accuracy_min = fmin(p->accuracy_min, next->accuracy_min);
    p->accuracy_max = fmax(p->accuracy_max, next->accuracy_max);
    for (unsigned k = 0; k < METRIC_PARTS; k++) {
        mean_join(&p->part[k], next->part[k]);
        mean_join(&p->part_max[k], next->part_max[k]);
    }
    for (unsigned k = 0; k < next->so_far.names; k++)
        mean_join(&p->value[k], next->value[k]);
}

/* Makes a point of a line. before: NULL for the first line, whose time has the start of the
 * processes in it. */
static void point_of(const struct metric *m, const struct point *before, struct point *p)
{
    /* With local steps a line has the times of a round. When the file begins later, nobody knows
     * how many steps its first round had. */
    double steps = before          ? (double)(m->step - before->step)
                   : m->round == 1 ? (double)m->step
                                   : NAN;
    *p = (struct point){.so_far = before ? before->so_far : (struct so_far){0},
                        .step = m->step,
                        .epoch = m->epoch,
                        .samples = m->samples,
                        .seconds_from = before ? before->seconds : NAN,
                        .seconds = m->seconds,
                        .loss = mean_of_one(m->loss),
                        .lr = mean_of_one(m->lr),
                        .accuracy = mean_of_one(m->accuracy),
                        .loss_min = m->loss,
                        .loss_max = m->loss,
                        .accuracy_min = m->accuracy,
                        .accuracy_max = m->accuracy};
    for (unsigned k = 0; k < METRIC_PARTS; k++) {
        p->part[k] = mean_of_one(m->part[k] / (m->round ? steps : 1));
        p->part_max[k] = mean_of_one(m->part_max[k] / (m->round ? steps : 1));
    }
}

static void take_values(struct curves *c, struct point *p, const char *line)
{
    struct metric_values own;
    metric_read_values(line, &own);
    for (unsigned i = 0; i < own.count; i++) {
        unsigned k = 0;
        while (k < p->so_far.names && strcmp(c->name[k], own.at[i].name) != 0)
            k++;
        if (k == METRIC_VALUES_MAX)
            continue;
        if (k == p->so_far.names)
            snprintf(c->name[p->so_far.names++], METRIC_NAME_BYTES, "%s", own.at[i].name);
        mean_join(&p->value[k], mean_of_one(own.at[i].value));
    }
}

static void widen(struct curves *c)
{
    for (size_t i = 0; i < POINTS / 2; i++) {
        point_join(&c->point[2 * i], &c->point[2 * i + 1]);
        memmove(&c->point[i], &c->point[2 * i], sizeof c->point[0]);
    }
    c->count = POINTS / 2;
    c->width *= 2;
}

static void take_line(struct curves *c, const char *line, long end)
{
    struct metric m;
    struct point p;
    if (!metric_read(line, &m))
        return;
    point_of(&m, c->count ? &c->point[c->count - 1] : NULL, &p);
    take_values(c, &p, line);
    if (m.epoch != p.so_far.sums.epoch && p.so_far.epochs++ < EPOCHS_SHOWN)
        c->epoch_step[p.so_far.epochs - 1] = m.step;
    metric_sums_add(&p.so_far.sums, &m);
    if (isfinite(m.loss)) {
        p.so_far.loss_step = m.step;
        p.so_far.loss = m.loss;
    }
    p.so_far.end = end;
    p.so_far.end_sum = 0;
    if (p.so_far.lines++ % c->width && c->count) {
        point_join(&c->point[c->count - 1], &p);
        return;
    }
    if (c->count == POINTS)
        widen(c);
    c->point[c->count++] = p;
}

/* ---- the cache: the head, then each point without the values that have no name yet ---- */
static size_t point_bytes(uint64_t names)
{
    return offsetof(struct point, value) + names * sizeof(struct curve_mean);
}

static bool decode(struct reader *r, struct curves *c)
{
    const uint8_t *head = get_bytes(r, HEAD_BYTES);
    if (!head)
        return false;
    memcpy(c, head, HEAD_BYTES);
    if (c->version != VERSION || c->width == 0 || c->count > POINTS)
        return false;
    for (unsigned k = 0; k < METRIC_VALUES_MAX; k++)
        c->name[k][METRIC_NAME_BYTES - 1] = '\0';
    for (unsigned i = 0; i < c->count; i++) {
        uint32_t names = get_count(r, METRIC_VALUES_MAX);
        const uint8_t *bytes = get_bytes(r, point_bytes(names));
        if (!bytes)
            return false;
        memcpy(&c->point[i], bytes, point_bytes(names));
        c->point[i].so_far.names = names;
    }
    return reader_done(r);
}

static void load(const char *run_dir, FILE *f, struct curves *c)
{
    size_t size = 0;
    void *bytes = cache_read(run_dir, CACHE, &size);
    struct reader r = reader_over(bytes, size);
    if (!bytes || !decode(&r, c))
        c->count = 0;
    free(bytes);
    while (c->count > 0 && !cache_fits(f, curves_so_far(c).end, curves_so_far(c).end_sum))
        c->count--;
    if (c->count == 0 || (c->width > 1 && c->count < POINTS / 4)) { /* too coarse for the rest */
        memset(c, 0, HEAD_BYTES);
        c->version = VERSION;
        c->width = 1;
    }
}

static void save(const char *run_dir, FILE *f, struct curves *c)
{
    size_t size = sizeof *c + POINTS * sizeof(uint32_t);
    void *bytes = malloc(size);
    CHECK(bytes != NULL);
    struct writer w = writer_over(bytes, size);
    put_bytes(&w, c, HEAD_BYTES);
    for (struct point *p = c->point; p < c->point + c->count; p++) {
        if (!p->so_far.end_sum)
            p->so_far.end_sum = cache_sum(f, p->so_far.end);
        put_u32(&w, (uint32_t)p->so_far.names);
        put_bytes(&w, p, point_bytes(p->so_far.names));
    }
    cache_write(run_dir, CACHE, bytes, w.pos);
    free(bytes);
}

struct curves *curves_read(const char *run_dir, bool keep)
{
    char path[PATH_MAX + 64], line[METRIC_LINE_BYTES];
    struct curves *c = calloc(1, sizeof *c);
    CHECK(c != NULL);
    snprintf(path, sizeof path, "%s/metrics.jsonl", run_dir);
    FILE *f = fopen(path, "re");
    if (!f)
        return c;
    load(run_dir, f, c);
    struct so_far before = curves_so_far(c);
    for (bool placed = fseek(f, before.end, SEEK_SET) == 0; placed && fgets(line, sizeof line, f);)
        if (strchr(line, '\n')) /* else it is being written */
            take_line(c, line, ftell(f));
    if (keep && curves_so_far(c).lines > MAX(before.lines, (uint64_t)POINTS))
        save(run_dir, f, c);
    fclose(f);
    return c;
}

struct metric_sums metrics_sums(const char *run_dir)
{
    struct curves *c = curves_read(run_dir, true);
    struct metric_sums sums = curves_so_far(c).sums;
    free(c);
    return sums;
}
