/* What Prometheus reads: one table says each metric's name, type, labels, help and place in struct
 * scrape; docs/manual/metrics.md is held against it. */
#include "lib/report/report.h"

#include <math.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

const char *const scrape_role_name[SCRAPE_ROLES] = {"coordinator", "agent",  "worker",
                                                    "ps",          "export", "slurm"};
static const char *const phases[SCRAPE_PHASES] = {"starting", "running", "finishing",
                                                  "stopping", "done",    "failed"};
static const char *const anomalies[ANOMALY_KINDS] = {"loss", "step_seconds"};
static const char *const training[SCRAPE_TRAINING] = {"train", "prune"};
static const char *const version[] = {VIADUCT_VERSION};

/* Which samples a metric has: one, or one for each value of a label. The sites are the run's
 * own. */
enum of {
    OF_RUN,
    OF_SITE,
    OF_STORE,
    OF_ROLE,
    OF_PART,
    OF_PHASE,
    OF_TRAINING,
    OF_ANOMALY,
    OF_VERSION,
    OF_VALUE
};
static const struct {
    const char *label;
    const char *const *value;
    unsigned count;
} labels[] = {
    [OF_RUN] = {NULL, NULL, 1},
    [OF_SITE] = {"site", NULL, 0},
    [OF_STORE] = {"store", NULL, 0},
    [OF_ROLE] = {"role", scrape_role_name, SCRAPE_ROLES},
    [OF_PART] = {"part", metric_part_name, METRIC_PARTS},
    [OF_PHASE] = {"phase", phases, SCRAPE_PHASES},
    [OF_TRAINING] = {"training_phase", training, SCRAPE_TRAINING},
    [OF_ANOMALY] = {"of", anomalies, ANOMALY_KINDS},
    [OF_VERSION] = {"version", version, 1},
    [OF_VALUE] = {"name", NULL, 0},
};

