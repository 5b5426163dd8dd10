/* The table of keys against struct job_spec and the resolved text: each key is set to values that
 * are not its default. What every process of a run reads must give the same struct. */
#include "tests/unit/unit.h"

#include <sys/prctl.h>

#include "jobs/keys.h"

#define TRAINS(more) "viaduct: v1\nname: job\ntrain: {lanes: 16, " more "}\n"
#define BUILT_IN                                                            \
    TRAINS("")                                                              \
    "data: {train: {images: a, labels: b}, eval: {images: c, labels: d}}\n" \
    "export: {quantize: {}, prune: {}, registry: models}\n"
#define CNN BUILT_IN "model: {family: cnn, classes: 10, input: [1, 28, 28]}\n"

/* A key may belong to one family, optimizer, or kind of site only. */
static const char *const specs[] = {
    CNN,
    CNN "serve: {clusters: [{name: one}]}\n",
    CNN
    "sites: [{name: one, ranks: 4, door: 'one.example:1'}, {name: two, door: 'two.example:2'}]\n",
    CNN "sites: [{name: one, via: slurm, ranks: 4}, {name: two}]\n",
    CNN "sites: [{name: one, ranks: 2, door: 'one.example:7001'}, {name: two, via: join}]\n"
        "coordinator: {door: one}\n",
    CNN "sites: [{name: one, via: kubernetes, kubernetes: {image: i, volume: v}},\n"
        "        {name: two, door: 'two.example:2'}]\ncoordinator: {door: two}\n",
    BUILT_IN "model: {family: mlp, classes: 10, input: [1, 28, 28]}\n",
    CNN "sync: {between: {mode: local}}\nsites: [{name: one}, {name: two}]\n",
    TRAINS("optimizer: {name: sgd, momentum: 0.5}") "worker: {program: train.py}\nsites: [{name: "
                                                    "one, ranks: 4}]\n",
    "viaduct: v1\nname: job\nworker: {program: train.py}\nparallel: script\n"
    "sites: [{name: one}, {name: two}]\nsync: {between: {mode: local}}\n",
    "viaduct: v1\nname: job\nworker: {program: train.py}\nparallel: script\n"
    "sites: [{name: one}, {name: two}]\nsync: {between: {mode: local, codec: top-k}}\n",
    "viaduct: v1\nname: job\nworker: {program: train.py}\nparallel: script\nexport: {prune: {}}\n",
    "viaduct: v1\nname: job\nworker: {program: train.py}\nparallel: script\n"
    "sites: [{name: one}, {name: two}]\n"
    "data: {sources: [{name: a, share: 1}, {name: b, share: 1}]}\n",
    CNN "sites: [{name: two}]\n",
    "viaduct: v1\nname: job\nworker: {program: trl}\nparallel: torchrun\ncheckpoint: {folder: o}\n",
    "viaduct: v1\nname: job\nworker: {program: trl}\nparallel: torchrun\n"
    "sites: [{name: one}, {name: two}]\nsync: {between: {mode: local}}\n",
    "viaduct: v1\nname: job\nworker: {program: trl}\nparallel: torchrun\ncoordinator: {door: two}\n"
    "sites: [{name: one, via: join}, {name: two, door: 'two.example:2'}]\n",
};

static bool load(struct job *job, const char *text, const char *override)
{
    struct err e = ERR_INIT;
    return job_load_text(job, "spec", text, strlen(text), &override, override != NULL, false, &e) ==
           0;
}

/* ---- the struct ---- */
static bool is_of(const struct job *job, uint64_t word)
{
    uint64_t memory = (uint64_t)(uintptr_t)job->arena.memory;
    return word >= memory && word < memory + job->arena.size_bytes;
}

static bool same_texts(const char *const *a, uint32_t a_count, const char *const *b,
                       uint32_t b_count)
{
    bool same = a_count == b_count;
    for (uint32_t i = 0; same && i < a_count; i++)
        same = strcmp(a[i], b[i]) == 0;
    return same;
}

/* All of it, so that a new member is compared at once: whatever points into a spec's memory is a
 * text, but for the lists of texts. */
static bool same_spec(const struct job *a, const struct job *b)
{
    static struct job_spec one, two;
    one = a->spec;
    two = b->spec;
    struct job_worker *v = &one.worker, *w = &two.worker;
    if (!same_texts(v->args, v->arg_count, w->args, w->arg_count) ||
        !same_texts(v->resume_args, v->resume_arg_count, w->resume_args, w->resume_arg_count) ||
        !same_texts(v->inputs, v->input_count, w->inputs, w->input_count) ||
        !same_texts(v->local, v->local_count, w->local, w->local_count) ||
        !same_texts(v->env, v->env_count, w->env, w->env_count))
        return false;
    v->args = w->args = v->env = w->env = v->resume_args = w->resume_args = NULL;
    v->inputs = w->inputs = v->local = w->local = NULL;
    for (size_t at = 0; at < sizeof one; at += sizeof(uint64_t)) {
        uint64_t x, y;
        memcpy(&x, (const char *)&one + at, sizeof x);
        memcpy(&y, (const char *)&two + at, sizeof y);
        bool texts = x && y && (is_of(a, x) || is_of(b, y));
        if (x != y &&
            !(texts && strcmp((const char *)(uintptr_t)x, (const char *)(uintptr_t)y) == 0))
            return false;
    }
    return true;
}

