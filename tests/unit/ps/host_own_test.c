/* Hosts of an own-loop run: three sites, a primary and a copy, sparse payloads. */
#include <float.h>

#include "lib/base/training/sparse.h"
#include "tests/unit/ps/host_rig.h"

/* blocks 0 to 4: "weight"; 5: "bias"; 6 to 8: the notes */
enum { SITES = 3, BIAS = 5, BIAS_ELEMS = 200, NOTE = 6, NOTE_ELEMS = 100, BLOCKS = 9 };

/* A contribution or a version. */
struct numbers {
    uint32_t used[BLOCKS];
    float values[BLOCKS][BLOCK_ELEMS];
};
static struct numbers given[SITES], got;
static struct totals totals[SITES];

static void declare(struct rig *r, uint64_t weight_elems)
{
    const struct tensor_desc tensors[] = {
        {.name = "weight", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {weight_elems}},
        {.name = "bias", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {BIAS_ELEMS}},
        {.name = "note.0", .kind = TENSOR_STATE, .dim_count = 1, .dims = {NOTE_ELEMS}},
        {.name = "note.1", .kind = TENSOR_STATE, .dim_count = 1, .dims = {NOTE_ELEMS}},
        {.name = "note.2", .kind = TENSOR_STATE, .dim_count = 1, .dims = {NOTE_ELEMS}}};
    struct err e = ERR_INIT;
    layout_fini(&r->d.layout);
    assert_ok(layout_init(&r->d.layout, tensors, ARRAY_LEN(tensors), &e));
    r->blocks = r->d.layout.block_count;
}

static void forget_given(void)
{
    for (unsigned site = 0; site < SITES; site++) {
        memset(given[site].used, 0, sizeof given[site].used);
        totals[site] = (struct totals){.own.flags = OWN_PRESENT};
    }
}

static int set_up_own(void **state)
{
    set_up(state);
    struct rig *r = *state;
    declare(r, (uint64_t)BIAS * BLOCK_ELEMS);
    r->plan.own = true;
    r->plan.rounds = OWN_ROUNDS;
    r->plan.lanes = r->plan.site_count = r->view.site_count = SITES;
    for (unsigned site = 0; site < SITES; site++)
        r->view.gang[site].lanes = (struct lane_range){(uint16_t)site, (uint16_t)(site + 1)};
    forget_given();
    return 0;
}

static void start(struct rig *r)
{
    open_host(r, 0, NULL);
    open_host(r, 1, NULL);
    show(r);
}

static void next_view(struct rig *r)
{
    r->view.number++;
    show(r);
}

static void put(unsigned site, uint32_t block, uint32_t used)
{
    given[site].used[block] = used;
    for (uint32_t i = 0; i < (used & ~SPARSE_RAW); i++)
        given[site].values[block][i] = gradient_of(i + block, site, 0) / (float)(3 + 4 * site);
}

static struct msg_contribute contribution(const struct rig *r, unsigned site, uint32_t launch)
{
    return (struct msg_contribute){
        .view = r->view.number,
        .generation = r->view.generation,
        .round = ps_host_version(r->end[0].host),
        .name = {{(uint16_t)site, (uint16_t)(site + 1)}, name_attempt((uint8_t)site, launch, 0)},
        .totals = totals[site],
        .block_count = r->blocks};
}

/* Like a rank: to the primary, and to the copy if that is at its site. Afterwards given[] has what
 * the servers decode. */