enum type { GAUGE, COUNTER, INFO, HISTOGRAM };
#define AT(field) offsetof(struct scrape, field)
static const struct family {
    const char *name;
    enum type type;
    enum of of;
    size_t at;
    const char *help;
} families[] = {
    {"viaduct_build_info", INFO, OF_VERSION, AT(one), "Version of the coordinator."},
    {"viaduct_run_info", INFO, OF_RUN, AT(one), "1 for each run; its labels name the run."},
    {"viaduct_start_time_seconds", GAUGE, OF_RUN, AT(start_time),
     "When this coordinator process started, since 1970. Counters count from there."},
    {"viaduct_run_phase", GAUGE, OF_PHASE, AT(phase),
     "1 for the phase that the run is in, 0 for the others."},
    {"viaduct_training_phase", GAUGE, OF_TRAINING, AT(training),
     "1 for the phase of training to which the next step belongs, 0 for the others."},
    {"viaduct_step", GAUGE, OF_RUN, AT(step), "Newest committed step; a rollback lowers it."},
    {"viaduct_steps_planned", GAUGE, OF_RUN, AT(steps_planned), "Steps of the whole run."},
    {"viaduct_epoch", GAUGE, OF_RUN, AT(epoch), "Epoch of the newest step, counted from 1."},
    {"viaduct_epochs_planned", GAUGE, OF_RUN, AT(epochs_planned), "Epochs of the whole run."},
    {"viaduct_loss", GAUGE, OF_RUN, AT(loss), "Mean training loss of the newest step."},
    {"viaduct_accuracy_ratio", GAUGE, OF_RUN, AT(accuracy),
     "Share of the newest step's samples that were classified right."},
    {"viaduct_value", GAUGE, OF_VALUE, AT(own),
     "What the training program measured itself, the newest value of each name."},
    {"viaduct_learning_rate", GAUGE, OF_RUN, AT(lr), "Learning rate of the newest step."},
    {"viaduct_steps_total", COUNTER, OF_RUN, AT(steps), "Steps committed."},
    {"viaduct_samples_total", COUNTER, OF_RUN, AT(samples), "Samples of committed steps."},
    {"viaduct_step_duration_seconds", HISTOGRAM, OF_RUN, AT(timing[TIMING_STEP]),
     "Time from one commit to the next."},
    {"viaduct_step_part_seconds_total", COUNTER, OF_PART, AT(part),
     "Where the steps' time went, mean over ranks."},
    {"viaduct_step_part_slowest_seconds_total", COUNTER, OF_PART, AT(part_max),
     "Where the steps' time went, at each step's slowest rank."},
    {"viaduct_site_awaited_seconds_total", COUNTER, OF_SITE, AT(waited_for),
     "Time for which the other sites have waited for this site, as a mean over the ranks."},
    {"viaduct_site_up", GAUGE, OF_SITE, AT(site_up),
     "1 when an agent on each of the site's nodes is connected; no sample for a site that is not "
     "wanted now."},
    {"viaduct_ranks", GAUGE, OF_SITE, AT(ranks), "Ranks that are connected."},
    {"viaduct_ranks_wanted", GAUGE, OF_SITE, AT(ranks_wanted), "Ranks that are expected."},
    {"viaduct_shards", GAUGE, OF_SITE, AT(shards),
     "Parameter-server processes that are connected."},
    {"viaduct_shards_wanted", GAUGE, OF_SITE, AT(shards_wanted),
     "Parameter-server processes that the coordinator expects to be connected."},
    {"viaduct_round", GAUGE, OF_RUN, AT(round),
     "Committed exchanges between sites; without local steps, the same as the step."},
    {"viaduct_local_step", GAUGE, OF_SITE, AT(local_step),
     "Local steps that the site has made in the open round."},
    {"viaduct_site_waiting", GAUGE, OF_SITE, AT(waiting),
     "1 when the site has made its local steps and waits for a slower site."},
    {"viaduct_lanes", GAUGE, OF_SITE, AT(lanes),
     "Lanes of the global batch that the site computes."},
    {"viaduct_wan_sent_bytes_total", COUNTER, OF_SITE, AT(wan_sent),
     "Bytes that the site's processes sent to other sites, TLS and headers included."},
    {"viaduct_restarts_total", COUNTER, OF_ROLE, AT(restarts),
     "Processes that died and were replaced, over all starts of the run."},
    {"viaduct_rollbacks_total", COUNTER, OF_RUN, AT(rollbacks), "Rollbacks to a checkpoint."},
    {"viaduct_lost_steps_total", COUNTER, OF_RUN, AT(lost_steps),
     "Steps that rollbacks have undone."},
    {"viaduct_anomalies_total", COUNTER, OF_ANOMALY, AT(anomalies),
     "Sudden rises of the loss or of a step's duration."},
    {"viaduct_view", GAUGE, OF_RUN, AT(view),
     "Rises with each change of the sites or replicas that take part."},
    {"viaduct_generation", GAUGE, OF_RUN, AT(generation), "Rises with each rollback."},
    {"viaduct_checkpoint_step", GAUGE, OF_RUN, AT(checkpoint_step),
     "Step of the newest durable checkpoint. It is absent before the first checkpoint."},
    {"viaduct_checkpoint_timestamp_seconds", GAUGE, OF_RUN, AT(checkpoint_time),
     "Unix time at which the newest checkpoint became durable."},
    {"viaduct_checkpoint_interval_steps", GAUGE, OF_RUN, AT(checkpoint_every),
     "Steps from one checkpoint to the next, as the spec says."},
    {"viaduct_checkpoint_interval_seconds", GAUGE, OF_RUN, AT(checkpoint_every_s),
     "Seconds from one checkpoint to the next, if the spec gives a duration."},
    {"viaduct_checkpoint_replicas", GAUGE, OF_RUN, AT(checkpoint_replicas),
     "Copies of each checkpoint that the spec asks for."},
    {"viaduct_checkpoint_durable", GAUGE, OF_SITE, AT(durable),
     "1 when the site has verified the newest durable checkpoint."},
    {"viaduct_checkpoint_stored", GAUGE, OF_STORE, AT(stored),
     "1 when the object store has a verified copy of the newest durable checkpoint."},
    {"viaduct_store_step", GAUGE, OF_STORE, AT(store_step),
     "Step of the newest verified copy in the object store, or 0 if there is none."},
    {"viaduct_store_up", GAUGE, OF_STORE, AT(store_up),
     "0 when the last attempt to bring the object store up to date failed."},
    {"viaduct_log_sync_seconds", HISTOGRAM, OF_RUN, AT(timing[TIMING_LOG]),
     "How long the disk took to make decisions durable."},
    {"viaduct_log_waits_total", COUNTER, OF_RUN, AT(log_waits),
     "Steps whose commit had to wait until the disk had stored the log."},
};

/* le as text, and as the number that it says. */
static const struct {
    const char *text;
    double value;
} bounds[SCRAPE_TIMINGS][SCRAPE_BUCKETS] = {
#define LE(v) {#v, v}
    [TIMING_STEP] = {LE(0.005), LE(0.01), LE(0.025), LE(0.05), LE(0.1), LE(0.25), LE(0.5), LE(1.0),
                     LE(2.5), LE(5.0), LE(10.0), LE(30.0), LE(60.0), LE(120.0)},
    [TIMING_LOG] = {LE(0.00025), LE(0.0005), LE(0.001), LE(0.0025), LE(0.005), LE(0.01), LE(0.025),
                    LE(0.05), LE(0.1), LE(0.25), LE(0.5), LE(1.0), LE(2.5), LE(5.0)},
#undef LE
};

