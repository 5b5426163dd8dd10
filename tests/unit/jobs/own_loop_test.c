/* The rules of a spec with `parallel: script`. */
#include "tests/unit/jobs/specs.h"

static const char own[] = "viaduct: v1\nname: job\nworker: {program: /bin/sh}\nparallel: script\n";
static struct job a, b;

static void expect_refused(const char *text, const char *override, const char *path,
                           const char *words)
{
    struct err e = ERR_INIT;
    assert_int_equal(job_load_text(&a, "spec.yaml", text, strlen(text), &override, 1, true, &e),
                     ERR_USAGE);
    const struct problem *p = &a.problems.item[0];
    if (a.problems.errors != 1 || strcmp(p->path, path) != 0 || !strstr(p->text, words))
        fail_msg("%s: %u errors, first %s: %s", override, a.problems.errors, p->path, p->text);
    job_fini(&a);
}

static void keys_without_effect_are_refused(void **state)
{
    (void)state;
    static const char *const overrides[] = {"train.lanes=4",
                                            "train.optimizer={lr: 0.1}",
                                            "train.loss=cross_entropy",
                                            "train.precision=fp32",
                                            "train.deterministic=true",
                                            "sync.inside=allreduce",
                                            "worker.env.MASTER_PORT=1",
                                            "worker.env.RANK=0"};
    for (unsigned i = 0; i < ARRAY_LEN(overrides); i++) {
        char path[80];
        snprintf(path, sizeof path, "%.*s", (int)strcspn(overrides[i], "="), overrides[i]);
        expect_refused(own, overrides[i], path, "`parallel: script` (line 4)");
    }
    expect_refused(own, "sync.between={mode: local, span_epochs: true}", "sync.between.span_epochs",
                   "`parallel: script`");
    expect_refused(own, "sites=[{name: a, ps_shards: 0}]", "sites[0].ps_shards", "single site");
    expect_refused(own, "sites=[{name: a}, {name: b, ps_shards: 0}]", "sites[1].ps_shards",
                   "at least one");
}

static void only_own_loops_have_large_sites(void **state)
{
    (void)state;
    static const char lanes[] = "viaduct: v1\nname: job\nworker: {program: /bin/sh}\n";
    static const char *const cases[][4] = {
        {lanes, "nodes: 2, ranks: 65", "ranks", "maximum is 64 in a run with lanes"},
        {lanes, "ps_shards: 17", "ps_shards", "maximum is 16 in a run with lanes"},
        {lanes, "nodes: 2, ranks: 2, ps_shards: 2, ps_nodes: 2", "ps_nodes", "with lanes"},
        {own, "nodes: 2, ranks: 129", "ranks", "64 per node"},
        {own, "ranks: 4097", "ranks", "4096"},
        {own, "nodes: 2, ranks: 2, ps_nodes: 3", "ps_nodes", "has only 2"},
        {own, "nodes: 2, ranks: 2, ps_nodes: 2, ps_shards: 1", "ps_nodes", "is only 1"}};
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        char sites[200], path[40];
        snprintf(sites, sizeof sites, "sites=[{name: a, via: slurm, time: 1h, %s}]", cases[i][1]);
        snprintf(path, sizeof path, "sites[0].%s", cases[i][2]);
        expect_refused(cases[i][0], sites, path, cases[i][3]);
    }
}

static void the_export_of_a_large_site_starts_no_script(void **state)
{
    (void)state;
    static const char large[] = "sites=[{name: a, via: slurm, time: 1h, nodes: 9, ranks: 72}]";
    static const struct {
        const char *sites, *export;
        bool starts;
    } cases[] = {{"sites=[{name: a, ranks: 64}]", NULL, true},
                 {"sites=[{name: a}]", "export.script=skip", false},
                 {large, NULL, false},
                 {large, "export.script=start", true},
                 {large, "export.to=[huggingface]", true}};
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        load(&a, own, cases[i].sites, cases[i].export);
        load(&b, a.resolved_yaml, NULL, NULL);
        assert_int_equal(job_export_starts_script(&b.spec), cases[i].starts);
        job_fini(&b);
        job_fini(&a);
    }
    expect_refused(own, "export={script: skip, to: [onnx]}", "export.script", "only format");
}

