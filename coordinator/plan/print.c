/* The plan as text for a person and as JSON for scripts. */
#include <inttypes.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/text/size_text.h"
#include "worker/engine/engine.h"
#include "coordinator/plan/plan_private.h"

static const char *duration_text(double seconds, char out[32])
{
    if (seconds < 120)
        snprintf(out, 32, "%.1f s", seconds);
    else if (seconds < 7200)
        snprintf(out, 32, "%.1f min", seconds / 60);
    else
        snprintf(out, 32, "%.1f h", seconds / 3600);
    return out;
}

static void print_lanes(const struct plan_site *s, FILE *out)
{
    if (s->lanes.lo == s->lanes.hi) {
        fprintf(out, s->later ? "when it joins" : "none");
        return;
    }
    fprintf(out, "%u-%u", s->lanes.lo, s->lanes.hi - 1u);
    for (uint32_t r = 0; r < s->ranks && r < 8 && s->ranks > 1; r++) {
        const struct lane_range *l = &s->rank_lanes[r];
        if (l->lo == l->hi)
            fprintf(out, "%snone", r ? " | " : "  (by rank: ");
        else if (l->hi - l->lo == 1)
            fprintf(out, "%s%u", r ? " | " : "  (by rank: ", l->lo);
        else
            fprintf(out, "%s%u-%u", r ? " | " : "  (by rank: ", l->lo, l->hi - 1u);
    }
    fprintf(out, "%s", s->ranks > 8 ? " | ...)" : s->ranks > 1 ? ")" : "");
}

#define NODES_SHOWN 64

static const char *duties_of(const struct plan_site *s, unsigned node)
{
    if (node > 0)
        return node < s->server_nodes ? "; starts parameter servers" : "";
    return s->server_nodes > 1
               ? "; starts parameter servers, publishes checkpoints and exports"
               : "; starts the parameter servers, publishes checkpoints and exports";
}

static void print_nodes(const struct run_plan *p, const struct plan_site *s, FILE *out)
{
    char lanes[40];
    for (uint32_t n = 0; n < s->nodes && s->nodes > 1; n++) {
        if (n == NODES_SHOWN) {
            fprintf(out, "    ... and %u more\n", s->nodes - n);
            break;
        }
        unsigned from = s->first_rank[n], end = s->first_rank[n + 1], lo = s->rank_lanes[from].lo,
                 hi = s->rank_lanes[end - 1].hi;
        snprintf(lanes, sizeof lanes,
                 p->mode != MODE_LANES ? ""
                 : lo < hi             ? "lanes %u-%u, "
                                       : "no lanes, ",
                 lo, hi - 1);
        fprintf(out, "    node %-4u ranks %u-%u, %s%s%s\n", n, from, end - 1, lanes,
                p->measured ? SIZE_TEXT(s->node_memory_bytes[n]) : "memory unknown",
                duties_of(s, n));
    }
}

static void print_gpus(const struct plan_gpus *g, FILE *out)
{
    if (!g->count)
        return;
    fprintf(out, "    GPUs: %u per node", g->count);
    if (*g->smallest.name)
        fprintf(out, ", %s", g->smallest.name);
    if (g->needed_bytes)
        fprintf(out, "; memory per GPU: about %s", SIZE_TEXT(g->needed_bytes));
    if (g->needed_bytes && g->smallest.memory_bytes)
        fprintf(out, " of %s", SIZE_TEXT(g->smallest.memory_bytes));
    if (g->sums_bytes)
        fprintf(out, "\n    sums on the GPUs take up to %s more per GPU, with NCCL's own buffers",
                SIZE_TEXT(g->sums_bytes));
    if (g->optimizer_bytes)
        fprintf(
            out,
            "\n    the optimizer takes %s more per GPU if twice that is free; else it runs on CPUs",
            SIZE_TEXT(g->optimizer_bytes));
    fprintf(out, "\n");
}

