/* The summary's lines about the run's duration, and about the time of each site. */

#include "lib/base/base.h"
#include "run/json.h"
#include "run/live/live.h"

static double number(const json_t *object, const char *key)
{
    return json_number_value(json_object_get(object, key));
}

void live_print_times(FILE *out, const json_t *report)
{
    const char *site = NULL, *label = "steps that count";
    json_t *of_site = NULL;
    if (json_is_number(json_object_get(report, "wall_seconds")))
        (void)fprintf(out, "  %-18s %.1f\n", "duration in s", number(report, "wall_seconds"));
    if (number(report, "steps") < 2) /* a time lies between two steps */
        return;
    json_object_foreach(json_object_get(report, "site_time"), site, of_site)
    {
        (void)fprintf(out, "  %-18s %.0f %% of %.0f s at %s\n", label,
                      100 * number(of_site, "counted_share"), number(of_site, "seconds"), site);
        label = "";
    }
}
