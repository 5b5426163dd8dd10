/* Workers of one group refuse frames of other launches, other rounds and other shapes. */
#include "tests/unit/collectives/tcp_gang.h"

/* Whoever had no link yet when the others left only meets the deadline. */
static void test_ranks_of_another_shape_are_refused(void **state)
{
    (void)state;
    struct result r[RANKS_LIMIT];
    struct setting s = {.ranks = 3,
                        .lanes = 8,
                        .gang = {0, 8},
                        .rounds = 1,
                        .host = {0, 1, 2},
                        .victim = 2,
                        .fate = OTHER_LANES,
                        .open_timeout_ms = 3000};
    bool said = false;
    gang(&s, r);
    for (int i = 0; i < 3; i++) {
        assert_int_equal(r[i].code, ERR_ABORTED);
        assert_non_null(strstr(r[i].text, "rank "));
        said = said || strstr(r[i].text, "its lanes, model or hosts differ");
    }
    assert_true(said);
}

/* ---- ports ---- */
struct stray {
    struct loop *loop;
    struct msg_hello hello;
    struct msg_insite m;
    unsigned opened, closed;
    char failed[TEXT_LIMIT];
};

static void stray_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct stray *s = arg;
    struct err e = ERR_INIT;
    (void)peer;
    s->opened++;
    assert_ok(link_send(link, MSG_INSITE, 0, &s->m, NULL, 0, &e));
}

static void stray_message(void *arg, struct link *link, enum msg_type type, void *m,
                          const uint8_t *payload, size_t size)
{
    struct stray *s = arg;
    (void)link, (void)payload, (void)size;
    if (type == MSG_FAILED)
        memcpy(s->failed, ((struct msg_failed *)m)->text, sizeof s->failed);
}

static void stray_closed(void *arg, struct link *link, const struct err *why)
{
    struct stray *s = arg;
    (void)link, (void)why;
    s->closed++;
    loop_stop(s->loop);
}

/* Dials the port as `who` and sends `m`; the port must end that link. */
static void stray(const char *address, const struct identity *identity, struct process_id who,
                  struct msg_insite m, struct stray *s)
{
    static const struct link_ops ops = {stray_opened, stray_message, stray_closed};
    struct err e = ERR_INIT;
    struct link *link;
    *s = (struct stray){.m = m, .hello = hello_from(who, JOB)};
    assert_ok(loop_new(&s->loop, &e));
    assert_ok(net_dial(s->loop, address, identity, &s->hello, &ops, s, &link, &e));
    loop_run(s->loop);
    loop_free(s->loop);
    assert_int_equal(s->closed, 1);
}

static void test_frames_of_other_launches_and_rounds_are_refused(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct identity *identity;
    struct coll_port *port;
    struct stray s;
    assert_ok(identity_load(tls, "here", ROLE_WORKER, &identity, &e));
    struct coll_port_config p = {.address = "tls:127.0.0.1:0",
                                 .identity = identity,
                                 .job = JOB,
                                 .site_name = "here",
                                 .site = 1,
                                 .rank = 3,
                                 .incarnation = 7};
    assert_ok(coll_port_open(&p, &port, &e));
    const char *at = coll_port_address(port);
    struct process_id rank0 = {ROLE_WORKER, 1, 0, 7}, late = {ROLE_WORKER, 1, 0, 6},
                      higher = {ROLE_WORKER, 1, 4, 7}, elsewhere = {ROLE_WORKER, 2, 0, 7};
    struct msg_insite open = {.site = 1, .incarnation = 7, .turn = 1, .kind = INSITE_OPEN},
                      other = open, ahead = open, sums = open, later = open;
    later.turn = 2;
    other.incarnation = 6;
    ahead.round = 1;
    sums.kind = INSITE_SUMS;
    sums.count = 5;
    stray(at, identity, late, open, &s); /* its HELLO says another launch */
    assert_string_equal(s.failed, "");
    stray(at, identity, higher, open, &s); /* the lower rank dials */
    stray(at, identity, elsewhere, open, &s);
    stray(at, identity, rank0, other, &s);
    assert_non_null(strstr(s.failed, "another launch"));
    stray(at, identity, rank0, ahead, &s);
    assert_non_null(strstr(s.failed, "before the ranks are connected"));
    stray(at, identity, rank0, sums, &s);
    assert_non_null(strstr(s.failed, "before the ranks are connected"));
    stray(at, identity, rank0, later, &s);
    assert_non_null(strstr(s.failed, "before the ranks are connected"));
    coll_port_close(port);
    identity_free(identity);
}

/* ---- a rank that breaks the protocol once the gang is open ---- */
struct rogue {
    struct stray s;
    struct msg_insite bad;
    size_t bad_size;
    bool sent;
};

