/* The Slurm job that a run lives in: what its environment and scontrol say, why a start ended, how
 * often it may start again. */
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "slurm/slurm.h"

struct slurm_environment slurm_environment_read(void)
{
    struct slurm_environment e = {0};
    const char *job = getenv("SLURM_JOB_ID"), *restart = getenv("SLURM_RESTART_COUNT"),
               *het = getenv("SLURM_HET_SIZE"), *node = getenv("SLURMD_NODENAME");
    e.job = job ? strtoull(job, NULL, 10) : 0;
    e.inside = e.job > 0;
    e.restart = restart ? (uint32_t)strtoul(restart, NULL, 10) : 0;
    e.heterogeneous = het && strtoul(het, NULL, 10) > 1;
    char host[HOST_BYTES] = "";
    if (!node || !*node)
        node = gethostname(host, sizeof host - 1) == 0 ? host : "unknown";
    snprintf(e.node, sizeof e.node, "%.63s", node);
    return e;
}

/* ---- states ---- */
static const char *const state_names[SLURM_STATES] = {
    "UNKNOWN",       "PENDING",    "RUNNING",     "SUSPENDED", "COMPLETED", "CANCELLED",
    "FAILED",        "TIMEOUT",    "NODE_FAIL",   "PREEMPTED", "BOOT_FAIL", "DEADLINE",
    "OUT_OF_MEMORY", "COMPLETING", "CONFIGURING", "RESIZING",  "REQUEUED",  "REQUEUE_HOLD",
    "SPECIAL_EXIT",  "STAGE_OUT",  "STOPPED",     "REVOKED",   "SIGNALING",
};

enum slurm_state slurm_state_of(const char *text)
{
    size_t n = strspn(text, "ABCDEFGHIJKLMNOPQRSTUVWXYZ_");
    for (unsigned s = 1; n && s < SLURM_STATES; s++)
        if (strlen(state_names[s]) == n && strncmp(state_names[s], text, n) == 0)
            return (enum slurm_state)s;
    return SLURM_UNKNOWN;
}

const char *slurm_state_name(enum slurm_state state)
{
    return state_names[state < SLURM_STATES ? state : SLURM_UNKNOWN];
}

/* ---- what commands answer, between the lines that a wrapper or a welcome text adds ---- */
#define DIGITS "0123456789"

/* "4711" and "4711;cluster" of `sbatch --parsable`; "Submitted batch job 4711 on cluster x" of a
 * wrapper that drops the option. */
static bool submitted_in(const char *line, size_t length, char *id, size_t id_size, char *cluster,
                         size_t cluster_size)
{
    static const char said[] = "Submitted batch job ", on[] = " on cluster ";
    bool spoken = strncmp(line, said, strlen(said)) == 0;
    const char *at = spoken ? line + strlen(said) : line, *end = line + length;
    size_t digits = strspn(at, DIGITS);
    const char *after = at + digits, *mark = spoken ? on : ";";
    bool named = strncmp(after, mark, strlen(mark)) == 0;
    if (digits == 0 || digits >= id_size || (after != end && !named))
        return false;
    snprintf(id, id_size, "%.*s", (int)digits, at);
    after += named ? strlen(mark) : 0;
    snprintf(cluster, cluster_size, "%.*s", (int)(end - after), after);
    return true;
}

bool slurm_submitted(const char *text, char *id, size_t id_size, char *cluster, size_t cluster_size)
{
    bool found = false;
    for (size_t n; *text; text += n + (text[n] == '\n')) {
        n = strcspn(text, "\n");
        size_t length = n;
        while (length > 0 && (text[length - 1] == ' ' || text[length - 1] == '\r'))
            length--;
        found = submitted_in(text, length, id, id_size, cluster, cluster_size) || found;
    }
    return found;
}

