/* The options of sbatch. Viaduct runs one task per node, so the counts are converted to that. */
#include <stdlib.h>
#include <string.h>
#include <strings.h>

#include "lib/base/base.h"
#include "cli/batch/private.h"

#define DIRECTIVE "#SBATCH"
#define COUNT_MAX 1000000ULL

/* Of sbatch and srun: these take no next word. */
static const char flags[] =
    "exclusive|contiguous|spread-job|requeue|no-requeue|no-kill|hold|wait-all|parsable|test-only|"
    "overcommit|oversubscribe|quiet|verbose|label|unbuffered|overlap|exact|kill-on-bad-exit|pty|"
    "preserve-env|nice|container-writable|container-readonly|container-remap-root|"
    "container-mount-home|container-entrypoint";

static const char *long_name(struct batch *b, char letter)
{
    static const char *const names[] = {"Aaccount",       "aarray",
                                        "bbegin",         "Cconstraint",
                                        "ccpus-per-task", "Dchdir",
                                        "ddependency",    "Epreserve-env",
                                        "eerror",         "Ggpus",
                                        "Hhold",          "iinput",
                                        "Jjob-name",      "Kkill-on-bad-exit",
                                        "kno-kill",       "Llicenses",
                                        "llabel",         "Mclusters",
                                        "mdistribution",  "Nnodes",
                                        "nntasks",        "Oovercommit",
                                        "ooutput",        "ppartition",
                                        "Qquiet",         "qqos",
                                        "Score-spec",     "soversubscribe",
                                        "ttime",          "uunbuffered",
                                        "vverbose",       "Wwait",
                                        "wnodelist",      "xexclude"};
    for (unsigned i = 0; i < ARRAY_LEN(names); i++)
        if (names[i][0] == letter)
            return names[i] + 1;
    return batch_text(b, "%c", letter);
}

struct sbatch_option sbatch_next(struct batch *b, const struct bash_command *c, unsigned *index)
{
    const char *word = c->word[(*index)++];
    struct sbatch_option o = {.name = ""};
    if (word[0] != '-' || !word[1])
        return o;
    if (word[1] == '-') {
        const size_t n = strcspn(word, "=");
        o.name = batch_text(b, "%.*s", (int)n - 2, word + 2);
        o.value = word[n] ? word + n + 1 : NULL;
    } else {
        o.name = long_name(b, word[1]);
        o.value = word[2] ? word + 2 : NULL;
    }
    if (!o.value && *o.name && !batch_is_among(o.name, flags) && strncmp(o.name, "no-", 3) != 0 &&
        *index < c->count && c->word[*index][0] != '-')
        o.value = c->word[(*index)++];
    return o;
}

/* ---- counts ---- */
/* Returns the count in [TYPE:]COUNT, and stores the type in `r`. */
static unsigned gpus_in(struct batch *b, const char *value, struct resources *r)
{
    const char *colon = strrchr(value, ':');
    r->gpu_type = colon ? batch_text(b, "%.*s", (int)(colon - value), value) : NULL;
    return batch_count(colon ? colon + 1 : value);
}

/* Counts the GPUs in a list of NAME[:TYPE][:COUNT]. True: it has only plain GPUs, which have a key
 * of their own. */
static bool count_gres(struct batch *b, const char *value, unsigned line, struct resources *r)
{
    for (const char *at = value; *at; at += strcspn(at, ","), at += *at == ',') {
        const char *one = batch_text(b, "%.*s", (int)strcspn(at, ","), at);
        if (strcmp(one, "gpu") != 0 && strncmp(one, "gpu:", 4) != 0)
            continue;
        const char *colon = strrchr(one, ':');
        const unsigned count = colon ? batch_count(colon + 1) : 0;
        r->node_gpus = MAX(count, 1U);
        r->gpu_line = line;
        r->has_gres = strchr(value, ',') || (colon && (!count || colon != one + 3));
        return !r->has_gres;
    }
    return false;
}

bool sbatch_count(struct batch *b, struct sbatch_option o, unsigned line, struct resources *r)
{
    const struct {
        const char *names;
        unsigned *count;
    } counts[] = {{"nodes", &r->nodes},
                  {"ntasks", &r->tasks},
                  {"ntasks-per-node|tasks-per-node", &r->node_tasks},
                  {"cpus-per-task", &r->task_cpus},
                  {"cpus-per-gpu", &r->gpu_cpus},
                  {"gpus", &r->gpus},
                  {"gpus-per-node", &r->node_gpus},
                  {"gpus-per-task", &r->task_gpus}};
    if (o.value && strcmp(o.name, "gres") == 0)
        return count_gres(b, o.value, line, r);
    for (unsigned i = 0; o.value && i < ARRAY_LEN(counts); i++) {
        if (!batch_is_among(o.name, counts[i].names))
            continue;
        const bool is_of_gpus = *o.name == 'g';
        const char *first = batch_text(b, "%.*s", (int)strcspn(o.value, "-"), o.value);
        const unsigned count = is_of_gpus ? gpus_in(b, o.value, r) : batch_count(first);
        if (!count && batch_is_known(o.value))
            batch_note(b, line, "--%s: its value is no count", o.name);
        else if (!is_of_gpus && strchr(o.value, '-'))
            batch_note(b, line, "--%s: a site has no range, so the spec has %u", o.name, count);
        *counts[i].count = count ? count : *counts[i].count;
        r->gpu_line = is_of_gpus ? line : r->gpu_line;
        r->cpu_line = *o.name == 'c' ? line : r->cpu_line;
        r->task_line = counts[i].count == &r->tasks ? line : r->task_line;
        return true;
    }
    return false;
}

static unsigned share(unsigned all, unsigned parts)
{
    return (all + parts - 1) / parts;
}