static void send_piece(struct rig *r, const struct msg_contribute *m, long extra_bytes)
{
    unsigned site = name_home(&m->name);
    struct numbers *n = &given[site];
    struct sparse_range range = {&r->d.layout, m->block_first, m->block_count, r->plan.encoding};
    uint32_t present = 0;
    for (uint32_t b = 0; b < m->block_count; b++)
        present += n->used[m->block_first + b] != 0;
    static uint8_t payload[2 * sizeof *n];
    size_t size = sparse_table_bytes(present);
    sparse_put_head(payload, present);
    for (uint32_t b = 0, entry = 0; b < m->block_count; b++) {
        uint32_t used = n->used[m->block_first + b], elems = used & ~SPARSE_RAW;
        if (!used)
            continue;
        enum encoding e = sparse_encoding(&range, b, used);
        sparse_put_entry(payload, entry++, b, used);
        encoding_write(e, n->values[m->block_first + b], elems, payload + size);
        encoding_read(e, payload + size, 0, elems, n->values[m->block_first + b]);
        size += sparse_data_bytes(&range, b, used);
    }
    for (unsigned slot = 0; slot < 2; slot++)
        if (r->end[slot].host && (slot == 0 || site == 1))
            ps_host_message(r->end[slot].host, 9, 1, r, MSG_CONTRIBUTE, m, payload,
                            (size_t)((long)size + extra_bytes));
    pump(r);
}

/* As from two ranks, the later blocks first. */
static void contribute(struct rig *r, unsigned site, uint32_t launch)
{
    struct msg_contribute m = contribution(r, site, launch);
    m.block_first = 3;
    m.block_count = BLOCKS - 3;
    send_piece(r, &m, 0);
    m.block_first = 0;
    m.block_count = 3;
    send_piece(r, &m, 0);
}

static void commit_prepared(struct rig *r)
{
    struct msg_commit *m = calloc(1, sizeof *m);
    const struct msg_prepared *p = &r->prepared;
    assert_int_not_equal(p->cover_count, 0);
    *m = (struct msg_commit){
        .view = p->view, .generation = p->generation, .synced = p->version, .record_count = 1};
    m->record[0] = (struct record){.round = p->version,
                                   .generation = p->generation,
                                   .view = p->view,
                                   .flags = RECORD_CHECKPOINT | (p->nonfinite ? RECORD_SKIPPED : 0),
                                   .totals = p->totals,
                                   .cover_count = p->cover_count};
    memcpy(m->record[0].cover, p->cover, sizeof p->cover);
    ps_host_message(r->end[0].host, PS_TO_COORDINATOR, 0, NULL, MSG_COMMIT, m, NULL, 0);
    free(m);
    pump(r);
}

static void contribute_all(struct rig *r)
{
    for (unsigned site = SITES; site-- > 0;)
        contribute(r, site, 1);
}

static struct sparse_reader answer(const struct rig *r)
{
    struct sparse_reader reader;
    struct sparse_range range = {&r->d.layout, r->reply.block_first, r->reply.block_count, 0};
    assert_int_equal(r->reply.status, PULL_OK);
    assert_true(sparse_open(&reader, range, r->answer, r->answer_size));
    assert_int_equal(reader.bytes, r->answer_size);
    return reader;
}

/* Into `got`; returns the number of replies. */
static unsigned take(struct rig *r, unsigned slot, uint64_t version)
{
    unsigned replies = 0;
    memset(got.used, 0, sizeof got.used);
    for (uint32_t first = 0; first < BLOCKS; first += r->reply.block_count, replies++) {
        assert_int_equal(ask(r, slot, version, first, BLOCKS - first), 1);
        assert_int_equal(r->reply.version, version);
        assert_int_not_equal(r->reply.block_count, 0);
        struct sparse_reader reader = answer(r);
        for (struct sparse_block b; sparse_next(&reader, &b);) {
            got.used[first + b.block] = b.elems;
            memcpy(got.values[first + b.block], b.data, b.bytes);
        }
    }
    return replies;
}

/* The sum of these sites from left to right, by the definition. */
static void expect_block(uint32_t block, unsigned sites)
{
    static float sum[BLOCK_ELEMS];
    uint32_t longest = 0;
    for (unsigned site = 0; site < SITES; site++) {
        uint32_t used = sites >> site & 1 ? given[site].used[block] & ~SPARSE_RAW : 0;
        const float *values = given[site].values[block];
        for (uint32_t i = 0; i < MIN(used, longest); i++)
            sum[i] = isnan(sum[i] + values[i]) ? NAN : sum[i] + values[i];
        if (used > longest)
            memcpy(sum + longest, values + longest, (used - longest) * sizeof(float));
        longest = MAX(longest, used);
    }
    assert_int_equal(got.used[block], longest);
    assert_int_equal(memcmp((void *)got.values[block], (void *)sum, longest * sizeof(float)), 0);
}