bool slurm_state_is_end(enum slurm_state state)
{
    static const enum slurm_state ends[] = {
        SLURM_COMPLETED, SLURM_CANCELLED, SLURM_FAILED,   SLURM_TIMEOUT,       SLURM_NODE_FAIL,
        SLURM_PREEMPTED, SLURM_BOOT_FAIL, SLURM_DEADLINE, SLURM_OUT_OF_MEMORY, SLURM_REVOKED};
    for (unsigned i = 0; i < ARRAY_LEN(ends); i++)
        if (ends[i] == state)
            return true;
    return false;
}

/* ---- scontrol -o show ---- */
/* The line that begins with "Key=", or "". */
static const char *record_of(const char *text, const char *key)
{
    size_t n = strlen(key);
    for (; *text; text += strcspn(text, "\n"), text += *text == '\n')
        if (strncmp(text, key, n) == 0 && text[n] == '=')
            return text;
    return "";
}

/* The value of " Key=" in a record: up to the next blank. */
static bool value_of(const char *record, const char *key, char *out, size_t size)
{
    size_t n = strlen(key), length = strcspn(record, "\n");
    for (const char *p = record; (p = strstr(p, key)) && p < record + length; p += n)
        if ((p == record || p[-1] == ' ') && p[n] == '=') {
            snprintf(out, size, "%.*s", (int)strcspn(p + n + 1, " \n"), p + n + 1);
            return true;
        }
    return false;
}

static int64_t time_of(const char *text)
{
    struct tm t = {.tm_isdst = -1};
    char *end = strptime(text, "%Y-%m-%dT%H:%M:%S", &t);
    return end && !*end ? (int64_t)mktime(&t) : 0;
}

static void read_record(const char *text, struct slurm_job *out)
{
    char value[128];
    *out = (struct slurm_job){0};
    out->heterogeneous = value_of(text, "HetJobId", value, sizeof value);
    out->known = value_of(text, "JobState", value, sizeof value);
    if (out->known)
        out->state = slurm_state_of(value);
    if (value_of(text, "Restarts", value, sizeof value))
        out->restarts = (uint32_t)strtoul(value, NULL, 10);
    if (value_of(text, "StartTime", value, sizeof value))
        out->start_s = time_of(value);
    if (value_of(text, "EndTime", value, sizeof value))
        out->end_s = time_of(value);
    if (value_of(text, "PreemptTime", value, sizeof value))
        out->preempt_s = time_of(value);
    if (value_of(text, "TresPerNode", value, sizeof value)) {
        const unsigned gpus = slurm_gpus_in(value);
        const unsigned long component =
            value_of(text, "HetJobOffset", value, sizeof value) ? strtoul(value, NULL, 10) : 0;
        if (component < SITES_MAX)
            out->node_gpus[component] = gpus;
    }
    out->time_limit_reason =
        value_of(text, "Reason", value, sizeof value) && strcmp(value, "TimeLimit") == 0;
}

/* Each component has its own time limit, and is preempted by itself. */
static void add_component(struct slurm_job *job, const struct slurm_job *part)
{
    bool lost = part->state == SLURM_TIMEOUT || part->state == SLURM_PREEMPTED ||
                part->state == SLURM_NODE_FAIL || part->state == SLURM_BOOT_FAIL;
    if (!slurm_state_is_end(job->state) && lost)
        job->state = part->state;
    if (part->end_s && (!job->end_s || part->end_s < job->end_s))
        job->end_s = part->end_s;
    job->restarts = MAX(job->restarts, part->restarts);
    job->preempt_s = MAX(job->preempt_s, part->preempt_s);
    for (unsigned i = 0; i < SITES_MAX; i++)
        job->node_gpus[i] = MAX(job->node_gpus[i], part->node_gpus[i]);
    job->time_limit_reason = job->time_limit_reason || part->time_limit_reason;
}

static const char *next_job(const char *record)
{
    return record_of(record + strcspn(record, "\n"), "JobId");
}

void slurm_job_parse(const char *text, struct slurm_job *out)
{
    struct slurm_job part;
    text = record_of(text, "JobId");
    read_record(text, out);
    while (*(text = next_job(text))) {
        read_record(text, &part);
        if (out->heterogeneous && part.heterogeneous)
            add_component(out, &part);
    }
}

