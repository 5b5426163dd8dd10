/* Messages: what is decoded encodes to the same bytes, every prefix and every broken count is
 * refused, version 3 stays as it was written down. */
#include "tests/unit/unit.h"

#include "lib/base/security/access.h"
#include "lib/net/msg.h"

#define GOLDEN "tests/fixtures/frames/v7.hex"

/* Fills a message with values that a decoder accepts, by decoding random bytes whose counts are
 * made small until one passes. */
static bool random_message(struct test_random *r, enum msg_type type, void *m, uint8_t *bytes,
                           size_t *size)
{
    for (int turn = 0; turn < 200; turn++) {
        size_t n = test_u32(r) % 4000;
        uint64_t stream = test_u32(r); /* Philox for each byte would take most of the time */
        for (size_t i = 0; i < n; i++) {
            stream = stream * 6364136223846793005u + 1442695040888963407u;
            uint16_t drawn = (uint16_t)(stream >> 40);
            bytes[i] = (uint8_t)(stream >> 61 ? drawn % 3 : drawn);
        }
        struct reader whole = reader_over(bytes, n);
        if (msg_decode(type, &whole, m)) {
            *size = n;
            return true;
        }
        /* It read a valid message and left bytes over: cut there. */
        if (!whole.bad && whole.pos < n) {
            struct reader cut = reader_over(bytes, whole.pos);
            if (msg_decode(type, &cut, m)) {
                *size = cut.size;
                return true;
            }
        }
    }
    return false;
}

static void test_round_trip(void **state)
{
    (void)state;
    struct test_random r = {test_seed(), 0};
    static uint8_t bytes[4096], again[MSG_BODY_MAX], m[1 << 17];
    unsigned made = 0;
    for (int type = 0; type < MSG_TYPES; type++) {
        if (!msg_struct_size((enum msg_type)type))
            continue;
        assert_true(msg_struct_size((enum msg_type)type) <= sizeof m);
        for (int turn = 0; turn < 30; turn++) {
            size_t n;
            if (!random_message(&r, (enum msg_type)type, m, bytes, &n))
                continue;
            made++;
            struct writer w = writer_over(again, sizeof again);
            assert_true(msg_encode((enum msg_type)type, m, &w));
            assert_int_equal(w.pos, n);
            assert_memory_equal(again, bytes, n);
            for (size_t cut = 0; cut < n; cut++) {
                struct reader prefix = reader_over(bytes, cut);
                static uint8_t scrap[1 << 17];
                assert_false(msg_decode((enum msg_type)type, &prefix, scrap));
            }
        }
    }
    assert_true(made > 200);
}

static void test_limits(void **state)
{
    (void)state;
    static struct msg_sum sum = {.cover_count = COVER_LIMIT + 1};
    static uint8_t bytes[MSG_BODY_MAX];
    struct writer w = writer_over(bytes, sizeof bytes);
    assert_false(msg_encode(MSG_SUM, &sum, &w));
    static struct msg_plan plan;
    w = writer_over(bytes, sizeof bytes);
    assert_true(msg_encode(MSG_PLAN, &plan, &w));
    bytes[8 + 1 + 8 + 8 + 4 + 2] = 2; /* a boolean that is neither */
    struct reader r = reader_over(bytes, w.pos);
    assert_false(msg_decode(MSG_PLAN, &r, &plan));
    static struct msg_insite insite = {.count = INSITE_LIMIT + 1};
    w = writer_over(bytes, sizeof bytes);
    assert_false(msg_encode(MSG_INSITE, &insite, &w));
    static struct msg_gang gang = {.rank_count = LANES_MAX, .host = {HOSTS_LIMIT}};
    w = writer_over(bytes, sizeof bytes);
    assert_false(msg_encode(MSG_GANG, &gang, &w));
    gang.host[0] = HOSTS_LIMIT - 1;
    for (unsigned i = 0; i < LANES_MAX; i++)
        memset(gang.address_tls[i], 'a', ADDRESS_LIMIT - 1);
    w = writer_over(bytes, sizeof bytes);
    assert_true(msg_encode(MSG_GANG, &gang, &w)); /* the largest fits */
    struct reader none = reader_over(bytes, 0);
    assert_false(msg_decode(MSG_TYPES, &none, &plan));
    static struct msg_times times = {.count = TIMES_LIMIT + 1};
    w = writer_over(bytes, sizeof bytes);
    assert_false(msg_encode(MSG_TIMES, &times, &w));
    assert_string_equal(msg_type_name(MSG_COMMIT), "commit");
    assert_string_equal(msg_type_name((enum msg_type)999), "unknown");
}