/* ---- values ---- */
#define VALUES_MAX 8
#define KEYS_MAX 400
struct values {
    char text[VALUES_MAX][200];
    unsigned count;
};

static void add(struct values *v, const char *fmt, ...) __attribute__((format(printf, 2, 3)));
static void add(struct values *v, const char *fmt, ...)
{
    va_list args;
    va_start(args, fmt);
    assert_true(v->count < VALUES_MAX);
    vsnprintf(v->text[v->count++], sizeof v->text[0], fmt, args);
    va_end(args);
}

/* Sound by themselves; not every one fits every spec. */
static void values_of(const struct key *k, struct values *v)
{
    v->count = 0;
    switch (k->type) {
    case KEY_MAP:
    case KEY_LIST: return; /* the keys below it */
    case KEY_NAME: add(v, "other"), add(v, "two"), add(v, "'1e5'"); return;
    case KEY_ADDRESS: add(v, "'10.1.2.3:7007'"); return;
    case KEY_PATH: add(v, "\"/else where/$$it\\\"s\""); return;
    case KEY_WORD: add(v, "a word"), add(v, "77"); return;
    case KEY_TEXT:
        add(v, "\"$$1 'x'\""), add(v, "\"--image=a#b,$$c\"");
        if (strcmp(k->path, "checkpoint.to[]") == 0)
            add(v, "\"s3://a/b\""), add(v, "\"gs://c\"");
        if (strcmp(k->path, "sync.between.replay") == 0)
            add(v, "0/start/one");
        if (strcmp(k->path, "sync.between.keep_inside[]") == 0)
            add(v, "\"a.py:<module>@0a1b2c\"");
        if (strstr(k->path, ".kubernetes."))
            add(v, "other"), add(v, "/other"), add(v, "64Gi"), add(v, "data.train.images=/$$x");
        return;
    case KEY_DURATION: add(v, "3h"), add(v, "7m"); return;
    case KEY_BOOL: add(v, "true"), add(v, "false"); return;
    case KEY_ENUM:
        for (unsigned i = 0; k->words[i]; i++)
            add(v, "%s", k->words[i]);
        return;
    case KEY_STEPS: add(v, "7 steps"), add(v, "7m"); return;
    case KEY_INTS: add(v, "[9, 17]"), add(v, "[3, 32, 40]"); return;
    case KEY_VARIABLES: add(v, "{A: \"b=c\", B: 1}"); return;
    case KEY_NUMBER: add(v, "0.25"), add(v, "0.7"); return;
    case KEY_INT:
        for (int i = 1; i < 5; i++)
            add(v, "%.0f", k->min + i);
        add(v, "%.0f", k->min), add(v, "%.0f", k->max);
        return;
    }
}

/* How the command line names it: an element of a list by its number, or as the whole list. */
static void override_of(const struct key *k, const char *value, char out[400])
{
    const char *list = strstr(k->path, "[]");
    const char *inner = list ? strstr(list + 2, "[]") : NULL;
    if (inner && !inner[2])
        snprintf(out, 400, "%.*s.0%.*s=[%s]", (int)(list - k->path), k->path,
                 (int)(inner - list - 2), list + 2, value);
    else if (list && list[2])
        snprintf(out, 400, "%.*s.0%s=%s", (int)(list - k->path), k->path, list + 2, value);
    else if (list)
        snprintf(out, 400, "%.*s=[%s]", (int)(list - k->path), k->path, value);
    else
        snprintf(out, 400, "%s=%s", k->path, value);
}

/* ---- the test ---- */
/* As the processes of a run do. Private values are in a file beside the spec. */
static bool load_again(struct job *again, const struct job *set)
{
    char dir[] = "/tmp/viaduct-keys-XXXXXX", path[100];
    struct err e = ERR_INIT;
    if (!set->secrets.count)
        return load(again, set->resolved_yaml, NULL);
    assert_non_null(mkdtemp(dir));
    assert_int_equal(job_store(set, dir, "spec.yaml", &e), 0);
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    bool loads = job_load(again, path, NULL, 0, false, &e) == 0;
    static const char *const made[] = {"spec.yaml", SECRETS_FILE, "state", ""};
    for (unsigned i = 0; i < ARRAY_LEN(made); i++) {
        snprintf(path, sizeof path, "%s/%s", dir, made[i]);
        assert_int_equal(remove(path), 0);
    }
    return loads;
}

