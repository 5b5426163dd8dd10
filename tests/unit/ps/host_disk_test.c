/* What a host writes to disk and to RAM segments, and how it starts from that. */
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include "tests/unit/ps/host_rig.h"

#define PATIENCE_MS 5000

static void look(void *arg)
{
    struct rig *r = arg;
    r->ticks++;
    pump(r);
    loop_stop(r->loop);
}

/* Turns the loop for what the disk's thread answers. */
static void wait_for(struct rig *r, const unsigned *count, unsigned wanted)
{
    struct timer *t = timer_start(r->loop, 5, 5, look, r);
    for (r->ticks = 0; *count < wanted && r->ticks < PATIENCE_MS / 5;)
        loop_run(r->loop);
    timer_stop(t);
    assert_true(*count >= wanted);
}

static void publish(struct rig *r, const char *site, const struct msg_part *p)
{
    struct err e = ERR_INIT;
    char dir[160];
    uint32_t *of = calloc(r->blocks, sizeof *of);
    struct ckpt_manifest m = {.meta = {.job_id = "test",
                                       .samples_per_pass = 100,
                                       .generation = p->generation,
                                       .step = p->step,
                                       .phase = "train",
                                       .optimizer = "adamw",
                                       .slot_count = 2,
                                       .slot_name = {"exp_avg", "exp_avg_sq"},
                                       .model_json = "{}",
                                       .spec_yaml = "viaduct: v1\n"},
                              .layout = r->d.layout,
                              .part_count = 1,
                              .part_of_block = of};
    m.part[0].size_bytes = p->size_bytes;
    memcpy(m.part[0].sha256, p->sha256, sizeof p->sha256);
    snprintf(dir, sizeof dir, "%s/ckpt/%s/step-%08llu", r->dir, site, (unsigned long long)p->step);
    assert_ok(ckpt_publish(&fs_real, dir, &m, &e));
    free(of);
}

static void test_a_checkpoint_brings_back_the_same_bits(void **state)
{
    struct rig *r = *state;
    float *saved = malloc(r->floats * sizeof *saved), *later = malloc(r->floats * sizeof *later),
          *again = malloc(r->floats * sizeof *again);
    start_pair(r);
    step(r, 0, 0);
    step(r, 1, FLAG);
    pull(r, 0, 2, saved);
    /* the snapshot was taken at its version, whatever came after */
    step(r, 2, 0);
    pull(r, 0, 3, later);
    wait_for(r, &r->part_count, 2);
    assert_int_equal(r->part[0].step, 2);
    assert_memory_equal(r->part[0].sha256, r->part[1].sha256, sizeof r->part[0].sha256);
    struct msg_part told[4];
    assert_int_equal(ps_host_parts(r->end[0].host, told, 4), 1);
    publish(r, "left", &r->part[0]);
    /* checkpoint.keep may be large, and a rollback may pass newer ones over */
    for (unsigned later_step = 100; later_step < 300; later_step++) {
        struct err e = ERR_INIT;
        char dir[160];
        snprintf(dir, sizeof dir, "%s/ckpt/right/step-%08u", r->dir, later_step);
        assert_ok(fs_mkdirs(&fs_real, dir, &e));
    }
    for (unsigned i = 0; i < 2; i++) {
        ps_host_close(r->end[i].host);
        open_host(r, i, NULL);
    }
    r->view.number = r->view.generation = 2;
    r->view.base = 2;
    r->view.base_from = BASE_CHECKPOINT;
    r->view.base_generation = 1;
    show(r);
    unsigned before = r->reply_count;
    for (unsigned i = 0; i < 2; i++)
        assert_int_equal(ask(r, i, 2, 0, r->blocks), 0);
    wait_for(r, &r->reply_count, before + 2);
    for (unsigned i = 0; i < 2; i++) {
        pull(r, i, 2, again);
        assert_memory_equal(again, saved, r->floats * sizeof *again);
    }
    /* moments too: the next step has the same bits as before */
    step(r, 2, 0);
    pull(r, 1, 3, again);
    assert_memory_equal(again, later, r->floats * sizeof *again);
    assert_int_equal(r->fail_count, 0);
    r->view.number = r->view.generation = 3;
    r->view.base = 7;
    show(r);
    wait_for(r, &r->fail_count, 2); /* both copies: a read that is under way would leak */
    assert_non_null(strstr(r->fail_text, "step 7"));
    free(saved);
    free(later);
    free(again);
}