bool slurm_job_is_whole(const char *text)
{
    struct slurm_job part = {0};
    for (text = record_of(text, "JobId"); *text; text = next_job(text)) {
        read_record(text, &part);
        if (!part.known || !strchr(text, '\n'))
            return false;
    }
    return part.known;
}

int64_t slurm_drain_at_s(int64_t start_s, int64_t end_s, uint32_t drain_s)
{
    enum { LEAST_TRAINING_S = 60 };
    bool too_short = start_s && end_s - start_s < (int64_t)drain_s + LEAST_TRAINING_S;
    return end_s - (too_short ? MIN((end_s - start_s) / 2, (int64_t)drain_s) : (int64_t)drain_s);
}

void slurm_node_address(const char *text, char *out, size_t size)
{
    if (!value_of(record_of(text, "NodeName"), "NodeAddr", out, size))
        out[0] = '\0';
}

/* ---- causes ---- */
static const char *const cause_names[CAUSES] = {"time_limit",  "preemption", "node_failure",
                                                "job_failure", "cancelled",  "none",
                                                "requeued",    "unknown"};
static const char *const cause_texts[CAUSES] = {"time limit",
                                                "preemption",
                                                "node failure",
                                                "job failure",
                                                "cancelled",
                                                "an end without a message",
                                                "preemption or other requeue",
                                                "an end that Slurm did not explain"};

static_assert((int)CAUSE_TIME_LIMIT == (int)RETRY_TIME_LIMIT &&
                  (int)CAUSE_PREEMPTION == (int)RETRY_PREEMPTION &&
                  (int)CAUSE_NODE_FAILURE == (int)RETRY_NODE_FAILURE &&
                  (int)CAUSE_JOB_FAILURE == (int)RETRY_JOB_FAILURE,
              "budgets are counted by cause");

const char *slurm_cause_word(enum slurm_cause cause)
{
    return cause_names[cause < CAUSES ? cause : CAUSE_NONE];
}
const char *slurm_cause_text(enum slurm_cause cause)
{
    return cause_texts[cause < CAUSES ? cause : CAUSE_NONE];
}

enum slurm_cause slurm_why_term(const struct slurm_job *job, bool warned, int64_t planned_end_s,
                                int64_t now_s)
{
    static const struct {
        enum slurm_state state;
        enum slurm_cause cause;
    } certain[] = {
        {SLURM_PREEMPTED, CAUSE_PREEMPTION},   {SLURM_TIMEOUT, CAUSE_TIME_LIMIT},
        {SLURM_NODE_FAIL, CAUSE_NODE_FAILURE}, {SLURM_BOOT_FAIL, CAUSE_NODE_FAILURE},
        {SLURM_CANCELLED, CAUSE_CANCELLED},    {SLURM_DEADLINE, CAUSE_CANCELLED},
    };
    for (unsigned i = 0; i < ARRAY_LEN(certain); i++)
        if (job->state == certain[i].state)
            return certain[i].cause;
    /* in its grace time, or ending after it; its end was moved to that */
    if (job->preempt_s)
        return CAUSE_PREEMPTION;
    if (warned || job->time_limit_reason || (planned_end_s && now_s >= planned_end_s))
        return CAUSE_TIME_LIMIT;
    return CAUSE_CANCELLED; /* a person: scancel says it by this signal alone */
}

bool slurm_was_requeued(const struct slurm_job *job, uint32_t restart)
{
    return job->known && (job->state == SLURM_PENDING || job->restarts > restart);
}

/* Of a preemption only the steps are told. They ask to stop, or fail: so Slurm is asked about a
 * failure too. */
bool slurm_needs_asking(const struct slurm_ending *end)
{
    return !end->completed && (end->terminated || (!end->warned && !end->final));
}