static unsigned product(unsigned a, unsigned b)
{
    return (unsigned)MIN((unsigned long long)a * b, COUNT_MAX);
}

unsigned sbatch_nodes(const struct resources *r)
{
    if (r->nodes)
        return r->nodes;
    if (r->tasks && r->node_tasks)
        return share(r->tasks, r->node_tasks);
    return r->gpus && r->node_gpus ? share(r->gpus, r->node_gpus) : 1;
}

unsigned sbatch_node_tasks(const struct resources *r)
{
    return r->tasks ? share(r->tasks, sbatch_nodes(r)) : MAX(r->node_tasks, 1U);
}

unsigned sbatch_node_gpus(const struct resources *r)
{
    if (r->node_gpus)
        return r->node_gpus;
    return r->gpus ? share(r->gpus, sbatch_nodes(r)) : product(r->task_gpus, sbatch_node_tasks(r));
}

void sbatch_finish(struct batch *b, const struct resources *r)
{
    const unsigned gpus = sbatch_node_gpus(r);
    unsigned cpus =
        r->gpu_cpus ? product(r->gpu_cpus, gpus) : product(r->task_cpus, sbatch_node_tasks(r));
    b->nodes = sbatch_nodes(r);
    if (!r->nodes && b->nodes == 1 && ((r->tasks > 1 && !r->node_tasks) || r->gpus > 1))
        batch_note(b, MAX(r->task_line, r->gpu_line),
                   "Slurm's choice of the number of nodes: the spec has 1, so check `nodes`");
    if (gpus && !r->has_gres && r->gpu_type)
        batch_put(b, BATCH_SLURM, "gpus-per-node", batch_text(b, "%s:%u", r->gpu_type, gpus),
                  r->gpu_line);
    else if (gpus && !r->has_gres)
        batch_put(b, BATCH_SITE, "gpus", batch_text(b, "%u", gpus), r->gpu_line);
    if (!cpus && gpus && (r->has_gres || r->gpu_type)) /* what slurm/render.c gives with `gpus` */
        cpus = share(b->ranks, b->nodes) + 2 * gpus;
    if (cpus)
        batch_put(b, BATCH_SLURM, "cpus-per-task", batch_text(b, "%u", cpus),
                  r->cpu_line ? r->cpu_line : r->gpu_line);
}

/* ---- the lines ---- */
/* Converts M, M:S, H:M:S, D-H, D-H:M or D-H:M:S to a duration of the spec. NULL: no limit. Any
 * other text is left for the loader. */
static const char *time_of(struct batch *b, const char *value)
{
    static const unsigned unit_s[] = {3600, 60, 1};
    const char *dash = strchr(value, '-');
    const char *clock = dash ? dash + 1 : value;
    if (strcasecmp(value, "unlimited") == 0 || strcasecmp(value, "infinite") == 0)
        return NULL;
    if (value[strspn(value, "0123456789:-")] || strlen(value) > strlen("999-99:99:99"))
        return value;
    unsigned long long seconds = dash ? strtoull(value, NULL, 10) * 86400 : 0;
    unsigned unit = dash || strchr(clock, ':') != strrchr(clock, ':') ? 0 : 1;
    for (const char *at = clock; at && unit < ARRAY_LEN(unit_s); unit++) {
        seconds += strtoull(at, NULL, 10) * unit_s[unit];
        at = strchr(at, ':') ? strchr(at, ':') + 1 : NULL;
    }
    const unsigned long long minutes = (seconds + 59) / 60;
    if (!minutes)
        return NULL;
    return minutes % 60 ? batch_text(b, "%llum", minutes) : batch_text(b, "%lluh", minutes / 60);
}

static void take_option(struct batch *b, struct sbatch_option o, unsigned line, struct resources *r)
{
    if (!*o.name || o.name[strspn(o.name, "abcdefghijklmnopqrstuvwxyz-")])
        batch_note(b, line, "a word of this line is no known option of sbatch");
    else if (sbatch_count(b, o, line, r))
        return;
    else if (o.value && strcmp(o.name, "job-name") == 0)
        b->name = o.value;
    else if (o.value && strcmp(o.name, "chdir") == 0)
        b->folder = o.value;
    else if (o.value && strcmp(o.name, "time") == 0)
        batch_put(b, BATCH_SITE, o.name, time_of(b, o.value), line);
    else
        batch_put(b, batch_is_among(o.name, "partition|account") ? BATCH_SITE : BATCH_SLURM, o.name,
                  o.value ? o.value : "true", line);
}

void sbatch_read(struct bash_state *s, const char *text, struct resources *r)
{
    struct batch *b = s->batch;
    struct bash_command c;
    const char *ignored = NULL;
    unsigned line = 1;
    for (const char *at = text; *at; at += strcspn(at, "\n"), at += *at == '\n', line++) {
        if (strncmp(at, DIRECTIVE, strlen(DIRECTIVE)) != 0) {
            if (!strchr("#\n", at[strspn(at, " \t")]))
                ignored = "sbatch ignores this line too, because it follows a command";
            continue;
        }
        const char *rest = at + strlen(DIRECTIVE);
        struct bash_reader reader = {.state = s,
                                     .at = batch_text(b, "%.*s", (int)strcspn(rest, "\n"), rest),
                                     .is_directive = true};
        if (!bash_next(&reader, &c))
            continue;
        if (!ignored && batch_is_among(c.word[0], "hetjob|packjob"))
            ignored = "each further part of a heterogeneous job needs a site of its own";
        if (ignored)
            batch_note(b, line, DIRECTIVE ": %s", ignored);
        for (unsigned i = 0; !ignored && i < c.count;)
            take_option(b, sbatch_next(b, &c, &i), line, r);
    }
}
