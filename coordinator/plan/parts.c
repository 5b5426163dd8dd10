/* A step of an own loop with the spec's settings, in the parts that a run reports. */
#include <math.h>

#include "lib/base/base.h"
#include "coordinator/plan/plan_private.h"

enum { PARTS = 4 };
static const char *const keys[PARTS] = {"compute", "sums", "seals", "link"};

/* Fills in the times of a step's parts, NAN if not known. False: none is known. */
static bool parts_of(const struct run_plan *p, double ms[PARTS])
{
    const bool has_link = *p->link.text;
    ms[0] = p->measured ? p->compute_ms - p->own.sums_ms : p->shapes.step_ms;
    ms[1] = p->measured ? p->own.sums_ms : NAN;
    ms[2] = p->own.seal_ms;
    ms[3] = fmax(p->measured ? p->link_ms + p->hops_ms : NAN, has_link ? p->link.step_ms : NAN);
    return p->mode != MODE_LANES && (p->measured || p->shapes.step_ms > 0);
}

void plan_parts_print(const struct run_plan *p, FILE *out)
{
    const char *const names[PARTS] = {"computing", "sums in a site", "seals",
                                      p->site_count == 1 ? "commit" : "link"};
    double ms[PARTS];
    if (!parts_of(p, ms))
        return;
    fputs("  estimated parts of a step", out);
    for (unsigned k = 0; k < PARTS; k++)
        if (!isnan(ms[k]))
            fprintf(out, "%s %s %.*f ms", k ? "," : ":", names[k], ms[k] < 10 ? 2 : 0, ms[k]);
    fputc('\n', out);
}

void plan_parts_json(const struct run_plan *p, FILE *out)
{
    double ms[PARTS];
    if (!parts_of(p, ms))
        return;
    for (unsigned k = 0; k < PARTS; k++) {
        fprintf(out, "%s\"%s\":", k ? "," : ",\"step_seconds\":{", keys[k]);
        fprintf(out, isnan(ms[k]) ? "null" : "%.6g", ms[k] / 1e3);
    }
    fputc('}', out);
}