enum slurm_cause slurm_why(const struct slurm_ending *end, const struct slurm_job *job)
{
    if (!slurm_needs_asking(end))
        return !end->completed && end->warned ? CAUSE_TIME_LIMIT : CAUSE_NONE;
    /* a person may cancel while the run saves for its time limit */
    bool requeued = slurm_was_requeued(job, end->restart),
         warned = end->warned && (!job->known || requeued);
    enum slurm_cause cause = slurm_why_term(job, warned, end->planned_end_s, end->now_s);
    if (cause != CAUSE_CANCELLED)
        return cause;
    if (requeued)
        return CAUSE_REQUEUED;
    if (end->failed && !end->terminated && !slurm_state_is_end(job->state))
        return CAUSE_JOB_FAILURE;
    return job->known ? CAUSE_CANCELLED : CAUSE_UNKNOWN;
}

enum slurm_cause slurm_why_silent(enum slurm_state accounted)
{
    switch (accounted) {
    case SLURM_PREEMPTED: return CAUSE_PREEMPTION;
    case SLURM_TIMEOUT: return CAUSE_TIME_LIMIT;
    case SLURM_CANCELLED:
    case SLURM_DEADLINE: return CAUSE_CANCELLED;
    case SLURM_FAILED:
    case SLURM_OUT_OF_MEMORY:
    case SLURM_COMPLETED: return CAUSE_JOB_FAILURE;
    case SLURM_NODE_FAIL:
    case SLURM_BOOT_FAIL: return CAUSE_NODE_FAILURE;
    default: return CAUSE_REQUEUED;
    }
}

/* ---- the book ---- */
static bool read_start(const char *line, struct slurm_book *b)
{
    unsigned long long job;
    unsigned restart;
    char node[64];
    long long at;
    if (sscanf(line, "start %llu %u %63s %lld", &job, &restart, node, &at) != 4)
        return false;
    if (job != b->job && !b->resubmitted) /* somebody submitted it again: budgets begin anew */
        memset(b->used, 0, sizeof b->used);
    b->resubmitted = false;
    b->starts++;
    b->job = job;
    b->restart = restart;
    snprintf(b->node, sizeof b->node, "%s", node);
    b->requeued = CAUSE_REQUEUED;
    b->open = true;
    b->last_s = at;
    return true;
}

static bool read_end(const char *line, struct slurm_book *b)
{
    char name[32];
    long long at;
    if (strcmp(line, "resubmitted") == 0 && b->starts > 0 && !b->open)
        return b->resubmitted = true;
    bool requeued = sscanf(line, "requeued %31s %lld", name, &at) == 2;
    if (!requeued && sscanf(line, "end %31s %lld", name, &at) != 2)
        return false;
    unsigned c = 0;
    while (c < CAUSES && strcmp(cause_names[c], name) != 0)
        c++;
    if (c == CAUSES)
        return false;
    b->last_s = at;
    if (requeued) {
        b->requeued = (enum slurm_cause)c;
        return true;
    }
    b->open = false;
    b->last = (enum slurm_cause)c;
    if (c < RETRIES)
        b->used[c]++;
    return true;
}

int slurm_book_parse(const char *text, struct slurm_book *out, struct err *err)
{
    struct slurm_book b = {.last = CAUSE_NONE};
    unsigned number = 1;
    for (const char *line = text; *line; number++) {
        size_t n = strcspn(line, "\n");
        char copy[200];
        if (n >= sizeof copy || b.starts > SLURM_STARTS_MAX)
            return err_set(err, ERR_CORRUPT,
                           "line %u is too long, or there are more than %d starts", number,
                           SLURM_STARTS_MAX);
        if (!line[n]) /* the host died while it wrote, or its disk was full */
            break;
        snprintf(copy, sizeof copy, "%.*s", (int)n, line);
        if (!read_start(copy, &b) && !read_end(copy, &b))
            return err_set(err, ERR_CORRUPT, "line %u is neither a start nor an end", number);
        line += n + 1;
    }
    *out = b;
    return 0;
}

bool slurm_may_retry(const struct slurm_book *book, enum slurm_cause cause,
                     const uint32_t retries[RETRIES])
{
    return (unsigned)cause < RETRIES && book->used[cause] < retries[cause];
}