static void expect(struct rig *r, uint64_t version, unsigned sites)
{
    for (unsigned slot = 0; slot < 2; slot++) {
        take(r, slot, version);
        for (uint32_t b = 0; b < BLOCKS; b++)
            expect_block(b, sites);
    }
    assert_int_equal(r->fail_count + r->part_count, 0);
}

static void put_full_round(void)
{
    for (unsigned site = 0; site < SITES; site++) {
        for (uint32_t b = 0; b < BIAS; b++)
            put(site, b, BLOCK_ELEMS);
        put(site, BIAS, BIAS_ELEMS);
        put(site, NOTE + site, 7 + site);
    }
}

/* ---- tests ---- */
static void a_version_is_the_sum_of_one_round(void **state)
{
    struct rig *r = *state;
    start(r);
    expect(r, 0, 0); /* nobody asks for seeds */
    put_full_round();
    contribute_all(r);
    assert_int_equal(r->prepared.norm_count + r->prepared.nonfinite, 0);
    assert_int_equal(ask(r, 0, 1, 0, BLOCKS), 0);
    commit_prepared(r);
    expect(r, 1, 7);
    assert_int_equal(take(r, 0, 1), 3); /* the rig's messages take two whole blocks */

    forget_given();
    put(1, NOTE + 1, 1);
    contribute_all(r);
    commit_prepared(r);
    expect(r, 2, 7);
    assert_int_equal(take(r, 1, 2), 1);
    assert_int_equal(r->answer_size, sparse_table_bytes(1) + sizeof(float));
}

static void what_one_addend_has_alone_keeps_its_bits(void **state)
{
    /* -0, a signalling NaN, a NaN with sign and payload, a subnormal */
    static const uint32_t odd[] = {0x80000000, 0x7f800001, 0xffc12345, 1};
    struct rig *r = *state;
    start(r);
    put(0, 0, 3);
    put(1, 0, 5000);
    put(2, 0, 40);
    put(0, 1, 900);
    put(2, 1, 17);
    put(2, NOTE + 2, 4);
    memcpy(given[2].values[NOTE + 2], odd, sizeof odd);
    memcpy(given[1].values[0] + 4000, odd, sizeof odd);
    memcpy(given[0].values[1] + 17, odd, sizeof odd);
    contribute_all(r);
    assert_int_equal(r->prepared.nonfinite, 4); /* not those of the note */
    commit_prepared(r);
    ps_host_tick(r->end[1].host);
    ps_host_tick(r->end[1].host); /* it adds up what nobody asks for */
    expect(r, 1, 7);
    assert_memory_equal(got.values[NOTE + 2], odd, sizeof odd);
}

static void sums_that_are_not_finite_are_counted_and_published(void **state)
{
    struct rig *r = *state;
    start(r);
    put_full_round();
    given[0].values[1][9] = given[2].values[1][9] = FLT_MAX; /* only their sum is infinite */
    given[0].values[3][0] = INFINITY;
    given[1].values[3][0] = -INFINITY;
    given[1].values[4][1] = FLT_MAX; /* large, but finite */
    contribute_all(r);
    assert_int_equal(r->prepared.nonfinite, 2);
    assert_int_equal(r->prepared.nonfinite_block, 1);
    commit_prepared(r);
    expect(r, 1, 7);
    assert_true(isinf(got.values[1][9]) && isnan(got.values[3][0]));
    put_full_round();
    contribute_all(r);
    assert_int_equal(r->prepared.nonfinite, 0);
}

static void encoded_and_raw_blocks_add_up(void **state)
{
    struct rig *r = *state;
    r->plan.encoding = ENCODING_INT4;
    start(r);
    put_full_round();
    put(0, 0, 3001 | SPARSE_RAW);
    put(2, 1, BLOCK_ELEMS | SPARSE_RAW);
    put(1, 2, 0);
    put(2, 2, 0);
    given[2].values[BIAS][130] = INFINITY;
    contribute_all(r);
    assert_int_equal(r->prepared.nonfinite, 64); /* its group */
    commit_prepared(r);
    expect(r, 1, 7);
}