/* Whether the value reaches the struct at all, in this spec. */
static bool try_out(const struct job *plain, const char *spec, const char *override)
{
    static struct job set, again;
    bool changes = false;
    if (load(&set, spec, override)) {
        changes = !same_spec(plain, &set);
        if (!load_again(&again, &set))
            fail_msg("%s: the resolved text does not load:\n%s", override, set.resolved_yaml);
        if (!same_spec(&set, &again))
            fail_msg("%s is lost or changed in the resolved text:\n%s", override,
                     set.resolved_yaml);
        assert_string_equal(set.resolved_yaml, again.resolved_yaml);
        job_fini(&again);
    }
    job_fini(&set);
    return changes;
}

static bool is_taken(const struct key *k)
{
    return !k->refused && !(k->later && strcmp(k->later, "*") == 0);
}

/* One choice is the default. */
static bool has_one_value(const struct key *k)
{
    return k->type == KEY_ENUM && !k->words[1];
}

/* See struct job_ssh. */
static bool stays_with_the_user(const struct key *k)
{
    static const char *const paths[] = {"sites[].host[]", "sites[].folder", "sites[].setup",
                                        "sites[].leave_when", "sites[].rent."};
    for (unsigned i = 0; i < ARRAY_LEN(paths); i++)
        if (strncmp(k->path, paths[i], strlen(paths[i])) == 0)
            return true;
    return false;
}

static void describe_ssh(const struct job *job, char out[400])
{
    const struct job_ssh *s = &job->spec.sites[0].ssh;
    snprintf(out, 400, "%s %s %s %s %s %s %u %u %u", s->host_count ? s->hosts[0] : "", s->folder,
             s->setup ? s->setup : "", s->leave_when ? s->leave_when : "", s->start ? s->start : "",
             s->release, s->idle_s, s->patience_s, s->replacements);
}

static void hosts_and_commands_reach_no_other_process(void **state)
{
    (void)state;
    static struct job plain, set;
    unsigned tried = 0;
    for (const struct key *k = keys; k->path; k++) {
        if (!stays_with_the_user(k))
            continue;
        char spec[400], override[400], before[400], after[400];
        snprintf(spec, sizeof spec,
                 "viaduct: v1\nname: job\nworker: {program: trl}\nparallel: torchrun\n"
                 "sites: [{name: one, via: ssh, %s release: b}}, {name: two}]\n",
                 strstr(k->path, "host") ? "host: a, rent: {" : "rent: {start: a,");
        override_of(k, k->type == KEY_TEXT ? "other" : k->type == KEY_INT ? "7" : "7m", override);
        assert_true(load(&plain, spec, NULL));
        assert_true(load(&set, spec, override));
        describe_ssh(&plain, before);
        describe_ssh(&set, after);
        assert_string_not_equal(before, after);
        assert_string_equal(plain.resolved_yaml, set.resolved_yaml);
        job_fini(&plain);
        job_fini(&set);
        tried++;
    }
    assert_int_equal(tried, 9);
}

static void every_key_reaches_every_process(void **state)
{
    (void)state;
    static struct job plain;
    static bool changes[KEYS_MAX];
    struct values v;
    unsigned tried = 0;
    for (unsigned s = 0; s < ARRAY_LEN(specs); s++) {
        assert_true(load(&plain, specs[s], NULL));
        for (unsigned k = 0; keys[k].path; k++) {
            assert_true(k < KEYS_MAX);
            values_of(&keys[k], &v);
            for (unsigned i = 0; is_taken(&keys[k]) && i < v.count; i++) {
                char override[400];
                override_of(&keys[k], v.text[i], override);
                changes[k] = try_out(&plain, specs[s], override) || changes[k];
            }
        }
        job_fini(&plain);
    }
    for (unsigned k = 0; keys[k].path; k++) {
        values_of(&keys[k], &v);
        bool expected = is_taken(&keys[k]) && v.count > 0 && !has_one_value(&keys[k]) &&
                        !stays_with_the_user(&keys[k]);
        if (expected && !changes[k])
            fail_msg("%s changes nothing in struct job_spec", keys[k].path);
        tried += expected;
    }
    assert_true(tried >= 80);
}

static void long_texts_are_kept(void **state)
{
    (void)state;
    static struct job job, again;
    static char override[70100] = "data.train.images=/";
    memset(override + strlen(override), 'x', 70000);
    assert_true(load(&job, specs[3], override));
    assert_true(load(&again, job.resolved_yaml, NULL) && same_spec(&job, &again));
    assert_int_equal(strlen(again.spec.train.images), 70001);
    job_fini(&again);
    job_fini(&job);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(every_key_reaches_every_process),
                                       cmocka_unit_test(hosts_and_commands_reach_no_other_process),
                                       cmocka_unit_test(long_texts_are_kept)};
    prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0); /* each load would clear a huge page */
    return cmocka_run_group_tests(tests, NULL, NULL);
}