static void fill(struct record *rec, uint64_t round)
{
    *rec = (struct record){.round = round,
                           .generation = 2,
                           .view = 7,
                           .pass = 1,
                           .first = 512,
                           .count = 256,
                           .lr = 0.01f,
                           .clip = 1,
                           .norm = 2.5,
                           .flags = RECORD_CHECKPOINT | RECORD_MASKED,
                           .threshold = 0.125f,
                           .totals = {100.25, 200, 256, 0},
                           .cover_count = 2};
    rec->cover[0] = (struct name){{0, 4}, 3};
    rec->cover[1] = (struct name){{4, 8}, 0};
}

/* What version 7 looks like on the wire; changed bytes mean a new version, never a new fixture. */
static void test_golden_version_7(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    static struct msg_commit commit = {
        .view = 7, .generation = 2, .shard = 1, .synced = 40, .record_count = 1};
    static struct msg_view view = {.view = {.number = 9,
                                            .generation = 1,
                                            .base = 3,
                                            .base_from = BASE_CHECKPOINT,
                                            .base_generation = 1,
                                            .log_position = 12,
                                            .shard_count = 1,
                                            .slot_count = 1,
                                            .site_count = 1,
                                            .shard = {{1, {{0, COPY_PRIMARY}}}},
                                            .slot = {{0, true, 2}},
                                            .gang = {{{0, 8}, 2, 5, true}}},
                                   .address_unix = {"unix:/x"},
                                   .address_tls = {"tls:127.0.0.1:1"}};
    static struct msg_plan plan = {
        .rounds = 30,
        .phases = {2, {{PHASE_TRAIN, 20}, {PHASE_PRUNE, 30}}, 0.75, false},
        .samples_per_pass = 600,
        .batch = 60,
        .lanes = 8,
        .deterministic = true,
        .seed = 1,
        .checkpoint_every = 10,
        .ram_every = 1,
        .shard_count = 1,
        .slot_count = 1,
        .site_count = 1,
        .encoding = ENCODING_INT8,
        .site_name = {"one"},
        .optim.weight_decay = 0.5f,
        .optim.beta1 = 0.25f,
        .clip = 2,
        .layout_hash = 5};
    static struct msg_prepared prepared = {.view = 7,
                                           .generation = 2,
                                           .shard = 1,
                                           .version = 41,
                                           .norm_count = 3,
                                           .bin_count = 16384,
                                           .complete_mask = 1};
    static struct msg_hello hello = {.version_min = 6,
                                     .version_max = 6,
                                     .features = 3,
                                     .who = {ROLE_WORKER, 1, 2, 3},
                                     .job = "0011aabb",
                                     .build = "0.1.0"};
    static struct msg_join join = {.who = {ROLE_WORKER, 1, 2, 3},
                                   .layout_hash = 11,
                                   .samples_per_pass = 12,
                                   .ram_version = {4, 5},
                                   .ram_generation = {1, 2},
                                   .data_sha256 = "ab",
                                   .kernels = "avx2",
                                   .address_tls = "tls:10.0.0.2:7",
                                   .host = 1,
                                   .alive_count = 1,
                                   .alive = {{ROLE_PS, 1, 0, 9}}};
    static struct msg_gang gang = {.site = 1,
                                   .incarnation = 3,
                                   .rank_count = 2,
                                   .host = {0, 1},
                                   .address_tls = {"tls:10.0.0.1:7", "tls:10.0.0.2:7"}};
    static struct msg_insite insite = {.site = 1,
                                       .incarnation = 3,
                                       .turn = 2,
                                       .round = 40,
                                       .kind = INSITE_SUMS,
                                       .first = 65536,
                                       .count = 64,
                                       .value = 5};
    static struct msg_times times = {
        .generation = 2, .count = 1, .step = {{41, {0.5f, 0.25f, 0.125f, 0, -1}}}};
    static struct msg_ready ready = {.who = {ROLE_WORKER, 1, 2, 3}};
    static struct msg_warm warm = {.back = 65536};
    static struct msg_silent silent = {
        .who = {ROLE_PS, 1, 2, 3}, .to = {ROLE_WORKER, 0, 1, 4}, .text = "dead"};
    static struct msg_progress progress = {41, 2, 30, 24, 2, true};
    static struct msg_stuck stuck = {.who = {ROLE_WORKER, 1, 2, 3}, .slots = 5, .ms = 4000};
    static struct msg_contribute contribute = {.view = 7,
                                               .generation = 2,
                                               .round = 41,
                                               .shard = 1,
                                               .name = {{0, 4}, 3},
                                               .totals = {1.5, 6, 8, 0},
                                               .block_first = 64,
                                               .block_count = 2};
    static struct msg_replicate replicate = {.view = 7,
                                             .generation = 2,
                                             .shard = 1,
                                             .turn = 17,
                                             .version = 42,
                                             .stable = 41,
                                             .synced = 40,
                                             .name_count = 1,
                                             .name = {{{0, 4}, 3}},
                                             .totals = {{1.5, 6, 8, 0}},
                                             .with_data = {1},
                                             .block_first = 64,
                                             .block_count = 2,
                                             .record_count = 1};
    static struct msg_block block = {
        .view = 7, .generation = 2, .shard = 1, .version = 42, .block = 66};
    static struct msg_ack ack = {.view = 7,
                                 .generation = 2,
                                 .shard = 1,
                                 .turn = 17,
                                 .version = 42,
                                 .records = 42,
                                 .complete = true,
                                 .name_count = 1,
                                 .name = {{{0, 4}, 3}}};
    static struct msg_pull pull = {.view = 7,
                                   .generation = 2,
                                   .shard = 1,
                                   .version = 42,
                                   .block_first = 64,
                                   .block_count = 2,
                                   .moving = true};
    static struct msg_offer offer = {.view = 7,
                                     .generation = 2,
                                     .shard = 1,
                                     .round = 41,
                                     .turn = 3,
                                     .block_first = 64,
                                     .block_count = 2,
                                     .name_count = 1,
                                     .name = {{{0, 4}, 3}}};
    static struct msg_wanted wanted = {
        .view = 7, .generation = 2, .shard = 1, .round = 41, .turn = 3, .names = 1};
    static struct msg_seed seed = {
        .view = 7, .generation = 2, .shard = 1, .block_first = 64, .block_count = 2};
    static uint8_t bytes[MSG_BODY_MAX];
    char got[8192] = "";
    fill(&commit.record[0], 41);
    fill(&replicate.record[0], 41);
    const struct {
        enum msg_type type;
        const void *m;
    } all[] = {
        {MSG_HELLO, &hello},
        {MSG_VIEW, &view},
        {MSG_COMMIT, &commit},
        {MSG_PLAN, &plan},
        {MSG_PREPARED, &prepared},
        {MSG_JOIN, &join},
        {MSG_GANG, &gang},
        {MSG_INSITE, &insite},
        {MSG_TIMES, &times},
        {MSG_READY, &ready},
        {MSG_WARM, &warm},
        {MSG_SILENT, &silent},
        {MSG_STUCK, &stuck},
        {MSG_CONTRIBUTE, &contribute},
        {MSG_REPLICATE, &replicate},
        {MSG_BLOCK, &block},
        {MSG_ACK, &ack},
        {MSG_PULL, &pull},
        {MSG_SEED, &seed},
        {MSG_OFFER, &offer},
        {MSG_WANTED, &wanted},
        {MSG_PROGRESS, &progress},
        {MSG_RDMA,
         &(struct msg_rdma){
             .endpoint = {{FABRIC_INFINIBAND, 5, true, 7, {0xfe, 0x80}}, 0x123456, 0xabcdef}}}};
    for (unsigned i = 0; i < ARRAY_LEN(all); i++) {
        struct writer w = writer_over(bytes, sizeof bytes);
        assert_true(msg_encode(all[i].type, all[i].m, &w));
        size_t used = strlen(got);
        used += (size_t)snprintf(got + used, sizeof got - used, "%s ", msg_type_name(all[i].type));
        hex_of(bytes, w.pos, got + used);
        strcat(got, "\n");
    }
    if (getenv("VIADUCT_WRITE_GOLDEN"))
        assert_ok(fs_write_file(&fs_real, GOLDEN, got, strlen(got), &e));
    void *want;
    size_t n;
    assert_ok(fs_read_file(&fs_real, GOLDEN, 1 << 16, &want, &n, &e));
    assert_string_equal(got, want);
    free(want);
}