static void recovery_keys_are_checked(void **state)
{
    (void)state;
    static const char lanes[] = "viaduct: v1\nname: job\nworker: {program: /bin/sh}\n";
    static const char *const cases[][3] = {
        {"export.shrink={}", "export.shrink", "set one of"},
        {"export.shrink={student: false}", "export.shrink", "set one of"},
        {"export.shrink={layers: 1, layer_numbers: [0]}", "export.shrink.layer_numbers",
         "not both"},
        {"export.shrink={heads: 0.5, student: true}", "export.shrink.student", "not both"},
        {"export.shrink.layer_numbers=[0, 3, 0]", "export.shrink.layer_numbers", "listed twice"},
        {"export={prune: {}, recover: {steps: 1, epochs: 1}}", "export.recover.epochs", "not both"},
        {"export.recover.steps=5", "export.recover", "needs export.shrink"},
        {"export={shrink: {student: true}, recover: {distill: 0}}", "export.recover.distill",
         "learn nothing"}};
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++)
        expect_refused(own, cases[i][0], cases[i][1], cases[i][2]);
    expect_refused(lanes, "export.shrink.layers=1", "export.shrink", "`parallel: script`");
    expect_refused(lanes, "export.quantize.aware=true", "export.quantize.aware",
                   "`parallel: script`");
}

static void a_recovery_run_has_its_own_length_and_keeps_its_work(void **state)
{
    (void)state;
    const char *given[] = {"train.steps=9",
                           "export={prune: {sparsity: 0.5}, shrink: {layer_numbers: [0, 2]}}",
                           "export.recover.distill=0", "export.prune.sparsity=0.6"};
    struct err e = ERR_INIT;
    char *changes = NULL;
    assert_int_equal(job_load_text(&a, "spec.yaml", own, strlen(own), given, 3, false, &e), 0);
    assert_true(job_starts_recovery(&a.spec) && job_prune_steps(&a.spec, 100) == 0);
    job_make_recovery(&a, "../ckpt/{site}/step-00000009");
    assert_true(!job_starts_recovery(&a.spec) && !strstr(a.resolved_yaml, "steps: 9"));
    char *told = job_recovery_json(&a.spec, false);
    assert_string_equal(
        told,
        "{\"shrink\": {\"layer_numbers\": [0, 2], \"student\": false}, \"prune\": {\"sparsity\": "
        "0.5, "
        "\"epochs\": 1}, \"formats\": [], \"recover\": {\"temperature\": 1, \"distill\": 0, "
        "\"precision\": \"auto\", \"freeze\": []}, \"teacher\": \"../ckpt/{site}/step-00000009\"}");
    free(told);
    for (unsigned changed = 0; changed < 2; changed++) {
        assert_int_equal(job_load_text(&b, "spec.yaml", a.resolved_yaml, strlen(a.resolved_yaml),
                                       given + 3, changed, false, &e),
                         0);
        assert_int_equal(job_resume_check(&a, &b, &changes, &e), changed ? ERR_USAGE : 0);
        assert_null(changes);
        job_fini(&b);
    }
    job_fini(&a);
}

static void wrong_words_are_explained(void **state)
{
    (void)state;
    const char *earlier = "viaduct: v1\nname: job\nworker: {program: /bin/sh}\n";
    expect_refused(own, "parallel=scripts", "parallel", "script, auto or a map");
    expect_refused(own, "sync.between.wait=10", "sync.between.wait", "forever or a duration");
    expect_refused(earlier, "train.on_spike=rollback", "train.on_spike", "`parallel: script`");
    expect_refused(earlier, "sync.between.wait=10m", "sync.between.wait", "`parallel: script`");
    expect_refused(earlier, "sites=[{name: a, ps_shards: 16}, {name: b, ps_shards: 16}, {name: c}]",
                   "sites", "33 parameter servers");
}

/* Every process of a run, a resume and a machine that joins read the resolved text. */
static void load_resolved(const char *first, const char *second)
{
    load(&b, own, first, second);
    load(&a, b.resolved_yaml, NULL, NULL);
    assert_string_equal(a.resolved_yaml, b.resolved_yaml);
    assert_true(a.spec.mode == MODE_SCRIPT);
    job_fini(&b);
}

static void only_what_the_user_wrote_is_kept(void **state)
{
    (void)state;
    load_resolved(NULL, NULL);
    assert_true(a.spec.batch == 0 && a.spec.epochs == 0 && a.spec.steps == 0);
    assert_int_equal(a.spec.between.wait_s, WAIT_FOREVER);
    assert_int_equal(a.spec.sites[0].ps_shards, 1);
    job_fini(&a);
    load_resolved("train={batch: 256, epochs: 1}", "sync.between={mode: local, wait: 10m}");
    assert_true(a.spec.batch == 256 && a.spec.epochs == 1 && a.spec.steps == 0);
    assert_int_equal(a.spec.between.wait_s, 600);
    assert_int_equal(a.spec.between.mode, BETWEEN_LOCAL);
    assert_false(pace_is_local(job_pace(&a.spec)));
    job_fini(&a);
    load_resolved("sites=[{name: a, ranks: 64}, {name: b, ranks: 63}]", "train.batch=1");
    assert_int_equal(a.spec.lanes, 2);
    job_fini(&a);
}