static void a_cover_has_the_newest_name_of_each_working_lane(void **state)
{
    struct rig *r = *state;
    start(r);
    put_full_round();
    totals[0] = (struct totals){
        .loss_sum = 1, .weight = 2, .samples = 3, .lr = 0.25F, .own = {9, 0, OWN_PRESENT}};
    totals[1] = (struct totals){.loss_sum = 100, .own = {99, 99, OWN_PRESENT | OWN_LAST}};
    totals[2] = (struct totals){
        .loss_sum = 4, .weight = 5, .samples = 6, .own = {0, 1, OWN_PRESENT | OWN_MEETS}};
    contribute(r, 0, 1);
    contribute(r, 1, 1);
    assert_int_equal(r->prepared.cover_count, 0);
    r->view.gang[1].lanes = (struct lane_range){0};
    next_view(r);
    assert_int_equal(r->prepared.cover_count, 0);
    contribute(r, 2, 1);
    put(0, 0, 11);
    contribute(r, 0, 2);
    const struct totals *t = &r->prepared.totals;
    assert_int_equal(r->prepared.cover_count, 2);
    assert_int_equal(r->prepared.cover[0].attempt, name_attempt(0, 2, 0));
    assert_true(t->loss_sum == 5 && t->weight == 7 && t->samples == 9 && t->lr == 0.25F);
    assert_true(t->own.step == 9 && t->own.pass == 1 && t->own.flags == (OWN_PRESENT | OWN_MEETS));
    assert_int_equal(t->with_state, 1);
    commit_prepared(r);
    expect(r, 1, 5);
    assert_int_equal(r->reply.record.totals.own.step, 9);
}

static void unsound_contributions_are_dropped(void **state)
{
    struct rig *r = *state;
    start(r);
    put_full_round();
    contribute(r, 1, 1);
    contribute(r, 2, 1);
    struct msg_contribute m = contribution(r, 0, 1);
    send_piece(r, &m, 4);
    send_piece(r, &m, -4);
    m.totals.own.flags = 0;
    send_piece(r, &m, 0);
    m = contribution(r, 2, 1); /* site 2 once more, in the lane of site 0 */
    m.name.lanes = (struct lane_range){0, 1};
    send_piece(r, &m, 0);
    assert_int_equal(r->prepared.cover_count, 0);
    contribute(r, 0, 1);
    contribute(r, 0, 1);
    commit_prepared(r);
    expect(r, 1, 7);
}

static void a_name_that_made_room_leaves_no_blocks(void **state)
{
    struct rig *r = *state;
    start(r);
    put(0, 0, 5);
    for (uint32_t launch = 1; launch <= NAMES_LIMIT; launch++) {
        struct msg_contribute m = contribution(r, 0, launch);
        m.block_count = 1;
        send_piece(r, &m, 0);
    }
    forget_given();
    put(2, 1, 5);
    for (unsigned site = SITES; site-- > 0;)
        contribute(r, site, NAMES_LIMIT + 1);
    commit_prepared(r);
    expect(r, 1, 7);
}

static void remake_copy(struct rig *r)
{
    r->view.shard[0].copy[1].role = COPY_NONE;
    next_view(r);
    r->view.shard[0].copy[1].role = COPY_COPYING;
    r->view.number++;
}

static void promote_copy(struct rig *r)
{
    assert_int_equal(r->prepared.complete_mask, 2);
    r->view.shard[0].copy[1].role = COPY_SYNC;
    next_view(r);
}

static void a_new_copy_gets_the_version_and_keeps_nothing_older(void **state)
{
    struct rig *r = *state;
    start(r);
    put_full_round();
    contribute_all(r);
    commit_prepared(r);
    r->view.shard[0].copy[1].role = COPY_NONE;
    next_view(r);
    for (unsigned site = 0; site < SITES; site++)
        put(site, 0, 0), put(site, 3, 0), put(site, NOTE + 2, 0);
    contribute_all(r);
    commit_prepared(r);
    remake_copy(r);
    show(r);
    promote_copy(r);
    expect(r, 2, 7);
}