static void assert_golden(enum msg_type type, const void *m, const char *want)
{
    uint8_t bytes[64];
    char got[(2 * sizeof bytes) + 1];
    struct writer w = writer_over(bytes, sizeof bytes);
    assert_true(msg_encode(type, m, &w));
    hex_of(bytes, w.pos, got);
    assert_string_equal(got, want);
}

static void test_golden_access(void **state)
{
    (void)state;
    const struct msg_command command = {ACTION_REVOKE, true, false, "warn", "edge", "1f"};
    assert_golden(MSG_RENEW, &(struct msg_renew){0x0102030405}, "0504030201000000");
    assert_golden(MSG_RENEWED, &(struct msg_renewed){0x010203}, "03020100");
    assert_golden(MSG_ACCESS, &(struct msg_access){0}, "00");
    assert_golden(MSG_OUTPUT, &(struct msg_output){true}, "01");
    assert_golden(MSG_PRINTED, &(struct msg_printed){PRINTED_LINES, 1, 2, 3, 4, {5, 6}},
                  "030102000300000000000000040000000000000005000000000000000600000000000000");
    assert_golden(MSG_COMMAND, &command, "07010004007761726e04006564676502003166");
}

static void test_golden_mail(void **state)
{
    (void)state;
    struct msg_mail m = {MAIL_OPEN, 1,        2,  3, {{4, 1, {5}, {6}}, 7, true, false, 8},
                         9,         {1, "k"}, 10, 0};
#define COMMON "010002000000000000000300000000000000"
    assert_golden(MSG_MAIL, &m, "00" COMMON "0400000000000000010506000701000800000000000000");
    m.kind = MAIL_WELCOME;
    assert_golden(MSG_MAIL, &m, "01" COMMON "09000000");
    m.kind = MAIL_DATA;
    assert_golden(MSG_MAIL, &m, "03" COMMON "016b0a00");
    m.kind = MAIL_ADDEND, m.encoding = 2;
    assert_golden(MSG_MAIL, &m, "07" COMMON "02016b0a00");
    m.kind = MAIL_DIED;
    assert_golden(MSG_MAIL, &m, "06" COMMON);
}

