/* What is left of a spec: its resolved text. */
#include <ctype.h>
#include <math.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/security/patterns.h"
#include "lib/base/text/utf8.h"
#include "jobs/check.h"
#include "jobs/keys.h"

/* Grows as it is written; malloc. */
struct text {
    char *at;
    size_t size, used;
};
static void add(struct text *t, const char *fmt, ...) __attribute__((format(printf, 2, 3)));
static void add(struct text *t, const char *fmt, ...)
{
    va_list ap, again;
    va_start(ap, fmt);
    va_copy(again, ap);
    size_t n = (size_t)vsnprintf(t->at + t->used, t->size - t->used, fmt, ap);
    if (n >= t->size - t->used) {
        t->size = 2 * (t->size + n);
        t->at = realloc(t->at, t->size);
        CHECK(t->at != NULL);
        vsnprintf(t->at + t->used, t->size - t->used, fmt, again);
    }
    va_end(again);
    va_end(ap);
    t->used += n;
}

/* Characters of two or three bytes that a YAML reader refuses or folds when they stand as they are:
 * U+0080 to U+009F, the line ends U+2028 and U+2029, U+FEFF, U+FFFE, U+FFFF. Returns the code
 * point, or 0. */
static unsigned yaml_forbids(const unsigned char *p)
{
    unsigned code = utf8_code(p);
    return (code >= 0x80 && code < 0xa0) || code == 0x2028 || code == 0x2029 || code == 0xfeff ||
                   code == 0xfffe || code == 0xffff
               ? code
               : 0;
}

/* The next load must read the same text: a dollar, a line end, any character that a path may
 * hold. */
static void add_quoted(struct text *t, const char *s)
{
    add(t, "\"");
    for (; *s; s++) {
        unsigned code = yaml_forbids((const unsigned char *)s);
        if (code) {
            add(t, "\\u%04x", code);
            s += code < 0x800 ? 1 : 2;
        } else {
            add(t,
                *s == '"' || *s == '\\'      ? "\\%c"
                : *s == '$'                  ? "$%c"
                : iscntrl((unsigned char)*s) ? "\\x%02x"
                                             : "%c",
                *s);
        }
    }
    add(t, "\"");
}

static void add_text(struct text *t, const char *key, const char *s)
{
    add(t, "%s: ", key);
    add_quoted(t, s);
}

/* Names that a YAML reader would take for a number or a truth. */
static const char *quote_of(const char *name)
{
    static const char *const words[] = {"true", "false", "null", "yes", "no",
                                        "on",   "off",   "y",    "n"};
    bool quoted = isdigit((unsigned char)*name);
    for (unsigned i = 0; i < ARRAY_LEN(words); i++)
        quoted = quoted || strcmp(name, words[i]) == 0;
    return quoted ? "\"" : "";
}

/* ---- what the table of keys says ---- */
static const void *member(const struct key *k, const void *from)
{
    return (const char *)from + k->at;
}

static double number_of(const struct key *k, const void *from)
{
    const void *p = member(k, from);
    return k->field == FIELD_U32      ? *(const uint32_t *)p
           : k->field == FIELD_U64    ? (double)*(const uint64_t *)p
           : k->field == FIELD_FLOAT  ? (double)*(const float *)p
           : k->field == FIELD_DOUBLE ? *(const double *)p
                                      : *(const bool *)p;
}

static const char *file_of(const struct key *k, const void *from)
{
    return k->file_at ? *(const char *const *)((const char *)from + k->file_at) : NULL;
}