static void a_copy_in_the_making_is_whole_with_the_next_round(void **state)
{
    struct rig *r = *state;
    start(r);
    remake_copy(r);
    for (unsigned slot = 0; slot < 2; slot++)
        ps_host_view(r->end[slot].host, &r->view);
    for (unsigned i = 0; i < r->queued; i++) { /* no BLOCK arrives */
        struct packet p = r->queue[i];
        if (p.type != MSG_BLOCK)
            ps_host_message(r->end[p.to].host, p.from, 1, NULL, p.type, p.m, p.payload, p.size);
        free(p.m);
        free(p.payload);
    }
    r->queued = 0;
    assert_int_equal(r->prepared.complete_mask, 0);
    struct ps_host *copy = r->end[1].host;
    for (unsigned site = 0; site < SITES; site++) {
        struct msg_contribute m = contribution(r, site, 1);
        struct msg_replicate *name = calloc(1, sizeof *name);
        uint8_t empty[sizeof(uint32_t)] = {0};
        *name = (struct msg_replicate){.view = m.view,
                                       .generation = m.generation,
                                       .name_count = 1,
                                       .name = {m.name},
                                       .totals = {m.totals},
                                       .with_data = {1},
                                       .block_count = BLOCKS};
        name->record_count = site + 1 == SITES;
        name->record[0] = (struct record){.generation = m.generation, .cover_count = 1};
        name->record[0].cover[0] = m.name;
        ps_host_message(copy, 0, 1, NULL, MSG_REPLICATE, name, empty, sizeof empty);
        free(name);
    }
    const struct msg_ack *last = r->queue[r->queued - 1].m;
    assert_int_equal(r->queue[r->queued - 1].type, MSG_ACK);
    assert_true(last->version == 1 && last->complete);
}

static void a_new_generation_begins_empty(void **state)
{
    struct rig *r = *state;
    start(r);
    put_full_round();
    contribute_all(r);
    commit_prepared(r);
    contribute(r, 0, 1);
    r->view.generation++;
    r->view.base = 1;
    next_view(r);
    expect(r, 1, 0);
    forget_given();
    contribute_all(r);
    commit_prepared(r);
    expect(r, 2, 0);
}

/* 70 billion elements that nobody gives, in front of one note. */
static void absent_blocks_cost_no_messages(void **state)
{
    struct rig *r = *state;
    declare(r, 70000000000ULL);
    r->view.gang[1].lanes = r->view.gang[2].lanes = (struct lane_range){0};
    start(r);
    uint8_t payload[16] = {[12] = 42};
    sparse_put_head(payload, 1);
    sparse_put_entry(payload, 0, r->blocks - SITES, 1);
    struct msg_contribute m = contribution(r, 0, 1);
    ps_host_message(r->end[0].host, 9, 1, r, MSG_CONTRIBUTE, &m, payload, sizeof payload);
    assert_int_equal(r->queued, 1);
    assert_int_equal(r->queue[0].size, sizeof payload);
    pump(r);
    commit_prepared(r);
    remake_copy(r);
    show(r); /* the rig's queue takes 256 messages */
    promote_copy(r);
    assert_int_equal(ask(r, 1, 1, 0, r->blocks), 1);
    assert_int_equal(r->reply.block_count, r->blocks);
    assert_int_equal(r->answer_size, sizeof payload);
    assert_memory_equal(r->answer, payload, sizeof payload);
    assert_true(r->works < 10);
}

static void send_blocks(struct rig *r, unsigned site, uint32_t first, uint32_t count)
{
    struct msg_contribute m = contribution(r, site, 1);
    m.block_first = first;
    m.block_count = count;
    send_piece(r, &m, 0);
}

static void expect_early(struct rig *r, uint32_t block)
{
    struct sparse_reader reader;
    struct sparse_block b = {0};
    assert_true(r->reply.status == PULL_EARLY && r->reply.block_first == block &&
                r->reply.block_count == 1);
    assert_true(sparse_open(&reader, (struct sparse_range){&r->d.layout, block, 1, 0}, r->answer,
                            r->answer_size));
    if (sparse_next(&reader, &b))
        memcpy(got.values[block], b.data, b.bytes);
    got.used[block] = b.elems;
    expect_block(block, 7);
}