static void print_shards(const struct run_plan *p, FILE *out)
{
    fprintf(out, "  %-10s %6s %9s %9s  %s\n", "shard", "blocks", "bytes", "memory",
            p->embedded ? "stored at" : "primary, replicas");
    for (uint32_t s = 0; s < p->shard_count && s < 8; s++) {
        const struct plan_shard *shard = &p->shard[s];
        fprintf(out, "  %-10u %6u %9s %9s  ", s, shard->blocks, SIZE_TEXT(shard->bytes),
                SIZE_TEXT(shard->memory_bytes));
        for (unsigned k = 0; k < shard->copy_count; k++)
            fprintf(out, p->embedded ? "%srank %s/%u" : "%s%s/%u", k ? ", " : "",
                    p->site[p->slot_site[shard->slot[k]]].name, shard->slot[k]);
        fprintf(out, "\n");
    }
    if (p->shard_count > 8)
        fprintf(out, "  ... and %u more\n", p->shard_count - 8);
}

static void print_sizes(const struct run_plan *p, FILE *out)
{
    char a[32];
    uint32_t fewest = ledger_step_min(p->ledger), most = ledger_step_max(p->ledger);
    snprintf(a, sizeof a, fewest < most ? "%u-%u" : "%u", fewest, most);
    fprintf(out,
            "plan of %s: %" PRIu64 " steps of %s samples (%" PRIu64 " per epoch), %" PRIu64
            " parameters\n",
            p->name, p->steps, a, p->samples_per_pass, p->parameters);
    fprintf(out, "  phases: train, steps 1-%" PRIu64, p->train_steps);
    if (p->prune_steps)
        fprintf(out,
                "; prune and fine-tune, steps %" PRIu64 "-%" PRIu64 " (%.4g %% of %" PRIu64
                " weights become zero)",
                p->train_steps + 1, p->steps, 100 * p->sparsity, p->prunable);
    fprintf(out, "\n");
}

#define LONG_ROUND_STEPS 100 /* see the losses in docs/benchmarks.md */

static const char *const codecs[PLAN_ENCODINGS] = {"none", "int8", "int4",
                                                   [ENCODING_BFLOAT16] = "bf16"};

static const char *codec_of(const struct plan_way *w)
{
    return w->top_k ? "top-k" : codecs[w->encoding];
}

static bool spec_has(const struct run_plan *p, const struct plan_way *w)
{
    if (w->every != MAX(p->pace.every, 1U) || w->overlap != p->own.overlap)
        return false;
    if (w->top_k || p->own.density > 0)
        return w->top_k && p->own.density == TOP_K_DENSITY;
    return w->encoding == p->encoding &&
           (w->overlap ? p->own.auto_outer : w->span_epochs == p->pace.span_epochs);
}

/* The line replaces that of the spec, so it repeats the spec's `quorum` and `wait`. */
static void print_setting(const struct run_plan *p, FILE *out)
{
    const struct plan_way *best = &p->link.best;
    if (spec_has(p, best)) {
        fprintf(out, "    keep sync.between as the spec has it: ");
        return;
    }
    fprintf(out, "    use sync: {between: {");
    if (best->every > 1)
        fprintf(out, "mode: local, every: %u, ", best->every);
    if (best->overlap)
        fprintf(out, "overlap: %u, ", best->overlap);
    else if (best->every > 1 && best->span_epochs)
        fprintf(out, "span_epochs: true, ");
    fprintf(out, "codec: %s", codec_of(best));
    if (best->overlap && !best->top_k)
        fprintf(out, ", outer: auto");
    if (p->own.quorum && best->every > 1)
        fprintf(out, ", quorum: %u", p->own.quorum);
    if (p->mode != MODE_LANES && p->own.wait_s != WAIT_FOREVER)
        fprintf(out, ", wait: %us", p->own.wait_s);
    fprintf(out, "}}: ");
}

static void print_following(const struct run_plan *p, FILE *out)
{
    char time[32];
    if (p->steps && p->link.follow_ms > p->link.run_ms)
        fprintf(out, "    a site that returns never catches up: it needs %s, more than the run\n",
                duration_text(p->link.follow_ms / 1e3, time));
    else
        fprintf(out,
                "    a site that returns trains again after about %s; until then it uses %s of "
                "memory or disk for the rounds that it misses\n",
                duration_text(p->link.follow_ms / 1e3, time), SIZE_TEXT(p->link.kept_bytes));
}

