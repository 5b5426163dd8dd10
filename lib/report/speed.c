/* samples_per_second of report.json, over all starts of a run directory. */
#include <math.h>

#include "lib/report/whole.h"

/* Returns a report's samples and their seconds. One of an earlier release has no rate_seconds. */
struct speed speed_of(const json_t *report)
{
    const json_t *span = json_object_get(report, "rate_seconds");
    double rate = json_number_value(json_object_get(report, "samples_per_second")),
           seconds = json_number_value(span ? span : json_object_get(report, "wall_seconds"));
    return rate > 0 && seconds > 0 ? (struct speed){rate * seconds, seconds} : (struct speed){0};
}

void speed_put(json_t *all, const struct report *r, struct speed before)
{
    struct speed sum = before;
    if (isfinite(r->samples_per_second)) {
        sum.samples += r->samples_per_second * r->rate_seconds;
        sum.seconds += r->rate_seconds;
    }
    if (sum.seconds <= 0)
        return;
    json_object_set_new(all, "samples_per_second", json_real(sum.samples / sum.seconds));
    json_object_set_new(all, "rate_seconds", json_real(sum.seconds));
}