static void servers_follow_the_largest_node(void **state)
{
    (void)state;
    static const struct {
        const char *sites;
        uint32_t servers[5];
    } cases[] = {
        {"{name: a, ranks: 8, gpus: 8}", {1}},
        {"{name: a, ranks: 4, threads: 2}, {name: b}", {1, 1}},
        {"{name: a, ranks: 8, gpus: 0}, {name: b}", {1, 1}},
        {"{name: a, threads: 24, gpus: 0}, {name: b}", {3, 3}},
        {"{name: a, ranks: 16}, {name: b}", {8, 8}},
        {"{name: a, via: slurm, time: 1h, nodes: 3, ranks: 12, gpus: 4}, {name: b, via: join}",
         {4, 4}},
        {"{name: a, ranks: 0}, {name: b, via: join, ranks: 8}, {name: c, via: join}", {8, 8, 8}},
        {"{name: a, ps_shards: 2}, {name: b, via: join, ranks: 8}", {2, 2}},
        {"{name: a, ranks: 8}, {name: b, via: join, ps_shards: 0}", {8, 0}},
        {"{name: a, ps_shards: 27}, {name: b, ranks: 8}, {name: c}", {27, 2, 2}},
        {"{name: a, ranks: 8}, {name: b}, {name: c}, {name: d}, {name: e}", {6, 6, 6, 6, 6}}};
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        char sites[200];
        snprintf(sites, sizeof sites, "sites=[%s]", cases[i].sites);
        load_resolved(sites, "coordinator={listen: '0.0.0.0:7443', address: 'a:7443'}");
        for (unsigned k = 0; k < a.spec.site_count; k++)
            assert_int_equal(a.spec.sites[k].ps_shards, cases[i].servers[k]);
        job_fini(&a);
    }
}

static void the_only_relay_of_large_nodes_has_twice_the_servers(void **state)
{
    (void)state;
    static const struct {
        const char *sites;
        uint32_t servers[3];
    } cases[] = {
        {"{name: a, ranks: 8}, {name: b, via: join}", {16, 1}},
        {"{name: a, ranks: 8}, {name: b}", {8, 8}},
        {"{name: a, ranks: 2}, {name: b, via: join}", {1, 1}},
        {"{name: a, ranks: 8, ps_shards: 8}, {name: b, via: join}", {8, 1}},
        {"{name: a, ranks: 0}, {name: b, via: join, ranks: 8}, {name: c, via: join}", {8, 1, 1}},
        {"{name: a, ranks: 8}, {name: b, via: join, ps_shards: 20}", {8, 20}}};
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        char text[400];
        struct err err = ERR_INIT;
        snprintf(text, sizeof text,
                 "viaduct: v1\nname: job\nworker: {program: /bin/sh}\nparallel: torchrun\n"
                 "coordinator: {listen: '0.0.0.0:7443', address: 'a:7443'}\nsites: [%s]\n",
                 cases[i].sites);
        assert_int_equal(job_load_text(&a, "spec.yaml", text, strlen(text), NULL, 0, true, &err),
                         0);
        for (unsigned k = 0; k < a.spec.site_count; k++)
            assert_int_equal(a.spec.sites[k].ps_shards, cases[i].servers[k]);
        job_fini(&a);
    }
}