/* From the copy, which gets two of the sites through the primary. */
static void a_block_leaves_as_soon_as_all_sites_gave_it(void **state)
{
    struct rig *r = *state;
    struct msg_pull pull = {
        .view = 1, .generation = 1, .version = 1, .block_count = BLOCKS, .early = true};
    r->plan.encoding = ENCODING_BFLOAT16;
    start(r);
    put_full_round();
    for (unsigned site = 0; site < SITES; site++)
        put(site, 1, (9000 + site) | SPARSE_RAW), put(site, 2, 0);
    given[0].values[3][0] = given[0].values[3][1] = INFINITY;
    given[1].values[3][0] = -INFINITY;
    for (uint32_t b = 0; b < BLOCKS; b++) {
        ps_host_message(r->end[1].host, 9, 1, r, MSG_PULL, &pull, NULL, 0);
        r->busy = b == 4;
        for (unsigned site = SITES; site-- > 0;) {
            assert_int_equal(r->reply_count, b);
            send_blocks(r, site, b, 1);
        }
        assert_int_equal(r->reply_count, b + !r->busy);
        r->busy = false;
        ps_host_drained(r->end[1].host);
        expect_early(r, b);
    }
    assert_true(cover_eq(r->reply.record.cover, r->reply.record.cover_count, r->prepared.cover,
                         r->prepared.cover_count));
    assert_int_equal(r->prepared.nonfinite, 2);
    commit_prepared(r);
    assert_true(r->reply_count == BLOCKS + 1 && r->reply.status == PULL_OK &&
                r->reply.block_count == 0);
    expect(r, 1, 7);
}

static void forwarded_pieces_cross_once_unless_they_may_be_lost(void **state)
{
    enum { CALM, NEW_LINK, NEW_VIEW, CASES };
    const size_t block_bytes = BLOCK_ELEMS * sizeof(float);
    struct rig *r = *state;
    start(r);
    put_full_round();
    for (unsigned round = CALM; round < CASES; round++) {
        struct ps_host *copy = r->end[1].host;
        r->end[1].host = round == CALM ? copy : NULL;
        r->sent_bytes = 0;
        send_blocks(r, 0, 0, 2);
        assert_int_equal(r->sent_bytes / block_bytes, 2);
        r->end[1].host = copy;
        if (round == NEW_LINK)
            ps_host_linked(r->end[0].host, 1);
        if (round == NEW_VIEW)
            next_view(r);
        send_blocks(r, 0, 2, BLOCKS - 2);
        assert_int_equal(r->sent_bytes / block_bytes, round == CALM ? BIAS : BIAS + 2);
        contribute_all(r);
        commit_prepared(r);
        expect(r, round + 1, 7);
    }
}

#define OWN_TEST(test) cmocka_unit_test_setup_teardown(test, set_up_own, tear_down)

int main(void)
{
    const struct CMUnitTest tests[] = {
        OWN_TEST(a_version_is_the_sum_of_one_round),
        OWN_TEST(what_one_addend_has_alone_keeps_its_bits),
        OWN_TEST(sums_that_are_not_finite_are_counted_and_published),
        OWN_TEST(encoded_and_raw_blocks_add_up),
        OWN_TEST(a_cover_has_the_newest_name_of_each_working_lane),
        OWN_TEST(unsound_contributions_are_dropped),
        OWN_TEST(a_name_that_made_room_leaves_no_blocks),
        OWN_TEST(a_new_copy_gets_the_version_and_keeps_nothing_older),
        OWN_TEST(a_copy_in_the_making_is_whole_with_the_next_round),
        OWN_TEST(a_new_generation_begins_empty),
        OWN_TEST(absent_blocks_cost_no_messages),
        OWN_TEST(a_block_leaves_as_soon_as_all_sites_gave_it),
        OWN_TEST(forwarded_pieces_cross_once_unless_they_may_be_lost),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
