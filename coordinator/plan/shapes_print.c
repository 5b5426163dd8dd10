/* The plan for a model that is known by its shapes: a row for each node. */
#include <inttypes.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/text/size_text.h"
#include "coordinator/plan/plan_private.h"

#define GB(bytes) ((double)(bytes) / 1e9)

static void print_costs(const struct plan_site *s, unsigned node, char *out, size_t size)
{
    const struct plan_node *n = &s->node[node];
    snprintf(out, size, "%5d %7.2f %6.2f %7.2f %7.2f %6.2f %7.2f  %6.2f %6.2f %6.2f  %5.1f %8.1f",
             s->first_rank[node + 1] - s->first_rank[node], GB(n->seal_bytes), GB(n->box_bytes),
             GB(n->journal_bytes), GB(n->server_bytes), GB(n->table_bytes),
             GB(s->node_memory_bytes[node]), GB(n->flow_bytes[FLOW_SENT]),
             GB(n->flow_bytes[FLOW_RECEIVED]), GB(n->flow_bytes[FLOW_INSIDE]), n->seal_seconds,
             n->exchange_seconds);
}

/* Prints a site and the costs of its nodes. Neighbours with the same figures share a row. */
static void print_site(const struct plan_site *s, FILE *out)
{
    char row[300], next[300], nodes[24];
    fprintf(out, "  %s: %u rank%s, via %s\n", s->name, s->ranks, s->ranks == 1 ? "" : "s", s->via);
    for (unsigned first = 0, end; first < s->nodes; first = end) {
        print_costs(s, first, row, sizeof row);
        for (end = first + 1; end < s->nodes; end++) {
            print_costs(s, end, next, sizeof next);
            if (strcmp(row, next) != 0)
                break;
        }
        snprintf(nodes, sizeof nodes, end - first > 1 ? "%u-%u" : "%u", first, end - 1);
        fprintf(out, "    %-7s %s\n", nodes, row);
    }
}

void plan_shapes_print(const struct run_plan *p, FILE *out)
{
    fprintf(out, "plan of %s: a script with its own loop, %" PRIu64 " parameters\n", p->name,
            p->parameters);
    fprintf(out, "%18s%-45s  %-20s  %s\n", "", "memory of a node for Viaduct, GB",
            pace_is_local(p->pace) ? "GB per round" : "GB per step", "seconds");
    fprintf(out, "    %-7s %5s %7s %6s %7s %7s %6s %7s  %6s %6s %6s  %5s %8s\n", "node", "ranks",
            "seals", "sums", "journal", "servers", "tables", "total", "out", "in", "inside", "seal",
            "exchange");
    for (uint32_t i = 0; i < p->site_count; i++)
        print_site(&p->site[i], out);
    fprintf(out, "  between sites: %s per %s\n", SIZE_TEXT(plan_wan_bytes(p)),
            pace_is_local(p->pace) ? "round" : "step");
    if (p->own.paced && p->own.seal_every > 1 && !(p->shapes.step_ms > 0)) {
        fprintf(out, "  seals: as often as 1 %% of the time allows; see --step-time\n");
        return;
    }
    fprintf(out, "  seals: %.2f s per step on average", p->own.seal_ms / 1e3);
    if (p->shapes.step_ms > 0)
        fprintf(out, ", %.0f %% of the time with steps of %g s",
                100 * p->own.seal_ms / (p->own.seal_ms + p->shapes.step_ms),
                p->shapes.step_ms / 1e3);
    if (!p->own.paced)
        fprintf(out, "; a higher checkpoint.ram_every makes fewer");
    else if (!pace_is_local(p->pace))
        fprintf(out, "; one in %u step%s", p->own.seal_every, p->own.seal_every == 1 ? "" : "s");
    fputc('\n', out);
}

void plan_shapes_print_proposal(const struct run_plan *p, FILE *out)
{
    const struct plan_way *best = &p->link.best;
    const struct plan_variant *v = &p->with_codec[best->top_k ? CODEC_TOP_K : best->encoding];
    for (uint32_t i = 0; i < p->site_count && best->every > 1; i++) {
        const double now = GB(plan_fullest_node_bytes(&p->site[i])),
                     then = GB(v->node_memory_bytes[i]);
        if (then > 1.01 * now)
            fprintf(out, "    with this setting, a node of %s needs %.2f GB instead of %.2f\n",
                    p->site[i].name, then, now);
    }
}

static void json_node(const struct plan_site *s, unsigned node, FILE *out)
{
    const struct plan_node *n = &s->node[node];
    fprintf(out,
            "{\"ranks\":[%u,%u],\"memory_bytes\":%" PRIu64 ",\"memory\":{\"seals\":%" PRIu64
            ",\"boxes\":%" PRIu64 ",\"journal\":%" PRIu64 ",\"servers\":%" PRIu64
            ",\"tables\":%" PRIu64 "}",
            s->first_rank[node], s->first_rank[node + 1], s->node_memory_bytes[node], n->seal_bytes,
            n->box_bytes, n->journal_bytes, n->server_bytes, n->table_bytes);
    fprintf(out,
            ",\"bytes_per_round\":{\"out\":%" PRIu64 ",\"in\":%" PRIu64 ",\"inside\":%" PRIu64
            "},\"seconds\":{\"seal\":%.6g,\"exchange\":%.6g}}",
            n->flow_bytes[FLOW_SENT], n->flow_bytes[FLOW_RECEIVED], n->flow_bytes[FLOW_INSIDE],
            n->seal_seconds, n->exchange_seconds);
}

void plan_shapes_json(const struct run_plan *p, FILE *out)
{
    char name[2 * sizeof p->site->name];
    fprintf(out, ",\"parameters\":%" PRIu64 ",\"memory_bytes\":%" PRIu64 ",\"sites\":[",
            p->parameters, p->memory_bytes);
    for (uint32_t i = 0; i < p->site_count; i++) {
        const struct plan_site *s = &p->site[i];
        json_quote(name, sizeof name, s->name);
        fprintf(out,
                "%s{\"name\":%s,\"via\":\"%s\",\"ranks\":%u,\"shared_memory_bytes\":%" PRIu64
                ",\"beside_weights_bytes\":%" PRIu64 ",\"nodes\":[",
                i ? "," : "", name, s->via, s->ranks, s->shared_memory_bytes,
                s->beside_weights_bytes);
        for (unsigned n = 0; n < s->nodes; n++) {
            fputs(n ? "," : "", out);
            json_node(s, n, out);
        }
        fputs("]}", out);
    }
    fputs("]", out);
}