static void overlap_and_top_k_need_local_steps_of_an_own_loop(void **state)
{
    (void)state;
    static const char lanes[] = "viaduct: v1\nname: job\nworker: {program: /bin/sh}\n";
    expect_refused(lanes, "sync.between={mode: local, overlap: 2}", "sync.between.overlap",
                   "`parallel: script`");
    expect_refused(lanes, "sync.between={mode: local, codec: top-k}", "sync.between.codec",
                   "`parallel: script`");
    expect_refused(own, "sync.between={mode: sync, overlap: 2}", "sync.between.overlap", "local");
    expect_refused(own, "sync.between.overlap=2", "sync.between.overlap", "local");
    expect_refused(own, "sync.between.codec=top-k", "sync.between.codec", "local steps");
    expect_refused(own, "sync.between={mode: local, every: 9, overlap: 7}", "sync.between.overlap",
                   "more than three quarters");
    expect_refused(own, "sync.between={mode: local, density: 0.1}", "sync.between.density",
                   "top-k");
    expect_refused(lanes, "sync.between={mode: local, outer: auto}", "sync.between.outer",
                   "`parallel: script`");
    expect_refused(own, "sync.between={mode: local, outer: auto, codec: top-k}",
                   "sync.between.outer", "top-k");
    expect_refused(own, "sync.between={mode: local, outer: 1}", "sync.between.outer", "auto or");
    load_resolved("sync.between={mode: local, outer: auto}", NULL);
    assert_true(a.spec.between.auto_outer && strstr(a.resolved_yaml, "outer: auto"));
    assert_true(a.spec.between.lr > 0 && a.spec.between.momentum > 0);
    job_fini(&a);
    load_resolved("sync.between={mode: local, every: 7, overlap: 5, codec: top-k}", NULL);
    assert_true(a.spec.between.overlap == 5 && a.spec.between.density == TOP_K_DENSITY);
    assert_true(a.spec.between.momentum > 0);
    assert_int_equal(a.spec.codec, ENCODING_FLOAT32);
    job_fini(&a);
    load_resolved("sync.between={mode: local, codec: int4}", NULL);
    assert_true(!strstr(a.resolved_yaml, "overlap:") && !strstr(a.resolved_yaml, "density"));
    assert_int_equal(a.spec.codec, ENCODING_INT4);
    job_fini(&a);
    expect_refused(lanes, "sync.between.codec=bf16", "sync.between.codec", "with lanes");
    load_resolved("sync.between.codec=bf16", NULL);
    assert_int_equal(a.spec.codec, ENCODING_BFLOAT16);
    job_fini(&a);
}

/* Of `own` with one override; NULL: it may resume. */
static void expect_resume(const char *override, const char *words)
{
    char *changes = NULL;
    struct err e = ERR_INIT;
    load(&a, own, NULL, NULL);
    load(&b, own, override, NULL);
    for (unsigned back = 0; back < 2; back++) {
        int rc = job_resume_check(back ? &b : &a, back ? &a : &b, &changes, &e);
        if (words ? rc != ERR_USAGE || !strstr(e.text, words) : rc != 0 || !changes)
            fail_msg("%s: %d %s", override, rc, e.text);
        free(changes);
    }
    job_fini(&a);
    job_fini(&b);
}

static void a_resume_keeps_interface_and_seed(void **state)
{
    (void)state;
    expect_resume("sites=[{name: x, ranks: 3}, {name: y}]", NULL);
    expect_resume("worker.args=[--epochs, 9]", NULL);
    expect_resume("checkpoint.every=7", NULL);
    expect_resume("train={batch: 96, steps: 7}", NULL);
    expect_resume("sync.between.wait=10m", NULL);
    expect_resume("parallel=null", "one interface");
    expect_resume("train.seed=2", "train.seed");
    expect_resume("sync.between.mode=local", NULL);
}

static void a_resume_cannot_be_shorter_than_its_checkpoint(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct job_trained trained = {.round = 8, .samples = 1};
    load(&a, own, NULL, NULL);
    assert_ok(job_resume_trained(&a.spec, &trained, &e));
    a.spec.steps = 8;
    assert_ok(job_resume_trained(&a.spec, &trained, &e));
    a.spec.steps = 7;
    assert_int_equal(job_resume_trained(&a.spec, &trained, &e), ERR_USAGE);
    job_fini(&a);
}

#define HUB                                                                      \
    "viaduct: v1\nname: job\nworker: {program: /bin/sh}\nparallel: script\n"     \
    "coordinator: {door: hub}\nsites:\n- {name: hub, ranks: 0, door: \"h:1\"}\n" \
    "- {name: a, via: join}\n"

static void a_hub_is_the_first_site_and_all_others_join(void **state)
{
    (void)state;
    static const char pod[] =
        "sites.1={name: a, via: kubernetes, token: reusable, kubernetes: {image: i}}";
    static const char *const cases[][3] = {
        {"parallel=null", "sites[0].ranks", "needs `parallel: script`"},
        {"sites.1.ranks=0", "sites[1].ranks", "only the first site"},
        {"sites.1.via=local", "sites[1].via", "must join it"},
        {"sites.0.via=mpirun", "sites[0].via", "`viaduct run` runs"},
        {"sites.0.gpus=1", "sites[0].gpus", "no GPU"},
        {pod, "sites[1].kubernetes.volume", "would delete all checkpoints"},
        {"sites.0.ps_shards=0", "sites[0].ps_shards", "at least one"},
        {"sites=[{name: hub, ranks: 0, door: \"h:1\"}]", "sites", "nothing would train"},
        {"checkpoint.replicas=2", "checkpoint.replicas", "only the last checkpoint"},
        {"coordinator.other_addresses=[\"b:0\"]", "coordinator.other_addresses[0]", "no port"},
        {"coordinator.other_addresses=[\"a,b:1\"]", "coordinator.other_addresses[0]", "HOST:PORT"},
        {"coordinator={address: \"h:2\", listen: \"h:2\", other_addresses: [\"b:1\"]}",
         "coordinator.other_addresses", "gateway"}};
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++)
        expect_refused(HUB, cases[i][0], cases[i][1], cases[i][2]);
    load(&a, HUB "checkpoint: {to: [\"s3://bucket/run\"]}\n", pod, NULL);
    job_fini(&a);
    load(&a, HUB, "coordinator.other_addresses=[\"b:1\", \"[::1]:2\"]", NULL);
    load(&b, a.resolved_yaml, NULL, NULL);
    assert_true(job_has_hub(&b.spec) && b.spec.checkpoint_replicas == 1);
    assert_string_equal(b.spec.other_addresses[1], "[::1]:2");
    job_fini(&a);
    job_fini(&b);
}

