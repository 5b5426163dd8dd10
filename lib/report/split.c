/* `step_seconds` of a script, as the report and the status have it. */
#include <math.h>

#include "lib/base/base.h"
#include "lib/report/whole.h"

/* Returns the weighted mean of `now` and an earlier value. `now` is NAN if it was not measured. */
static double mix(double now, const json_t *before, const char *key, double share)
{
    return now + (json_number_value(json_object_get(before, key)) - now) * share;
}

struct time_split time_split_with(const struct report *r, const json_t *before)
{
    struct time_split t = r->split;
    const json_int_t steps = json_integer_value(json_object_get(before, "steps"));
    if (steps <= 0)
        return t;
    t.steps += (uint64_t)steps;
    const double share = (double)steps / (double)t.steps;
    t.compute_s = mix(t.compute_s, before, "compute", share);
    t.sums_s = mix(t.sums_s, before, "sums", share);
    t.seals_s = mix(t.seals_s, before, "seals", share);
    t.link_s = mix(t.link_s, before, "link", share);
    const json_t *idle = json_object_get(before, "idle_share");
    for (unsigned i = 0; i < r->site_count; i++) {
        const char *name = r->site[i].name;
        t.waiting_for_s[i] =
            mix(t.waiting_for_s[i], json_object_get(before, "waiting_for"), name, share);
        if (json_is_number(json_object_get(idle, name)))
            t.idle[i] = (struct idle){
                true, mix(t.idle[i].share, idle, name, t.idle[i].is_known ? share : 1)};
    }
    return t;
}

static void put_part(FILE *f, const char *name, double seconds)
{
    if (isfinite(seconds))
        fprintf(f, ",\"%s\":%.5g", name, seconds);
    else
        fprintf(f, ",\"%s\":null", name);
}

const char *time_split_json(const struct time_split *t, const struct report *r,
                            char out[TIME_SPLIT_BYTES])
{
    char name[140];
    FILE *f = t->steps ? fmemopen(out, TIME_SPLIT_BYTES, "w") : NULL;
    if (!f)
        return "null";
    fprintf(f, "{\"steps\":%llu", (unsigned long long)t->steps);
    put_part(f, "compute", t->compute_s);
    put_part(f, "sums", t->sums_s);
    put_part(f, "seals", t->seals_s);
    put_part(f, "link", t->link_s);
    fputs(",\"waiting_for\":{", f);
    for (unsigned i = 0, listed = 0; i < r->site_count; i++) {
        json_quote(name, sizeof name, r->site[i].name);
        if (t->waiting_for_s[i] > 0)
            fprintf(f, "%s%s:%.5g", listed++ ? "," : "", name, t->waiting_for_s[i]);
    }
    fputs(r->mode == MODE_TORCHRUN ? "},\"idle_share\":{" : "", f);
    for (unsigned i = 0, listed = 0; r->mode == MODE_TORCHRUN && i < r->site_count; i++) {
        json_quote(name, sizeof name, r->site[i].name);
        if (t->idle[i].is_known)
            fprintf(f, "%s%s:%.3g", listed++ ? "," : "", name, t->idle[i].share);
    }
    fputs("}}", f);
    return fclose(f) == 0 ? out : "null";
}