static void print_link(const struct run_plan *p, FILE *out)
{
    const struct plan_way *sync = &p->link.sync, *best = &p->link.best;
    fprintf(out, "  link %s:\n", p->link.text);
    fprintf(out,
            "    exchanging each step uncompressed takes %.0f %% of the time (%.0f ms per step)\n",
            100 * sync->share, sync->exchange_ms);
    print_setting(p, out);
    fprintf(out, "%.1f %% of the time (%.0f ms per exchange)\n", 100 * best->share,
            best->exchange_ms);
    char total[32];
    if (best->every > 1 && p->steps)
        fprintf(out,
                "    the whole run, with its shorter rounds: %" PRIu64
                " exchanges take %.0f %% of %s\n",
                p->link.rounds, 100 * p->link.standing_ms / p->link.run_ms,
                duration_text(p->link.run_ms / 1e3, total));
    if (p->own.quorum && best->every > 1)
        print_following(p, out);
    if (p->shapes.parameters)
        plan_shapes_print_proposal(p, out);
    if (best->top_k)
        fprintf(out, "    int4 would need very long rounds here, but top-k costs more loss, above "
                     "all in a run of few rounds\n");
    if (best->every > LONG_ROUND_STEPS && !best->overlap)
        fprintf(
            out,
            "    long rounds can raise the loss; compare with a run that has a smaller `every`\n");
    if (best->overlap)
        plan_print_loss(p, out);
}

static void print_costs(const struct run_plan *p, FILE *out)
{
    char a[32];
    fprintf(out, "  step: %.2f ms predicted", p->step_ms);
    if (p->batch)
        fprintf(out, ", %.0f samples/s", ledger_step_max(p->ledger) / p->step_ms * 1e3);
    if (p->steps)
        fprintf(out, ", %s in total", duration_text(p->step_ms / 1e3 * (double)p->steps, a));
    fprintf(out, "\n");
    if (pace_is_local(p->pace) && p->steps)
        fprintf(out, "  rounds: %" PRIu64 ", of %u steps at most\n", p->rounds, p->pace.every);
    fprintf(out, "  between sites: %s per %s; total memory: %s\n", SIZE_TEXT(plan_wan_bytes(p)),
            pace_is_local(p->pace) ? "round" : "step", SIZE_TEXT(p->memory_bytes));
}

static void print_own_sizes(const struct run_plan *p, FILE *out)
{
    fprintf(out, "plan of %s: %s", p->name,
            p->mode == MODE_TORCHRUN ? "one torchrun world over all sites"
            : p->recovers_saved      ? "the recovery run"
                                     : "a script with its own loop");
    if (p->steps)
        fprintf(out, ", about %" PRIu64 " steps", p->steps);
    if (p->measured && p->batch)
        fprintf(out, ", %u samples per step", p->batch);
    if (p->measured)
        fprintf(out, ", %" PRIu64 " parameters", p->parameters);
    fprintf(out, "\n");
}

static void print_sites(const struct run_plan *p, FILE *out)
{
    if (p->mode != MODE_LANES)
        print_own_sizes(p, out);
    else if (p->measured)
        print_sizes(p, out);
    else
        fprintf(out, "plan of %s: a global batch of %u samples in %u lanes\n", p->name, p->batch,
                p->lanes);
    if (p->script)
        fprintf(out, "  ranks run: %s\n", p->script);
    fprintf(out, "  machine: %s, %u cores, %s, %s kernels\n", p->machine.cpu_name, p->machine.cores,
            SIZE_TEXT(p->machine.memory_bytes), engine_kernels());
    int via_width = 7;
    for (uint32_t i = 0; i < p->site_count; i++)
        via_width = MAX(via_width, (int)strlen(p->site[i].via));
    fprintf(out, "  %-10s %-*s %5s %7s%s%s\n", "site", via_width, "via", "ranks", "threads",
            p->measured ? "    memory" : "",
            p->mode == MODE_LANES ? "  lanes"
            : p->measured         ? "  shared memory per node"
                                  : "");
    for (uint32_t i = 0; i < p->site_count; i++) {
        const struct plan_site *s = &p->site[i];
        fprintf(out, "  %-10s %-*s %5u %7u", s->name, via_width, s->via, s->ranks, s->threads);
        if (p->measured)
            fprintf(out, " %9s", SIZE_TEXT(s->memory_per_rank_bytes));
        if (p->mode == MODE_LANES) {
            fputs("  ", out);
            print_lanes(s, out);
        } else if (p->measured) {
            fprintf(out, "  %s", SIZE_TEXT(s->shared_memory_bytes));
        }
        fprintf(out, "\n");
        print_gpus(&s->gpus, out);
        print_nodes(p, s, out);
    }
    if (p->measured) {
        print_shards(p, out);
        print_costs(p, out);
    }
}