static void rogue_message(void *arg, struct link *link, enum msg_type type, void *m,
                          const uint8_t *payload, size_t size)
{
    static const uint8_t zeros[1 << 20];
    struct rogue *r = arg;
    struct err e = ERR_INIT;
    struct bytes bad = {zeros, r->bad_size};
    stray_message(&r->s, link, type, m, payload, size);
    if (type != MSG_INSITE || r->sent)
        return;
    r->sent = true;
    assert_int_equal(((struct msg_insite *)m)->kind, INSITE_OPEN);
    /* what it says of its gang is true of ours */
    assert_ok(link_send(link, MSG_INSITE, 0, m, NULL, 0, &e));
    assert_ok(link_send(link, MSG_INSITE, 0, &r->bad, &bad, bad.size > 0, &e));
}

static void rogue_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    (void)arg, (void)link, (void)peer;
}

/* Rank 0 is the rogue; rank 1 runs rounds on another host. Returns what rank 1 says. */
static struct result against(struct msg_insite bad, size_t bad_size)
{
    static const struct link_ops ops = {rogue_opened, rogue_message, stray_closed};
    struct setting s = {
        .ranks = 2, .lanes = 8, .gang = {0, 8}, .rounds = 2, .host = {0, 1}, .victim = -1};
    struct board *b =
        mmap(NULL, sizeof *b, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    char segment[COLL_SEGMENT_BYTES];
    struct rogue r = {.bad = bad,
                      .bad_size = bad_size,
                      .s.hello = hello_from((struct process_id){ROLE_WORKER, 1, 0, 7}, JOB)};
    struct err e = ERR_INIT;
    struct identity *identity;
    struct link *link;
    turn++;
    segment_of(segment, 1);
    fflush(NULL);
    pid_t pid = fork();
    if (pid == 0) {
        b->result[1].code = live(&s, b, 1, segment, &e);
        memcpy(b->result[1].text, e.text, sizeof e.text);
        _exit(0);
    }
    while (!b->ready[1])
        usleep(1000);
    b->ready[0] = true;
    assert_ok(identity_load(tls, "here", ROLE_WORKER, &identity, &e));
    assert_ok(loop_new(&r.s.loop, &e));
    assert_ok(net_dial(r.s.loop, b->address[1], identity, &r.s.hello, &ops, &r, &link, &e));
    loop_run(r.s.loop);
    loop_free(r.s.loop);
    identity_free(identity);
    waitpid(pid, NULL, 0);
    struct result out = b->result[1];
    munmap(b, sizeof *b);
    return out;
}

static void test_messages_that_are_not_due_end_the_gang(void **state)
{
    (void)state;
    struct msg_insite m = {.site = 1, .incarnation = 7};
    const struct {
        struct msg_insite m;
        size_t size;
        const char *text;
    } cases[] = {
        /* twice, or of a round that is over */
        {{.round = 0, .kind = INSITE_OPEN}, 0, "message"},
        {{.round = 5, .kind = INSITE_TOTALS}, 0, "past or future round"},
        {{.round = 1, .kind = INSITE_TOTALS, .count = 1}, 32, "totals of the wrong lanes"},
        {{.round = 1, .kind = INSITE_TOTALS, .first = 1, .count = 4},
         128,
         "totals of the wrong lanes"},
        /* a hole before it */
        {{.round = 1, .kind = INSITE_SUMS, .first = 64, .count = 16}, 64, "unexpected elements"},
        /* shorter than it says */
        {{.round = 1, .kind = INSITE_SUMS, .count = 16}, 60, "unexpected elements"},
        {{.round = 1, .kind = INSITE_SUMS, .count = INSITE_LIMIT}, 64, "unexpected elements"},
        /* while the others sum */
        {{.round = 1, .kind = INSITE_VALUE, .value = 1}, 0, "operation"},
        /* before anyone has entered it, or for a reduce after a reduce */
        {{.round = 2, .kind = INSITE_SUMS, .count = 16}, 64, ""}};
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        struct msg_insite bad = cases[i].m;
        bad.site = m.site;
        bad.incarnation = m.incarnation;
        bad.turn = 1;
        struct result r = against(bad, cases[i].size);
        assert_int_equal(r.code, ERR_ABORTED);
        assert_non_null(strstr(r.text, "rank 0 (host 0"));
        if (!strstr(r.text, cases[i].text))
            fail_msg("case %u: %s", i, r.text);
    }
    m.turn = 3;
    m.round = 1;
    m.kind = INSITE_TOTALS;
    assert_non_null(strstr(against(m, 0).text, "before the ranks are connected, or after"));
    m.turn = 1;
    m.incarnation = 6;
    m.round = 1;
    m.kind = INSITE_TOTALS;
    assert_non_null(strstr(against(m, 0).text, "another launch"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_ranks_of_another_shape_are_refused),
        cmocka_unit_test(test_frames_of_other_launches_and_rounds_are_refused),
        cmocka_unit_test(test_messages_that_are_not_due_end_the_gang),
    };
    return cmocka_run_group_tests_name("what workers of a group refuse", tests, set_up, tear_down);
}