/* Whether the spec has a value for it: a number that is outside of its limits is none. */
static bool has_value(const struct key *k, const void *from)
{
    if (file_of(k, from))
        return true;
    double v;
    if (k->of &&
        strcmp(key_chooser(k)->words[(unsigned)number_of(key_chooser(k), from)], k->of) != 0)
        return false;
    switch (k->field) {
    case FIELD_NONE: return k->type == KEY_MAP;
    case FIELD_SHOWN: return true;
    case FIELD_TEXT: return *(const char *const *)member(k, from) != NULL;
    case FIELD_TEXTS:
    case FIELD_INTS: return *(const uint32_t *)((const char *)from + k->count_at) > 0;
    case FIELD_U32:
    case FIELD_U64:
    case FIELD_FLOAT:
    case FIELD_DOUBLE:
    case FIELD_BOOL: break;
    }
    v = number_of(k, from);
    if (k->type == KEY_MAP || (k->type == KEY_BOOL && !k->fallback))
        return v != 0;
    if (k->type == KEY_ENUM && !k->fallback &&
        (strcmp(k->words[0], "auto") == 0 || strcmp(k->words[0], "continue") == 0 ||
         strcmp(k->words[0], "single-use") == 0))
        return v != 0;
    if (k->word)
        return v != KEY_UNSET;
    return (k->type != KEY_INT && k->type != KEY_NUMBER && k->type != KEY_STEPS) ||
           (k->exclusive_min ? v > k->min : v >= k->min);
}

static void add_ints(struct text *t, const uint32_t *v, uint32_t n)
{
    for (uint32_t i = 0; i < n; i++)
        add(t, "%s%u", i ? ", " : "[", v[i]);
    add(t, "]");
}

static void add_choices(struct text *t, const struct key *list, uint32_t bits)
{
    char path[80];
    snprintf(path, sizeof path, "%s[]", list->path);
    const struct key *k = key_find(path);
    for (unsigned i = 0, n = 0; k->words[i]; i++)
        if (bits >> i & 1)
            add(t, "%s%s", n++ ? ", " : "[", k->words[i]);
    add(t, "]");
}

static void add_value(struct text *t, const struct key *k, const void *from)
{
    char number[NUMBER_TEXT_BYTES];
    if (k->field == FIELD_SHOWN) {
        add(t, "%s", k->fallback);
    } else if (file_of(k, from)) {
        add_quoted(t, file_of(k, from));
    } else if (k->field == FIELD_TEXT) {
        const char *s = *(const char *const *)member(k, from);
        /* the door has always been in quotes, and a finished run is known by its spec's hash */
        if (k->type == KEY_NAME && strcmp(k->path, "coordinator.door") != 0)
            add(t, "%s%s%s", quote_of(s), s, quote_of(s));
        else
            add_quoted(t, s);
    } else if (k->field == FIELD_INTS) {
        add_ints(t, member(k, from), *(const uint32_t *)((const char *)from + k->count_at));
    } else if (k->field == FIELD_TEXTS) {
        for (uint32_t i = 0; i < *(const uint32_t *)((const char *)from + k->count_at); i++) {
            add(t, "%s", i ? ", " : "[");
            add_quoted(t, ((const char *const *)member(k, from))[i]);
        }
        add(t, "]");
    } else if (k->type == KEY_LIST) {
        add_choices(t, k, *(const uint32_t *)member(k, from));
    } else if (k->type == KEY_ENUM) {
        unsigned i = (unsigned)number_of(k, from);
        add(t, "%s", k->words[k->field == FIELD_BOOL ? !i : i]);
    } else if (k->type == KEY_BOOL) {
        add(t, "%s", number_of(k, from) != 0 ? "true" : "false");
    } else if (k->type == KEY_NUMBER) {
        double v = number_of(k, from);
        if (k->field == FIELD_FLOAT && v != floor(v))
            number_text_float(number, (float)v);
        else
            number_text(number, v);
        add(t, "%s", number);
    } else {
        add(t, "%.0f%s", number_of(k, from), k->type == KEY_STEPS ? " steps" : "");
    }
}

/* The values below a path, in the order of the table, and maps of such: "a: 1, b: {c: 2}". A map
 * without values is left out. Returns how many there are. */