static void do_nothing(void *arg)
{
    (void)arg;
}

static void count_up(void *count)
{
    ++*(unsigned *)count;
}

/* Ticks both copies, and returns when the disk's thread has answered all that they asked. */
static void tick_and_wait_for_disk(struct rig *r)
{
    unsigned answered = 0;
    struct err e = ERR_INIT;
    for (unsigned i = 0; i < 2; i++)
        ps_host_tick(r->end[i].host);
    assert_ok(work_thread_ask(r->disk, do_nothing, count_up, &answered, &e));
    wait_for(r, &answered, 1);
}

static void test_a_rollback_waits_for_the_manifest(void **state)
{
    struct rig *r = *state;
    float *saved = malloc(r->floats * sizeof *saved), *again = malloc(r->floats * sizeof *again);
    start_pair(r);
    step(r, 0, 0);
    step(r, 1, FLAG);
    pull(r, 0, 2, saved);
    wait_for(r, &r->part_count, 2);
    r->view.base = 2;
    r->view.base_from = BASE_CHECKPOINT;
    r->view.base_generation = 1;
    /* the second rollback replaces a load that waits */
    for (uint32_t generation = 2; generation <= 3; generation++) {
        r->view.number = r->view.generation = generation;
        show(r);
        for (unsigned i = 0; i < 3; i++)
            tick_and_wait_for_disk(r);
    }
    unsigned before = r->reply_count;
    assert_int_equal(ask(r, 0, 2, 0, r->blocks), 0);
    assert_int_equal(r->fail_count, 0);
    publish(r, "left", &r->part[0]);
    tick_and_wait_for_disk(r);
    wait_for(r, &r->reply_count, before + 1);
    pull(r, 1, 2, again);
    assert_memory_equal(again, saved, r->floats * sizeof *again);
    assert_int_equal(r->fail_count, 0);
    /* Only another generation has a manifest: the copies wait, and tear_down() closes them. */
    r->view.number = r->view.generation = 4;
    r->view.base_generation = 3;
    show(r);
    tick_and_wait_for_disk(r);
    assert_int_equal(r->fail_count, 0);
    free(saved);
    free(again);
}

/* The coordinator asks again until it has all parts: each is written once, and told as often as it
 * is asked for. */
static void test_saves_on_request(void **state)
{
    struct rig *r = *state;
    struct msg_save m = {.version = 2};
    start_pair(r);
    step(r, 0, 0);
    step(r, 1, 0);
    m.view = r->view.number;
    m.generation = r->view.generation;
    for (unsigned times = 0; times < 3; times++)
        for (unsigned i = 0; i < 2; i++)
            ps_host_message(r->end[i].host, PS_TO_COORDINATOR, 0, NULL, MSG_SAVE, &m, NULL, 0);
    wait_for(r, &r->part_count, 2);
    assert_int_equal(r->part_count, 2);
    assert_int_equal(r->part[0].step, 2);
    assert_memory_equal(r->part[0].sha256, r->part[1].sha256, sizeof r->part[0].sha256);
    ps_host_message(r->end[0].host, PS_TO_COORDINATOR, 0, NULL, MSG_SAVE, &m, NULL, 0);
    assert_int_equal(r->part_count, 3);
    assert_int_equal(r->fail_count, 0);
}