void run_plan_print(const struct run_plan *p, FILE *out)
{
    (p->shapes.parameters ? plan_shapes_print : print_sites)(p, out);
    (p->torchrun.sites ? plan_torchrun_print : plan_parts_print)(p, out);
    if (*p->link.text)
        print_link(p, out);
    plan_disk_print(p, out);
    plan_connections_print(p, out);
    plan_sent_files_print(p, out);
    fprintf(out, "why:\n");
    for (unsigned i = 0; i < p->reason_count; i++)
        fprintf(out, "  - %s\n", p->reason[i]);
}

/* ---- JSON ---- */
static void quoted(FILE *out, const char *text)
{
    char buffer[2 * PLAN_REASON_TEXT + 16];
    json_quote(buffer, sizeof buffer, text);
    fputs(buffer, out);
}

static void json_bytes(bool known, uint64_t bytes, FILE *out)
{
    if (known)
        fprintf(out, "%" PRIu64, bytes);
    else
        fprintf(out, "null");
}

static void json_site(const struct plan_site *s, bool measured, FILE *out)
{
    fprintf(out, "{\"version\":1,\"name\":");
    quoted(out, s->name);
    fprintf(out,
            ",\"via\":\"%s\",\"joins_later\":%s,\"ranks\":%u,\"threads\":%u,\"lanes\":[%u,%u],"
            "\"rank_lanes\":[",
            s->via, s->later ? "true" : "false", s->ranks, s->threads, s->lanes.lo, s->lanes.hi);
    for (uint32_t r = 0; r < s->ranks; r++)
        fprintf(out, "%s[%u,%u]", r ? "," : "", s->rank_lanes[r].lo, s->rank_lanes[r].hi);
    fprintf(out, "],\"memory_per_rank_bytes\":");
    json_bytes(measured, s->memory_per_rank_bytes, out);
    if (s->measured_ranks)
        fprintf(out,
                ",\"measured_ranks\":%u,\"shared_memory_bytes\":%" PRIu64
                ",\"rank_memory_bytes\":{\"plain\":%" PRIu64 ",\"seals\":%" PRIu64
                ",\"boxes\":%" PRIu64 ",\"journal\":%" PRIu64 "}",
                s->measured_ranks, s->shared_memory_bytes, s->largest.plain_bytes,
                s->largest.seal_bytes, s->largest.box_bytes, s->largest.journal_bytes);
    if (s->gpus.count) {
        fprintf(out, ",\"gpus\":{\"per_node\":%u,\"needed_bytes\":", s->gpus.count);
        json_bytes(measured, s->gpus.needed_bytes, out);
        fprintf(out, ",\"sums_bytes\":");
        json_bytes(measured, s->gpus.sums_bytes, out);
        fprintf(out, ",\"optimizer_bytes\":");
        json_bytes(measured, s->gpus.optimizer_bytes, out);
        fprintf(out, ",\"memory_bytes\":");
        json_bytes(s->gpus.smallest.memory_bytes > 0, s->gpus.smallest.memory_bytes, out);
        fprintf(out, "}");
    }
    fprintf(out, ",\"nodes\":[");
    for (uint32_t n = 0; n < s->nodes; n++) {
        fprintf(out, "%s{\"ranks\":[%u,%u],\"memory_bytes\":", n ? "," : "", s->first_rank[n],
                s->first_rank[n + 1]);
        json_bytes(measured, s->node_memory_bytes[n], out);
        fprintf(out, "}");
    }
    fprintf(out, "]}");
}

static void json_copy(const struct run_plan *p, uint8_t slot, FILE *out)
{
    fprintf(out, "{\"site\":");
    quoted(out, p->site[p->slot_site[slot]].name);
    fprintf(out, ",\"slot\":%u}", slot);
}