static void a_slip_in_the_spec_of_a_hub_gets_one_error_with_the_way_out(void **state)
{
    (void)state;
    static const char text[] = HUB "- {name: b, via: join}\n";
    static const char *const cases[][2] = {{"parallel=null", "set `parallel: script`"},
                                           {"sites.0.door=0.0.0.0:7443", "door_address"},
                                           {"sites.0.door=null", "has no gateway"},
                                           {"sites.0.door=h:0", "no fixed port"}};
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        struct err e = ERR_INIT;
        assert_int_equal(job_load_text(&a, "spec.yaml", text, strlen(text), cases[i], 1, true, &e),
                         ERR_USAGE);
        assert_int_equal(a.problems.errors, 1);
        const struct problem *p = &a.problems.item[0];
        assert_true(strstr(p->text, cases[i][1]) || (p->hint && strstr(p->hint, cases[i][1])));
        job_fini(&a);
    }
}

static void a_resume_keeps_the_hub_and_its_sites(void **state)
{
    (void)state;
    static const char *const cases[][2] = {{"sites.0.ranks=1", "began with a hub"},
                                           {"sites.1.name=b", "names and the order"},
                                           {"sites.1.ranks=4", NULL}};
    load(&a, HUB, NULL, NULL);
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        struct err e = ERR_INIT;
        char *changes = NULL;
        load(&b, HUB, cases[i][0], NULL);
        assert_int_equal(job_resume_check(&a, &b, &changes, &e), cases[i][1] ? ERR_USAGE : 0);
        assert_true(!cases[i][1] || strstr(e.text, cases[i][1]));
        free(changes);
        job_fini(&b);
    }
    job_fini(&a);
}

static void a_site_that_joins_has_the_ranks_of_the_spec(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    load(&a, own, "sites=[{name: a, ranks: 2}]", NULL);
    load(&b, own, "sites=[{name: a, ranks: 2, gpus: 0}]", NULL);
    assert_ok(job_agree(&a, &b, "a", &e));
    job_fini(&b);
    load(&b, own, "sites=[{name: a, ranks: 3}]", NULL);
    assert_int_equal(job_agree(&a, &b, "a", &e), ERR_USAGE);
    job_fini(&b);
    job_fini(&a);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(keys_without_effect_are_refused),
        cmocka_unit_test(only_own_loops_have_large_sites),
        cmocka_unit_test(servers_follow_the_largest_node),
        cmocka_unit_test(the_only_relay_of_large_nodes_has_twice_the_servers),
        cmocka_unit_test(the_export_of_a_large_site_starts_no_script),
        cmocka_unit_test(recovery_keys_are_checked),
        cmocka_unit_test(a_hub_is_the_first_site_and_all_others_join),
        cmocka_unit_test(a_slip_in_the_spec_of_a_hub_gets_one_error_with_the_way_out),
        cmocka_unit_test(a_resume_keeps_the_hub_and_its_sites),
        cmocka_unit_test(a_recovery_run_has_its_own_length_and_keeps_its_work),
        cmocka_unit_test(wrong_words_are_explained),
        cmocka_unit_test(only_what_the_user_wrote_is_kept),
        cmocka_unit_test(overlap_and_top_k_need_local_steps_of_an_own_loop),
        cmocka_unit_test(a_resume_keeps_interface_and_seed),
        cmocka_unit_test(a_resume_cannot_be_shorter_than_its_checkpoint),
        cmocka_unit_test(a_site_that_joins_has_the_ranks_of_the_spec)};
    return cmocka_run_group_tests_name("specs of own loops", tests, NULL, NULL);
}