/* Who stops the run may give it a minute only, and the disk may be slow. */
static void test_a_save_comes_before_snapshots_that_wait(void **state)
{
    struct rig *r = *state;
    struct msg_save m = {.version = 6};
    unsigned saved = 0;
    start_pair(r);
    for (uint64_t round = 0; round < 6; round++)
        step(r, round, round < 5 ? FLAG : 0);
    m.view = r->view.number;
    m.generation = r->view.generation;
    for (unsigned i = 0; i < 2; i++)
        ps_host_message(r->end[i].host, PS_TO_COORDINATOR, 0, NULL, MSG_SAVE, &m, NULL, 0);
    /* of each host: the one under way, and this one */
    wait_for(r, &r->part_count, 4);
    for (unsigned i = 0; i < 4; i++)
        saved += r->part[i].step == 6;
    assert_int_equal(saved, 2);
}

/* While the loop does not turn, no part is finished: the snapshots that wait stay few, and the
 * newest is among them. */
static void test_a_slow_disk_does_not_fill_the_memory(void **state)
{
    struct rig *r = *state;
    start_pair(r);
    for (uint64_t round = 0; round < 20; round++)
        step(r, round, FLAG);
    /* of each host: one under way and four that wait */
    wait_for(r, &r->part_count, 10);
    assert_int_equal(r->part_count, 10);
    uint64_t newest = 0;
    for (unsigned i = 0; i < r->part_count; i++)
        newest = r->part[i].step > newest ? r->part[i].step : newest;
    assert_int_equal(newest, 20);
}

/* A full disk: a folder that cannot be made. */
static void test_a_part_that_cannot_be_written_is_a_failure(void **state)
{
    struct rig *r = *state;
    char path[128];
    snprintf(path, sizeof path, "%s/ckpt", r->dir);
    FILE *f = fopen(path, "w");
    assert_non_null(f);
    fclose(f);
    start_pair(r);
    step(r, 0, FLAG);
    wait_for(r, &r->fail_count, 2);
    assert_non_null(strstr(r->fail_text, "step 1"));
    assert_int_equal(r->part_count, 0);
}

/* The agent has copied a newer checkpoint, and deleted the folder: here a link to nowhere. */
static void test_a_part_whose_folder_was_pruned_is_none(void **state)
{
    struct rig *r = *state;
    char path[160], newer[160];
    start_pair(r);
    step(r, 0, FLAG);
    wait_for(r, &r->part_count, 2);
    publish(r, "left", &r->part[0]);
    snprintf(path, sizeof path, "%s/ckpt/left/step-00000001", r->dir);
    snprintf(newer, sizeof newer, "%s/ckpt/left/step-00000009", r->dir);
    assert_int_equal(rename(path, newer), 0);
    snprintf(path, sizeof path, "%s/ckpt/left/step-00000002", r->dir);
    assert_int_equal(symlink("nowhere", path), 0);
    step(r, 1, FLAG);
    tick_and_wait_for_disk(r);
    assert_int_equal(r->part_count, 3);
    assert_int_equal(r->fail_count, 0);
}

/* ---- RAM segments ---- */
static void segment_name(char out[64])
{
    snprintf(out, 64, "/viaduct-host-test-%d", (int)getpid());
}