/* What a trainer with an optimizer of its own adds, and only then. */
static void test_own_optimizer(void **state)
{
    (void)state;
    static struct msg_commit with = {.record_count = 1}, without = {.record_count = 1}, back;
    static uint8_t bytes[MSG_BODY_MAX];
    fill(&with.record[0], 41);
    fill(&without.record[0], 41);
    with.record[0].flags = RECORD_SKIPPED;
    with.record[0].totals.settings = 9;
    with.record[0].totals.lr = 0.5f;
    with.record[0].totals.weight = 1234;
    with.record[0].totals.skips = true;
    with.record[0].skipped = 3;
    without.record[0].skipped = 3; /* of no meaning without settings */
    struct writer w = writer_over(bytes, sizeof bytes);
    assert_true(msg_encode(MSG_COMMIT, &with, &w));
    struct reader r = reader_over(bytes, w.pos);
    assert_true(msg_decode(MSG_COMMIT, &r, &back));
    assert_memory_equal(&back, &with, sizeof back);
    size_t more = w.pos;
    w = writer_over(bytes, sizeof bytes);
    assert_true(msg_encode(MSG_COMMIT, &without, &w));
    assert_int_equal(more - w.pos, 8 + 8 + 4 + 4 + 1 + 8);
}

/* Changes each bit of what `m` is encoded to, from `first` on, and hands over each message that is
 * sound. Returns how many bytes had one. So a new field of the encoding is tried out at once. */