static unsigned add_keys(struct text *t, const char *path, const void *from, const char *between)
{
    const struct key *child[KEY_CHILDREN_MAX];
    unsigned n = key_children(path, child, KEY_CHILDREN_MAX), added = 0;
    for (unsigned i = 0; i < n; i++) {
        size_t before = t->used;
        if (!has_value(child[i], from))
            continue;
        add(t, "%s%s: ", added ? between : "", key_last(child[i]));
        if (child[i]->type != KEY_MAP) {
            add_value(t, child[i], from);
            added++;
            continue;
        }
        add(t, "{");
        if (add_keys(t, child[i]->path, from, ", ") > 0)
            added++;
        else
            t->used = before;
        if (t->used > before)
            add(t, "}");
    }
    return added;
}

/* ---- what it does not say ---- */
static void add_slurm(struct text *t, const struct job_slurm *s, bool first)
{
    if (s->time_s)
        add(t, ", time: %us", s->time_s);
    if (s->partition)
        add(t, ", partition: \"%s\"", s->partition);
    if (s->account)
        add(t, ", account: \"%s\"", s->account);
    add(t, ", slurm: {");
    if (first)
        add(t,
            "drain: %us, retries: {time_limit: %u, preemption: %u, node_failure: %u, job_failure: "
            "%u}",
            s->drain_s, s->retries[RETRY_TIME_LIMIT], s->retries[RETRY_PREEMPTION],
            s->retries[RETRY_NODE_FAILURE], s->retries[RETRY_JOB_FAILURE]);
    for (uint32_t i = 0; i < s->option_count; i++) {
        const char *v = s->option[i].value,
                   *quote = v && strspn(v, "0123456789") < strlen(v) ? "\"" : "";
        add(t, "%s%s: %s%s%s", first || i ? ", " : "", s->option[i].name, quote, v ? v : "true",
            quote);
    }
    for (uint32_t i = 0; i < s->srun_count; i++) {
        add(t, "%s%s", first || i || s->option_count ? ", " : "", i ? "" : "srun: [");
        add_quoted(t, s->srun[i]);
    }
    add(t, "%s}", s->srun_count ? "]" : "");
}

const char *job_calibration_name(enum job_calibration c)
{
    return key_find("export.quantize.calibration")->words[c];
}

const char *job_codec_word(const struct job_spec *s)
{
    return key_find("sync.between.codec")->words[s->between.codec];
}

static void add_private(struct text *t, const struct job *job, const char *key, const char *value)
{
    if (private_is_hidden(job, key))
        add(t, "\"${private:%s}\"", key);
    else
        add_quoted(t, value);
}

/* An empty list is left out, because a finished run is known by its spec's hash. */
static void add_list(struct text *t, const char *key, const char *const *items, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++) {
        add(t, "%s%s", i ? "" : key, i ? ", " : ": [");
        add_quoted(t, items[i]);
    }
    add(t, "%s", count ? "]\n" : "");
}

static void add_worker(struct text *t, const struct job *job)
{
    const struct job_worker *w = &job->spec.worker;
    char key[PRIVATE_KEY_BYTES];
    add(t, "worker:\n");
    add_text(t, "  program", w->program);
    add(t, "\n  args: [");
    for (uint32_t i = 0; i < w->arg_count; i++) {
        add(t, "%s", i ? ", " : "");
        snprintf(key, sizeof key, "args.%u", i);
        add_private(t, job, key, w->args[i]);
    }
    if (w->resume_args)
        add(t, "]\n  resume_args: [");
    for (uint32_t i = 0; w->resume_args && i < w->resume_arg_count; i++) {
        add(t, "%s", i ? ", " : "");
        add_quoted(t, w->resume_args[i]);
    }
    add(t, "]\n  env: {");
    for (uint32_t i = 0; i < w->env_count; i++) {
        const char *value = strchr(w->env[i], '=') + 1;
        add(t, "%s%.*s: ", i ? ", " : "", (int)(value - 1 - w->env[i]), w->env[i]);
        snprintf(key, sizeof key, "env.%.*s", (int)(value - 1 - w->env[i]), w->env[i]);
        add_private(t, job, key, value);
    }
    add(t, "}\n");
    add_text(t, "  folder", w->folder);
    add(t, "\n  grace: %us\n%s%s", w->grace_s, w->restarts_always ? "  restart: always\n" : "",
        w->trusts_command ? "  exit_code: command\n" : "");
    add_list(t, "  inputs", w->inputs, w->input_count);
    add_list(t, "  local", w->local, w->local_count);
}