static void test_ram_keeps_the_two_newest(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct ckpt_past past = {.skipped = 3};
    char name[64];
    float w[6], s[12], back_w[6], back_s[12];
    uint64_t version[2];
    uint32_t generation[2];
    struct ps_ram *ram;
    segment_name(name);
    shm_unlink(name);
    ps_ram_peek(name, 5, version, generation);
    assert_int_equal(version[0] + version[1], 0);
    assert_ok(ps_ram_open(name, 5, 18, NULL, NULL, &ram, &e));
    for (unsigned i = 0; i < 12; i++) {
        s[i] = -(float)i;
        w[i % 6] = (float)i;
    }
    assert_false(ps_ram_load(ram, 0, 1, &past, back_w, 6, back_s, 12));
    for (uint64_t v = 0; v < 5; v++) {
        w[0] = (float)v;
        ps_ram_save(ram, v, 1, past, w, 6, s, 12);
    }
    /* the process is gone, the segment stays */
    ps_ram_close(ram);
    ps_ram_peek(name, 5, version, generation);
    assert_int_equal(version[0] + version[1], 4 + 1 + 3 + 1);
    assert_ok(ps_ram_open(name, 5, 18, NULL, NULL, &ram, &e));
    assert_true(ps_ram_load(ram, 3, 1, &past, back_w, 6, back_s, 12));
    assert_true(back_w[0] == 3);
    assert_true(ps_ram_load(ram, 4, 1, &past, back_w, 6, back_s, 12));
    assert_true(back_w[0] == 4);
    assert_memory_equal(back_s, s, sizeof s);
    assert_false(ps_ram_load(ram, 2, 1, &past, back_w, 6, back_s, 12));
    assert_false(ps_ram_load(ram, 4, 2, &past, back_w, 6, back_s, 12));
    assert_false(ps_ram_load(ram, 4, 1, &past, back_w, 5, back_s, 12));
    ps_ram_close(ram);
    ps_ram_peek(name, 6, version, generation); /* another layout */
    assert_int_equal(version[0] + version[1], 0);
    assert_ok(ps_ram_open(name, 6, 20, NULL, NULL, &ram, &e));
    assert_false(ps_ram_load(ram, 4, 1, &past, back_w, 6, back_s, 12));
    ps_ram_close(ram);
    shm_unlink(name);
}

/* A process that dies while it makes the segment leaves a file of any size. */
static void test_an_unfinished_ram_segment_holds_nothing(void **state)
{
    (void)state;
    static const off_t sizes[] = {0, 1, 4096, 4097};
    struct err e = ERR_INIT;
    char name[64];
    uint64_t version[2];
    uint32_t generation[2];
    struct ps_ram *ram;
    segment_name(name);
    for (unsigned i = 0; i < ARRAY_LEN(sizes); i++) {
        int fd = shm_open(name, O_RDWR | O_CREAT | O_TRUNC, 0600);
        assert_int_equal(ftruncate(fd, sizes[i]), 0);
        close(fd);
        ps_ram_peek(name, 5, version, generation);
        assert_int_equal(version[0] + version[1], 0);
        assert_ok(ps_ram_open(name, 5, 18, NULL, NULL, &ram, &e));
        ps_ram_close(ram);
    }
    shm_unlink(name);
}

static void count_call(void *calls)
{
    ++*(unsigned *)calls;
}

/* The caller is the thread that sends heartbeats, and a large segment takes longer than a lease. */
static void test_a_ram_segment_is_reserved_in_pieces(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    char name[64];
    unsigned calls = 0;
    struct ps_ram *ram;
    segment_name(name);
    int rc = ps_ram_open(name, 5, 3 << 20, count_call, &calls, &ram, &e); /* 24 MB */
    assert_ok(rc);
    assert_true(calls >= 3);
    ps_ram_close(ram);
    calls = 0;
    assert_ok(ps_ram_open(name, 5, 3 << 20, count_call, &calls, &ram, &e));
    assert_int_equal(calls, 0); /* and only once */
    ps_ram_close(ram);
    shm_unlink(name);
}

static void test_after_a_rollback_ram_holds_the_new_generation(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct ckpt_past past = {.skipped = 3};
    char name[64];
    float w[2] = {1, 2}, back[2];
    struct ps_ram *ram;
    segment_name(name);
    shm_unlink(name);
    assert_ok(ps_ram_open(name, 5, 2, NULL, NULL, &ram, &e));
    ps_ram_save(ram, 9, 1, past, w, 2, NULL, 0);
    ps_ram_save(ram, 10, 1, past, w, 2, NULL, 0);
    for (uint64_t v = 5; v < 8; v++) {
        /* of lower versions than what is void now */
        ps_ram_save(ram, v, 2, past, w, 2, NULL, 0);
        assert_true(ps_ram_load(ram, v, 2, &past, back, 2, NULL, 0));
        assert_true(v == 5 || ps_ram_load(ram, v - 1, 2, &past, back, 2, NULL, 0));
    }
    ps_ram_close(ram);
    shm_unlink(name);
}