static unsigned with_each_byte_changed(enum msg_type type, const void *m, size_t first,
                                       void (*check)(const void *was, const void *is))
{
    static uint8_t bytes[MSG_BODY_MAX], changed[1 << 15];
    struct writer w = writer_over(bytes, sizeof bytes);
    unsigned tried = 0;
    assert_true(msg_encode(type, m, &w) && msg_struct_size(type) <= sizeof changed);
    for (size_t i = first; i < w.pos; i++) {
        bool sound = false;
        for (unsigned bit = 0; bit < 8; bit++) {
            bytes[i] ^= (uint8_t)(1u << bit);
            struct reader r = reader_over(bytes, w.pos);
            if (msg_decode(type, &r, changed)) {
                sound = true;
                check(m, changed);
            }
            bytes[i] ^= (uint8_t)(1u << bit);
        }
        tried += sound;
    }
    return tried;
}

static void records_differ(const void *was, const void *is)
{
    const struct msg_commit *a = was, *b = is;
    assert_false(record_eq(&a->record[0], &b->record[0]));
}

static void covers_differ(const void *was, const void *is)
{
    const struct msg_sum *a = was, *b = is;
    assert_false(cover_eq(a->cover, a->cover_count, b->cover, b->cover_count));
    assert_false(name_eq(&a->cover[0], &b->cover[0]) && name_eq(&a->cover[1], &b->cover[1]));
}

static void test_equality_sees_each_field(void **state)
{
    (void)state;
    static struct msg_commit commit = {.record_count = 1};
    struct record *r = &commit.record[0], twin;
    fill(r, 41);
    r->totals.settings = 9;
    r->totals.weight = 1234;
    r->totals.lr = 0.5f;
    r->skipped = 3;
    twin = *r;
    assert_true(record_eq(r, &twin));
    /* all but high bytes of counts, lanes and flags */
    size_t head = 4 + 4 + 1 + 8 + 1;
    assert_true(with_each_byte_changed(MSG_COMMIT, &commit, head, records_differ) >= 100);
    twin.cover_count--;
    assert_false(record_eq(r, &twin));

    static struct msg_sum sum = {.cover_count = 2, .cover = {{{0, 4}, 3}, {{4, 8}, 0}}};
    struct name other[2] = {sum.cover[0], sum.cover[1]};
    assert_true(cover_eq(sum.cover, 2, other, 2) && !cover_eq(sum.cover, 2, other, 1));
    head = 4 + 4 + 1 + 8 + 2;
    assert_true(with_each_byte_changed(MSG_SUM, &sum, head, covers_differ) >= 2 * (1 + 1 + 4));

    /* the largest is compared whole */
    r->cover_count = COVER_LIMIT;
    for (uint16_t i = 0; i < COVER_LIMIT; i++)
        r->cover[i] = (struct name){{i, (uint16_t)(i + 1)}, 1};
    twin = *r;
    assert_true(record_eq(r, &twin));
    twin.cover[COVER_LIMIT - 1].attempt = 2;
    assert_false(record_eq(r, &twin));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_round_trip),       cmocka_unit_test(test_limits),
        cmocka_unit_test(test_own_optimizer),    cmocka_unit_test(test_equality_sees_each_field),
        cmocka_unit_test(test_golden_version_7), cmocka_unit_test(test_golden_access),
        cmocka_unit_test(test_golden_mail)};
    return cmocka_run_group_tests_name("net messages", tests, NULL, NULL);
}