static void json_shard(const struct run_plan *p, uint32_t index, FILE *out)
{
    const struct plan_shard *s = &p->shard[index];
    fprintf(out,
            "{\"shard\":%u,\"blocks\":%u,\"bytes\":%" PRIu64 ",\"memory_bytes\":%" PRIu64
            ",\"primary\":",
            index, s->blocks, s->bytes, s->memory_bytes);
    json_copy(p, s->slot[0], out);
    fprintf(out, ",\"replicas\":[");
    for (unsigned k = 1; k < s->copy_count; k++) {
        fprintf(out, "%s", k > 1 ? "," : "");
        json_copy(p, s->slot[k], out);
    }
    fprintf(out, "]}");
}

/* What was not measured is null. */
static void json_unknown(FILE *out)
{
    static const char *const names[] = {"steps",
                                        "samples_per_pass",
                                        "parameters",
                                        "memory_bytes",
                                        "checkpoint_memory_bytes",
                                        "step_seconds_predicted",
                                        "step_parts_ms",
                                        "probe",
                                        "wan_bytes_per_step",
                                        "wan",
                                        "total_seconds_predicted"};
    for (unsigned i = 0; i < ARRAY_LEN(names); i++)
        fprintf(out, ",\"%s\":null", names[i]);
}

static uint32_t data_parallel(const struct run_plan *p)
{
    uint32_t ranks = 0;
    for (uint32_t i = 0; i < p->site_count; i++)
        ranks += p->site[i].later ? 0 : p->site[i].ranks;
    return ranks / p->model_ranks;
}

static void json_way(const struct plan_way *w, FILE *out)
{
    fprintf(out,
            "{\"mode\":\"%s\",\"every\":%u,\"codec\":\"%s\",\"exchange_seconds\":%.6g,"
            "\"share\":%.4g,\"span_epochs\":%s,\"overlap\":%u%s}",
            w->every > 1 ? "local" : "sync", w->every, codec_of(w), w->exchange_ms / 1e3, w->share,
            w->span_epochs ? "true" : "false", w->overlap,
            w->overlap && !w->top_k ? ",\"outer\":\"auto\"" : "");
}

static void json_own_steps(const struct run_plan *p, FILE *out)
{
    fprintf(out, ",\"steps\":");
    json_bytes(p->steps, p->steps, out);
    fprintf(out, ",\"samples_per_pass\":");
    json_bytes(p->samples_per_pass, p->samples_per_pass, out);
    fprintf(out, ",\"batch\":");
    json_bytes(p->batch, p->batch, out);
    fprintf(out,
            ",\"parameters\":%" PRIu64 ",\"memory_bytes\":%" PRIu64
            ",\"step_seconds_predicted\":%.6f,\"step_parts_ms\":{\"compute\":%.4f,\"seal\":%.4f,"
            "\"bytes\":%.4f,\"messages\":%.4f}",
            p->parameters, p->memory_bytes, p->step_ms / 1e3, p->compute_ms, p->own.seal_ms,
            p->link_ms, p->hops_ms);
}

static void json_steps(const struct run_plan *p, FILE *out)
{
    fprintf(out, ",\"phases\":[{\"name\":\"train\",\"first_step\":1,\"last_step\":%" PRIu64 "}",
            p->train_steps);
    if (p->prune_steps)
        fprintf(out,
                ",{\"name\":\"prune\",\"first_step\":%" PRIu64 ",\"last_step\":%" PRIu64
                ",\"sparsity\":%.6g,\"weights\":%" PRIu64 "}",
                p->train_steps + 1, p->steps, p->sparsity, p->prunable);
    fprintf(out,
            "],\"steps\":%" PRIu64 ",\"samples_per_pass\":%" PRIu64 ",\"parameters\":%" PRIu64
            ",\"memory_bytes\":%" PRIu64 ",\"checkpoint_memory_bytes\":%" PRIu64
            ",\"step_seconds_predicted\":%.6f",
            p->steps, p->samples_per_pass, p->parameters, p->memory_bytes,
            p->checkpoint_memory_bytes, p->step_ms / 1e3);
    fprintf(
        out,
        ",\"step_parts_ms\":{\"compute\":%.4f,\"bytes\":%.4f,\"optimizer\":%.4f,\"messages\":%.4f}",
        p->compute_ms, p->link_ms, p->apply_ms, p->hops_ms);
    fprintf(out,
            ",\"probe\":{\"lane_ms\":%.4f,\"lane_samples\":%u,\"at_once\":%u,\"optimizer_ms\":%.4f,"
            "\"link_bytes_per_second\":%.0f}",
            p->probe.lane_ms, p->probe.lane_samples, p->probe.at_once, p->probe.apply_ms,
            p->probe.link_bytes_per_second);
}