void scrape_time(struct scrape *s, enum scrape_timing of, double seconds)
{
    unsigned i = 0;
    if (!(seconds >= 0))
        return;
    while (i < SCRAPE_BUCKETS && seconds > bounds[of][i].value)
        i++;
    s->timing[of].count[i]++;
    s->timing[of].sum += seconds;
}

/* ---- text ---- */
static void put_label(FILE *f, const char *name, const char *value)
{
    fprintf(f, "%s=\"", name);
    for (const char *p = value; *p; p++) {
        if (*p == '"' || *p == '\\')
            fputc('\\', f);
        fputs(*p == '\n' ? "\\n" : (char[]){*p, '\0'}, f);
    }
    fputc('"', f);
}

static void put_sample(FILE *f, const struct scrape *s, const char *name, const char *suffix,
                       const char *label, const char *value, double v)
{
    char number[NUMBER_TEXT_BYTES];
    fprintf(f, "%s%s{", name, suffix);
    put_label(f, "run", s->run);
    fputc(',', f);
    put_label(f, "job_id", s->job); /* two runs of one spec are two series */
    if (label) {
        fputc(',', f);
        put_label(f, label, value);
    }
    number_text(number, isfinite(v) ? v : 0);
    fprintf(f, "} %s\n", isfinite(v) ? number : v > 0 ? "+Inf" : "-Inf");
}

static void put_histogram(FILE *f, const struct scrape *s, const struct family *m,
                          enum scrape_timing of)
{
    uint64_t below = 0;
    for (unsigned i = 0; i <= SCRAPE_BUCKETS; i++) {
        below += s->timing[of].count[i];
        put_sample(f, s, m->name, "_bucket", "le", i < SCRAPE_BUCKETS ? bounds[of][i].text : "+Inf",
                   (double)below);
    }
    put_sample(f, s, m->name, "_sum", NULL, NULL, s->timing[of].sum);
    put_sample(f, s, m->name, "_count", NULL, NULL, (double)below);
}

static const char *value_of(const struct scrape *s, enum of of, unsigned i)
{
    if (of == OF_STORE)
        return s->store[i].address;
    return of == OF_RUN ? NULL : of == OF_SITE ? s->site[i] : labels[of].value[i];
}

static void put_family(FILE *f, const struct scrape *s, const struct family *m, bool openmetrics)
{
    static const struct {
        const char *text, *openmetrics, *suffix;
    } types[] = {[GAUGE] = {"gauge", "gauge", ""},
                 [COUNTER] = {"counter", "counter", "_total"},
                 [INFO] = {"gauge", "info", "_info"},
                 [HISTOGRAM] = {"histogram", "histogram", ""}};
    /* OpenMetrics names the family without what its samples end with */
    int length = (int)(strlen(m->name) - (openmetrics ? strlen(types[m->type].suffix) : 0));
    fprintf(f, "# HELP %.*s %s\n# TYPE %.*s %s\n", length, m->name, m->help, length, m->name,
            openmetrics ? types[m->type].openmetrics : types[m->type].text);
    if (m->type == HISTOGRAM) {
        put_histogram(f, s, m, m->at == AT(timing[TIMING_STEP]) ? TIMING_STEP : TIMING_LOG);
        return;
    }
    for (unsigned i = 0; m->of == OF_VALUE && i < s->own.count; i++)
        if (!isnan(s->own.at[i].value))
            put_sample(f, s, m->name, "", labels[m->of].label, s->own.at[i].name,
                       s->own.at[i].value);
    const double *v = (const double *)(const void *)((const char *)s + m->at);
    unsigned count = m->of == OF_SITE    ? s->site_count
                     : m->of == OF_STORE ? s->store_count
                                         : labels[m->of].count;
    for (unsigned i = 0; i < count; i++)
        if (!isnan(v[i]))
            put_sample(f, s, m->name, "", labels[m->of].label, value_of(s, m->of, i), v[i]);
}

size_t scrape_write(const struct scrape *s, bool openmetrics, char *out, size_t size)
{
    char *text = NULL;
    size_t n = 0;
    FILE *f = open_memstream(&text, &n);
    CHECK(f != NULL);
    for (unsigned i = 0; i < ARRAY_LEN(families); i++)
        put_family(f, s, &families[i], openmetrics);
    if (openmetrics)
        fputs("# EOF\n", f);
    bool good = fclose(f) == 0 && n < size;
    if (good)
        memcpy(out, text, n);
    free(text);
    return good ? n : 0;
}