static void add_sources(struct text *t, const struct job_spec *s)
{
    for (uint32_t i = 0; i < s->source_count; i++) {
        add(t, "%s    - {", i ? "" : "data:\n  sources:\n");
        add_keys(t, "data.sources[]", &s->sources[i], ", ");
        add(t, "}\n");
    }
}

static void add_site(struct text *t, const struct job_site *site, bool first)
{
    struct job_site plain = *site; /* its door stands behind what Slurm is told */
    plain.door = plain.door_address = NULL;
    plain.via = job_written_via(site);
    plain.nodes = site->nodes > 1 ? site->nodes : 0;
    add(t, "  - {");
    add_keys(t, "sites[]", &plain, ", ");
    if (site->via == VIA_SLURM || (site->via == VIA_JOIN && site->slurm.given))
        add_slurm(t, &site->slurm, first || site->via == VIA_JOIN);
    add(t, "%s", site->ssh.on ? ", host: []" : ""); /* see struct job_ssh */
    if (site->door)
        add_text(t, ", door", site->door);
    if (site->door_address)
        add_text(t, ", door_address", site->door_address);
    add(t, "}\n");
}

/* Only what the user wrote: a default here would contradict the script. */
static void add_own_train(struct text *t, const struct job_spec *s)
{
    static const char *const paths[] = {"train.epochs", "train.steps", "train.batch", "train.seed",
                                        "train.on_spike"};
    for (unsigned i = 0, added = 0; i < ARRAY_LEN(paths); i++) {
        const struct key *k = key_find(paths[i]);
        if (!has_value(k, s))
            continue;
        add(t, "%s%s: ", added++ ? "\n  " : "", key_last(k));
        add_value(t, k, s);
    }
}

static void add_train(struct text *t, const struct job_spec *s)
{
    add(t, "train:\n  ");
    if (s->mode != MODE_LANES)
        add_own_train(t, s);
    else
        add_keys(t, "train", s, "\n  ");
    add(t, "\n");
}

static void add_own_loop(struct text *t, const struct job_spec *s)
{
    const struct key *child[KEY_CHILDREN_MAX];
    unsigned n = key_children("sync.between", child, KEY_CHILDREN_MAX);
    add(t, "parallel: %s\nsync: {between: {", job_parallel_word(s));
    for (unsigned i = 0; i < n; i++) {
        if (!has_value(child[i], s) || strcmp(key_last(child[i]), "span_epochs") == 0)
            continue;
        add(t, "%s: ", key_last(child[i]));
        if (s->between.auto_outer && strcmp(key_last(child[i]), "outer") == 0) {
            add(t, "auto");
        } else if (child[i]->type == KEY_MAP) {
            add(t, "{");
            add_keys(t, child[i]->path, s, ", ");
            add(t, "}");
        } else {
            add_value(t, child[i], s);
        }
        add(t, ", ");
    }
    if (s->between.wait_s == WAIT_FOREVER)
        add(t, "wait: forever}}\n");
    else
        add(t, "wait: %us}}\n", s->between.wait_s);
}

/* JSON is YAML, except for variables and a few characters. */
static void add_serve(struct text *t, const char *json)
{
    add(t, "serve: ");
    for (; *json; json++) {
        unsigned code = yaml_forbids((const unsigned char *)json);
        if (code) {
            add(t, "\\u%04x", code);
            json += code < 0x800 ? 1 : 2;
        } else {
            add(t, *json == '$' ? "$%c" : "%c", *json);
        }
    }
    add(t, "\n");
}