static void json_link(const struct run_plan *p, FILE *out)
{
    if (*p->link.text) {
        fprintf(out, ",\"link\":{\"bytes_per_second\":%.0f,\"delay_ms\":%g,\"synchronous\":",
                p->link.bytes_per_second, p->link.delay_ms);
        json_way(&p->link.sync, out);
        fprintf(out, ",\"proposed\":");
        json_way(&p->link.best, out);
        fprintf(out, "}");
    }
}

static void json_traffic(const struct run_plan *p, FILE *out)
{
    fprintf(out,
            ",\"wan_bytes_per_step\":%.0f,\"wan\":{\"contributed\":%" PRIu64
            ",\"replicated\":%" PRIu64 ",\"pulled\":%" PRIu64 "}",
            (double)plan_wan_bytes(p) / plan_round_steps(p), p->wan.contributed, p->wan.replicated,
            p->wan.pulled);
    if (pace_is_local(p->pace) && p->steps)
        fprintf(out, ",\"rounds\":%" PRIu64, p->rounds);
    json_link(p, out);
}

static void json_costs(const struct run_plan *p, FILE *out)
{
    (p->mode != MODE_LANES ? json_own_steps : json_steps)(p, out);
    json_traffic(p, out);
    fprintf(out,
            p->steps ? ",\"total_seconds_predicted\":%.3f" : ",\"total_seconds_predicted\":null",
            p->step_ms / 1e3 * (double)p->steps);
}

static void json_sites(const struct run_plan *p, FILE *out)
{
    fprintf(out, ",\"machine\":{\"cpu\":");
    quoted(out, p->machine.cpu_name);
    fprintf(out, ",\"cores\":%u,\"memory_bytes\":%" PRIu64 ",\"kernels\":\"%s\"},\"sites\":[",
            p->machine.cores, p->machine.memory_bytes, engine_kernels());
    for (uint32_t i = 0; i < p->site_count; i++) {
        fprintf(out, "%s", i ? "," : "");
        json_site(&p->site[i], p->measured, out);
    }
    fprintf(out, "],\"shards\":[");
    for (uint32_t s = 0; s < p->shard_count; s++) {
        fprintf(out, "%s", s ? "," : "");
        json_shard(p, s, out);
    }
    fprintf(out, "]");
    if (p->measured) {
        json_costs(p, out);
    } else if (p->torchrun.sites) {
        plan_torchrun_json(p, out);
        json_link(p, out);
    } else {
        json_unknown(out);
    }
}

int run_plan_print_json(const struct run_plan *p, FILE *out)
{
    fprintf(out, "{\"name\":");
    quoted(out, p->name);
    if (p->script) {
        fprintf(out, ",\"worker\":");
        quoted(out, p->script);
    }
    if (p->shapes.parameters) {
        plan_shapes_json(p, out);
        json_traffic(p, out);
    } else {
        json_sites(p, out);
    }
    plan_parts_json(p, out);
    plan_disk_json(p, out);
    plan_connections_json(p, out);
    plan_sent_files_json(p, out);
    if (p->mode != MODE_LANES)
        fprintf(out, ",\"parallel\":\"%s\"", p->mode == MODE_TORCHRUN ? "torchrun" : "script");
    else
        fprintf(out, ",\"parallel\":{\"data\":%u,\"tensor\":%u,\"pipeline\":1,\"zero\":%u}",
                data_parallel(p), p->parallel.tensor, p->parallel.shard);
    fprintf(out, ",\"reasons\":[");
    for (unsigned i = 0; i < p->reason_count; i++) {
        fprintf(out, "%s", i ? "," : "");
        quoted(out, p->reason[i]);
    }
    fprintf(out, "]}\n");
    return ferror(out) ? ERR_IO : 0;
}
