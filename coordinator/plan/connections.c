/* The connections that the nodes of joined sites will hold. */
#include "lib/base/base.h"
#include "coordinator/plan/plan_private.h"

void plan_connections(struct run_plan *p, const struct job_spec *spec)
{
    for (uint32_t i = 0; i < spec->site_count; i++) {
        p->connections[i].count = job_node_connections(spec, &spec->sites[i]);
        snprintf(p->connections[i].site, sizeof p->connections[i].site, "%s", spec->sites[i].name);
        job_connections_text(spec, &spec->sites[i], p->connections[i].text);
    }
}

void plan_connections_print(const struct run_plan *p, FILE *out)
{
    for (unsigned i = 0; i < ARRAY_LEN(p->connections); i++)
        if (p->connections[i].count)
            fprintf(out, "%s\n", p->connections[i].text);
}

void plan_connections_json(const struct run_plan *p, FILE *out)
{
    unsigned printed = 0;
    for (unsigned i = 0; i < ARRAY_LEN(p->connections); i++)
        if (p->connections[i].count)
            fprintf(out, "%s\"%s\":%u", printed++ ? "," : ",\"node_connections\":{",
                    p->connections[i].site, p->connections[i].count);
    fputs(printed ? "}" : "", out);
}