static struct job_spec as_written(const struct job *job)
{
    struct job_spec s = job_without_ssh_gateway(&job->spec);
    if (s.mode != MODE_LANES) {
        s.prune.sparsity = s.recovery.sparsity;
        s.prune.epochs = s.recovery.prune_epochs;
    }
    if (s.mode == MODE_TORCHRUN)
        s.checkpoint_every = s.ram_every = 0;
    return s;
}

char *job_export_override(const struct job *job)
{
    struct job_spec spec = as_written(job);
    struct text t = {malloc(4096), 4096, 0};
    CHECK(t.at != NULL);
    add(&t, "export={");
    add_keys(&t, "export", &spec, ", ");
    add(&t, "}");
    return t.at;
}

static void add_mask(struct text *t, const struct secrets *s)
{
    if (patterns_exist(s))
        add(t, "log:\n  mask:\n");
    for (unsigned i = 0; i < s->count; i++)
        if (pattern_name(&s->item[i])) {
            add(t, "    \"%s\": ", pattern_name(&s->item[i]));
            add_quoted(t, s->item[i].value);
            add(t, "\n");
        }
}

void resolve_text(struct job *job)
{
    struct job_spec spec = as_written(job), *s = &spec;
    struct text t = {malloc(4096), 4096, 0};
    CHECK(t.at != NULL);
    /* what stands for nothing */
    if (s->coordinator_door)
        s->listen = NULL;
    if (!s->registry && strcmp(s->registry_model, s->name) == 0)
        s->registry_model = NULL;
    add(&t, "viaduct: v1\nname: %s%s%s\n", quote_of(s->name), s->name, quote_of(s->name));
    if (s->worker.program) {
        add_worker(&t, job);
        add_sources(&t, s);
    } else {
        add(&t, "model: {");
        add_keys(&t, "model", s, ", ");
        add(&t, "}\ndata:\n  ");
        add_keys(&t, "data", s, "\n  ");
        add(&t, "\n");
    }
    add_mask(&t, &job->secrets);
    if (s->mode != MODE_TORCHRUN)
        add_train(&t, s);
    add(&t, "coordinator: {");
    add_keys(&t, "coordinator", s, ", ");
    if (s->step_timeout_s == WAIT_FOREVER)
        add(&t, ", step_timeout: forever");
    else if (s->step_timeout_s)
        add(&t, ", step_timeout: %us", s->step_timeout_s);
    add(&t, "}\nsites:\n");
    for (uint32_t i = 0, slurm = 0; i < s->site_count; i++)
        add_site(&t, &s->sites[i], s->sites[i].via == VIA_SLURM && slurm++ == 0);
    if (job_model_ranks(s) > 1) {
        add(&t, "parallel: {");
        add_keys(&t, "parallel", s, ", ");
        add(&t, "}\n");
    }
    if (s->mode != MODE_LANES) {
        add_own_loop(&t, s);
    } else if (s->codec || s->between.mode) {
        add(&t, "sync: {");
        add_keys(&t, "sync", s, ", ");
        add(&t, "}\n");
    }
    add(&t, "checkpoint: {");
    if (s->checkpoint_every_s)
        add(&t, "every: %us, ", s->checkpoint_every_s);
    add_keys(&t, "checkpoint", s, ", ");
    add(&t, "}\nexport:%s", s->has_export ? "\n  " : " null\n");
    if (s->has_export) {
        add_keys(&t, "export", s, "\n  ");
        add(&t, "\n");
    }
    add_list(&t, "accept", s->accept.pattern, s->accept.count);
    if (s->encryption.key || s->encryption.old_count) {
        add(&t, "encryption: {");
        add_keys(&t, "encryption", s, ", ");
        add(&t, "}\n");
    }
    if (s->serve)
        add_serve(&t, s->serve);
    job->resolved_yaml = arena_strdup(&job->arena, t.at);
    CHECK(job->resolved_yaml != NULL);
    free(t.at);
}

void job_resolve_again(struct job *job)
{
    resolve_text(job);
}