static void test_a_torn_ram_segment_is_not_loaded(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct ckpt_past past = {.skipped = 3};
    char name[64];
    float w[2] = {1, 2}, back[2];
    struct ps_ram *ram;
    segment_name(name);
    shm_unlink(name);
    assert_ok(ps_ram_open(name, 5, 2, NULL, NULL, &ram, &e));
    ps_ram_save(ram, 1, 1, past, w, 2, NULL, 0);
    ps_ram_save(ram, 2, 1, past, w, 2, NULL, 0);
    int fd = shm_open(name, O_RDWR, 0600);
    assert_true(fd >= 0);
    off_t end = lseek(fd, 0, SEEK_END);
    uint8_t *all = mmap(NULL, (size_t)end, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    all[end - 1] ^= 1; /* in the second place */
    assert_true(ps_ram_load(ram, 1, 1, &past, back, 2, NULL, 0));
    assert_false(ps_ram_load(ram, 2, 1, &past, back, 2, NULL, 0));
    munmap(all, (size_t)end);
    ps_ram_close(ram);
    shm_unlink(name);
}

static void test_an_embedded_shard_starts_from_ram_at_once(void **state)
{
    struct rig *r = *state;
    struct err e = ERR_INIT;
    char name[64];
    struct ps_ram *ram;
    float *before = malloc(r->floats * sizeof *before), *after = malloc(r->floats * sizeof *after);
    segment_name(name);
    shm_unlink(name);
    r->plan.embedded = true;
    r->view.shard[0].copy_count = 1;
    assert_ok(ps_ram_open(name, 5, 3 * r->floats, NULL, NULL, &ram, &e));
    open_host(r, 0, ram);
    show(r);
    seed(r);
    step(r, 0, 0);
    step(r, 1, 0);
    pull(r, 0, 2, before);
    ps_host_close(r->end[0].host);
    open_host(r, 0, ram);
    r->view.number = r->view.generation = 2;
    r->view.base = 2;
    r->view.base_from = BASE_RAM;
    r->view.base_generation = 1;
    show(r);
    pull(r, 0, 2, after);
    assert_memory_equal(after, before, r->floats * sizeof *after);
    step(r, 2, 0);
    pull(r, 0, 3, after);
    ps_host_close(r->end[0].host);
    open_host(r, 0, ram);
    r->view.number = r->view.generation = 3;
    r->view.base_generation = 9; /* what it does not hold */
    show(r);
    assert_int_equal(r->fail_count, 1);
    assert_int_equal(ask(r, 0, 2, 0, r->blocks), 0);
    ps_host_close(r->end[0].host);
    r->end[0].host = NULL;
    ps_ram_close(ram);
    shm_unlink(name);
    free(before);
    free(after);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(test_a_checkpoint_brings_back_the_same_bits, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(test_a_save_comes_before_snapshots_that_wait, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(test_a_slow_disk_does_not_fill_the_memory, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(test_a_rollback_waits_for_the_manifest, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_saves_on_request, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_a_part_that_cannot_be_written_is_a_failure, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(test_a_part_whose_folder_was_pruned_is_none, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(test_an_embedded_shard_starts_from_ram_at_once, set_up,
                                        tear_down),
        cmocka_unit_test(test_ram_keeps_the_two_newest),
        cmocka_unit_test(test_an_unfinished_ram_segment_holds_nothing),
        cmocka_unit_test(test_a_ram_segment_is_reserved_in_pieces),
        cmocka_unit_test(test_after_a_rollback_ram_holds_the_new_generation),
        cmocka_unit_test(test_a_torn_ram_segment_is_not_loaded),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
